//! Topics: create, get, list, update, delete, and what hangs on a topic.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    catalog::{Catalog, TopicEntry, topic_ref},
    dead_letter_topics::DeadLetterTopics,
    exact_durations::{ExactDuration, ExactDurations},
    listing::{Listing, Page, PageRequest, Pager, Window, check_project},
    locales::Locales,
    mask::{Path, Paths, copy_part, merge, path},
    placement::check_placement,
    records::Records,
    schemas::TopicSchemas,
    spelling,
    subscriptions::retention::Retention,
    undo::{Action, Undo},
    validate,
};
use crate::{
    broker::{Change, Effect, Engine, EngineError, Expect, Kind, TopicConfig},
    connector::{
        ConnectorConfig, ConnectorError,
        draft::{DELETED_SCHEMA, SchemaDraft, Span, TopicDraft},
        encryption::{Encryption, KeyHistory, TopicKey},
        record,
        retry_budget::{update_record, was_written},
        transforms::Transforms,
    },
    model::{
        Snapshot, StoragePolicy, Topic, TopicName,
        labels::{Holder, INCOMPLETE_LABEL},
        resource::Labels,
        survivors::DELETED_TOPICS_TOKEN,
    },
    rules::expiry::ExpiryRule,
};

/// The fields of a topic that are checked and set one by one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Labels,
    StoragePolicy,
    KmsKeyName,
    Schema,
    Retention,
    Ingestion,
    Transforms,
}

const FIELDS: [Field; 7] = [
    Field::Labels,
    Field::StoragePolicy,
    Field::KmsKeyName,
    Field::Schema,
    Field::Retention,
    Field::Ingestion,
    Field::Transforms,
];

const INGESTION_SOURCES: &[&str] =
    &["aws_kinesis", "cloud_storage", "azure_event_hubs", "aws_msk", "confluent_cloud", "platform_logs_settings"];

const PATHS: Paths<TopicDraft, Field> = Paths {
    resource: "Topic",
    mutable: &[
        path("labels", Field::Labels, |to, from| to.labels.clone_from(&from.labels)),
        path("message_storage_policy", Field::StoragePolicy, |to, from| {
            to.message_storage_policy.clone_from(&from.message_storage_policy);
        }),
        path("message_storage_policy.allowed_persistence_regions", Field::StoragePolicy, |to, from| {
            storage_policy(to, from, |to, from| to.allowed_persistence_regions = from.allowed_persistence_regions);
        }),
        path("message_storage_policy.enforce_in_transit", Field::StoragePolicy, |to, from| {
            storage_policy(to, from, |to, from| to.enforce_in_transit = from.enforce_in_transit);
        }),
        path("kms_key_name", Field::KmsKeyName, |to, from| to.kms_key_name.clone_from(&from.kms_key_name)),
        path("schema_settings", Field::Schema, |to, from| to.schema_settings.clone_from(&from.schema_settings)),
        path("schema_settings.schema", Field::Schema, |to, from| schema(to, from, |to, from| to.schema = from.schema)),
        path("schema_settings.encoding", Field::Schema, |to, from| schema(to, from, |to, from| to.encoding = from.encoding)),
        path("schema_settings.first_revision_id", Field::Schema, |to, from| {
            schema(to, from, |to, from| to.first_revision_id = from.first_revision_id);
        }),
        path("schema_settings.last_revision_id", Field::Schema, |to, from| {
            schema(to, from, |to, from| to.last_revision_id = from.last_revision_id);
        }),
        path("message_retention_duration", Field::Retention, |to, from| to.message_retention = from.message_retention),
        Path {
            path: "ingestion_data_source_settings",
            nested: INGESTION_SOURCES,
            field: Field::Ingestion,
            copy: |to, from| to.ingestion = from.ingestion,
        },
        path("message_transforms", Field::Transforms, |to, from| to.message_transforms.clone_from(&from.message_transforms)),
    ],
    immutable: &["name", "state", "satisfies_pzs", "tags"],
};

fn storage_policy(onto: &mut TopicDraft, from: &TopicDraft, copy: fn(&mut StoragePolicy, StoragePolicy)) {
    copy_part(&mut onto.message_storage_policy, &from.message_storage_policy, copy);
}

fn schema(onto: &mut TopicDraft, from: &TopicDraft, copy: fn(&mut SchemaDraft, SchemaDraft)) {
    copy_part(&mut onto.schema_settings, &from.schema_settings, copy);
}

/// A topic's record: the public [`Topic`], and what only the server reads.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoredTopic {
    #[serde(flatten)]
    pub topic: Topic,
    #[serde(default, skip_serializing_if = "ExactDurations::is_empty")]
    pub exact_durations: ExactDurations,
    /// See [`expiry`](Self::expiry).
    #[serde(default, rename = "expiry", skip_serializing_if = "Option::is_none")]
    pub checked_expiry: Option<ExpiryRule>,
    #[serde(default, rename = "encryption", skip_serializing_if = "KeyHistory::is_empty")]
    pub key_history: KeyHistory,
}

impl StoredTopic {
    pub fn key(&self) -> TopicKey<'_> {
        TopicKey { topic: &self.topic, history: &self.key_history }
    }
}

/// The change that writes a topic's record, if what it expects is there.
pub(super) fn written(stored: &StoredTopic, expect: Expect) -> Result<Change, ConnectorError> {
    let topic = &stored.topic;
    Ok(Change::new(Kind::Topic, topic.name.to_string(), expect, Some(record::encode(stored)?), Effect::OpenTopic(config(topic))))
}

/// A topic as it is shown: with what depends on its schema.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct TopicView {
    pub topic: Topic,
    /// The schema of the topic's settings was deleted, even if another one has its name by now.
    pub schema_deleted: bool,
    pub(crate) exact_durations: ExactDurations,
}

/// Checks one field of a draft and sets it. Schema settings are read from the store and transforms are tried: see
/// [`Topics::set_field`].
fn set(topic: &mut Topic, field: Field, draft: &TopicDraft, options: &ConnectorConfig) -> Result<(), ConnectorError> {
    match field {
        Field::Labels => topic.labels = options.labels(&draft.labels)?,
        Field::StoragePolicy => {
            let given = draft.message_storage_policy.as_ref();
            topic.message_storage_policy = options.tolerate(validate::storage_policy(given), || given.cloned())?;
        }
        Field::KmsKeyName => {
            topic.kms_key_name = options.tolerate(validate::kms_key_name(&draft.kms_key_name), || draft.kms_key_name.clone())?
        }
        Field::Schema | Field::Transforms => {}
        Field::Retention => topic.message_retention_ms = validate::topic_retention_ms(draft.message_retention)?,
        Field::Ingestion => options.tolerate(validate::unsupported::ingestion(draft.ingestion), || ())?,
    }
    Ok(())
}

/// A stored topic in the shape of a request, so that parts of it can be replaced.
pub(super) fn to_draft(topic: &Topic) -> TopicDraft {
    TopicDraft {
        name: topic.name.to_string(),
        labels: topic.labels.clone(),
        message_storage_policy: topic.message_storage_policy.clone(),
        kms_key_name: topic.kms_key_name.clone(),
        schema_settings: topic.schema_settings.as_ref().map(|settings| SchemaDraft {
            schema: settings.schema.to_string(),
            encoding: Some(settings.encoding),
            first_revision_id: settings.first_revision_id.clone(),
            last_revision_id: settings.last_revision_id.clone(),
        }),
        message_retention: topic.message_retention_ms.map(Span::from_ms),
        ingestion: false,
        message_transforms: Vec::new(),
    }
}

pub(super) fn config(topic: &Topic) -> TopicConfig {
    TopicConfig { topic: topic_ref(&topic.name, topic.incarnation), retention_ms: topic.message_retention_ms }
}

/// A new topic without settings.
fn blank(name: TopicName) -> StoredTopic {
    let topic = Topic {
        name,
        incarnation: new_incarnation(),
        labels: Labels::new(),
        message_storage_policy: None,
        kms_key_name: String::new(),
        schema_settings: None,
        message_retention_ms: None,
        message_transforms: Vec::new(),
    };
    StoredTopic { topic, exact_durations: ExactDurations::default(), checked_expiry: None, key_history: KeyHistory::default() }
}

/// A random number for a new resource, never 0.
pub(in crate::connector) fn new_incarnation() -> u64 {
    rand::random::<u64>().max(1)
}

/// Carries out the requests about topics.
pub(crate) struct Topics {
    pub(super) broker: Arc<dyn Engine>,
    pub(super) options: Arc<ConnectorConfig>,
    pub(super) encryption: Arc<Encryption>,
    pub(super) transforms: Arc<Transforms>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) pager: Arc<Pager>,
    pub(super) records: Arc<Records>,
    pub(super) locales: Arc<Locales>,
    pub(super) dead_letter_topics: Arc<DeadLetterTopics>,
    pub(super) topic_schemas: Arc<TopicSchemas>,
    pub(super) retention: Arc<Retention>,
    pub(super) undo: Arc<Undo>,
}

impl Topics {
    /// Creates a topic. If it has a label for expiry, the caller must be allowed to delete the project's subscriptions.
    pub async fn create(&self, draft: TopicDraft) -> Result<TopicView, ConnectorError> {
        let name = TopicName::parse(&draft.name)?;
        let existing = async { self.records.read_topic(&name).await.map(|(topic, _)| topic.labels) };
        spelling::check_creation(Holder::Topic, &draft.labels, existing).await?;

        let mut topic = blank(name.clone());
        for field in FIELDS {
            self.set_field(&mut topic, field, &draft).await?;
        }
        self.locales.check_new(Kind::Topic, &name, &topic.topic.message_transforms).await?;
        topic.check_expiry(&Labels::new(), true, self.broker.now_ms())?;
        self.dead_letter_topics.check_new_transforms(None, &topic.topic).await?;
        if let Err(error) = self.encryption.accept(&topic.topic, &mut topic.key_history) {
            // Applications that create their topic at each start must keep working.
            let exists = self.catalog.version(Kind::Topic, name.as_str()).await?.is_some();
            return Err(if exists { ConnectorError::exists(&name) } else { error });
        }

        let change = written(&topic, Expect::Absent)?;
        match self.catalog.change(change).await {
            Ok(_) => self.view(topic).await,
            Err(EngineError::Conflict(_)) => Err(ConnectorError::exists(&name)),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads a topic.
    pub async fn get(&self, name: &TopicName) -> Result<TopicView, ConnectorError> {
        self.view(self.records.read_stored_topic(name).await?.0).await
    }

    async fn view(&self, StoredTopic { topic, exact_durations, .. }: StoredTopic) -> Result<TopicView, ConnectorError> {
        Ok(TopicView { schema_deleted: self.topic_schemas.schema_deleted(&topic).await?, topic, exact_durations })
    }

    async fn set_field(&self, stored: &mut StoredTopic, field: Field, draft: &TopicDraft) -> Result<(), ConnectorError> {
        let topic = &mut stored.topic;
        if field == Field::Retention {
            stored.exact_durations.retention = ExactDuration::of(draft.message_retention);
        }
        if field == Field::Labels {
            check_placement(&topic.labels, &draft.labels)?;
            super::deduplication::check(&topic.labels, &draft.labels)?;
        }
        if field == Field::Schema {
            topic.schema_settings = self.topic_schemas.schema_settings(draft.schema_settings.as_ref()).await?;
        }
        if field == Field::Transforms {
            topic.message_transforms = self.transforms.check_all(topic.name.as_str(), &draft.message_transforms).await?;
        }
        set(topic, field, draft, &self.options)
    }

    /// Lists the topics of a project, `projects/{id}`, by name.
    pub async fn list(&self, project: &str, page: &PageRequest) -> Result<Page<TopicView>, ConnectorError> {
        check_project(project)?;

        let prefix = format!("{project}/topics/");
        let page = if page.token == DELETED_TOPICS_TOKEN {
            let deleted = self.records.deleted_topics_with_survivors(|topic| topic.as_str().starts_with(&prefix)).await?;
            Page { items: deleted.into_keys().map(blank).collect(), next_token: String::new() }
        } else {
            let listing = Listing { list: "topics", parent: project };
            self.pager.list(&listing, page, Kind::Topic, &prefix, |found| record::decode(found).map(Some)).await?
        };

        let mut items = Vec::with_capacity(page.items.len());
        for topic in page.items {
            items.push(self.view(topic).await?);
        }
        Ok(Page { items, next_token: page.next_token })
    }

    /// Changes the fields that `mask` names, all or none.
    pub async fn update(&self, draft: TopicDraft, mask: &[String]) -> Result<TopicView, ConnectorError> {
        self.update_at(&draft, mask, None).await
    }

    /// The same, but fails as contended unless the record has the `expected` version.
    pub(crate) async fn update_at(
        &self,
        draft: &TopicDraft,
        mask: &[String],
        expected: Option<u64>,
    ) -> Result<TopicView, ConnectorError> {
        let updated = self.update_as(draft, mask, expected, true).await?;
        updated.ok_or_else(|| ConnectorError::Internal("a permitted update of a topic was denied".into()))
    }

    /// The same for a caller who may or may not delete the project's subscriptions. `None` if the change needs that permission.
    pub(crate) async fn update_as(
        &self,
        draft: &TopicDraft,
        mask: &[String],
        expected: Option<u64>,
        may_delete: bool,
    ) -> Result<Option<TopicView>, ConnectorError> {
        let name = TopicName::parse(&draft.name)?;
        let paths = PATHS.resolve(mask)?;
        update_record(|| async {
            let (current, version) = self.records.read_stored_topic(&name).await?;
            super::check_version(expected, version)?;
            let (mut merged, mut next) = (to_draft(&current.topic), current);
            if let Some(settings) = &mut merged.schema_settings
                && self.topic_schemas.schema_deleted(&next.topic).await?
            {
                // Another schema may have the name by now; the topic follows it only once it is named again.
                settings.schema = DELETED_SCHEMA.to_owned();
            }

            let before = next.topic.clone();
            for field in merge(&paths, &mut merged, draft) {
                if field == Field::Labels {
                    spelling::check_update(Holder::Topic, &before.labels, &merged.labels)?;
                }
                self.set_field(&mut next, field, &merged).await?;
                if field == Field::Labels && !next.check_expiry(&before.labels, may_delete, self.broker.now_ms())? {
                    return Ok(Some(None));
                }
            }
            self.locales.check(&before.message_transforms, &next.topic.message_transforms)?;
            self.dead_letter_topics.check_new_transforms(Some(&before), &next.topic).await?;
            if next.topic.kms_key_name != before.kms_key_name {
                self.encryption.accept(&next.topic, &mut next.key_history)?;
            }

            let sets_retention = paths.iter().any(|path| path.field == Field::Retention);
            if !self.write_update(&next, version, sets_retention).await? {
                return Ok(None);
            }
            Ok(Some(Some(self.view(next).await?)))
        })
        .await
    }

    /// Returns false if another change came first. It continues if the caller stops waiting: the topic would show a retention period
    /// that some of its subscriptions do not have.
    async fn write_update(&self, next: &StoredTopic, version: u64, sets_retention: bool) -> Result<bool, ConnectorError> {
        let change = written(next, Expect::Version(version))?;
        if !sets_retention {
            return was_written(self.catalog.change(change).await);
        }

        let (catalog, retention, topic) = (self.catalog.clone(), self.retention.clone(), next.topic.clone());
        let task = crate::util::task::spawn(async move {
            let is_written = was_written(catalog.change(change).await)?;
            if is_written {
                retention.align_subscriptions_of(&topic).await?;
            }
            Ok(is_written)
        });
        task.await.map_err(EngineError::from)?
    }

    /// Stores the history unless the topic has changed since `entry` was read. Either way, the caller must look the topic up again.
    pub(in crate::connector) async fn record_key_history(
        &self,
        entry: &TopicEntry,
        key_history: KeyHistory,
    ) -> Result<(), ConnectorError> {
        let name = &entry.topic.name;
        self.catalog.forget_topic(name.as_str());

        let (stored, version) = self.records.read_stored_topic(name).await?;
        if version != entry.version {
            return Ok(());
        }
        was_written(self.catalog.change(written(&StoredTopic { key_history, ..stored }, Expect::Version(version))?).await)
            .map(drop)
    }

    /// Lets a topic accept messages if this command has marked it as incomplete.
    pub(crate) async fn complete(&self, name: &TopicName, command: &str) -> Result<(), ConnectorError> {
        update_record(|| async {
            let (mut stored, version) = self.records.read_stored_topic(name).await?;
            if stored.topic.labels.remove(INCOMPLETE_LABEL).is_none_or(|marked_by| marked_by != command) {
                return Ok(Some(()));
            }

            // Subscriptions that survived a restored topic are subject to its retention again.
            self.retention.align_subscriptions_of(&stored.topic).await?;
            Ok(was_written(self.catalog.change(written(&stored, Expect::Version(version))?).await)?.then_some(()))
        })
        .await
    }

    /// Deletes a topic. Its subscriptions live on with the messages they have and nothing new.
    pub async fn delete(&self, name: &TopicName) -> Result<(), ConnectorError> {
        update_record(|| async {
            let (topic, version) = self.records.read_topic(name).await?;
            let effect = Effect::CloseTopic(topic_ref(name, topic.incarnation));
            let delete = self.records.delete(Kind::Topic, name.as_str(), version, effect);
            Ok(self.undo.undoably(Action::DeleteTopic, name.as_str(), delete).await?.then_some(()))
        })
        .await
    }

    /// Lists the names of the subscriptions attached to a topic, wherever they are.
    pub async fn list_subscriptions(&self, name: &TopicName, page: &PageRequest) -> Result<Page<String>, ConnectorError> {
        if page.token == DELETED_TOPICS_TOKEN {
            let survivors = self.records.deleted_topics_with_survivors(|topic| topic == name).await?.into_values().flatten();
            return Ok(Page { items: survivors.map(|name| name.to_string()).collect(), next_token: String::new() });
        }

        let listing = Listing { list: "topic subscriptions", parent: name.as_str() };
        let Window { size, after } = listing.open(self.pager.secret(), page)?;
        let (topic, _) = self.records.read_topic(name).await?;
        let mut items = match self.broker.list_attached(&topic_ref(name, topic.incarnation), &after, size + 1).await {
            Err(EngineError::Gone) => return Err(ConnectorError::not_found(name)),
            names => names?,
        };
        let more = items.len() > size;
        items.truncate(size);
        let next_token = items.last().filter(|_| more).map(|last| listing.token(self.pager.secret(), last)).unwrap_or_default();
        Ok(Page { items, next_token })
    }

    /// Lists the names of a topic's snapshots, wherever they are.
    pub async fn list_snapshots(&self, name: &TopicName, page: &PageRequest) -> Result<Page<String>, ConnectorError> {
        let (topic, _) = self.records.read_topic(name).await?;
        let listing = Listing { list: "topic snapshots", parent: name.as_str() };
        let now_ms = self.broker.now_ms();
        let of_topic = |snapshot: &Snapshot| {
            snapshot.topic_incarnation == topic.incarnation && snapshot.topic == topic.name && snapshot.expire_time_ms > now_ms
        };
        let read = |found: &_| Ok(Some(record::decode::<Snapshot>(found)?).filter(of_topic).map(|s| s.name.to_string()));
        self.pager.list(&listing, page, Kind::Snapshot, "projects/", read).await
    }
}

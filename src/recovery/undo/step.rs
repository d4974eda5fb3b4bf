//! The undo of one change: what it finds, what it will create, and why it cannot.

use super::{
    messages::Count,
    policy::policy_for,
    protocol::{Options, format_id},
    wording::Wording,
};
use crate::{
    broker::Kind,
    connector::{
        Connector, ConnectorError,
        record::decode,
        resources::{
            archived::Archived,
            undo::{Action, DeletedSchema, Stage, UndoRecord},
        },
    },
    model::{
        Schema, SchemaName, Subscription, SubscriptionName,
        access::AccessPolicy,
        incomplete::BY_UNDO,
        labels::{INCOMPLETE_LABEL, PAUSED_LABEL},
        text::count,
    },
    recovery::partial::{node, protocol::Found},
};

pub(crate) struct Step {
    pub record: UndoRecord,
    /// The resource as it will be created. If a subscription has its name, this has that subscription's filter.
    pub target: Archived,
    pub policy: Option<AccessPolicy>,
    /// What has the target's name now.
    pub found: Found,
    /// The target is the subscription that was detached, which is deleted first.
    pub replaces: bool,
    /// The schema that is created before a topic.
    pub schema: Option<DeletedSchema>,
    /// A topic's schema that neither exists nor was kept.
    missing_schema: Option<SchemaName>,
    /// The subscriptions that a missing topic attaches again.
    pub(super) survivors: Vec<SubscriptionName>,
    /// For each subscription of another deleted topic with that name, the incarnation of its topic.
    pub(super) stranded: Vec<u64>,
    /// The change removed messages that were not kept, or that the broker has lost.
    pub lacks_messages: bool,
    /// A seek or a restore may have brought back the messages that the change removed.
    pub(super) may_duplicate: bool,
    /// How many messages an interrupted undo has restored into the target.
    pub(super) restored_earlier: u64,
    /// `None` unless the messages have been read.
    pub count: Option<Count>,
    /// Why the target will not work as before.
    pub(super) problems: Vec<String>,
}

impl Step {
    /// `all` are all records, newest first.
    pub(super) async fn new(
        connector: &Connector,
        record: &UndoRecord,
        all: &[UndoRecord],
        options: &Options,
    ) -> Result<Self, ConnectorError> {
        let mut step = Self {
            record: record.clone(),
            target: record.resource.clone(),
            policy: policy_for(connector, record, all).await?,
            found: Found::Nothing,
            replaces: false,
            schema: None,
            missing_schema: None,
            survivors: Vec::new(),
            stranded: Vec::new(),
            lacks_messages: false,
            may_duplicate: record.change.may_be_back,
            restored_earlier: 0,
            count: None,
            problems: Vec::new(),
        };

        if record.change.action == Action::DeleteTopic {
            step.inspect_topic(connector).await?;
        } else {
            step.inspect_subscription(connector, options).await?;
            step.inspect_messages(connector).await?;
        }
        Ok(step)
    }

    async fn inspect_topic(&mut self, connector: &Connector) -> Result<(), ConnectorError> {
        if let Archived::Topic(stored) = &mut self.target {
            stored.topic.labels.insert(INCOMPLETE_LABEL.into(), BY_UNDO.into());
        }
        if connector.engine().get(Kind::Topic, self.target.name()).await?.is_none() {
            self.inspect_schema(connector).await?;
        }

        self.found = node::inspect(connector, &self.target).await?;
        if self.creates() {
            let change = &self.record.change;
            let all = node::survivors(connector, [change.snapshot.topic.clone()].into()).await?;
            let (own, others): (Vec<_>, Vec<_>) =
                all.into_iter().partition(|found| found.topic_incarnation == change.resource_incarnation);
            self.survivors = own.into_iter().map(|found| found.name).collect();
            self.stranded = others.into_iter().map(|found| found.topic_incarnation).collect();
        }
        Ok(())
    }

    async fn inspect_schema(&mut self, connector: &Connector) -> Result<(), ConnectorError> {
        let Archived::Topic(stored) = &mut self.target else { return Ok(()) };
        let Some(settings) = &mut stored.topic.schema_settings else { return Ok(()) };

        let Some(found) = connector.engine().get(Kind::Schema, settings.schema.as_str()).await? else {
            self.schema.clone_from(&self.record.schema);
            self.missing_schema = self.schema.is_none().then(|| settings.schema.clone());
            return Ok(());
        };

        // The topic follows a schema that was created again, which has other revision IDs.
        let schema: Schema = decode(&found)?;
        if schema.incarnation != settings.schema_incarnation {
            for id in [&mut settings.first_revision_id, &mut settings.last_revision_id] {
                if !id.is_empty() && schema.revisions.iter().all(|revision| revision.id != *id) {
                    let name = &schema.name;
                    self.problems
                        .push(format!("is no longer limited by revision {id}, which {name} lacks. Set its revisions again."));
                    id.clear();
                }
            }
        }
        Ok(())
    }

    async fn inspect_subscription(&mut self, connector: &Connector, options: &Options) -> Result<(), ConnectorError> {
        self.target = adapted(self.record.resource.clone(), options)?;
        self.found = node::inspect(connector, &self.target).await?;
        let (Found::Subscription(existing), Archived::Subscription(target)) = (&self.found, &mut self.target) else {
            return Ok(());
        };

        let change = &self.record.change;
        self.replaces = change.action == Action::Detach && existing.incarnation == change.resource_incarnation;
        if !self.replaces {
            target.subscription.filter.clone_from(&existing.filter);
            return Ok(());
        }

        // A detached subscription can still be changed. The record gets its current state, in case the undo is interrupted.
        let (mut current, _) = connector.resources.records.read_stored_subscription(&target.subscription.name).await?;
        current.subscription.detached = false;
        self.record.resource = Archived::Subscription(Box::new(current));
        self.record.policy.clone_from(&self.policy);

        self.target = adapted(self.record.resource.clone(), options)?;
        self.found = Found::Nothing;
        connector.resources.restorer.check(&self.target).await
    }

    async fn inspect_messages(&mut self, connector: &Connector) -> Result<(), ConnectorError> {
        let change = &self.record.change;
        self.lacks_messages = !super::messages::are_kept(connector, change).await?;

        // A seek cannot mark the record on a full broker, or before the change is confirmed.
        if let (Found::Subscription(_), Some(target)) = (&self.found, self.subscription())
            && !self.is_renamed()
            && change.takes_space()
        {
            let backlog = connector.resources.records.backlog(&target.name).await?;
            self.may_duplicate |= change.overlaps(&backlog);
        }

        if let Found::Subscription(existing) = &self.found
            && let Some((checkpoint, _)) = connector.resources.checkpoints.read(change.id()).await?
        {
            self.restored_earlier = checkpoint.progress.restored.get(&existing.incarnation).copied().unwrap_or(0);
        }
        Ok(())
    }

    /// The target, unless that is a topic.
    pub fn subscription(&self) -> Option<&Subscription> {
        if let Archived::Subscription(stored) = &self.target { Some(&stored.subscription) } else { None }
    }

    pub fn creates(&self) -> bool {
        matches!(self.found, Found::Nothing)
    }

    pub fn is_renamed(&self) -> bool {
        self.target.name() != self.record.change.resource_name
    }

    /// An interrupted undo has created the target or accepted its backlog.
    pub fn continues(&self) -> bool {
        matches!(&self.record.change.stage, Stage::Restoring { target } if target == self.target.name())
    }

    /// An earlier undo has given the target all that its filter accepts.
    pub fn repeats(&self) -> bool {
        let change = &self.record.change;
        matches!(&change.stage, Stage::Undone { target, .. } if target == self.target.name())
            && matches!(&self.found, Found::Subscription(existing) if change.restored_filters().contains(&existing.filter))
    }

    /// Whether the target has message ordering, and may receive messages.
    pub(super) fn restores_order(&self) -> bool {
        let is_ordered = match &self.found {
            Found::Subscription(existing) => existing.is_ordered,
            _ => self.subscription().is_some_and(|subscription| subscription.enable_message_ordering),
        };
        is_ordered && self.record.change.messages().is_some_and(|messages| messages > 0)
    }

    /// Why the undo cannot go ahead, with the remedies.
    pub(super) fn conflict(&self, options: &Options) -> Option<String> {
        let Wording { remedies, add_paused, discard, select, .. } = options.wording();
        let change = &self.record.change;
        let select = format!("To select this change after a deletion, {}.", select(&format_id(change.id())));
        let is_purge = matches!(change.action, Action::Purge { .. });

        match (&self.target, &self.found) {
            (Archived::Subscription(stored), Found::Subscription(existing)) => {
                // Putting messages back into their own subscription duplicates none, and can only reorder a key.
                let is_own = existing.incarnation == change.resource_incarnation && !existing.is_ordered;
                let conflict =
                    existing.conflict(stored, options.paused, options.append || is_own || self.continues(), remedies)?;
                Some(format!("{conflict} {select}"))
            }
            (Archived::Subscription(stored), _) if self.is_renamed() && stored.is_sending() => {
                Some(format!("would push or export to the same destination as the original. {add_paused}."))
            }
            (Archived::Subscription(_), _) if is_purge && !self.is_renamed() => {
                Some(format!("was deleted after the purge. Undo the deletion first, or {}.", remedies.rename))
            }
            (_, Found::SchemaOrTopic) if !self.continues() => Some(format!(
                "exists again. If it was restored, {discard}. If it is a new topic, let its subscriptions drain, delete them and the \
                 topic, and repeat the undo. {select}"
            )),
            _ => self.missing_schema.as_ref().map(|schema| {
                format!("needs the schema {schema}, which was deleted and not kept. Create or restore it, and repeat the undo.")
            }),
        }
    }

    pub(super) fn describe(&self) -> Vec<String> {
        let name = self.target.name();
        let grants = |name: &str, policy: Option<&AccessPolicy>| {
            let grants = policy.map(|policy| policy.describe_grants(name)).unwrap_or_default();
            grants.into_iter().map(|grant| format!("grant  {grant}"))
        };

        let mut lines = Vec::new();
        if let Some(schema) = &self.schema {
            lines.push(format!("create {}", schema.definition.name));
            lines.extend(grants(schema.definition.name.as_str(), schema.policy.as_ref()));
        }

        let verb = match (self.replaces, self.creates()) {
            (true, _) => "attach",
            (false, true) => "create",
            (false, false) => "keep",
        };
        lines.push(format!("{verb:6} {name}{}", self.describe_messages()));
        lines.extend(grants(name, self.policy.as_ref().filter(|_| self.creates() && !self.replaces)));

        lines.extend(self.survivors.iter().map(|survivor| format!("attach {survivor} to {name}")));
        lines
    }

    pub(super) fn describe_problems(&self) -> Vec<String> {
        self.problems.iter().map(|problem| format!("{} {problem}", self.target.name())).collect()
    }

    fn describe_messages(&self) -> String {
        match (self.count, self.record.change.messages()) {
            (_, None) if self.lacks_messages => ": its messages were not kept".into(),
            _ if self.lacks_messages => ": the broker has lost its messages".into(),
            (Some(Count { accepted: 0, rejected: 0 }), _) | (None, None | Some(0)) => String::new(),
            (Some(Count { accepted, rejected: 0 }), _) => format!(": add {}", count(accepted, "message")),
            (Some(Count { accepted, rejected }), _) => {
                format!(": add {}, and keep {rejected} that its filter rejects", count(accepted, "message"))
            }
            (None, Some(messages)) => format!(": add about {}", count(messages, "message")),
        }
    }
}

/// Parses the value of `--as`.
pub(crate) fn parse_rename(project: &str, rename: &str, wording: &Wording) -> Result<SubscriptionName, ConnectorError> {
    let prefixes = [format!("projects/{project}/subscriptions/"), format!("{project}/")];
    let id = prefixes.iter().find_map(|prefix| rename.strip_prefix(prefix)).unwrap_or(rename);

    let invalid =
        |_| ConnectorError::Text(format!("{} must be a subscription ID in the project {project}.", wording.rename_option));
    SubscriptionName::new(project, id).map_err(invalid)
}

/// Applies `--as` and `--paused` to a subscription.
fn adapted(mut resource: Archived, options: &Options) -> Result<Archived, ConnectorError> {
    if let Archived::Subscription(stored) = &mut resource {
        if let Some(rename) = &options.rename {
            stored.subscription.name = parse_rename(stored.subscription.name.project(), rename, options.wording())?;
        }
        if options.paused && stored.is_sending() {
            stored.subscription.labels.insert(PAUSED_LABEL.into(), "true".into());
        }
    }
    Ok(resource)
}

//! Snapshots: create, get, list, update, delete. One whose time has come is hidden at once and removed by the janitor.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    audit::Auditor,
    catalog::{Catalog, queue_ref, topic_ref},
    delay::census::{Census, Counts},
    listing::{Listing, Page, PageRequest, Pager, check_project},
    mask::{Paths, merge, path},
    records::Records,
    subscriptions::Stored,
    topics::new_incarnation,
    validate,
};
use crate::{
    audit::method,
    broker::{Change, Effect, Engine, EngineError, Expect, Kind},
    budget::Pools,
    connector::{
        ConnectorConfig, ConnectorError, SubscriptionEntry,
        draft::{SnapshotDraft, Span},
        record,
        retry_budget::{unless_conflict, update_record},
    },
    model::{
        Snapshot, SnapshotName, SubscriptionName,
        labels::HELPER_LABEL,
        limits::{MAX_SNAPSHOT_SECONDS, MIN_SNAPSHOT_SECONDS},
        recipients::Sources,
        resource::Labels,
    },
};

/// The fields that are checked and set one by one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Labels,
    ExpireTime,
}

const PATHS: Paths<SnapshotDraft, Field> = Paths {
    resource: "Snapshot",
    mutable: &[
        path("labels", Field::Labels, |to, from| to.labels.clone_from(&from.labels)),
        path("expire_time", Field::ExpireTime, |to, from| to.expire_time = from.expire_time),
    ],
    immutable: &["name", "topic"],
};

/// A snapshot's record. The public [`Snapshot`] cannot gain a field, so an update preserves `sources` as an unknown one.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredSnapshot {
    #[serde(flatten)]
    pub snapshot: Snapshot,
    /// An older record lacks them.
    #[serde(default)]
    pub sources: Sources,
}

impl StoredSnapshot {
    /// Whether it was taken of this subscription. The sources that the subscription had inherited have a limit on the time.
    pub(crate) fn is_of(&self, subscription: &SubscriptionName) -> bool {
        self.sources.cover(subscription.as_str(), u64::MAX)
    }
}

/// A snapshot as it is shown.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct SnapshotView {
    pub snapshot: Snapshot,
    /// The topic was deleted, even if another one has its name by now.
    pub topic_deleted: bool,
}

fn set(
    snapshot: &mut Snapshot,
    field: Field,
    draft: &SnapshotDraft,
    now_ms: u64,
    options: &ConnectorConfig,
) -> Result<(), ConnectorError> {
    match field {
        Field::Labels => snapshot.labels = options.labels(&draft.labels)?,
        Field::ExpireTime => snapshot.expire_time_ms = validate::expire_time_ms(draft.expire_time, now_ms)?,
    }
    Ok(())
}

/// When a new snapshot ends: once the oldest message it holds is 7 days old, or as old as a longer `topic_retention_ms`, but at
/// most 7 days from now.
fn expire_time_ms(now_ms: u64, oldest_unacked_ms: Option<u64>, topic_retention_ms: u64) -> Result<u64, ConnectorError> {
    let max_ms = MAX_SNAPSHOT_SECONDS as u64 * 1000;
    let age_ms = oldest_unacked_ms.map_or(0, |oldest| now_ms.saturating_sub(oldest));
    let life_ms = max_ms.max(topic_retention_ms).saturating_sub(age_ms).min(max_ms);
    if life_ms < MIN_SNAPSHOT_SECONDS as u64 * 1000 { Err(ConnectorError::BacklogTooOld) } else { Ok(now_ms + life_ms) }
}

/// Carries out the requests about snapshots.
pub(crate) struct Snapshots {
    pub(super) broker: Arc<dyn Engine>,
    pub(super) options: Arc<ConnectorConfig>,
    pub(super) pools: Arc<Pools>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) pager: Arc<Pager>,
    pub(super) records: Arc<Records>,
    pub(super) auditor: Arc<Auditor>,
}

impl Snapshots {
    /// Creates a snapshot of a subscription's unacknowledged messages; an empty name has the server choose one in the
    /// subscription's project.
    pub async fn create(&self, draft: SnapshotDraft, source: &SubscriptionName) -> Result<SnapshotView, ConnectorError> {
        let name = match draft.name.as_str() {
            "" => SnapshotName::new(source.project(), &format!("snap-{:032x}", rand::random::<u128>()))?,
            name => SnapshotName::parse(name)?,
        };
        let labels = self.options.labels(&draft.labels)?;
        let (stored, _) = self.records.read_stored_subscription(source).await?;
        let subscription = &stored.subscription;
        if subscription.detached {
            return Err(ConnectorError::Detached(source.id().to_owned()));
        }
        let now_ms = self.broker.now_ms();
        let oldest_unacked_ms = self.oldest_unacked_ms(&stored, &labels).await?;
        // A migration computes the age of a backlog from the lifetime of its snapshots.
        let topic_retention_ms =
            if labels.contains_key(HELPER_LABEL) { None } else { self.records.topic_retention_ms(subscription).await? };
        let topic_retention_ms = topic_retention_ms.unwrap_or(0);
        let snapshot = Snapshot {
            name: name.clone(),
            incarnation: new_incarnation(),
            topic: subscription.topic.clone(),
            topic_incarnation: subscription.topic_incarnation,
            expire_time_ms: expire_time_ms(now_ms, oldest_unacked_ms, topic_retention_ms)?,
            labels,
        };
        let created = StoredSnapshot { snapshot: snapshot.clone(), sources: stored.sources_of_snapshot(now_ms) };
        let change = Change::new(
            Kind::Snapshot,
            name.to_string(),
            Expect::Absent,
            Some(record::encode(&created)?),
            Effect::TakeSnapshot { snapshot: snapshot.incarnation, queue: queue_ref(subscription) },
        );
        update_record(|| async {
            match self.catalog.change(change.clone()).await {
                Ok(_) => Ok(Some(())),
                Err(EngineError::Conflict(_)) => self.make_way(&name).await.map(|()| None),
                Err(EngineError::Gone) => Err(ConnectorError::not_found(source)),
                Err(error) => Err(error.into()),
            }
        })
        .await?;
        self.view(snapshot).await
    }

    /// `labels` are the new snapshot's.
    async fn oldest_unacked_ms(&self, stored: &Stored, labels: &Labels) -> Result<Option<u64>, ConnectorError> {
        let subscription = &stored.subscription;
        let queue = &queue_ref(subscription);
        let oldest_ms = match &stored.timetable() {
            // A migration learns from its snapshots whether any message is left, so scheduled ones must count there.
            Some(timetable) if !labels.contains_key(HELPER_LABEL) => {
                let memory = &self.pools.deliveries.account(subscription.name.as_str());
                let entry = &SubscriptionEntry::new(stored.clone(), 0)?;
                let census = Census { broker: self.broker.as_ref(), entry, timetable, memory, pick_ms: |due| due.latest_ms };
                census.take(Counts::has_oldest).await.map(|counts| counts.oldest_due_ms)
            }
            _ => self.broker.stats(queue).await.map(|stats| stats.oldest_unacked_ms),
        };

        match oldest_ms {
            Ok(oldest_ms) => Ok(oldest_ms),
            Err(EngineError::Gone) => Err(ConnectorError::not_found(&subscription.name)),
            Err(error) => Err(error.into()),
        }
    }

    /// The name of a new snapshot is taken: removes the one that has it if its time has come.
    async fn make_way(&self, name: &SnapshotName) -> Result<(), ConnectorError> {
        match self.catalog.read::<Snapshot>(Kind::Snapshot, name.as_str()).await? {
            Some((old, version)) if old.expire_time_ms <= self.broker.now_ms() => {
                self.auditor.expire(method::DELETE_SNAPSHOT, old.name.as_str(), self.delete_at(&old, version)).await
            }
            Some(_) => Err(ConnectorError::exists(name)),
            None => Ok(()),
        }
    }

    pub(in crate::connector) async fn delete_at(&self, snapshot: &Snapshot, version: u64) -> Result<bool, ConnectorError> {
        let topic = topic_ref(&snapshot.topic, snapshot.topic_incarnation);
        let effect = Effect::DropSnapshot { snapshot: snapshot.incarnation, topic };
        self.records.delete(Kind::Snapshot, snapshot.name.as_str(), version, effect).await
    }

    async fn view(&self, snapshot: Snapshot) -> Result<SnapshotView, ConnectorError> {
        let topic = self.catalog.topic(&snapshot.topic).await?;
        let topic_deleted = topic.is_none_or(|topic| topic.topic.incarnation != snapshot.topic_incarnation);
        Ok(SnapshotView { snapshot, topic_deleted })
    }

    pub(in crate::connector) async fn read(&self, name: &SnapshotName) -> Result<(Snapshot, u64), ConnectorError> {
        self.read_stored(name).await.map(|(stored, version)| (stored.snapshot, version))
    }

    pub(crate) async fn read_stored(&self, name: &SnapshotName) -> Result<(StoredSnapshot, u64), ConnectorError> {
        let found = self.catalog.read::<StoredSnapshot>(Kind::Snapshot, name.as_str()).await?;
        let now_ms = self.broker.now_ms();
        found.filter(|(stored, _)| stored.snapshot.expire_time_ms > now_ms).ok_or_else(|| ConnectorError::not_found(name))
    }

    /// Reads a snapshot.
    pub async fn get(&self, name: &SnapshotName) -> Result<SnapshotView, ConnectorError> {
        let (snapshot, _) = self.read(name).await?;
        self.view(snapshot).await
    }

    /// Lists the snapshots of a project, `projects/{id}`, by name.
    pub async fn list(&self, project: &str, page: &PageRequest) -> Result<Page<SnapshotView>, ConnectorError> {
        check_project(project)?;
        let listing = Listing { list: "snapshots", parent: project };
        let now_ms = self.broker.now_ms();
        let read = |found: &_| Ok(Some(record::decode::<Snapshot>(found)?).filter(|s| s.expire_time_ms > now_ms));
        let found = self.pager.list(&listing, page, Kind::Snapshot, &format!("{project}/snapshots/"), read).await?;
        let mut items = Vec::with_capacity(found.items.len());
        for snapshot in found.items {
            items.push(self.view(snapshot).await?);
        }
        Ok(Page { items, next_token: found.next_token })
    }

    /// Changes the fields that `mask` names, all or none.
    pub async fn update(&self, draft: SnapshotDraft, mask: &[String]) -> Result<SnapshotView, ConnectorError> {
        let name = SnapshotName::parse(&draft.name)?;
        let paths = PATHS.resolve(mask)?;
        let updated = update_record(|| async {
            let (mut next, version) = self.read(&name).await?;
            let mut merged = SnapshotDraft {
                name: name.to_string(),
                labels: next.labels.clone(),
                expire_time: Some(Span::from_ms(next.expire_time_ms)),
            };
            let now_ms = self.broker.now_ms();
            for field in merge(&paths, &mut merged, &draft) {
                set(&mut next, field, &merged, now_ms, &self.options)?;
            }
            let change = Change::new(
                Kind::Snapshot,
                name.to_string(),
                Expect::Version(version),
                Some(record::encode(&next)?),
                Effect::None,
            );
            Ok(unless_conflict(self.catalog.change(change).await)?.map(|_| next))
        })
        .await?;
        self.view(updated).await
    }

    /// Deletes a snapshot.
    pub async fn delete(&self, name: &SnapshotName) -> Result<(), ConnectorError> {
        update_record(|| async {
            let (snapshot, version) = self.read(name).await?;
            Ok(self.delete_at(&snapshot, version).await?.then_some(()))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_lives_seven_days_less_the_age_of_its_oldest_message() {
        const HOUR_MS: u64 = 3_600_000;
        let now_ms = 1_000 * 24 * HOUR_MS;
        let life = |age_ms: Option<u64>| expire_time_ms(now_ms, age_ms.map(|age| now_ms - age), 0).map(|end| end - now_ms);
        assert_eq!(life(None), Ok(168 * HOUR_MS));
        assert_eq!(life(Some(72 * HOUR_MS)), Ok(96 * HOUR_MS));
        assert_eq!(life(Some(167 * HOUR_MS)), Ok(HOUR_MS));
        assert_eq!(life(Some(167 * HOUR_MS + 1)), Err(ConnectorError::BacklogTooOld));
        assert_eq!(life(Some(30 * 24 * HOUR_MS)), Err(ConnectorError::BacklogTooOld));
        assert_eq!(expire_time_ms(now_ms, Some(now_ms + 5), 0), Ok(now_ms + 168 * HOUR_MS));
    }
}

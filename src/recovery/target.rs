//! The broker that is being restored: claiming it, removing an interrupted restore, and creating resources.
//!
//! During a restore a marker takes the place of the cluster secret, without which no release of Landline starts.

use bytes::Bytes;
use serde_json::json;

use super::{
    Error,
    catalog::{Catalog, Group, KINDS},
};
use crate::{
    broker::{Change, Effect, Engine, EngineError, Expect, Kind, Placement, Record, TopicConfig, engine::pages::Pages},
    connector::{
        catalog::queue_ref,
        cluster::{liveness, records},
        placement_of, queue_config, record, secret,
    },
    model::{ExpirationPolicy, Subscription, limits::MIN_RETENTION_SECONDS},
};

pub(super) struct Target<'b> {
    pub broker: &'b dyn Engine,
    /// The version of this restore's marker.
    pub claim: u64,
    pub secret: Option<Bytes>,
}

/// Fails if a node renews its heartbeat. The heartbeat of a killed node expires within seconds.
async fn require_stopped_nodes(broker: &dyn Engine) -> Result<(), Error> {
    if liveness::is_any_running(broker).await? {
        return Err(Error::Rejected("a node is running on this broker; stop all nodes before a restore".into()));
    }
    Ok(())
}

/// Ignores the audit topics and their subscriptions, which a node creates in any empty broker.
async fn require_empty(broker: &dyn Engine) -> Result<(), Error> {
    let mut ignored = Vec::new();
    for first in broker.list(Kind::Subscription, "", "", 2).await? {
        if let Ok(Subscription { name, topic, .. }) = record::decode(&first)
            && crate::audit::is_reserved(name.id())
        {
            ignored.extend([name.to_string(), topic.to_string()]);
        }
    }

    for kind in [Kind::Topic, Kind::Subscription, Kind::Snapshot, Kind::Schema] {
        let records = broker.list(kind, "", "", 3).await?;
        if let Some(Record { name, .. }) = records.iter().find(|record| !ignored.contains(&record.name)) {
            return Err(Error::Rejected(format!(
                "the broker is not empty: it has {name}; restore into a new directory or database"
            )));
        }
    }
    Ok(())
}

impl<'b> Target<'b> {
    /// Marks a broker that is empty or holds an interrupted restore.
    pub async fn claim(broker: &'b dyn Engine) -> Result<Self, Error> {
        let secret = broker.get(Kind::System, records::SECRET).await?;
        if secret.iter().all(|secret| secret::check_restored(secret).is_ok()) {
            require_empty(broker).await?;
            require_stopped_nodes(broker).await?;
            // A node may have created something before it stopped.
            require_empty(broker).await?;
        }
        let mut target = Self { broker, claim: 0, secret: None };
        let (version, marker) = (secret.map(|secret| secret.version), Bytes::from_static(secret::RESTORING));
        target.claim = target.change(Kind::System, records::SECRET, version, Some(marker), Effect::None).await?;
        Ok(target)
    }

    async fn change(
        &self,
        kind: Kind,
        name: &str,
        version: Option<u64>,
        body: Option<Bytes>,
        effect: Effect,
    ) -> Result<u64, EngineError> {
        let expect = version.map_or(Expect::Absent, Expect::Version);
        self.broker.change(Change::new(kind, name.to_owned(), expect, body, effect)).await
    }

    async fn create(&self, kind: Kind, record: &Record, effect: Effect) -> Result<Record, EngineError> {
        Ok(Record { version: self.change(kind, &record.name, None, Some(record.body.clone()), effect).await?, ..record.clone() })
    }

    async fn delete(&self, kind: Kind, record: &Record, effect: Effect) -> Result<(), EngineError> {
        self.change(kind, &record.name, Some(record.version), None, effect).await.map(drop)
    }

    /// Fails if another restore has taken over, or the broker has lost its data.
    ///
    /// The check and the following write are separate calls, so a restore that freezes between them still makes that write. Such a
    /// batch is never delivered: each restore has its own incarnations, and the successor has deleted those of this one.
    pub async fn check_claim(&self) -> Result<(), Error> {
        match self.broker.get(Kind::System, records::SECRET).await? {
            Some(marker) if marker.version == self.claim => Ok(()),
            Some(_) => Err(Error::Rejected("another restore has started on this broker".into())),
            None => Err(Error::Rejected("the broker lost its data during the restore".into())),
        }
    }

    /// Removes what an interrupted restore wrote, and the policies and keys that remain in an emptied broker.
    pub async fn clear(&self) -> Result<(), Error> {
        self.check_claim().await?;
        self.broker.bulk().recover().await?;
        let mut catalog = Catalog::default();
        for kind in KINDS.into_iter().chain([Kind::Schema, Kind::Policy, Kind::System]) {
            let mut records = Pages::new(self.broker, kind, "");
            while let Some(record) = records.next_record().await? {
                if KINDS.contains(&kind) {
                    catalog.add(kind, record)?;
                } else if kind != Kind::System
                    || (records::backed_up().any(|name| record.name == name) && record.name != records::SECRET)
                {
                    // A version that was read before the check cannot have been written by a later restore.
                    self.check_claim().await?;
                    self.delete(kind, &record, Effect::None).await?;
                }
            }
        }
        self.check_claim().await?;
        let mut deleted = Vec::new();
        for Group { scope, topic, subscriptions, snapshots, .. } in catalog.0.into_values() {
            for (snapshot, record) in snapshots {
                let effect = Effect::DropSnapshot { snapshot: snapshot.incarnation, topic: scope.topic.clone() };
                self.delete(Kind::Snapshot, &record, effect).await?;
            }
            for (subscription, record) in subscriptions {
                self.delete(Kind::Subscription, &record, Effect::CloseQueue(queue_ref(&subscription))).await?;
            }
            if let Some((_, record)) = topic {
                self.delete(Kind::Topic, &record, Effect::CloseTopic(scope.topic.clone())).await?;
            }
            deleted.push(scope);
        }
        Ok(self.broker.bulk().reclaim(&deleted).await?)
    }

    /// Writes a record that has no effect on messages.
    pub async fn put(&mut self, kind: Kind, record: Record) -> Result<(), Error> {
        if (kind, record.name.as_str()) == (Kind::System, records::SECRET) {
            self.secret = Some(record.body);
        } else {
            self.check_claim().await?;
            self.create(kind, &record, Effect::None).await?;
        }
        Ok(())
    }

    /// Creates a topic, even a deleted one, with its subscriptions and snapshots. Returns the topic's record.
    pub async fn open(&self, group: &Group) -> Result<Record, Error> {
        self.check_claim().await?;
        let (retention_ms, body) = match &group.topic {
            Some((topic, record)) => (topic.message_retention_ms, record.body.clone()),
            None => (None, record::encode(&json!({"name": group.name, "incarnation": group.scope.topic.incarnation}))?),
        };
        let effect = Effect::OpenTopic(TopicConfig { topic: group.scope.topic.clone(), retention_ms });
        let topic = self.create(Kind::Topic, &Record { name: group.name.to_string(), version: 0, body }, effect).await?;
        if !group.snapshots.is_empty() {
            self.create_snapshots(group).await?;
        }
        let placement = group.topic.as_ref().map_or(Placement::Spread, |(topic, _)| placement_of(topic));
        for (subscription, stored @ Record { name, body, .. }) in &group.subscriptions {
            let creation = Change::new(
                Kind::Subscription,
                name.clone(),
                Expect::Absent,
                Some(body.clone()),
                Effect::OpenQueue(group.extend_retention(queue_config(&record::decode(stored)?))),
            );
            let version = self.broker.change(creation.placed(placement)).await?;
            if subscription.detached {
                let effect = Effect::DetachQueue(queue_ref(subscription));
                self.change(Kind::Subscription, name, Some(version), Some(body.clone()), effect).await?;
            }
        }
        Ok(topic)
    }

    /// Snapshots outlive their subscriptions, so they are taken of a temporary one.
    async fn create_snapshots(&self, group: &Group) -> Result<(), Error> {
        let incarnation = rand::random::<u64>().max(1);
        let name = format!("projects/{}/subscriptions/restore-{incarnation:x}", group.name.project());
        let body = record::encode(&json!({
            "name": name,
            "incarnation": incarnation,
            "topic": group.name,
            "topic_incarnation": group.scope.topic.incarnation,
            "ack_deadline_seconds": 10,
            "message_retention_ms": MIN_RETENTION_SECONDS * 1000,
            "expiration_policy": ExpirationPolicy::Never,
        }))?;
        let temporary = Record { name, version: 0, body };
        let config = queue_config(&record::decode(&temporary)?);
        let temporary = self.create(Kind::Subscription, &temporary, Effect::OpenQueue(config.clone())).await?;
        for (snapshot, record) in &group.snapshots {
            let effect = Effect::TakeSnapshot { snapshot: snapshot.incarnation, queue: config.queue.clone() };
            self.create(Kind::Snapshot, record, effect).await?;
        }
        Ok(self.delete(Kind::Subscription, &temporary, Effect::CloseQueue(config.queue)).await?)
    }

    /// Deletes the topic again if it was deleted at the source.
    pub async fn close(&self, group: &Group, topic: &Record) -> Result<(), EngineError> {
        if group.topic.is_some() {
            Ok(())
        } else {
            self.delete(Kind::Topic, topic, Effect::CloseTopic(group.scope.topic.clone())).await
        }
    }

    /// The archive's secret does not say so itself if the first message was encrypted during the backup.
    pub fn exclude_older_releases(&mut self) -> Result<(), Error> {
        self.secret = self.secret.as_deref().map(secret::excluding_older_releases).transpose()?;
        Ok(())
    }

    /// Replaces the marker with the secret, which lets nodes start.
    pub async fn commit(&self) -> Result<(), EngineError> {
        // Restored data has clients already, which a standby that connects later must not stop.
        if let Some(first_hour) = self.broker.get(Kind::System, crate::broker::FIRST_HOUR_RECORD).await? {
            self.delete(Kind::System, &first_hour, Effect::None).await?;
        }
        self.change(Kind::System, records::SECRET, Some(self.claim), self.secret.clone(), Effect::None).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::embedded::Embedded;

    #[tokio::test]
    async fn a_restore_that_resumes_after_another_changes_nothing() {
        let broker = Embedded::memory();
        let policy = |name: &str| Record { name: name.into(), version: 0, body: Bytes::from_static(b"{}") };
        let mut first = Target::claim(&*broker).await.unwrap();
        let mut second = Target::claim(&*broker).await.unwrap();
        second.put(Kind::Policy, policy("second")).await.unwrap();
        second.commit().await.unwrap();

        first.clear().await.unwrap_err();
        first.put(Kind::Policy, policy("first")).await.unwrap_err();
        first.commit().await.unwrap_err();
        let policies = broker.list(Kind::Policy, "", "", 10).await.unwrap();
        assert_eq!(policies.iter().map(|record| &record.name).collect::<Vec<_>>(), ["second"]);
    }
}

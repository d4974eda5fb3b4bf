//! Decides when a node may rely on its [`SigningSecret`].
//!
//! A node without the secret issues tokens without its proof, and cannot decrypt push keys. So each node has the secret's ID in the
//! name of its heartbeat, and the record of the cluster secret says since when all nodes have had the same ID. Archives have that
//! record, so a restore with the same file starts no new hour of waiting.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Secret, SigningSecret, check_restored, keyring::PREVIOUS_VALID_MS};
use crate::{
    broker::{Engine, EngineError, Kind, Record},
    connector::{
        ConnectorError,
        cluster::{
            liveness::{self, Instance},
            membership::Membership,
            pulse,
            records::{self, SECRET},
        },
        record,
        retry_budget::{unless_conflict, update_record},
        supervisor::Supervisor,
    },
};

/// The field of the cluster secret's record.
const FIELD: &str = "signing";
/// No event tells of an expired heartbeat, so a node that waits for others looks as often as heartbeats are renewed.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const LOST: &str = "this installation has had a signing secret, but this node has none, so a copy of the broker is enough to \
    create tokens; give every node the same SIGNING_SECRET_FILE";

/// Every node has had the secret with this ID since this time.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Shared {
    id: String,
    since_ms: u64,
}

pub(crate) struct Signing {
    pub secret: SigningSecret,
    id: String,
    broker: Arc<dyn Engine>,
    /// The start of this node, if the last node to serve before it lacked the secret. Otherwise 0.
    earliest_ms: u64,
    /// `None` while a running node lacks the secret.
    since_ms: Mutex<Option<u64>>,
    /// Keeps an earlier reading from replacing a later one.
    reading: tokio::sync::Mutex<()>,
}

impl Signing {
    /// Call before the keyring is opened. Follows the other nodes until this one drains.
    pub async fn open(
        broker: &Arc<dyn Engine>,
        supervisor: &Supervisor,
        secret: Option<SigningSecret>,
    ) -> Result<Option<Arc<Self>>, ConnectorError> {
        let Some(secret) = secret else {
            if broker.get(Kind::System, SECRET).await?.as_ref().and_then(shared_in).is_some() {
                tracing::warn!("{LOST}");
            }
            return Ok(None);
        };

        let id = secret.id().current;
        let follows_other = pulse::last_signing_id(broker.as_ref()).await?.is_some_and(|last| last != id);
        let signing = Arc::new(Self {
            secret,
            id,
            broker: broker.clone(),
            earliest_ms: if follows_other { broker.now_ms() } else { 0 },
            since_ms: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
        });
        signing.create_record().await?;
        signing.reconcile().await?;

        if broker.capabilities().multiple_nodes {
            let shared = signing.clone();
            supervisor.follow_records(SECRET, move || {
                let signing = shared.clone();
                async move { signing.reconcile().await }
            });

            let shared = (signing.clone(), supervisor.membership.clone(), supervisor.draining.clone());
            supervisor.spawn_service("signing", move || {
                let (signing, membership, draining) = shared.clone();
                async move {
                    draining.run_until_cancelled(signing.follow(&membership)).await;
                }
            });
        }
        Ok(Some(signing))
    }

    /// Whether every token that was issued without the secret has expired.
    pub fn is_required(&self) -> bool {
        self.since_ms.lock().is_some_and(|since_ms| self.broker.now_ms() >= since_ms.saturating_add(PREVIOUS_VALID_MS))
    }

    pub fn is_missing_elsewhere(&self) -> bool {
        self.since_ms.lock().is_none()
    }

    /// The secret to encrypt the push keys with. While a new secret reaches the nodes one by one, that is still `used`, the one
    /// that has encrypted them. It asks the broker, so that all nodes get the same result.
    pub async fn for_push_keys<'a>(&'a self, used: Option<&'a SigningSecret>) -> Result<Option<&'a SigningSecret>, EngineError> {
        let found = self.broker.get(Kind::System, SECRET).await?;
        if found.as_ref().and_then(shared_in).is_some_and(|shared| shared.id == self.id) {
            return Ok(Some(&self.secret));
        }

        let Some(used) = used else { return Ok(None) };
        let (id, nodes) = (used.id().current, self.live_nodes().await?);
        Ok(nodes.iter().all(|node| node.has_secret(&id)).then_some(used))
    }

    /// A new installation has no earlier tokens to wait for.
    async fn create_record(&self) -> Result<(), ConnectorError> {
        if self.broker.get(Kind::System, SECRET).await?.is_some() {
            return Ok(());
        }

        let body = record::encode(&Secret::random()?.to_base64())?;
        let body = record::with_field(&body, FIELD, &Shared { id: self.id.clone(), since_ms: 0 })?;
        Ok(records::create_if_absent(self.broker.as_ref(), SECRET, body).await?)
    }

    async fn follow(&self, membership: &Membership) {
        let mut nodes = membership.watch();
        let mut is_due = true;
        loop {
            let has_changed = timeout(POLL_INTERVAL, nodes.changed()).await.is_ok();
            if has_changed || is_due || self.is_missing_elsewhere() {
                let result = self.reconcile().await;
                is_due = result.inspect_err(|error| tracing::debug!(%error, "cannot compare the signing secrets")).is_err();
            }
        }
    }

    async fn reconcile(&self) -> Result<(), ConnectorError> {
        let _reading = self.reading.lock().await;
        update_record(|| async move {
            // If the broker has lost the record, the keyring is about to write it again.
            let Some(found) = self.broker.get(Kind::System, SECRET).await? else { return Ok(Some(())) };
            check_restored(&found)?;

            let stored = shared_in(&found);
            let since_ms = match &stored {
                Some(shared) if shared.id == self.id => shared.since_ms.max(self.earliest_ms),
                _ => self.broker.now_ms(),
            };
            let next = self.is_on_every_node().await?.then(|| Shared { id: self.id.clone(), since_ms });
            *self.since_ms.lock() = next.as_ref().map(|shared| shared.since_ms);
            if next == stored {
                return Ok(Some(()));
            }

            let body = record::with_field(&found.body, FIELD, &next)?;
            match records::write(self.broker.as_ref(), SECRET, found.version, body).await {
                // The node must start on a full broker, so that consumers can free space.
                Err(EngineError::Full(_)) => Ok(Some(())),
                written => unless_conflict(written.map(drop)),
            }
        })
        .await
    }

    async fn is_on_every_node(&self) -> Result<bool, EngineError> {
        Ok(self.live_nodes().await?.iter().all(|node| node.signing_id() == self.id))
    }

    /// Empty on a broker that has only this node.
    async fn live_nodes(&self) -> Result<BTreeSet<Instance>, EngineError> {
        if !self.broker.capabilities().multiple_nodes {
            return Ok(BTreeSet::new());
        }
        Ok(liveness::read_live_and_vanished(self.broker.as_ref()).await?.0)
    }
}

fn shared_in(found: &Record) -> Option<Shared> {
    record::field(found, FIELD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_field_can_be_read() {
        let text = std::fs::read_to_string("tests/formats/signing-secret.json").unwrap();
        let found = Record { name: SECRET.into(), version: 1, body: text.into() };
        let shared = shared_in(&found).unwrap();

        let secret = SigningSecret::parse(&"s".repeat(32)).unwrap();
        assert_eq!((shared.id, shared.since_ms), (secret.id().current, 1_700_000_000_000));
        assert_eq!(Secret::read(&found).unwrap(), Secret([7; 32]));
    }
}

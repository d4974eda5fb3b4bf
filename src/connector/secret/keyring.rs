//! The cluster secret of a running node.
//!
//! If the broker loses the secret, running nodes write it back. A node that starts in between creates another one, which then
//! applies to all. The running nodes store their previous secret beside it, so that every node accepts what clients still hold.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Secret;
use crate::{
    broker::{Engine, Kind},
    connector::{
        ConnectorError,
        cluster::records::{self, ABSENT, PREVIOUS_SECRET},
        record,
        supervisor::Supervisor,
    },
};

/// The lifetime of an access token.
pub(super) const PREVIOUS_VALID_MS: u64 = 3_600_000;

#[derive(Serialize, Deserialize)]
struct StoredPrevious {
    secret: String,
    expires_ms: u64,
}

/// A list that only grows, so that reading the current secret takes no lock.
struct Generation {
    secret: Secret,
    next: OnceLock<Box<Generation>>,
}

impl Generation {
    fn new(secret: Secret) -> Self {
        Self { secret, next: OnceLock::new() }
    }

    fn last(&self) -> &Self {
        self.next.get().map_or(self, |next| next.last())
    }
}

pub(crate) struct Keyring {
    generations: Generation,
    /// With the time at which it expires.
    previous: Mutex<Option<(Secret, Instant)>>,
}

impl Keyring {
    /// Reads the secret, or creates it in a new store, and follows it until the node drains.
    pub async fn open(broker: &Arc<dyn Engine>, supervisor: &Supervisor) -> Result<Arc<Self>, ConnectorError> {
        let secret = Secret::random()?.store_if_absent(broker.as_ref()).await?;
        let keyring = Arc::new(Self { generations: Generation::new(secret), previous: Mutex::default() });

        let shared = (keyring.clone(), broker.clone());
        supervisor.follow_records(records::SECRET, move || {
            let (keyring, broker) = shared.clone();
            async move { keyring.reconcile(broker.as_ref()).await }
        });
        Ok(keyring)
    }

    #[cfg(test)]
    pub fn fixed(byte: u8) -> Arc<Self> {
        Arc::new(Self { generations: Generation::new(Secret([byte; super::SECRET_BYTES])), previous: Mutex::default() })
    }

    /// The secret to sign with.
    pub fn current(&self) -> &Secret {
        &self.generations.last().secret
    }

    /// A replaced secret whose signatures are still accepted.
    pub fn previous(&self) -> Option<Secret> {
        let (secret, expires) = self.previous.lock().clone()?;
        (Instant::now() < expires).then_some(secret)
    }

    async fn reconcile(&self, broker: &dyn Engine) -> Result<(), ConnectorError> {
        let stored = self.current().store_if_absent(broker).await?;
        let found = broker.get(Kind::System, PREVIOUS_SECRET).await?;
        if stored == *self.current() {
            return found.map_or(Ok(()), |found| self.accept(&record::decode(&found)?, broker));
        }

        let previous = StoredPrevious { secret: self.current().to_base64(), expires_ms: broker.now_ms() + PREVIOUS_VALID_MS };
        let version = found.map_or(ABSENT, |found| found.version);
        records::write(broker, PREVIOUS_SECRET, version, record::encode(&previous)?).await?;
        self.accept(&previous, broker)?;

        self.generations.last().next.get_or_init(|| Box::new(Generation::new(stored)));
        tracing::warn!("the broker has a new cluster secret, which this node now uses; the previous one expires in an hour");
        Ok(())
    }

    fn accept(&self, previous: &StoredPrevious, broker: &dyn Engine) -> Result<(), ConnectorError> {
        let remaining = Duration::from_millis(previous.expires_ms.saturating_sub(broker.now_ms()));
        *self.previous.lock() = Some((Secret::from_base64(&previous.secret)?, Instant::now() + remaining));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::embedded::Embedded;

    #[tokio::test(start_paused = true)]
    async fn a_replaced_secret_is_accepted_for_an_hour() {
        let broker: Arc<dyn Engine> = Embedded::memory();
        let stored = Secret([1; 32]).store_if_absent(broker.as_ref()).await.unwrap();
        let keyring = Keyring { generations: Generation::new(Secret([2; 32])), previous: Mutex::default() };

        keyring.reconcile(broker.as_ref()).await.unwrap();
        assert_eq!(*keyring.current(), stored);

        tokio::time::advance(Duration::from_secs(3500)).await;
        assert_eq!(keyring.previous(), Some(Secret([2; 32])));
        tokio::time::advance(Duration::from_secs(101)).await;
        assert_eq!(keyring.previous(), None);
    }
}

//! Lets the nodes agree on a key version before any of them encrypts with it.
//!
//! Each node announces the IDs of its versions in a system record. The first publish that could use a version checks that every
//! live node has announced it, shuts out the releases that cannot decrypt, and adds the version to the ledger. Nothing is written
//! before that, so a broker without encrypted messages can still be rolled back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{
    sync::{
        Mutex,
        broadcast::{Receiver, error::RecvError},
    },
    time::{Instant, sleep},
};

use super::{
    Encryption,
    cipher::Version,
    keys::{Agreement, Holdings, Ledger, View},
};
use crate::{
    broker::{EngineError, Event, Kind, Record},
    connector::{
        ConnectorError,
        cluster::{
            liveness::{self, Instance},
            records::{self, ABSENT, ENCRYPTION_HISTORY, ENCRYPTION_NODES, ENCRYPTION_VERSIONS, SECRET},
        },
        record,
        retry_budget::RetryBudget,
        secret,
        supervisor::Supervisor,
    },
    model::encryption::KeyId,
};

/// No event tells of an expired heartbeat, so nodes with keys read the records as often as heartbeats are renewed.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Publishes that lack a version share a reading of this age.
const RECENT: Duration = Duration::from_millis(250);
/// A node announces its keys before its first heartbeat, so only an older announcement can be abandoned.
const ABANDONED_MS: u64 = 60_000;

#[derive(Serialize, Deserialize)]
struct Announcement {
    written_ms: u64,
    holdings: Holdings,
}

#[derive(Default)]
pub(super) struct Progress {
    /// When the last reading of the records began. The lock keeps an earlier reading from replacing a later one.
    read_at: Mutex<Option<Instant>>,
    /// The nodes that were seen to renew their heartbeats while they lacked a version.
    running: Mutex<BTreeSet<Instance>>,
}

impl Encryption {
    /// Reads the records now, and again whenever they or this node's keys change.
    pub(super) async fn follow_other_nodes(self: &Arc<Self>, supervisor: &Supervisor) -> Result<(), ConnectorError> {
        let events = Arc::new(Mutex::new(self.broker.events()));
        self.refresh(Duration::ZERO).await?;
        if !self.broker.capabilities().multiple_nodes {
            return Ok(());
        }

        let shared = (self.clone(), events, supervisor.draining.clone());
        supervisor.spawn_service("encryption", move || {
            let (encryption, events, draining) = shared.clone();
            async move {
                let mut events = events.lock().await;
                draining.run_until_cancelled(encryption.follow(&mut events)).await;
            }
        });
        Ok(())
    }

    async fn follow(&self, events: &mut Receiver<Event>) {
        let mut has_failed = false;
        loop {
            tokio::select! {
                is_open = next_change(events) => if !is_open { return },
                () = self.keys_changed.notified() => {}
                () = sleep(POLL_INTERVAL), if has_failed || self.is_configured() || self.differences().is_some() => {}
            }

            let refreshed = self.refresh(Duration::ZERO).await;
            has_failed = refreshed.inspect_err(|error| tracing::debug!(%error, "cannot read the other nodes' keys")).is_err();
        }
    }

    /// Reads the records, unless another task has begun to do so within `max_age`.
    pub(super) async fn refresh(&self, max_age: Duration) -> Result<View, ConnectorError> {
        let asked = Instant::now();
        let mut read_at = self.progress.read_at.lock().await;
        if read_at.is_none_or(|at| at + max_age <= asked) {
            let began = Instant::now();
            let agreement = Arc::new(self.read_agreement().await?);
            let (history, version) = self.read_history().await?;
            self.update_view(|view| (view.agreement, view.history) = (agreement, Arc::new(history)));
            self.extend_history(version).await?;
            *read_at = Some(began);
        }
        Ok(self.view())
    }

    async fn read_agreement(&self) -> Result<Agreement, ConnectorError> {
        let mut agreement = Agreement::default();
        if self.broker.capabilities().multiple_nodes {
            // Heartbeats come first, because a node writes its announcement before them.
            let (mut live, vanished_ms) = liveness::read_live_and_vanished(self.broker.as_ref()).await?;
            live.remove(&self.membership.instance);
            agreement.is_uncertain = vanished_ms > 0 && !self.membership.is_settled();
            agreement.nodes = self.exchange_announcements(live).await?;
        }

        if let Some(found) = self.broker.get(Kind::System, ENCRYPTION_VERSIONS).await? {
            agreement.ledger = record::decode(&found)?;
            agreement.ledger_version = found.version;
        }
        let secret = self.broker.get(Kind::System, SECRET).await?;
        agreement.excludes_older_releases = secret.as_ref().is_some_and(secret::excludes_older_releases);
        Ok(agreement)
    }

    /// Corrects this node's announcement, deletes abandoned ones, and returns what each live node holds.
    async fn exchange_announcements(&self, live: BTreeSet<Instance>) -> Result<BTreeMap<Instance, Holdings>, ConnectorError> {
        let mut nodes: BTreeMap<_, _> = live.into_iter().map(|instance| (instance, Holdings::default())).collect();
        let mut own = (ABSENT, Holdings::default());

        for found in records::list(self.broker.as_ref(), ENCRYPTION_NODES).await? {
            let Announcement { written_ms, holdings } = record::decode(&found)?;
            let instance = Instance(found.name.trim_start_matches(ENCRYPTION_NODES).to_owned());
            if instance == self.membership.instance {
                own = (found.version, holdings);
            } else if let Some(node) = nodes.get_mut(&instance) {
                *node = holdings;
            } else if self.membership.is_settled() && written_ms.abs_diff(self.broker.now_ms()) > ABANDONED_MS {
                records::delete(self.broker.as_ref(), &found.name, found.version).await;
            }
        }

        let (version, announced) = own;
        let holdings = self.view().keys.holdings();
        if holdings != announced {
            let name = format!("{ENCRYPTION_NODES}{}", self.membership.instance.0);
            let body = record::encode(&Announcement { written_ms: self.broker.now_ms(), holdings })?;
            match records::write(self.broker.as_ref(), &name, version, body).await {
                // The node must start on a full broker, so that consumers can free space. The next reading tries again.
                Ok(_) | Err(EngineError::Full(_) | EngineError::Conflict(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(nodes)
    }

    /// The version of a key to encrypt with. `None` if this node has none, or another running node lacks it.
    pub(super) async fn version_of(&self, view: &View, name: &str) -> Result<Option<Arc<Version>>, ConnectorError> {
        if let Some(version) = view.newest_shared(name).filter(|version| view.is_in_use(version)) {
            return Ok(Some(version));
        }

        let agreed = Box::pin(self.agree(name)).await;
        // A rotation that cannot be recorded must not stop publishers.
        agreed.or_else(|error| view.enabled(name).find(|version| view.is_in_use(version)).cloned().map(Some).ok_or(error))
    }

    async fn agree(&self, name: &str) -> Result<Option<Arc<Version>>, ConnectorError> {
        let mut retries = RetryBudget::default();
        let mut view = self.refresh(RECENT).await?;
        loop {
            let Some(newest) = view.enabled(name).next().map(|version| version.label.id) else { return Ok(None) };
            match view.newest_shared(name) {
                Some(version) if view.is_in_use(&version) => return Ok(Some(version)),
                Some(version) => self.put_to_use(version.label.id).await?,
                None if self.is_blocked(&view, newest).await? => return Ok(None),
                None => {}
            }

            retries.spend().await?;
            view = self.refresh(Duration::ZERO).await?;
        }
    }

    async fn put_to_use(&self, id: KeyId) -> Result<(), ConnectorError> {
        let view = self.refresh(Duration::ZERO).await?;
        if !view.is_on_every_node(id) && !view.agreement.ledger.in_use.contains(&id) {
            return Ok(());
        }

        self.exclude_older_releases(&view).await?;
        self.write_ledger(&view, |ledger| ledger.in_use.insert(id)).await
    }

    /// Whether a node without the version is known to be running. The heartbeat of a killed node stays live for some seconds, and
    /// must not make its successor store plain text. So this waits for a renewal, after which the caller must read again.
    async fn is_blocked(&self, view: &View, id: KeyId) -> Result<bool, ConnectorError> {
        let lacking: BTreeSet<Instance> = view.nodes_without(id).cloned().collect();
        if lacking.is_empty() {
            return Err(ConnectorError::Unavailable("it is not known yet whether every node has the encryption key".into()));
        }

        let mut running = self.progress.running.lock().await;
        running.retain(|instance| view.agreement.nodes.contains_key(instance));
        if !running.is_disjoint(&lacking) {
            return Ok(true);
        }
        if liveness::is_running(self.broker.as_ref(), |instance| lacking.contains(instance)).await? {
            running.extend(lacking);
        }
        Ok(false)
    }

    /// Call before ciphertext from elsewhere, such as an archive, is stored.
    pub(in crate::connector) async fn admit_ciphertext(&self) -> Result<(), ConnectorError> {
        let mut retries = RetryBudget::default();
        while !self.has_begun() {
            let view = self.refresh(Duration::ZERO).await?;
            self.exclude_older_releases(&view).await?;
            retries.spend().await?;
        }
        Ok(())
    }

    /// The next reading shows whether this has succeeded.
    async fn exclude_older_releases(&self, view: &View) -> Result<(), ConnectorError> {
        if view.agreement.excludes_older_releases {
            return Ok(());
        }

        // If the broker has lost the secret, the keyring is about to write it again.
        let Some(Record { version, body, .. }) = self.broker.get(Kind::System, SECRET).await? else {
            return Err(ConnectorError::Unavailable("the broker has lost the cluster secret".into()));
        };
        match records::write(self.broker.as_ref(), SECRET, version, secret::excluding_older_releases(&body)?).await {
            Ok(_) | Err(EngineError::Conflict(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Does nothing if another node has written the ledger since `view`. `change` returns whether it has changed anything.
    async fn write_ledger(&self, view: &View, change: impl FnOnce(&mut Ledger) -> bool) -> Result<(), ConnectorError> {
        let mut ledger = view.agreement.ledger.clone();
        if !change(&mut ledger) {
            return Ok(());
        }

        let body = record::encode(&ledger)?;
        match records::write(self.broker.as_ref(), ENCRYPTION_VERSIONS, view.agreement.ledger_version, body).await {
            Ok(_) | Err(EngineError::Conflict(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// The erased versions whose messages may still be in backlogs.
    pub(in crate::connector) fn unswept(&self) -> BTreeSet<KeyId> {
        let view = self.view();
        let unswept = view.keys.destroyed.difference(&view.agreement.ledger.swept);
        unswept.copied().filter(|id| view.agreement.excludes_older_releases && view.is_erased(*id)).collect()
    }

    pub(in crate::connector) async fn record_sweep(&self, swept: BTreeSet<KeyId>) -> Result<(), ConnectorError> {
        let view = self.refresh(Duration::ZERO).await?;
        let add = move |ledger: &mut Ledger| {
            ledger.swept.extend(swept);
            true
        };
        self.write_ledger(&view, add).await?;
        self.refresh(Duration::ZERO).await.map(drop)
    }
}

/// Waits until one of the records may have changed. Returns false if the broker has closed.
async fn next_change(events: &mut Receiver<Event>) -> bool {
    let is_followed =
        |name: &str| [SECRET, ENCRYPTION_VERSIONS, ENCRYPTION_HISTORY].contains(&name) || name.starts_with(ENCRYPTION_NODES);
    loop {
        match events.recv().await {
            Ok(Event::RecordChanged { kind: Kind::System, name }) if is_followed(&name) => return true,
            Ok(Event::Reset) | Err(RecvError::Lagged(_)) => return true,
            Ok(_) => {}
            Err(RecvError::Closed) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::connector::encryption::{KeyHistory, history::History};

    fn assert_round_trip<T: Serialize + DeserializeOwned>(stored: &Record) {
        assert_eq!(record::encode(&record::decode::<T>(stored).unwrap()).unwrap(), stored.body);
    }

    #[test]
    fn the_stored_records_can_be_read() {
        let text = std::fs::read_to_string("tests/formats/encryption-records.jsonl").unwrap();
        let stored = |line: usize, name: &str| Record {
            name: name.to_owned(),
            version: 1,
            body: text.lines().nth(line).unwrap().to_owned().into(),
        };
        assert_round_trip::<Announcement>(&stored(0, ENCRYPTION_NODES));
        assert_round_trip::<Ledger>(&stored(1, ENCRYPTION_VERSIONS));
        assert_round_trip::<KeyHistory>(&stored(2, "history"));
        assert_round_trip::<History>(&stored(4, ENCRYPTION_HISTORY));

        assert!(secret::excludes_older_releases(&stored(3, SECRET)));
        assert_eq!([SECRET, "other"].map(|name| record::decode::<String>(&stored(3, name)).is_ok()), [true, false]);
    }
}

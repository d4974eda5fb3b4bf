//! A connection outside the pool. It carries notifications, polls for what they missed, and detects outages.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{sync::Mutex, time::timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    broker::{
        EngineError, Event,
        postgres::{
            catalog,
            database::{
                commits,
                connection::Connection,
                durability::Durability,
                stalls::{self, check_sessions},
            },
            node::Node,
            queue::calls::Message,
            sql,
        },
    },
    util::{retry::Backoff, supervision::supervise},
};

const POLL_TIMEOUT: Duration = Duration::from_secs(5);
const DURABILITY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the URL is read to find a new user.
const LOGIN_INTERVAL: Duration = Duration::from_secs(5);
/// How long other nodes may take to follow a change of user. Kubernetes updates a mounted Secret within a few minutes.
const LOGIN_OVERLAP: Duration = Duration::from_secs(600);
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));

pub struct Monitor {
    node: Arc<Node>,
    connection: Arc<Connection>,
    /// The last record change that was announced; `None` before the first poll.
    seen: Option<u64>,
    /// Polls take the queues in turn, continuing after this one.
    last_queue: u64,
    durability_due: Instant,
    login_due: Instant,
    /// A login as a new user. It can hang, so polls do not wait for it.
    login: Option<AbortOnDropHandle<Result<Arc<Connection>, EngineError>>>,
}

impl Monitor {
    async fn listen(node: &Arc<Node>) -> Result<Arc<Connection>, EngineError> {
        let (server, receiver) = (node.database.server.clone(), node.clone());
        let receive = move |payload: &str| receiver.notifications.receive(payload, &receiver.workers, &receiver.poll_now);
        let connection = server.connect(Some(Arc::new(receive))).await?;
        // Behind a pooler, LISTEN would stay behind on a session that other clients share.
        if server.url.listen.unwrap_or(connection.is_direct()) {
            connection.script(&format!("LISTEN \"{}\"", server.url.schema)).await?;
        }
        Ok(Arc::new(connection))
    }

    pub async fn connect(node: Arc<Node>) -> Result<Self, EngineError> {
        let connection = Self::listen(&node).await?;
        node.notifications.send_on(&connection);
        let mut monitor = Self {
            node,
            connection,
            seen: None,
            last_queue: 0,
            durability_due: Instant::now(),
            login_due: Instant::now(),
            login: None,
        };
        monitor.poll(0).await?;
        Ok(monitor)
    }

    /// Polls until the node stops. A poll that panics may have lost changes, so it is treated like a lost connection.
    pub async fn run_supervised(self) {
        let stop = self.node.stop.clone();
        let monitor = &Mutex::new(self);
        let mut has_started = false;

        let start = || {
            let is_restart = std::mem::replace(&mut has_started, true);
            async move {
                let mut monitor = monitor.lock().await;
                if is_restart {
                    monitor.reconnect().await;
                }
                monitor.run().await;
            }
        };
        supervise("postgres_monitor", &stop, start).await;
    }

    async fn run(&mut self) {
        loop {
            self.follow_login().await;

            let (interval, queues) = self.node.poll_pace();
            let _ = timeout(interval, self.node.poll_now.notified()).await;
            match timeout(POLL_TIMEOUT, self.poll(queues)).await {
                Ok(Ok(())) => continue,
                Ok(Err(error)) => tracing::debug!(%error, "a poll failed"),
                Err(_) => self.report(EngineError::Unavailable(format!("PostgreSQL did not respond within {POLL_TIMEOUT:?}"))),
            }
            self.reconnect().await;
        }
    }

    /// Logs in again if the URL has a new user, because one role may be unable to see and terminate the sessions of another.
    async fn follow_login(&mut self) {
        if self.login.is_none() && self.login_due <= Instant::now() {
            self.login_due = Instant::now() + LOGIN_INTERVAL;
            let user = self.node.database.server.url.reloaded_user();
            if user.is_some() && user.as_deref() != self.connection.user() {
                let node = self.node.clone();
                self.login = Some(AbortOnDropHandle::new(crate::util::task::spawn(async move { Self::listen(&node).await })));
            }
        }

        let Some(login) = self.login.take_if(|login| login.is_finished()) else { return };
        let Ok(result) = login.await else { return };
        match result {
            // The new connection may lead to another server. The next poll fails and handles that.
            Ok(_) if self.connection.is_closed() => {}
            Ok(connection) => {
                self.node.notifications.send_on(&connection);
                let previous = std::mem::replace(&mut self.connection, connection);
                crate::util::task::spawn(timeout(LOGIN_OVERLAP, watch_previous_user(previous)));
                tracing::info!(user = self.connection.user(), "logged in to PostgreSQL as a new user");
            }
            Err(error) => tracing::warn!(%error, "cannot log in as the new user; keeping the open connections"),
        }
    }

    async fn reconnect(&mut self) {
        self.connection.close();
        let mut backoff = RECONNECT;
        *self = loop {
            match Self::connect(self.node.clone()).await {
                Ok(monitor) => break monitor,
                Err(error) => self.report(error),
            }
            backoff.wait().await;
        };
        if self.node.database.set_outage(None).is_some() {
            tracing::info!("PostgreSQL is available again");
        }
        // This may be another server, with an older state.
        self.node.announced.lock().clear();
        self.node.emit(Event::Reset);
    }

    fn report(&self, error: EngineError) {
        if self.node.database.set_outage(Some(error.clone())).as_ref() != Some(&error) {
            tracing::warn!("{error}");
        }
        self.node.database.disconnect();
    }

    async fn poll(&mut self, max_queues: usize) -> Result<(), EngineError> {
        let node = self.node.clone();
        let queues = node.workers.next_watched(&mut self.last_queue, max_queues);
        let (durability, checks_durability) = (node.database.server.durability, self.durability_due <= Instant::now());
        let schema = &node.database.server.url.schema;
        let poll = sql::Poll { seen: self.seen, queues: queues.clone() };
        let reads_settings = checks_durability && durability != Durability::None;

        let sent = Instant::now();
        let result =
            if reads_settings { self.connection.call(sql::PollWithSettings { poll }) } else { self.connection.call(poll) }
                .one()
                .await;
        let (polled, row) = match result {
            // Only a lock timeout leaves the connection open. A locked table is not an outage for requests that do not need it.
            Err(_) if self.seen.is_some() && !self.connection.is_closed() => {
                stalls::end(&self.connection, schema).await;
                return Ok(());
            }
            result => result?,
        };
        self.connection.check_primary(&row)?;

        node.clock.observe(polled.clock_ms, sent);
        if checks_durability {
            let sessions = check_sessions(&self.connection).await?;
            stalls::note_busy_processes(&self.connection, &sessions)?;
            // Also during another outage, so that the node does not become ready in between.
            let confirmed = commits::observe(&self.connection, &sessions);
            *node.guarantee.lock() = durability.guarantee(&node.database.server.url, &row)?;
            let objection = durability.objection(&node.database.server.url, &row)?;
            node.objection.send_if_modified(|known| std::mem::replace(known, objection.clone()) != objection);
            confirmed?;
            self.durability_due = Instant::now() + DURABILITY_INTERVAL;
        }

        self.announce_changes(&polled);
        for (((queue, stamp), head), last_match) in
            queues.into_iter().zip(polled.stamps).zip(polled.heads).zip(polled.last_matches)
        {
            let message = Message::Polled { head: head.unwrap_or_default(), last_match, stamp, sent: sent.into() };
            node.workers.hint(queue.cast_unsigned(), message);
        }
        Ok(())
    }

    fn announce_changes(&mut self, polled: &sql::Polled) {
        let sql::Polled { kinds, names, .. } = polled;
        let latest = polled.latest;
        let seen = self.seen.replace(latest).unwrap_or(latest);
        if seen + kinds.len() as u64 != latest {
            self.node.emit(Event::Reset);
        }
        let mut announced = self.node.announced.lock();
        for (version, (kind, name)) in (seen + 1..).zip(kinds.iter().zip(names)) {
            if let Some(kind) = catalog::parse_kind(kind).filter(|_| !announced.contains(&version)) {
                self.node.emit(Event::RecordChanged { kind, name: String::from_utf8_lossy(name).into() });
            }
        }
        announced.retain(|version| *version > latest);
    }
}

/// Covers the nodes that freeze before they have changed their user. Ends when the connection closes.
async fn watch_previous_user(connection: Arc<Connection>) -> Result<(), EngineError> {
    connection.script("UNLISTEN *").await?;
    loop {
        check_sessions(&connection).await?;
        tokio::time::sleep(DURABILITY_INTERVAL).await;
    }
}

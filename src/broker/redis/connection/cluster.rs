//! Redis Cluster: redirections, and keeping the slot map current.

use std::time::Duration;

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use rand::seq::SliceRandom;
use redis::{Cmd, Value, cmd};

use super::{
    Failure, Happened, Request, Shards,
    dial::{self, Connection, unavailable},
};
use crate::{
    broker::{
        EngineError,
        redis::{
            address::Endpoint,
            replicas::{Candidates, Poll},
            slots::SlotMap,
        },
    },
    util::retry::Backoff,
};

/// Redirections followed at once: a slot moves at most once or twice while a call is under way.
const MAX_REDIRECTS: usize = 4;
/// How long a call waits for a slot that is moving, and for a cluster that is putting itself in order. Longer moves and
/// failovers are told to the caller.
const MOVING_WAIT: Duration = Duration::from_secs(2);
/// Pause between two tries meanwhile.
const MOVING_PAUSE: Duration = Duration::from_millis(50);
/// Delays between two reads of the slot map. They grow while no server responds.
const REFRESH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

impl Shards {
    pub(super) async fn call_cluster(&self, slot: u16, request: &Request) -> Result<Vec<Value>, Failure> {
        let until = tokio::time::Instant::now() + MOVING_WAIT;
        let (mut target, mut asking, mut redirects) = (self.owner(slot)?, false, 0);
        loop {
            let answer = self.call_at(&target, request, asking).await;
            let Err(Failure::Refused(code, text)) = &answer else {
                if let Err(Failure::Unsent(_) | Failure::Lost(_)) = &answer {
                    self.topology_stale.notify_one();
                }
                return answer;
            };
            let again = tokio::time::Instant::now() < until;
            match code.as_str() {
                "MOVED" | "ASK" if matches!(request, Request::Many(list) if list.len() > 1) => {
                    let Request::Many(list) = request else { return answer };
                    return self.call_each(slot, list).await;
                }
                "MOVED" | "ASK" if redirects < MAX_REDIRECTS => {
                    redirects += 1;
                    asking = code == "ASK";
                    let to = redirected(text, &target);
                    target = to.ok_or_else(|| Failure::Unsent(format!("{target} redirects to '{text}'")))?;
                    if !asking {
                        // Recorded before the write, so that nobody waits for the previous owner's replicas.
                        self.slots.write().assign(slot, &target);
                        self.topology_stale.notify_one();
                    }
                }
                "MOVED" | "ASK" | "TRYAGAIN" | "CLUSTERDOWN" | "READONLY" if again => {
                    tokio::time::sleep(MOVING_PAUSE).await;
                    self.topology_stale.notify_one();
                    (target, asking, redirects) = (self.owner(slot)?, false, 0);
                }
                _ => return answer,
            }
        }
    }

    /// Of several commands some may find their keys here and some there while a slot moves.
    async fn call_each(&self, slot: u16, commands: &[Cmd]) -> Result<Vec<Value>, Failure> {
        let mut values = Vec::with_capacity(commands.len());
        for command in commands {
            values.extend(Box::pin(self.call(slot, &Request::One(command.clone()))).await?);
        }
        Ok(values)
    }

    /// Returns whether all of them responded. One that did not may have been replaced, so the slot map is then read again.
    pub async fn ping_primaries(&self) -> bool {
        let ping = Request::One(cmd("PING"));
        let primaries = self.masters();
        let responses = join_all(primaries.iter().map(|primary| self.call_at(primary, &ping, false))).await;

        let have_responded = responses.iter().all(Result::is_ok);
        if !have_responded {
            self.topology_stale.notify_one();
        }
        have_responded
    }

    /// Starts the task that rereads the slot map. Any number of failed calls share one read.
    pub(super) fn follow_cluster(&self) {
        let state = (self.this.clone(), self.topology_stale.clone());
        self.supervise("Redis slot map", state, |(shards, stale)| async move {
            let mut backoff = REFRESH_BACKOFF;
            loop {
                stale.notified().await;
                let Some(shards) = shards.upgrade() else { return };
                match shards.refresh_slots().await {
                    Ok(()) => backoff = REFRESH_BACKOFF,
                    Err(error) => tracing::debug!(%error, "cannot read the Cluster's slot map"),
                }
                drop(shards);
                backoff.wait().await;
            }
        });
    }

    /// Rereads the slot map and disconnects from servers that are no longer primaries.
    pub(super) async fn refresh_slots(&self) -> Result<(), EngineError> {
        let slots = self.fetch_slots().await?;
        let primaries = slots.primaries();
        // Linked before the map is replaced, because only the old one knows the other replicas of their shards.
        for promoted in primaries.iter().filter(|primary| self.slots.read().siblings_of(primary).is_some()) {
            self.link(promoted);
        }
        *self.slots.write() = slots;
        for (_, link) in self.links.lock().extract_if(|endpoint, _| !primaries.contains(endpoint)) {
            link.close();
            let _ = self.happened.send(Happened::Moved);
        }
        Ok(())
    }

    /// Asks over the open connections, and opens new ones only if none of them responds.
    async fn fetch_slots(&self) -> Result<SlotMap, EngineError> {
        let mut error = EngineError::Unavailable("no server of the Cluster responds".into());
        let mut connected = self.connected();
        // A partitioned server keeps an outdated map, so it must not always be the one asked.
        connected.shuffle(&mut rand::rng());
        let mut others = self.address.endpoints.clone();
        others.extend(self.slots.read().servers().filter(|server| !self.address.endpoints.contains(server)).cloned());
        for (link, mut live) in connected {
            match self.read_slots(&mut live.connection, &live.server).await {
                Ok(slots) => return Ok(slots),
                Err(failed) => error = failed,
            }
            link.suspect();
            others.retain(|server| *server != *live.server);
        }
        for server in others {
            match self.slots_according_to(&server).await {
                Ok(slots) => return Ok(slots),
                Err(failed) => error = failed,
            }
        }
        Err(error)
    }

    /// Asks the primaries how many replicas of `server` they could promote, which is taken to be at least `replicas`. The server's
    /// own word is not enough: if it is cut off, it accepts writes until `cluster-node-timeout` has passed.
    pub(super) async fn poll_primaries(&self, server: &Endpoint, mut replicas: u32) -> Poll {
        let Ok(own) = self.slots_according_to(server).await else { return Poll::NoMajority { replicas } };
        let voters = own.primaries();
        // A new shard is not listed until its first slot has arrived.
        let is_listed = voters.contains(server);
        replicas = replicas.max(own.replicas_of(server));

        let mut votes = usize::from(is_listed);
        let mut pending = FuturesUnordered::new();
        for voter in voters.iter().filter(|voter| *voter != server) {
            pending.push(self.slots_according_to(voter));
        }
        while votes <= voters.len() / 2 {
            match pending.next().await {
                Some(Ok(slots)) if !is_listed || slots.primaries().contains(server) => {
                    votes += 1;
                    replicas = replicas.max(slots.replicas_of(server));
                }
                Some(_) => {}
                None => {
                    self.topology_stale.notify_one();
                    return Poll::NoMajority { replicas };
                }
            }
        }
        Poll::Majority(Candidates { promotable: replicas, ..Candidates::default() })
    }

    pub(super) async fn slots_according_to(&self, server: &Endpoint) -> Result<SlotMap, EngineError> {
        let open = self.links.lock().get(server).and_then(|link| link.current());
        let mut connection = match open {
            Some(live) => live.connection,
            None => dial::connect(&self.address, server, &self.address.login()).await?,
        };
        self.read_slots(&mut connection, server).await
    }

    async fn read_slots(&self, connection: &mut Connection, server: &Endpoint) -> Result<SlotMap, EngineError> {
        let read = async { cmd("CLUSTER").arg("SLOTS").query_async(&mut **connection).await.map_err(|e| unavailable(server, e)) };
        SlotMap::parse(&dial::bounded(&self.address, server, read).await?, server)
    }
}

/// Where MOVED and ASK point: `3999 host:port`; an empty host means the server that answered.
fn redirected(text: &str, from: &Endpoint) -> Option<Endpoint> {
    let (host, port) = text.split_whitespace().nth(1)?.rsplit_once(':')?;
    let host = if host.is_empty() { from.host.clone() } else { host.trim_matches(['[', ']']).to_owned() };
    Some(Endpoint { host, port: port.parse().ok()? })
}

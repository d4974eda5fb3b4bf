//! Finds the primary through Sentinel and follows failovers. All Sentinels are asked, because any one may be out of date.

mod membership;

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap, HashSet},
    str::FromStr,
    sync::atomic::Ordering,
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use redis::{RedisResult, cmd};
use tokio::sync::Notify;

pub(super) use self::membership::Membership;
use self::membership::{Peers, known};
use super::{
    Shards,
    dial::{self, unavailable},
};
use crate::{
    broker::{
        EngineError,
        redis::{
            address::{Address, Endpoint},
            durability::Status,
            replicas::{Candidates, Poll},
        },
    },
    util::retry::Backoff,
};

const RESUBSCRIBE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
/// Sentinels are also polled, because a connection that was cut silently delivers no events.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long a slow Sentinel is awaited once a majority agrees.
const STRAGGLER_WAIT: Duration = Duration::from_millis(100);
/// Sentinel does not promote a server that has not responded to it for this long.
const MAX_SILENCE_MS: i64 = 5000;
/// Nor one that it is disconnected from. After a failover it reconnects to all servers, so that takes this long to mean anything.
const RECONNECT_MS: i64 = 2000;
/// Sentinel reads a disconnected replica's state once per second, and gets its times in whole seconds.
const INFO_AGE_MS: i64 = 2000;

type Fields = HashMap<String, String>;

/// What one Sentinel believes.
#[derive(Debug, Clone)]
struct View {
    primary: Endpoint,
    candidates: Candidates,
    /// Grows with each failover.
    epoch: u64,
    /// If it does not, it may be about to vote for a failover.
    reaches_primary: bool,
    /// The servers other than the primary that it knows of, in any state.
    replicas: u32,
    /// The number of Sentinels that it knows of, including itself.
    sentinels: usize,
    /// Its ACL denies `SENTINEL MASTER`, so `sentinels` is only a lower bound.
    hides_state: bool,
    /// The addresses of the others, unless its ACL hides them.
    peers: Vec<Endpoint>,
    peer_states: Peers,
}

fn field<T: FromStr>(fields: &Fields, name: &str) -> Option<T> {
    fields.get(name)?.parse().ok()
}

fn has_flag(fields: &Fields, name: &str) -> bool {
    fields.get("flags").is_some_and(|flags| flags.split(',').any(|flag| flag == name))
}

fn endpoint(fields: &Fields) -> Option<Endpoint> {
    Some(Endpoint { host: field(fields, "ip")?, port: field(fields, "port")? })
}

impl View {
    /// Whether the URL lists too few Sentinels for a majority, and this one's ACL hides the others.
    fn hides_majority(&self, listed: usize) -> bool {
        (listed <= self.sentinels / 2 && self.peers.is_empty()) || (listed == 1 && self.hides_state)
    }

    fn new(primary: Endpoint, state: &Fields, replicas: &[Fields], peers: &[Fields]) -> Self {
        // Until a failover ends, its leader still lists the former primary as the master.
        let servers = || replicas.iter().chain([state]);
        let entry = servers().find(|server| endpoint(server).as_ref() == Some(&primary));
        let silence_ms = entry.and_then(|entry| field(entry, "last-ok-ping-reply")).unwrap_or(0);

        // One server can be listed under two addresses.
        let identity = |server: &Fields| server.get("runid").filter(|id| !id.is_empty()).or(server.get("name")).cloned();
        let distinct: BTreeSet<_> = servers().filter_map(identity).collect();

        Self {
            candidates: candidates_among(servers(), &primary),
            primary,
            epoch: field(state, "config-epoch").unwrap_or(0),
            reaches_primary: silence_ms <= MAX_SILENCE_MS,
            replicas: distinct.len().saturating_sub(1) as u32,
            sentinels: field(state, "num-other-sentinels").unwrap_or(0) + 1,
            hides_state: state.is_empty(),
            peers: peers.iter().filter_map(endpoint).collect(),
            peer_states: Peers::new(peers),
        }
    }
}

/// Applies Sentinel's rules for choosing a replica to its entries for the servers other than the `primary`.
///
/// These include a former primary, whose role Sentinel does not check.
fn candidates_among<'a>(servers: impl Iterator<Item = &'a Fields>, primary: &Endpoint) -> Candidates {
    let (mut promotable, mut addresses) = (BTreeSet::new(), BTreeSet::new());
    let mut candidates = Candidates::default();
    for server in servers.filter(|server| !server.is_empty()) {
        let text = |name: &str| server.get(name).map_or("", String::as_str);
        let number = |name: &str| text(name).parse::<i64>().unwrap_or(0);
        let flag = |name: &str| has_flag(server, name);
        if text("ip") == primary.host && number("port") == i64::from(primary.port) {
            continue;
        }
        let address = format!("{}:{}", text("ip"), text("port"));
        let silent = number("last-ok-ping-reply") > if flag("disconnected") { RECONNECT_MS } else { MAX_SILENCE_MS };
        let link_down_ms = number("master-link-down-time");
        let is_stale = link_down_ms > 10 * number("down-after-milliseconds") + INFO_AGE_MS;
        // A new replica is not awaited during its initial sync, which can take minutes.
        let is_empty = link_down_ms < 0 && number("slave-repl-offset") <= 1;
        // A client that has never responded as a server, such as a migration tool, has no run ID.
        if flag("s_down") && text("runid").is_empty() {
            candidates.excluded.insert(address);
        } else if text("slave-priority") == "0" {
            candidates.standbys.insert(address);
        } else if !flag("s_down") && !silent && !is_empty && !is_stale {
            // One server can be listed under two addresses.
            promotable.insert(if text("runid").is_empty() { address.clone() } else { text("runid").to_owned() });
            addresses.insert(address);
        }
    }
    Candidates { promotable: promotable.len() as u32, addresses: Some(addresses), ..candidates }
}

/// A Sentinel's ACL may allow nothing but the address lookup.
fn unless_denied<T: Default>(response: RedisResult<T>) -> RedisResult<T> {
    response.or_else(|error| if error.code().is_some() { Ok(T::default()) } else { Err(error) })
}

async fn ask(address: &Address, sentinel: &Endpoint, name: &str) -> Result<View, EngineError> {
    let mut connection = dial::connect(address, sentinel, &address.sentinel_login()).await?;
    let connection = &mut *connection;
    let read = async {
        // The address is read last, so that an old primary is never paired with the state after a failover.
        let state: Fields = unless_denied(cmd("SENTINEL").arg("MASTER").arg(name).query_async(connection).await)?;
        let replicas: Vec<Fields> = unless_denied(cmd("SENTINEL").arg("REPLICAS").arg(name).query_async(connection).await)?;
        // A denied command adds to the Sentinel's ACL log, so this is sent only if the URL omits some Sentinels.
        let mut peers: Vec<Fields> = Vec::new();
        if field(&state, "num-other-sentinels") >= Some(address.endpoints.len()) {
            peers = unless_denied(cmd("SENTINEL").arg("SENTINELS").arg(name).query_async(connection).await)?;
        }
        let found: Option<(String, u16)> =
            cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(name).query_async(connection).await?;
        RedisResult::Ok(found.map(|(host, port)| View::new(Endpoint { host, port }, &state, &replicas, &peers)))
    };
    let view = dial::bounded(address, sentinel, async { read.await.map_err(|e| unavailable(sentinel, e)) }).await?;
    view.ok_or_else(|| unknown_master(sentinel, name))
}

pub(super) fn unknown_master(sentinel: &Endpoint, name: &str) -> EngineError {
    EngineError::Unavailable(format!("{sentinel} knows no master '{name}'"))
}

fn votes(views: &[View], view: &View) -> usize {
    views.iter().filter(|other| other.primary == view.primary).count()
}

/// The credible views, best first, one for each primary.
///
/// As among the Sentinels themselves, the highest epoch wins. A lower one counts only with a majority of the listed Sentinels,
/// as after a redeployment: a single stale Sentinel may name a former primary that still accepts writes.
fn candidates(views: &[View], listed: usize, known_epoch: u64) -> Vec<View> {
    let newest = views.iter().map(|view| view.epoch).fold(known_epoch, u64::max);
    let mut ranked: Vec<&View> = views.iter().filter(|view| view.epoch == newest || votes(views, view) > listed / 2).collect();
    ranked.sort_by_key(|view| (Reverse((view.epoch, votes(views, view), view.candidates.promotable)), view.primary.to_string()));
    let mut distinct = Vec::new();
    for view in ranked {
        if votes(&distinct, view) == 0 {
            distinct.push(view.clone());
        }
    }
    distinct
}

/// Whether half of the `known` Sentinels vote, and each of them has met all the others.
///
/// Sentinels learn of each other only directly, so the other half knows these voters too. A leader needs more than half of those
/// that it knows, and so one of these votes. A Sentinel that started during a partition has not met the other side.
fn blocks_elections<'a>(voters: impl Iterator<Item = &'a View>, known: usize) -> bool {
    let informed: Vec<&View> = voters.filter(|view| view.sentinels == known).collect();
    let addresses: HashSet<&Endpoint> = informed.iter().flat_map(|view| &view.peers).collect();
    2 * informed.len() >= known && addresses.len() <= known
}

/// Counts the Sentinels that vouch for a primary. Of their opinions on the replicas, the most cautious one counts.
fn tally(views: &[View], listed: usize, membership: &Membership, primary: &Endpoint) -> Poll {
    let required = membership.required_votes(views, listed);
    let in_favor = || views.iter().filter(|view| view.primary == *primary && view.reaches_primary);

    match in_favor().max_by_key(|view| view.candidates.promotable) {
        Some(view) if listed == 1 && view.hides_state => Poll::Unverified,
        Some(view) if in_favor().count() >= required || blocks_elections(in_favor(), known(views, listed)) => {
            Poll::Majority(view.candidates.clone())
        }
        // No majority will ever confirm that the replicas which Sentinel still remembers are gone, so only the others count.
        Some(view) if view.hides_majority(listed) && view.replicas == 0 => Poll::Majority(view.candidates.clone()),
        Some(view) if view.hides_majority(listed) => Poll::NoMajority { replicas: view.candidates.promotable },
        _ => Poll::NoMajority { replicas: views.iter().map(|view| view.replicas).max().unwrap_or(0) },
    }
}

impl Shards {
    /// Returns the primary, and whether a majority vouches for it.
    pub(super) async fn ask_sentinels(&self, name: &str) -> Result<(Endpoint, Poll), EngineError> {
        let listed = self.address.endpoints.len();
        let mut views = Vec::new();
        let error = self.add_views(&mut views, &self.address.endpoints, name).await;

        let required = self.sentinel_membership.lock().required_votes(&views, listed);
        // The URL may have one address for all Sentinels. One of them and its peers are distinct, so none is counted twice.
        let with_peers = views.iter().filter(|view| !view.peers.is_empty() && views.len() < required);
        if let Some(first) = with_peers.max_by_key(|view| (view.epoch, view.sentinels)).cloned() {
            views = vec![first.clone()];
            self.add_views(&mut views, &first.peers, name).await;
        }

        if views.iter().any(|view| view.hides_majority(listed)) && self.sentinel_warnings.is_due() {
            tracing::warn!(
                "cannot ask a majority of the Sentinels, so requests fail whenever a replica is missing; \
                 list all Sentinels in BROKER_URL, or allow SENTINEL MASTER and SENTINEL SENTINELS"
            );
        }

        let membership = self.update_membership(&views, name);
        let mut candidates = candidates(&views, listed, self.sentinel_epoch.load(Ordering::Acquire)).into_iter();
        while let Some(view) = candidates.next() {
            if candidates.as_slice().is_empty() || self.is_primary(&view.primary).await {
                self.sentinel_epoch.store(view.epoch, Ordering::Release);
                let poll = tally(&views, listed, &membership, &view.primary);
                return Ok((view.primary, poll));
            }
        }
        Err(error.unwrap_or_else(|| EngineError::Unavailable(format!("the Sentinels disagree about the master '{name}'"))))
    }

    fn update_membership(&self, views: &[View], name: &str) -> Membership {
        let mut membership = self.sentinel_membership.lock();
        membership.update(views, self.address.endpoints.len());

        if membership.stale > 0 && self.sentinel_warnings.is_due() {
            tracing::warn!(
                stale = membership.stale,
                "unreachable Sentinels count towards the majority that requests and failovers need; if they were replaced, run \
                 SENTINEL RESET {name} on each Sentinel, 30 seconds apart; if they are running, list them in BROKER_URL"
            );
        }
        membership.clone()
    }

    /// Asks several Sentinels at once. Returns the last error, if any.
    async fn add_views(&self, views: &mut Vec<View>, sentinels: &[Endpoint], name: &str) -> Option<EngineError> {
        let listed = self.address.endpoints.len();
        let mut pending: FuturesUnordered<_> = sentinels.iter().map(|at| ask(&self.address, at, name)).collect();
        let membership = self.sentinel_membership.lock().clone();
        let mut error = None;
        loop {
            let agreed = views.iter().any(|view| matches!(tally(views, listed, &membership, &view.primary), Poll::Majority(_)));
            let is_failing_over = views.iter().filter(|view| !view.reaches_primary).count() > listed.max(sentinels.len()) / 2;
            match tokio::time::timeout(if agreed || is_failing_over { STRAGGLER_WAIT } else { Duration::MAX }, pending.next())
                .await
            {
                Ok(Some(Ok(view))) => views.push(view),
                Ok(Some(Err(failed))) => error = Some(failed),
                Ok(None) | Err(_) => return error,
            }
        }
    }

    async fn is_primary(&self, server: &Endpoint) -> bool {
        let Ok(mut connection) = dial::connect(&self.address, server, &self.address.login()).await else { return false };
        Status::read(&mut connection, false).await.is_ok_and(|status| status.replication.is_primary)
    }

    /// Updates the candidates, or disconnects from a deposed primary. That accepts writes for several more seconds, and all of
    /// them are discarded.
    async fn poll_sentinels(&self, name: &str) -> Result<(), EngineError> {
        for (link, live) in self.connected() {
            let asked = self.ask_sentinels(name).await;
            let (primary, poll) = asked.inspect_err(|_| link.replicas.record(&live, &Poll::NoMajority { replicas: 0 }))?;
            if *live.server == primary {
                link.replicas.record(&live, &poll);
            } else {
                tracing::info!(master = name, server = %primary, "Sentinel has promoted another server");
                self.broken(&link, live.generation);
            }
        }
        Ok(())
    }

    /// Starts a subscriber for each Sentinel, and the task that acts on their events.
    pub(super) fn follow_sentinels(&self, name: &str) {
        for sentinel in &self.address.endpoints {
            let state = (self.address.clone(), sentinel.clone(), self.topology_stale.clone());
            self.supervise("Redis Sentinel events", state, |(address, sentinel, stale)| async move {
                let mut backoff = RESUBSCRIBE_BACKOFF;
                loop {
                    match subscribe(&address, &sentinel, &stale).await {
                        Ok(()) => backoff = RESUBSCRIBE_BACKOFF,
                        Err(error) => tracing::debug!(%error, "cannot subscribe to a Sentinel"),
                    }
                    backoff.wait().await;
                }
            });
        }
        let state = (self.this.clone(), self.topology_stale.clone(), name.to_owned());
        self.supervise("Redis Sentinel polls", state, |(shards, stale, name)| async move {
            loop {
                let _ = tokio::time::timeout(POLL_INTERVAL, stale.notified()).await;
                let Some(shards) = shards.upgrade() else { return };
                if let Err(error) = shards.poll_sentinels(&name).await {
                    tracing::debug!(%error, "cannot ask the Sentinels for the primary");
                }
            }
        });
    }
}

/// Signals failovers, returning servers and new Sentinels until the Sentinel closes the connection.
async fn subscribe(address: &Address, sentinel: &Endpoint, stale: &Notify) -> Result<(), EngineError> {
    let mut channel = dial::pubsub(address, sentinel, &address.sentinel_login()).await?;
    channel.subscribe("+switch-master").await.map_err(|e| unavailable(sentinel, e))?;
    // The leader of a failover sends `+switch-master` only after it has reconfigured every replica.
    unless_denied(channel.subscribe("+promoted-slave").await).map_err(|e| unavailable(sentinel, e))?;
    // A replica that was down during a failover is taken for a client that is not a server, until it responds to Sentinel.
    unless_denied(channel.subscribe("-sdown").await).map_err(|e| unavailable(sentinel, e))?;
    unless_denied(channel.subscribe("+sentinel").await).map_err(|e| unavailable(sentinel, e))?;
    let mut events = channel.on_message();
    stale.notify_one();
    while events.next().await.is_some() {
        stale.notify_one();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ports of the candidates, given the port and epoch that each of three Sentinels reports.
    fn ranked(reports: &[(u16, u64)], known_epoch: u64) -> Vec<u16> {
        let view = |&(port, epoch)| View { epoch, ..View::new(Endpoint { host: "h".into(), port }, &Fields::new(), &[], &[]) };
        candidates(&reports.iter().map(view).collect::<Vec<_>>(), 3, known_epoch).iter().map(|view| view.primary.port).collect()
    }

    #[test]
    fn a_server_is_a_candidate_by_sentinels_own_rules() {
        let judge = |changes: &str| {
            let healthy =
                "ip=h port=2 runid=a flags=slave last-ok-ping-reply=900 down-after-milliseconds=30000 slave-repl-offset=9";
            let pairs = healthy.split(' ').chain(changes.split(' ')).filter_map(|pair| pair.split_once('='));
            let fields: Fields = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            let found = candidates_among([&fields].into_iter(), &Endpoint { host: "h".into(), port: 1 });
            (found.promotable, found.excluded.contains("h:2") || found.standbys.contains("h:2"))
        };
        for promotable in ["", "runid= flags=slave,disconnected slave-repl-offset=0", "master-link-down-time=-1000"] {
            assert_eq!(judge(promotable), (1, false), "{promotable}");
        }
        for not_now in [
            "port=1",
            "flags=s_down,slave",
            "last-ok-ping-reply=5001",
            "flags=slave,disconnected last-ok-ping-reply=2001",
            "master-link-down-time=303000",
            "master-link-down-time=-1000 slave-repl-offset=1",
        ] {
            assert_eq!(judge(not_now), (0, false), "{not_now}");
        }
        for never in ["slave-priority=0", "runid= flags=s_down,slave,disconnected"] {
            assert_eq!(judge(never), (0, true), "{never}");
        }
    }

    #[test]
    fn a_removed_replica_is_not_awaited_if_the_acl_rules_out_a_majority() {
        let primary = Endpoint { host: "h".into(), port: 1 };
        let candidates = Candidates { promotable: 1, ..Candidates::default() };
        let views = [View {
            hides_state: false,
            candidates,
            replicas: 2,
            sentinels: 3,
            ..View::new(primary.clone(), &Fields::new(), &[], &[])
        }];

        assert_eq!(tally(&views, 1, &Membership::default(), &primary), Poll::NoMajority { replicas: 1 });
        assert_eq!(tally(&views, 3, &Membership::default(), &primary), Poll::NoMajority { replicas: 2 });
    }

    #[test]
    fn half_of_the_sentinels_suffice_if_each_has_met_all_others() {
        let at = |port: u8| Endpoint { host: "h".into(), port: port.into() };
        // Each voter has a letter for every other Sentinel that it knows.
        let confirms = |voters: &[&str]| {
            let view = |others: &&str| View {
                hides_state: false,
                sentinels: others.len() + 1,
                peers: others.bytes().map(at).collect(),
                ..View::new(at(1), &Fields::new(), &[], &[])
            };
            matches!(tally(&Vec::from_iter(voters.iter().map(view)), 3, &Membership::default(), &at(1)), Poll::Majority(_))
        };

        assert!(confirms(&["bcd", "acd"]));
        assert!(!confirms(&["bcd", "a"]), "b started during the partition");
        assert!(!confirms(&["bcd", "ad"]), "c does not count b");
        assert!(!confirms(&["bcd", "ace"]), "there are five");
        assert!(!confirms(&["bcde", "acde"]));
        assert!(!confirms(&["bc"]));
    }

    #[test]
    fn the_highest_epoch_wins_and_votes_break_ties() {
        assert_eq!(ranked(&[(1, 0), (2, 1), (2, 1)], 0), [2]);
        assert_eq!(ranked(&[(1, 0), (1, 0), (2, 1)], 0), [2, 1]);
        assert_eq!(ranked(&[(1, 0), (2, 0), (2, 0)], 0), [2, 1]);
    }

    #[test]
    fn going_back_to_an_earlier_epoch_takes_a_majority() {
        assert!(ranked(&[(1, 0)], 5).is_empty());
        assert_eq!(ranked(&[(1, 0), (1, 0)], 5), [1]);
    }
}

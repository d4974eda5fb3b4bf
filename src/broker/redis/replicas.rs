//! Which replicas must have a write before it is confirmed.
//!
//! A failover may promote any eligible replica, including one that is behind the others, so all of them must have the write. Two
//! rules decide who is awaited:
//!
//! - A replica of the primary is awaited until it has been disconnected or stalled for some seconds.
//! - The number of awaited replicas falls only when a majority of the Sentinels, or of the Cluster's primaries, confirms that no
//!   more than that can be promoted. This rule counts instead of naming, because they may know a replica by another address than
//!   its primary does.
//!
//! Without that majority, the node may be on the losing side of a partition. It then waits for every replica that it knows of.
//!
//! A replica with priority 0 is awaited too, because an operator can raise its priority and fail over before any node hears of
//! it. It does not count towards that number, and is given up as soon as Sentinel confirms that it still has priority 0.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

/// How long a disconnected or stalled replica is awaited. If it was promoted, the other replicas follow it within this time.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a client that has never acknowledged anything. It is a backup tool, or is still loading its initial copy.
const FIRST_ACK: Duration = Duration::from_millis(1500);
/// How long a stalled replica with priority 0 is awaited. One that keeps up always is, because its priority can be raised.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a missing replica that can be promoted is awaited while another one is in sync. Afterwards its lower offset ranks it
/// behind that one. Sentinel takes up to 20 seconds to turn a former primary into a replica.
const OUTRANKED_AFTER: Duration = Duration::from_secs(30);
/// The same if no replica is in sync. With their default timeouts, Sentinel promotes a replica that has been disconnected for up
/// to 300 seconds, and a Cluster up to 160 seconds.
const PROMOTABLE_FOR: Duration = Duration::from_secs(300);

/// An online replica, as its primary reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// `host:port`, which need not be unique behind NAT.
    address: String,
    /// The position in the replication stream that it has acknowledged.
    offset: u64,
    /// The time since it last responded.
    lag: Duration,
}

/// The replication section of `INFO`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replication {
    pub is_primary: bool,
    /// The end of the replication stream.
    pub offset: u64,
    pub replicas: Vec<Replica>,
    /// A replica is receiving its initial copy and may come online at any moment.
    syncing: bool,
}

impl Replication {
    pub fn parse(info: &str) -> Self {
        let mut parsed = Self::default();
        for (name, value) in info.lines().filter_map(|line| line.split_once(':')) {
            let field = |name: &str| value.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap_or("");
            let number = |name: &str| field(name).parse().unwrap_or(0);
            match name {
                "role" => parsed.is_primary = value == "master",
                "master_repl_offset" => parsed.offset = value.parse().unwrap_or(0),
                _ if name.starts_with("slave") && !field("state").is_empty() => {
                    let (address, lag) = (format!("{}:{}", field("ip"), field("port")), Duration::from_secs(number("lag")));
                    match (field("ip"), field("port"), field("state")) {
                        // A proxy's placeholder for a replica that it hides. Only the result of `WAIT` tells what that has.
                        ("0.0.0.0", _, "online") => parsed.replicas.push(Replica { address, offset: u64::MAX, lag }),
                        // It does not listen on a port, so it is not a server.
                        (_, "0", _) => {}
                        (_, _, "online") => parsed.replicas.push(Replica { address, offset: number("offset"), lag }),
                        _ => parsed.syncing = true,
                    }
                }
                _ => {}
            }
        }
        parsed
    }

    pub fn online(&self) -> u32 {
        self.replicas.len() as u32
    }

    fn by_id(&self) -> BTreeMap<MemberId, &Replica> {
        let earlier = |at: usize| self.replicas[..at].iter().filter(|other| other.address == self.replicas[at].address).count();
        self.replicas.iter().enumerate().map(|(at, replica)| ((replica.address.clone(), earlier(at)), replica)).collect()
    }
}

/// The result of asking the Sentinels, or the Cluster's primaries, about a primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Poll {
    /// A majority regards it as the primary.
    Majority(Candidates),
    /// Those that responded know of this many replicas.
    NoMajority { replicas: u32 },
    /// One Sentinel regards it as the primary, and does not say whether there are other Sentinels or replicas.
    Unverified,
}

/// What Sentinel or the Cluster says about a primary's replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Candidates {
    /// How many servers a failover could promote now, whether or not they are connected to the primary.
    pub promotable: u32,
    /// Their addresses, if those were taken from a primary's `INFO`.
    pub addresses: Option<BTreeSet<String>>,
    /// The addresses of replication clients that are not servers.
    pub excluded: BTreeSet<String>,
    /// The addresses of replicas with priority 0.
    pub standbys: BTreeSet<String>,
}

impl Candidates {
    /// Whether a replica is certainly not among the promotable ones. A host name may be any of them.
    fn lacks(&self, address: &String) -> bool {
        let is_ip = |address: &String| address.rsplit_once(':').is_some_and(|(host, _)| host.parse::<IpAddr>().is_ok());
        self.addresses.as_ref().is_some_and(|known| !known.contains(address) && known.iter().chain([address]).all(is_ip))
    }
}

/// An address, and how many replicas before this one have the same.
type MemberId = (String, usize);

#[derive(Debug, Default)]
struct Member {
    online: bool,
    has_acked: bool,
    /// An offset of the primary that it has yet to reach, and since when.
    behind: Option<(u64, Instant)>,
    /// It is disconnected, or has been behind for [`STANDBY_TIMEOUT`].
    is_late: bool,
    /// Sentinel confirmed priority 0 while it was late.
    is_excused: bool,
    awaited: bool,
}

/// The replicas to wait for on one primary.
#[derive(Debug, Default)]
pub struct Quorum {
    members: BTreeMap<MemberId, Member>,
    excluded: BTreeSet<String>,
    standbys: BTreeSet<String>,
    /// At least this many replicas are awaited, besides the standbys. `None` until the [`Candidates`] are known.
    floor: Option<u32>,
    /// Since when there have been fewer awaited members than the floor.
    short_since: Option<Instant>,
    seen_standalone: Option<Instant>,
    /// Members that are no longer awaited, but that the floor still counts.
    lapsed: BTreeSet<MemberId>,
    /// While there is no majority, the number of replicas that it might promote.
    without_majority: Option<u32>,
}

impl Quorum {
    pub fn required(&self) -> u32 {
        let required = self.floor.unwrap_or(1).max(self.awaited()) + self.awaited_standbys().count() as u32;
        required.max(self.without_majority.unwrap_or(0))
    }

    /// Whether replicas are missing and no majority can say what has become of them.
    pub fn is_cut_off(&self) -> bool {
        let in_sync = self.members.values().filter(|member| !member.is_late).count() as u32;
        self.without_majority.is_some() && in_sync < self.required()
    }

    pub fn record(&mut self, poll: &Poll, now: Instant) {
        match poll {
            Poll::Unverified if self.floor.unwrap_or(0) == 0 && self.awaited() == 0 => {
                self.record(&Poll::Majority(Candidates::default()), now)
            }
            Poll::Unverified => self.record(&Poll::NoMajority { replicas: 0 }, now),
            Poll::Majority(candidates) => {
                // The timeouts run only while a majority confirms that there has been no failover.
                if self.without_majority.take().is_some() {
                    self.short_since = None;
                }
                self.update(candidates, now);
            }
            Poll::NoMajority { replicas } => {
                self.without_majority = self.without_majority.max(Some(*replicas));
                // A Sentinel that has started during the partition knows of no replica beyond it.
                self.floor.get_or_insert((*replicas).max(1));
            }
        }
    }

    fn awaited_standbys(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|(id, member)| member.awaited && self.standbys.contains(&id.0)).map(|(_, member)| member)
    }

    /// The awaited replicas that count towards the floor.
    fn counted(&self) -> impl Iterator<Item = (&MemberId, &Member)> {
        self.members.iter().filter(|(id, member)| member.awaited && !self.standbys.contains(&id.0))
    }

    fn awaited(&self) -> u32 {
        self.counted().count() as u32
    }

    /// Those of them that have acknowledged something.
    fn established(&self) -> BTreeSet<MemberId> {
        self.counted().filter(|(_, member)| member.has_acked).map(|(id, _)| id.clone()).collect()
    }

    /// How many of the awaited replicas have reached an offset.
    pub fn reached(&self, seen: &Replication, offset: u64) -> u32 {
        let is_awaited = |id| self.members.get(id).is_some_and(|member| member.awaited);
        seen.by_id().iter().filter(|(id, replica)| is_awaited(*id) && replica.offset >= offset).count() as u32
    }

    /// The time of the latest observation, if it showed no replica in any state.
    pub fn seen_standalone(&self) -> Option<Instant> {
        self.seen_standalone
    }

    /// Returns true if replicas are missing or unknown, so that the caller should [`record`](Self::record) a poll.
    pub fn observe(&mut self, seen: &Replication, now: Instant) -> bool {
        let online = seen.by_id();
        let was_replaced = self.follow_replaced_connections(&online);

        let before = self.established();
        for id in online.keys().filter(|id| !self.excluded.contains(&id.0)) {
            self.members.entry(id.clone()).or_default();
        }
        self.members.retain(|id, member| {
            match online.get(id) {
                Some(replica) => {
                    member.has_acked |= replica.offset > 0 || seen.offset == 0;
                    member.behind.take_if(|(goal, _)| replica.offset >= *goal);
                    member.is_excused &= member.behind.is_some();
                    if replica.offset < seen.offset {
                        // The lag is rounded to seconds, so that of a healthy replica can be 1.
                        let silent = replica.lag.saturating_sub(Duration::from_secs(1));
                        member.behind.get_or_insert((seen.offset, now.checked_sub(silent).unwrap_or(now)));
                    }
                }
                None if member.online && member.awaited => member.behind = Some((seen.offset, now)),
                None => {}
            }
            member.online = online.contains_key(id);
            let timeout = if member.has_acked { REPLICA_TIMEOUT } else { FIRST_ACK };
            let behind_for = member.behind.map_or(Duration::ZERO, |(_, since)| now.saturating_duration_since(since));
            member.is_late = !member.online || behind_for >= STANDBY_TIMEOUT;
            member.awaited = !member.is_excused && behind_for < timeout;
            member.awaited || member.online
        });
        self.seen_standalone = (online.is_empty() && !seen.syncing).then_some(now);
        let after = self.established();
        let returned = after.iter().filter(|id| self.lapsed.remove(*id)).count();
        self.lapsed.extend(before.difference(&after).cloned());
        let (before, established) = (before.len() as u32, after.len() as u32);
        // A replica that joins may not be the missing one. Only the next update can tell.
        let joined = if self.floor > Some(before) { established.saturating_sub(before + returned as u32) } else { 0 };
        self.floor = self.floor.map(|floor| (floor + joined).max(established));
        let short = self.floor.is_none_or(|floor| self.awaited() < floor);
        self.short_since = short.then(|| self.short_since.unwrap_or(now));
        short || was_replaced || self.is_cut_off() || self.awaited_standbys().any(|member| member.is_late)
    }

    /// A replica whose machine has rebooted is listed twice until the primary closes the dead connection. The new connection then
    /// moves up in the list, which must not count as one replica recovering and another disconnecting.
    ///
    /// Returns whether that has happened. Behind NAT it can be two replicas after all, so the primary must be confirmed.
    fn follow_replaced_connections(&mut self, online: &BTreeMap<MemberId, &Replica>) -> bool {
        let mut was_replaced = false;
        for (id, replica) in online {
            let late = self.members.get(id).filter(|member| member.is_late);
            if late.and_then(|member| member.behind).is_none_or(|(goal, _)| replica.offset < goal) {
                continue;
            }

            let next = (id.0.clone(), id.1 + 1);
            let has_moved_up = !online.contains_key(&next) && self.members.get(&next).is_some_and(|member| member.online);
            if has_moved_up && let Some(member) = self.members.remove(&next) {
                // The dead connection keeps the rest of its timeout.
                let dead = self.members.insert(id.clone(), member);
                self.members.extend(dead.map(|dead| (next, Member { online: false, ..dead })));
                was_replaced = true;
            }
        }
        was_replaced
    }

    /// Stops waiting for replicas that cannot be promoted.
    ///
    /// The floor does not rise for a replica that becomes promotable. Writes were confirmed without it, so waiting until it has
    /// synchronized would stop all requests and protect nothing.
    fn update(&mut self, candidates: &Candidates, now: Instant) {
        self.excluded.clone_from(&candidates.excluded);
        self.members.retain(|id, _| !candidates.excluded.contains(&id.0));
        self.standbys.clone_from(&candidates.standbys);
        for (id, member) in &mut self.members {
            member.is_excused = member.is_late && candidates.standbys.contains(&id.0);
            member.awaited &= !member.is_excused;
        }
        let awaited = self.awaited();
        let timeout = if awaited > 0 { OUTRANKED_AFTER } else { PROMOTABLE_FOR };
        let expired = self.short_since.is_some_and(|since| now.saturating_duration_since(since) >= timeout);
        let others = self.established().iter().filter(|(address, _)| candidates.lacks(address)).count() as u32;
        let floor = self.floor.unwrap_or(u32::MAX).min(candidates.promotable + others);
        let floor = Some(if expired { floor.min(awaited) } else { floor });
        if floor < self.floor {
            self.lapsed.clear();
        }
        self.floor = floor;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the replicas on ports 1, 2 and so on do: `+` is in sync, `z` frozen, `0` has never acknowledged, and `-` is disconnected.
    /// With the second of the observation and the number of promotable replicas, or `None` if Sentinel is unreachable.
    type Observation = (u64, &'static str, Option<u32>);

    /// The number of required replicas after each observation.
    fn required<const N: usize>(observations: [Observation; N]) -> [u32; N] {
        let (mut quorum, start) = (Quorum::default(), Instant::now());
        observations.map(|(second, states, promotable)| {
            let now = start + Duration::from_secs(second);
            if let (true, Some(promotable)) = (quorum.observe(&seen(100 + second, states), now), promotable) {
                quorum.update(&Candidates { promotable, ..Candidates::default() }, now);
            }
            quorum.required()
        })
    }

    fn seen(end: u64, states: &str) -> Replication {
        let line = |(port, state)| {
            let offset = ['+', 'z', '0'].into_iter().zip([end, 1, 0]).find(|(known, _)| *known == state)?.1;
            Some(format!("slave{port}:ip=::1,port={port},state=online,offset={offset},lag=0\r\n"))
        };
        let lines: String = (1..).zip(states.chars()).filter_map(line).collect();
        Replication::parse(&format!("role:master\r\n{lines}master_repl_offset:{end}\r\n"))
    }

    #[test]
    fn without_sentinel_a_disconnected_or_frozen_replica_counts_until_its_timeout() {
        assert_eq!(required([(0, "", Some(0)), (0, "+", Some(0)), (0, "+++", Some(0))]), [0, 1, 3]);
        for lost in ["+-", "+z"] {
            let states = [(0, "++"), (60, lost), (69, lost), (70, lost), (71, "++")];
            assert_eq!(required(states.map(|(second, states)| (second, states, Some(0)))), [2, 2, 2, 1, 2]);
        }
    }

    #[test]
    fn without_a_majority_no_replica_is_given_up_however_long_it_takes() {
        let mut quorum = Quorum::default();
        let start = Instant::now();
        let majority = |promotable| Poll::Majority(Candidates { promotable, ..Candidates::default() });
        let minority = Poll::NoMajority { replicas: 2 };
        for (second, states, poll, required, is_cut_off) in [
            (0, "++", minority.clone(), 2, false),
            (1, "+-", minority.clone(), 2, true),
            (20, "+-", minority.clone(), 2, true),
            (900, "+-", minority.clone(), 2, true),
            (901, "+-", majority(2), 2, false),
            (902, "+-", majority(1), 1, false),
            (903, "+-", minority.clone(), 2, true),
        ] {
            let now = start + Duration::from_secs(second);
            quorum.observe(&seen(100 + second, states), now);
            quorum.record(&poll, now);
            assert_eq!((quorum.required(), quorum.is_cut_off()), (required, is_cut_off), "at {second} s");
        }
    }

    #[test]
    fn an_unverified_sentinel_cannot_give_up_a_replica() {
        let mut quorum = Quorum::default();
        let start = Instant::now();
        for (second, states, required) in [(0, "", 0), (1, "+", 1), (2, "-", 1), (900, "-", 1), (901, "+", 1)] {
            let now = start + Duration::from_secs(second);
            quorum.observe(&seen(100 + second, states), now);
            quorum.record(&Poll::Unverified, now);
            assert_eq!((quorum.required(), quorum.is_cut_off()), (required, states == "-"), "at {second} s");
        }
    }

    #[test]
    fn a_client_that_never_acknowledges_is_not_awaited_for_long() {
        assert_eq!(required([(0, "+", Some(1)), (1, "+0", None), (3, "+0", None), (4, "++", None)]), [1, 2, 1, 2]);
    }

    #[test]
    fn a_missing_replica_counts_while_it_could_be_promoted() {
        let frozen = [(0, "++", Some(2)), (1, "+z", Some(2)), (12, "+z", Some(2)), (13, "+z", None), (14, "+z", Some(1))];
        assert_eq!(required(frozen), [2, 2, 2, 2, 1]);
        assert_eq!(required([(0, "+", Some(2)), (29, "+", Some(2)), (30, "+", Some(2))]), [2, 2, 1], "after a failover");
        assert_eq!(required([(0, "", Some(1)), (299, "", Some(1)), (300, "", Some(1))]), [1, 1, 0], "the last one");
    }

    #[test]
    fn a_replica_that_was_given_up_is_awaited_again_only_once_it_is_online() {
        assert_eq!(required([(0, "+", Some(1)), (1, "+", Some(2)), (2, "++", Some(2))]), [1, 1, 2]);
    }

    #[test]
    fn a_replica_that_returns_while_sentinel_is_unreachable_ends_the_wait() {
        assert_eq!(required([(0, "+", Some(1)), (1, "-", None), (16, "-", None), (17, "+", None)]), [1; 4]);
    }

    #[test]
    fn a_replica_that_joins_ends_the_wait_only_if_it_is_the_missing_one() {
        for (missing, required) in [("::1:1", 1), ("::1:2", 2), ("name:1", 1)] {
            let (mut quorum, now) = (Quorum::default(), Instant::now());
            let candidates = Candidates { promotable: 1, addresses: Some([missing.to_owned()].into()), ..Candidates::default() };
            for states in ["-", "+"] {
                assert!(quorum.observe(&seen(100, states), now));
                quorum.update(&candidates, now);
            }
            assert_eq!(quorum.required(), required, "{missing}");
        }
    }

    #[test]
    fn of_two_connections_from_one_address_only_the_live_one_is_missed() {
        for (returns_at, remaining, reached) in [(13, "+", 1), (13, "z", 0), (7, "+", 1)] {
            let (mut quorum, start) = (Quorum::default(), Instant::now());
            let mut latest = Replication::default();
            for (second, states) in [(0, "+"), (1, "z"), (returns_at, "z+"), (returns_at + 1, remaining), (15, remaining)] {
                let now = start + Duration::from_secs(second);
                latest = seen(100 + second, states);
                latest.replicas.iter_mut().for_each(|replica| replica.address = "::1:1".into());
                if quorum.observe(&latest, now) {
                    quorum.update(&Candidates { promotable: 1, ..Candidates::default() }, now);
                }
            }
            assert_eq!((quorum.required(), quorum.reached(&latest, latest.offset)), (1, reached), "{returns_at} {remaining}");
        }
    }

    #[test]
    fn an_excluded_replica_is_neither_awaited_nor_a_substitute() {
        let (mut quorum, now) = (Quorum::default(), Instant::now());
        let candidates = Candidates { promotable: 1, excluded: ["::1:2".to_owned()].into(), ..Candidates::default() };
        for (states, reached) in [("+z", 1), ("z+", 0)] {
            quorum.observe(&seen(100, states), now);
            quorum.update(&candidates, now);
            assert_eq!((quorum.required(), quorum.reached(&seen(100, states), 100)), (1, reached));
        }
    }

    #[test]
    fn a_standby_is_awaited_until_sentinel_confirms_its_priority_while_it_is_late() {
        let standby = Candidates { standbys: ["::1:1".to_owned()].into(), ..Candidates::default() };
        let raised = Candidates { promotable: 1, ..Candidates::default() };
        for late in ["-", "z"] {
            for (candidates, required) in [(&standby, 0), (&raised, 1)] {
                let (mut quorum, start) = (Quorum::default(), Instant::now());
                quorum.observe(&seen(100, "+"), start);
                quorum.update(&standby, start);
                quorum.observe(&seen(101, late), start);
                let now = start + STANDBY_TIMEOUT;
                assert!(quorum.observe(&seen(101, late), now));
                assert_eq!(quorum.required(), 1);
                quorum.update(candidates, now);
                assert_eq!(quorum.required(), required, "{late}");
                quorum.observe(&seen(102, "+"), now);
                assert_eq!(quorum.required(), 1, "{late}");
            }
        }
    }

    #[test]
    fn only_servers_that_have_their_initial_copy_are_online() {
        let parsed = Replication::parse(
            "role:master\r\nconnected_slaves:4\r\n\
             slave0:ip=::1,port=1,state=online,offset=5,lag=1\r\n\
             slave1:ip=::1,port=2,state=wait_bgsave,offset=0,lag=0\r\n\
             slave2:ip=::1,port=0,state=online,offset=0,lag=9\r\n\
             slave3:ip=0.0.0.0,port=0,state=online,offset=0,lag=0\r\n",
        );
        let online: Vec<_> = parsed.replicas.iter().map(|replica| (replica.address.as_str(), replica.offset)).collect();
        assert_eq!((online, parsed.syncing), (vec![("::1:1", 5), ("0.0.0.0:0", u64::MAX)], true));
    }
}

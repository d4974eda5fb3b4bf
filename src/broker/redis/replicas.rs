//! How many replicas must have a write before it is confirmed.
//!
//! Redis may promote any replica, including one that is behind the others, so every connected replica must have the write. A
//! replica that disconnects still counts for a while, because it may have disconnected to be promoted.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long a disconnected replica counts. If it was promoted, the other replicas follow it within this time.
const GRACE: Duration = Duration::from_secs(10);
/// How long the last replica counts while it is disconnected but running. With their default timeouts, Sentinel promotes a
/// replica that has been disconnected for up to 300 seconds, and a Cluster up to 160 seconds.
const PROMOTABLE_FOR: Duration = Duration::from_secs(300);

/// The replication section of `INFO`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replication {
    pub is_primary: bool,
    pub online: u32,
    /// The addresses of the online replicas, which need not be distinct behind NAT.
    pub addresses: Vec<String>,
    /// A replica is receiving its initial copy and may come online at any moment.
    pub syncing: bool,
}

impl Replication {
    pub fn parse(info: &str) -> Self {
        let replicas = || info.lines().filter(|line| line.starts_with("slave") && line.contains("state="));
        let address = |line: &str| Some(line.split_once(':')?.1.split_once("state=online")?.0.to_owned());
        let addresses: Vec<String> = replicas().filter_map(address).collect();
        let online = addresses.len();
        let is_primary = info.lines().any(|line| line == "role:master");
        Self { is_primary, online: online as u32, addresses, syncing: replicas().count() > online }
    }
}

/// The number of replicas to wait for on one primary.
#[derive(Debug, Default)]
pub struct Quorum {
    /// `None` until a replica was seen or the primary is known to have none.
    required: Option<u32>,
    /// The number of replicas online, and since when.
    online: Option<(u32, Instant)>,
    seen_standalone: Option<Instant>,
    /// Replicas that are online or, with the time they left, in their grace period. One that joins does not replace one that left.
    members: BTreeMap<String, Option<Instant>>,
}

impl Quorum {
    pub fn required(&self) -> u32 {
        self.required.unwrap_or(1).max(self.members.len() as u32)
    }

    /// The time of the latest observation, if it showed no replica in any state.
    pub fn seen_standalone(&self) -> Option<Instant> {
        self.seen_standalone
    }

    /// Returns true if no replica is left, so that [`release_last`](Self::release_last) should decide.
    pub fn observe(&mut self, seen: &Replication, now: Instant) -> bool {
        self.members.retain(|_, left| now - *left.get_or_insert(now) < GRACE);
        self.members.extend(seen.addresses.iter().map(|address| (address.clone(), None)));
        let since = self.online.filter(|(count, _)| *count == seen.online).map_or(now, |(_, since)| since);
        self.online = Some((seen.online, since));
        self.seen_standalone = (seen.online == 0 && !seen.syncing).then_some(now);
        let settled = self.required.is_none_or(|required| seen.online >= required || now - since >= GRACE);
        if settled && seen.online > 0 {
            self.required = Some(seen.online);
        }
        settled && seen.online == 0 && self.required() > 0
    }

    /// Lets the primary confirm writes alone, unless a disconnected replica could still be promoted without them.
    pub fn release_last(&mut self, promotable: bool, now: Instant) {
        if let Some((0, since)) = self.online
            && (!promotable || now - since >= PROMOTABLE_FOR)
        {
            self.required = Some(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The replicas required after each observation of (second, replicas online).
    fn required<const N: usize>(promotable: bool, observations: [(u64, u32); N]) -> [u32; N] {
        let (mut quorum, start) = (Quorum::default(), Instant::now());
        observations.map(|(second, online)| {
            let now = start + Duration::from_secs(second);
            let addresses = (0..online).map(|n| n.to_string()).collect();
            if quorum.observe(&Replication { is_primary: true, online, addresses, syncing: false }, now) {
                quorum.release_last(promotable, now);
            }
            quorum.required()
        })
    }

    #[test]
    fn every_connected_replica_is_required() {
        assert_eq!(required(false, [(0, 0), (0, 1), (0, 3)]), [0, 1, 3]);
    }

    #[test]
    fn a_disconnected_replica_counts_for_the_grace_period() {
        assert_eq!(required(false, [(0, 3), (60, 2), (69, 2), (70, 2)]), [3, 3, 3, 2]);
        assert_eq!(required(false, [(0, 2), (1, 1), (2, 2), (3, 1), (10, 0), (19, 0), (20, 0)]), [2, 2, 2, 2, 2, 2, 0]);
    }

    #[test]
    fn the_last_replica_counts_while_it_could_be_promoted() {
        assert_eq!(required(true, [(0, 1), (1, 0), (300, 0), (301, 0)]), [1, 1, 1, 0]);
        assert_eq!(required(true, [(0, 0), (20, 0)]), [1, 1], "on a node that never saw it connected");
    }

    #[test]
    fn a_replica_in_its_initial_sync_is_not_online() {
        let info = "role:master\r\nconnected_slaves:2\r\n\
                    slave0:ip=127.0.0.1,port=1,state=online,offset=5,lag=0\r\n\
                    slave1:ip=127.0.0.1,port=2,state=wait_bgsave,offset=0,lag=0\r\n";
        assert_eq!(
            Replication::parse(info),
            Replication { is_primary: true, online: 1, addresses: vec!["ip=127.0.0.1,port=1,".into()], syncing: true }
        );
    }
}

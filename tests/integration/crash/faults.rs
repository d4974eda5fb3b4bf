//! The matrix itself: which parts fail in which ways, what each fault may affect, and how faults are combined.

pub mod clients;
pub mod inject;
mod overload;
mod partitions;
mod resharding;
mod rollback;
mod servers;
mod snapshot;
mod standby;
mod undo;
mod vanishing;

use std::{fmt, time::Duration};

use rand::{
    Rng,
    seq::{IndexedRandom, SliceRandom},
};

use super::installation::{Layout, balancer::BalancerKind, network::has_namespaces, store::StoreKind};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Node(usize),
    AllNodes,
    /// The first node, while PostgreSQL is sending it a large message.
    Reader,
    /// The first node, while it is sending PostgreSQL a statement.
    Writer,
    /// The first node and a primary's machine.
    Zone,
    /// The packets between the first node and a primary.
    Link,
    /// Only those to the primary.
    Requests,
    /// Only those from the primary.
    Responses,
    /// The packets between a primary and one replica.
    Replication,
    /// All of its servers.
    Broker,
    /// The broker and all nodes.
    Installation,
    Snapshot,
    /// The first node, while it deletes a subscription and while it undoes that.
    Undo,
    Balancer,
    /// In a Redis Cluster, that of one shard.
    Primary,
    Replica,
    /// Hash slots of a Redis Cluster.
    Slots,
    /// A further shard of a Redis Cluster.
    Shard,
    /// PostgreSQL's table of deduplication keys.
    Table,
    /// One topic's row in PostgreSQL.
    Row,
    Endpoint,
    /// Many other push endpoints, which get large messages.
    OtherEndpoints,
    Bucket,
    Warehouse,
    /// The nodes' files of encryption keys.
    Keys,
    /// A subscriber that uses Google's library for this language.
    Client(&'static str),
    /// A stream on the bystander's connection.
    Stream,
    Publishers,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    Killed,
    Frozen,
    Slow,
    Restarted,
    /// Its connections are closed.
    Dropped,
    Locked,
    Full,
    Reconfigured,
    /// A primary is killed while its replicas are behind.
    Lagging,
    /// Publishers give up on large requests after a second, and retry.
    Impatient,
    /// Publishers send three times as much as fits.
    Overloaded,
    Moved,
    Added,
    /// Its packets are dropped.
    Cut,
    /// Its machine loses power.
    Vanished,
    /// It returns from an earlier state.
    Restored,
    /// A primary stays up and read-only after a switchover.
    Demoted,
    /// A standby is down while an archiver reads the WAL, or a file is deleted.
    Missing,
    /// The first node gets a new version, and the others only at the repair.
    Rotated,
    /// Two nodes run it at once.
    Repeated,
}

/// What may go unserved while a fault lasts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    Nothing,
    /// The subscriptions of this topic.
    Topic(String),
    /// Anything, but only until another part has taken over.
    UntilTakeover,
    Everything,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    pub part: Part,
    pub failure: Failure,
}

impl Fault {
    /// Every fault that such an installation can have.
    pub fn all(layout: Layout, languages: &[&'static str]) -> Vec<Self> {
        use Failure::{Dropped, Frozen, Full, Impatient, Killed, Lagging, Locked, Overloaded, Reconfigured, Restarted, Slow};
        let store = layout.store;
        let mut all = Vec::new();
        let mut add = |part, failures: &[Failure]| all.extend(failures.iter().map(|&failure| Self { part, failure }));
        for node in 0..store.nodes() {
            add(Part::Node(node), &[Killed, Frozen, Slow, Restarted, Reconfigured]);
        }
        add(Part::Undo, &[Killed]);
        add(Part::Balancer, &[Killed, Frozen, Slow, Restarted, Dropped, Reconfigured]);
        if store != StoreKind::Embedded {
            add(Part::AllNodes, &[Killed]);
            add(Part::Primary, &[Killed, Frozen, Slow, Restarted, Dropped, Locked, Full]);
            add(Part::Broker, &[Failure::Restored]);
            add(Part::Installation, &[Failure::Restored]);
        }
        if store != StoreKind::Embedded && has_namespaces() {
            add(Part::Node(1), &[Dropped]);
            for part in [Part::Node(0), Part::Node(1), Part::Primary] {
                add(part, &[Failure::Vanished]);
            }
            for part in [Part::Link, Part::Requests, Part::Responses] {
                add(part, &[Failure::Cut]);
            }
            if store.has_replicas() {
                add(Part::Zone, &[Failure::Cut]);
                add(Part::Replication, &[Failure::Cut]);
                add(Part::Replica, &[Failure::Vanished]);
            }
            if store.is_postgres() {
                add(Part::Writer, &[Failure::Vanished]);
            }
        }
        if store.is_redis() {
            add(Part::Snapshot, &[Failure::Repeated]);
        }
        if store == StoreKind::Standby {
            add(Part::Primary, &[Failure::Demoted]);
            add(Part::Replica, &[Failure::Missing]);
        }
        if store.has_replicas() {
            add(Part::Primary, &[Lagging]);
            add(Part::Replica, &[Killed, Frozen, Slow]);
        }
        if store == StoreKind::Sentinel {
            add(Part::Replica, &[Reconfigured]);
        }
        if store == StoreKind::Cluster {
            add(Part::Slots, &[Failure::Moved]);
            add(Part::Shard, &[Failure::Added]);
        }
        if store.is_postgres() {
            add(Part::Table, &[Locked]);
            add(Part::Row, &[Locked]);
            add(Part::Reader, &[Frozen]);
        }
        add(Part::Endpoint, &[Killed, Frozen, Slow, Dropped, Full, Reconfigured]);
        add(Part::OtherEndpoints, &[Frozen]);
        add(Part::Bucket, &[Killed]);
        add(Part::Warehouse, &[Killed, Frozen, Slow, Restarted, Dropped, Locked, Full, Reconfigured]);
        for language in languages {
            add(Part::Client(language), &[Killed, Frozen, Slow, Dropped]);
        }
        if layout.encrypted {
            add(Part::Keys, &[Failure::Rotated, Failure::Missing]);
        }
        add(Part::Stream, &[Frozen]);
        add(Part::Publishers, &[Frozen, Impatient, Overloaded]);
        all
    }

    pub fn reach(self, layout: Layout) -> Reach {
        match (self.part, self.failure) {
            // A slow node passes its health checks, so it keeps its clients.
            (Part::Node(_), Failure::Slow) => Reach::Everything,
            (Part::Node(_) | Part::Undo, _) if layout.store.nodes() == 1 => Reach::Everything,
            // nginx has no health checks, as the manual says.
            (Part::Node(_) | Part::Reader | Part::Writer, Failure::Frozen | Failure::Dropped | Failure::Vanished)
            | (_, Failure::Cut)
                if layout.balancer == BalancerKind::Nginx =>
            {
                Reach::Everything
            }
            (Part::Node(_) | Part::Reader | Part::Undo, _) | (Part::Balancer, Failure::Reconfigured) => Reach::UntilTakeover,
            // A node stays ready while it reaches the catalog's shard.
            (Part::Link | Part::Requests | Part::Responses, _) if layout.store == StoreKind::Cluster => Reach::Everything,
            (Part::Zone | Part::Link | Part::Requests | Part::Responses | Part::Writer | Part::Snapshot, _) => {
                Reach::UntilTakeover
            }
            (Part::Primary, Failure::Vanished | Failure::Demoted) if layout.store.has_replicas() => Reach::UntilTakeover,
            (Part::Slots | Part::Shard, _) => Reach::UntilTakeover,
            (Part::Replica, Failure::Reconfigured) => Reach::Nothing,
            // Commits wait for the only synchronous standby. Redis waits for a replica while it could be promoted.
            (Part::Replica | Part::Replication, _) => Reach::Everything,
            (Part::AllNodes | Part::Balancer | Part::Primary | Part::Broker | Part::Installation, _) => Reach::Everything,
            (Part::Publishers, Failure::Overloaded) => Reach::Everything,
            (Part::Endpoint, _) => Reach::Topic("push".into()),
            (Part::Bucket, _) => Reach::Topic("files".into()),
            (Part::Warehouse, _) => Reach::Topic("rows".into()),
            (Part::Client(language), _) => Reach::Topic(format!("client-{language}")),
            (Part::Table | Part::Row | Part::OtherEndpoints | Part::Keys | Part::Stream | Part::Publishers, _) => Reach::Nothing,
        }
    }

    /// Whether a message can be held up after it was leased and before the audit sees it.
    pub fn delays_deliveries(self) -> bool {
        let carries_deliveries =
            matches!(self.part, Part::Node(_) | Part::Reader | Part::Balancer | Part::Primary | Part::Client(_));
        (carries_deliveries && matches!(self.failure, Failure::Frozen | Failure::Slow))
            || matches!(self.failure, Failure::Overloaded | Failure::Cut | Failure::Repeated)
    }

    /// Whether it can lose a lease, or leave a node unaware that a client has closed its stream. Either can use up a delivery attempt.
    pub fn can_use_attempts(self, layout: Layout) -> bool {
        let ends_cleanly = matches!(self.part, Part::Node(_) | Part::AllNodes | Part::Balancer | Part::Undo)
            && matches!(self.failure, Failure::Killed | Failure::Restarted | Failure::Reconfigured);
        let spares_streams = matches!(self.reach(layout), Reach::Nothing | Reach::Topic(_));
        layout.store.fails_over_by_itself() || !(ends_cleanly || spares_streams)
    }

    /// Whether it can keep all nodes from taking extensions. A message whose delivery is lost then returns only after the grace.
    pub fn can_be_outage(self, layout: Layout) -> bool {
        let has_healthy_node = matches!(self.part, Part::Node(_) | Part::Undo)
            && matches!(self.failure, Failure::Killed | Failure::Restarted | Failure::Reconfigured)
            && layout.store.nodes() > 1;
        let is_local = matches!(self.reach(layout), Reach::Nothing | Reach::Topic(_));
        !(has_healthy_node || is_local || self.part == Part::Balancer)
    }

    /// Whether the nodes or the broker are simply down, and lose nothing.
    fn is_plain_outage(self, layout: Layout) -> bool {
        let is_only = match self.part {
            Part::AllNodes => true,
            Part::Node(_) => layout.store.nodes() == 1,
            Part::Primary => !layout.store.has_replicas(),
            _ => false,
        };
        is_only && matches!(self.failure, Failure::Killed | Failure::Frozen | Failure::Restarted)
    }

    /// Faults with a lower rank begin first, because they need the installation to work when they do.
    fn rank(self) -> u8 {
        match (self.part, self.failure) {
            (Part::Table | Part::Row | Part::OtherEndpoints | Part::Stream | Part::Publishers | Part::Endpoint, _) => 0,
            (Part::Replica, Failure::Missing) => 0,
            (Part::Node(_), Failure::Restarted | Failure::Reconfigured) | (Part::Reader, _) => 1,
            _ => 2,
        }
    }

    /// The parts that no other fault may touch at the same time.
    fn occupies(self) -> Vec<Part> {
        match self.part {
            // The reader's fault begins with a publish, which needs the standby.
            Part::Reader => vec![Part::AllNodes, Part::Reader],
            Part::Replica if self.failure == Failure::Missing => vec![Part::Broker, Part::Reader],
            Part::Node(_) => vec![Part::AllNodes],
            // A node does not start without its file.
            Part::Keys if self.failure == Failure::Missing => vec![Part::AllNodes, Part::Keys],
            Part::Primary | Part::Replica | Part::Replication | Part::Slots | Part::Shard | Part::Table | Part::Row => {
                vec![Part::Broker]
            }
            Part::Zone | Part::Link | Part::Requests | Part::Responses | Part::Writer | Part::Snapshot | Part::Undo => {
                vec![Part::AllNodes, Part::Broker]
            }
            other => vec![other],
        }
    }

    fn can_overlap(self, other: Self) -> bool {
        // The rate under overload is compared with that of a healthy installation, and a restore disconnects all other clients.
        let is_alone = |fault: Self| matches!(fault.failure, Failure::Overloaded | Failure::Restored);
        !is_alone(self) && !is_alone(other) && self.occupies().iter().all(|part| !other.occupies().contains(part))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = match self.part {
            Part::Node(number) => format!("node-{number}"),
            Part::AllNodes => "all-nodes".into(),
            Part::OtherEndpoints => "other-endpoints".into(),
            Part::Client(language) => format!("client-{language}"),
            other => format!("{other:?}"),
        };
        f.write_str(&format!("{part}:{:?}", self.failure).to_lowercase())
    }
}

/// One fault, or two that overlap. It is written as `endpoint:full+primary:killed@2.5`.
#[derive(Debug, Clone)]
pub struct Round {
    pub faults: Vec<Fault>,
    /// The least time for which all of the faults last.
    pub duration: Duration,
}

impl Round {
    fn new(mut faults: Vec<Fault>, duration: Duration) -> Self {
        faults.sort_by_key(|fault| fault.rank());
        Self { faults, duration }
    }

    /// Without `@SECONDS`, the duration is one second.
    pub fn parse(text: &str, known: &[Fault]) -> Self {
        let (names, seconds) = text.split_once('@').unwrap_or((text, "1"));
        let find = |name: &str| {
            let names: Vec<_> = known.iter().map(Fault::to_string).collect();
            let index = names.iter().position(|known| known == name);
            known[index.unwrap_or_else(|| panic!("this installation has no fault {name:?}, only {}", names.join(" ")))]
        };
        let seconds = seconds.parse().unwrap_or_else(|_| panic!("{text}: {seconds:?} is not a number of seconds"));
        Self::new(names.split('+').map(find).collect(), Duration::from_secs_f64(seconds))
    }

    /// Whether the round has an outage, and nothing else that could end the lease of a worker that keeps extending it.
    pub fn must_keep_leases(&self, layout: Layout) -> bool {
        let (outages, others): (Vec<Fault>, Vec<Fault>) = self.faults.iter().partition(|fault| fault.is_plain_outage(layout));
        let is_harmless = |fault: &Fault| matches!(fault.reach(layout), Reach::Nothing | Reach::Topic(_));
        !layout.node_scope && !outages.is_empty() && others.iter().all(is_harmless)
    }

    /// A round for each fault, in random order. A third of them have a second fault, and a third outlast an ack deadline.
    pub fn shuffled(known: &[Fault], random: &mut impl Rng) -> Vec<Self> {
        let round = |&first: &Fault| {
            let others: Vec<_> = known.iter().copied().filter(|other| first.can_overlap(*other)).collect();
            let second = others.choose(random).copied().filter(|_| random.random_ratio(1, 3));
            let tenths = if random.random_ratio(1, 3) { 110..160 } else { 1..40 };
            // A partition has to outlast the time after which a node gives up on a replica.
            let unit = Duration::from_millis(if first.failure == Failure::Cut { 300 } else { 100 });
            Self::new([first].into_iter().chain(second).collect(), unit * random.random_range(tenths))
        };
        let mut rounds: Vec<_> = known.iter().map(round).collect();
        rounds.shuffle(random);
        rounds
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.faults.iter().map(Fault::to_string).collect();
        write!(f, "{}@{:.1}", names.join("+"), self.duration.as_secs_f64())
    }
}

//! The inputs of a row: its subscription, its backlog, and what its handler does in each run of each message.

use std::{fmt, sync::LazyLock};

use siphasher::sip::SipHasher13;

use super::bounds::Bound;

/// The attempts of a dead-letter policy.
pub const ATTEMPTS: usize = 5;

/// The default gives each row about its stated share of failures, and exhausts one message's attempts.
pub static SEED: LazyLock<u64> =
    LazyLock::new(|| std::env::var("LANDLINE_WORKLOADS_SEED").map_or(8, |seed| seed.parse().expect("a numeric seed")));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    Pull,
    Stream,
    Push,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handler {
    /// This percentage of the runs fails.
    Fails(u64),
    /// The first message fails [`ATTEMPTS`] times.
    RejectsOne,
    /// The first message crashes the subscriber that often. Not for streams.
    Crashes,
    /// The first message runs until the other keys have had their turn.
    Hangs,
    /// Every run succeeds, and a pool of threads sends the acks. Not for push.
    AcksOutOfOrder,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Success,
    Failure,
    Crash,
    Hang,
}

/// A fault of the product, and the bounds that it breaks.
#[derive(Clone, Copy)]
pub struct KnownFault {
    pub name: &'static str,
    pub breaks: &'static [Bound],
}

/// Messages are numbered from 0, in the order in which they are published.
#[derive(Clone, Copy)]
pub struct Workload {
    pub delivery: Delivery,
    pub handler: Handler,
    pub messages: usize,
    /// Consecutive messages that share an ordering key. `None` without ordering.
    pub per_key: Option<usize>,
    pub is_exactly_once: bool,
    pub has_retry_policy: bool,
    pub has_dead_letters: bool,
    /// The nodes that the clients use in turn.
    pub nodes: usize,
    /// On outstanding messages: of the stream if there is one, and otherwise of the subscription.
    pub limit: Option<usize>,
    /// Identical subscriptions. With several, the row also counts the broker's calls while all of them wait.
    pub subscriptions: usize,
    pub known_fault: Option<KnownFault>,
}

impl Workload {
    pub fn new(delivery: Delivery, handler: Handler, messages: usize) -> Self {
        Self {
            delivery,
            handler,
            messages,
            per_key: None,
            is_exactly_once: false,
            has_retry_policy: false,
            has_dead_letters: false,
            nodes: 1,
            limit: None,
            subscriptions: 1,
            known_fault: None,
        }
    }

    pub fn ordered(self, per_key: usize) -> Self {
        Self { per_key: Some(per_key), ..self }
    }

    pub fn exactly_once(self) -> Self {
        Self { is_exactly_once: true, ..self }
    }

    pub fn retry_policy(self) -> Self {
        Self { has_retry_policy: true, ..self }
    }

    pub fn dead_letters(self) -> Self {
        Self { has_dead_letters: true, ..self }
    }

    pub fn two_nodes(self) -> Self {
        Self { nodes: 2, ..self }
    }

    pub fn limit(self, limit: usize) -> Self {
        Self { limit: Some(limit), ..self }
    }

    pub fn idle_subscriptions(self, subscriptions: usize) -> Self {
        Self { subscriptions, ..self }
    }

    pub fn known_fault(self, fault: KnownFault) -> Self {
        Self { known_fault: Some(fault), ..self }
    }

    /// A key is known by its first message. Without ordering, each message is its own key.
    pub fn key(&self, message: usize) -> usize {
        message - message % self.per_key.unwrap_or(1)
    }

    /// Runs are numbered from 0.
    pub fn outcome(&self, message: usize, run: usize) -> Outcome {
        let is_poison = message == 0 && run < ATTEMPTS;
        match self.handler {
            Handler::Fails(percent) if draw(message, run) % 100 < percent => Outcome::Failure,
            Handler::RejectsOne if is_poison => Outcome::Failure,
            Handler::Crashes if is_poison => Outcome::Crash,
            Handler::Hangs if (message, run) == (0, 0) => Outcome::Hang,
            _ => Outcome::Success,
        }
    }

    /// The runs until a message succeeds or has used its attempts.
    pub fn needed_runs(&self, message: usize) -> usize {
        let fails = |run: &usize| matches!(self.outcome(message, *run), Outcome::Failure | Outcome::Crash);
        let runs = (0..).take_while(fails).count() + 1;
        if self.has_dead_letters { runs.min(ATTEMPTS) } else { runs }
    }

    /// For each message, whether an earlier message of its key does not succeed in its first run.
    pub fn behind_trouble(&self) -> Vec<bool> {
        let mut troubled_key = None;
        let is_behind = |message| {
            let is_behind = troubled_key == Some(self.key(message));
            if self.outcome(message, 0) != Outcome::Success {
                troubled_key = Some(self.key(message));
            }
            is_behind
        };
        (0..self.messages).map(is_behind).collect()
    }
}

fn draw(message: usize, run: usize) -> u64 {
    SipHasher13::new_with_keys(*SEED, message as u64).hash(&(run as u64).to_le_bytes())
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let handler = match self.handler {
            Handler::Fails(percent) => &format!("{percent}% fail"),
            Handler::RejectsOne => "one fails",
            Handler::Crashes => "one crashes",
            Handler::Hangs => "one hangs",
            Handler::AcksOutOfOrder => "acks out of order",
        };
        let options = [
            self.per_key.map(|per_key| format!("{per_key} per key")),
            self.is_exactly_once.then(|| "exactly-once".to_owned()),
            self.has_retry_policy.then(|| "retry policy".to_owned()),
            self.has_dead_letters.then(|| "dead letters".to_owned()),
            self.limit.map(|limit| format!("limit {limit}")),
            (self.nodes > 1).then(|| format!("{} nodes", self.nodes)),
            (self.subscriptions > 1).then(|| format!("{} subscriptions", self.subscriptions)),
        ];

        write!(f, "{:?} {}, {handler}", self.delivery, self.messages)?;
        options.iter().flatten().try_for_each(|option| write!(f, ", {option}"))
    }
}

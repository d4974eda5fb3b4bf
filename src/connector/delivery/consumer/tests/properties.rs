//! What must hold for the history of a simulation:
//!
//! 1. Every wait ends within the bound in docs/contributing/internals.md.
//! 2. For a healthy subscription, that bound includes no ack deadline.
//! 3. Nobody waits, and no moving transfer is abandoned, while the pool could hold it without breaking another's bound.

use std::{collections::HashSet, time::Duration};

use tokio::time::Instant;

use super::{CAPACITY, LONGEST_READ};
use crate::budget::Tier;

pub const SHORT_TURN: Duration = Duration::from_secs(3);
/// An open file is kept for a second, and then written in two.
const LONG_TURN: Duration = Duration::from_secs(4);
/// What a turn can take in addition if its client has left.
const ABSENCE: Duration = Duration::from_secs(7);
/// A transfer may be abandoned for someone who has waited this long.
pub const MIN_DISPLACING_WAIT: Duration = Duration::from_secs(2);
/// The first requests of so many endpoints fit into the simulation's small pool.
const MAX_ISOLATED_ENDPOINTS: usize = 14;

/// From the first denial until the messages arrive, or until the client or the simulation ends.
#[derive(Debug, Clone)]
pub struct Wait {
    pub owner: usize,
    pub project: usize,
    pub tier: Tier,
    /// The size of the permit.
    pub need: usize,
    /// The owner holds nothing, and its recipient is quick.
    pub is_healthy: bool,
    /// False while the owner holds as much as it asks for.
    pub takes_turns: bool,
    pub is_intermittent: bool,
    pub began: Instant,
    pub ended: Option<Instant>,
}

pub struct Sample {
    pub at: Instant,
    pub used: usize,
}

#[derive(Default)]
pub struct History {
    pub waits: Vec<Wait>,
    pub samples: Vec<Sample>,
    /// When transfers were abandoned for a waiter, unless that could be an open file, whose waits are not recorded.
    pub abandonments: Vec<Instant>,
    /// The subscriptions that keep open files.
    pub exports: Vec<String>,
}

#[derive(Debug, Default)]
pub struct Counts {
    pub waits: usize,
    pub healthy_waits: usize,
    pub abandoned: usize,
}

#[derive(Debug)]
#[expect(dead_code, reason = "the details are printed")]
pub enum Breach {
    WaitBeyondBound(String),
    WaitForAckDeadline(String),
    WaitWithFreeMemory(String),
    NeedlessAbandonment(String),
}

impl Wait {
    fn end(&self) -> Instant {
        self.ended.unwrap_or_else(Instant::now)
    }

    /// Whether its ticket can exist at some time of a period.
    fn overlaps(&self, from: Instant, to: Instant) -> bool {
        self.began <= to && from <= self.end() + ABSENCE
    }

    fn may_displace(&self, at: Instant) -> bool {
        // The ticket of an owner that has borrowed also outlasts its wait.
        let absence = if self.is_intermittent || self.tier == Tier::Slow { ABSENCE } else { Duration::ZERO };
        (self.began + MIN_DISPLACING_WAIT..=self.end() + absence).contains(&at)
    }

    fn competes_with(&self, other: &Self) -> bool {
        // A slow reader's mark can end during its wait.
        let queue = |wait: &Self| if wait.tier == Tier::Slow { Tier::Short } else { wait.tier };
        self.owner != other.owner && self.takes_turns && queue(self) == queue(other) && self.overlaps(other.began, other.end())
    }

    /// One turn of each other project, for each waiting subscription of its own project.
    fn bound(&self, all: &[Self], longest_response: Duration) -> Duration {
        let rivals: Vec<_> = all.iter().filter(|other| other.competes_with(self)).collect();
        let in_project: HashSet<_> =
            rivals.iter().filter(|rival| rival.project == self.project).map(|rival| rival.owner).collect();
        let projects: HashSet<_> = rivals.iter().map(|rival| rival.project).chain([self.project]).collect();
        let turns = (in_project.len() + 1) * projects.len();

        let hold = match self.tier {
            Tier::Short => SHORT_TURN,
            Tier::Long => LONG_TURN,
            Tier::Response => longest_response.max(LONG_TURN),
            Tier::Slow => LONGEST_READ,
        };
        let has_absences = self.is_intermittent || rivals.iter().any(|rival| rival.is_intermittent);
        let turn = if has_absences { hold + ABSENCE } else { hold };
        // A subscription that holds memory first waits for that to return.
        turn * turns as u32 + if self.tier == Tier::Response { hold } else { Duration::ZERO }
    }

    fn describe(&self) -> String {
        format!("owner {} waited {:?} in {:?}", self.owner, self.end() - self.began, self.tier)
    }
}

impl History {
    pub fn check(&self, endpoints: usize, longest_response: Duration) -> Result<Counts, Breach> {
        for wait in self.waits.iter().filter(|wait| wait.end() - wait.began > SHORT_TURN) {
            let length = wait.end() - wait.began;
            let is_isolated = wait.is_healthy && (wait.tier != Tier::Response || endpoints <= MAX_ISOLATED_ENDPOINTS);
            // A healthy push needs no turn, because the slice has room for it.
            let is_late = || wait.tier == Tier::Response || length > wait.bound(&self.waits, Duration::ZERO);
            if is_isolated && is_late() {
                return Err(Breach::WaitForAckDeadline(wait.describe()));
            }
            if length > wait.bound(&self.waits, longest_response) {
                return Err(Breach::WaitBeyondBound(wait.describe()));
            }
            if self.had_room_for(wait) {
                return Err(Breach::WaitWithFreeMemory(wait.describe()));
            }
        }

        for &at in &self.abandonments {
            if !self.waits.iter().any(|wait| wait.may_displace(at)) {
                return Err(Breach::NeedlessAbandonment(format!("{:?} before the end", at.elapsed())));
            }
        }

        let healthy_waits = self.waits.iter().filter(|wait| wait.is_healthy).count();
        Ok(Counts { waits: self.waits.len(), healthy_waits, abandoned: self.abandonments.len() })
    }

    /// Whether the pool clearly had room during a wait, for longer than a client can be absent: a third of it was enough for all
    /// holdings and the largest need, which breaks no share and no reservation.
    fn had_room_for(&self, wait: &Wait) -> bool {
        let rivals: Vec<_> = self.waits.iter().filter(|other| other.overlaps(wait.began, wait.end())).collect();
        let mut free_since = None;
        for &Sample { at, used } in self.samples.iter().filter(|sample| (wait.began..wait.end()).contains(&sample.at)) {
            if rivals.iter().any(|other| used + other.need > CAPACITY / 3 && other.overlaps(at, at)) {
                free_since = None;
            } else if at - *free_since.get_or_insert(at) > ABSENCE {
                return true;
            }
        }
        false
    }
}

//! Decides what follows from a lease call.

/// What a lease call returned, and what became of its messages.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Round {
    /// The session had no outstanding messages before the call.
    pub held_nothing: bool,
    pub leased: usize,
    /// The messages that are left for the recipient.
    pub deliverable: usize,
    pub has_redeliveries: bool,
    /// Some messages wait for the end of a cooldown.
    pub is_withheld: bool,
    /// The size of the permit that the messages need and did not get.
    pub shortfall: Option<usize>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// `ends_cooldown` means that the consumer has caught up, and has settled all that it was given.
    Deliver {
        ends_cooldown: bool,
    },
    LeaseAgain,
    WaitForMessages {
        ends_cooldown: bool,
    },
    WaitForCooldown,
    WaitForMemory {
        size: usize,
    },
}

impl Round {
    /// `was_caught_up` tells whether the previous call found no messages.
    pub fn outcome(self, was_caught_up: bool) -> Outcome {
        debug_assert!(self.deliverable <= self.leased);

        if let Some(size) = self.shortfall {
            Outcome::WaitForMemory { size }
        } else if self.deliverable > 0 {
            // The engine may not have woken the session for its last ack.
            Outcome::Deliver { ends_cooldown: self.held_nothing && was_caught_up && !self.is_withheld && !self.has_redeliveries }
        } else if self.is_withheld {
            Outcome::WaitForCooldown
        } else if self.leased > 0 {
            Outcome::LeaseAgain
        } else {
            Outcome::WaitForMessages { ends_cooldown: self.held_nothing }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Outcome::*, *};

    #[test]
    fn a_cooldown_ends_only_for_a_consumer_that_has_caught_up() {
        let empty = Round { held_nothing: true, ..Round::default() };
        let fresh = Round { leased: 2, deliverable: 1, ..empty };
        assert_eq!(fresh.outcome(false), Deliver { ends_cooldown: false });

        for (round, expected) in [
            (empty, WaitForMessages { ends_cooldown: true }),
            (Round { held_nothing: false, ..empty }, WaitForMessages { ends_cooldown: false }),
            (Round { is_withheld: true, ..empty }, WaitForCooldown),
            (Round { leased: 1, ..empty }, LeaseAgain),
            (fresh, Deliver { ends_cooldown: true }),
            (Round { held_nothing: false, ..fresh }, Deliver { ends_cooldown: false }),
            (Round { has_redeliveries: true, ..fresh }, Deliver { ends_cooldown: false }),
            (Round { is_withheld: true, ..fresh }, Deliver { ends_cooldown: false }),
            (Round { shortfall: Some(7), ..fresh }, WaitForMemory { size: 7 }),
        ] {
            assert_eq!(round.outcome(true), expected, "{round:?}");
        }
    }
}

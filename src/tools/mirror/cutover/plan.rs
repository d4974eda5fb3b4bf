//! Decides how a command continues from a stored record. There is no I/O here.

use super::{
    record::Record,
    stage::{Handover, Stage},
};
use crate::tools::mirror::{
    error::{Error, Result},
    side::Role,
};

/// What a command finds when it starts, in addition to the record.
#[derive(Debug, Clone, Copy)]
pub(super) struct Situation {
    /// The side that pushes or exports, unless both or neither do.
    ///
    /// A side that has gone on delivering since a failure has processed more than the record shows. Resuming from the record
    /// would deliver all of that again, so the command goes back to an earlier stage.
    pub only_delivering: Option<Role>,
    /// The command has `--backlog`.
    pub moves_backlog: bool,
    /// The source's mirror subscription was deleted after the record was written.
    pub has_gap: bool,
}

/// How a cutover proceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Forward {
    AlreadyDone,
    /// From the record's stage.
    Resume,
    /// From [`Stage::Preparing`], because the copied backlog is outdated.
    CopyAgain,
    /// Copies the backlog once more, to fill a gap in mirroring after the cutover.
    Reopen,
}

/// How `--reverse` proceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reversal {
    /// Waits until the subscribers at the destination have processed the backlog.
    Wait,
    /// Completes an unfinished reversal.
    Resume(Handover),
    /// Does not wait. The destination keeps its backlog for the next cutover, because the source may lack a part of it.
    LeaveBacklog,
    /// The source still has every message that its own subscribers did not acknowledge.
    Cancel,
}

impl Record {
    /// The record from which a cutover starts: this new one, or the stored one.
    pub(super) fn or_resume(self, stored: Option<Self>, only_delivering: Option<Role>) -> Self {
        let Some(stored) = stored else { return self };
        match stored.stage {
            Stage::Waiting => self,
            Stage::Switching(handover) if handover.seeks() && only_delivering == Some(Role::Source) => {
                Self { maps_endpoint: stored.maps_endpoint, ..self }
            }
            _ => stored,
        }
    }

    pub(super) fn forward(&self, situation: Situation) -> Result<Forward> {
        let source_went_on = self.source_has_backlog() && situation.only_delivering == Some(Role::Source);
        match self.stage {
            Stage::Reversing(_) => Err(Error::ReversalUnfinished),
            Stage::Done if situation.moves_backlog && situation.has_gap => Ok(Forward::Reopen),
            Stage::Done => Ok(Forward::AlreadyDone),
            Stage::Copying { .. } | Stage::Switching(_) if source_went_on => Ok(Forward::CopyAgain),
            Stage::Waiting | Stage::Preparing | Stage::Copying { .. } | Stage::Switching(_) => Ok(Forward::Resume),
        }
    }

    pub(super) fn reversal(&self, situation: Situation) -> Result<Reversal> {
        let destination_went_on = situation.only_delivering == Some(Role::Destination);
        let may_wait = !situation.moves_backlog;
        match self.stage {
            Stage::Done if may_wait => Ok(Reversal::Wait),
            Stage::Reversing(handover) if may_wait && handover.seeks() && destination_went_on => Ok(Reversal::Wait),
            Stage::Reversing(handover) if may_wait || !handover.seeks() || self.consumes => Ok(Reversal::Resume(handover)),
            _ if self.consumes => Err(Error::BacklogConsumed),
            Stage::Done | Stage::Reversing(_) => Ok(Reversal::LeaveBacklog),
            _ if self.reopened => Ok(Reversal::LeaveBacklog),
            Stage::Waiting | Stage::Preparing | Stage::Copying { .. } | Stage::Switching(_) => Ok(Reversal::Cancel),
        }
    }

    /// The side that has the oldest unprocessed messages, and therefore delivers after a failure. `None` if the stage has
    /// changed neither subscription.
    pub(super) fn side_to_recover(&self, destination_was_delivering: bool) -> Option<Role> {
        match self.stage {
            Stage::Waiting | Stage::Done => None,
            Stage::Preparing => Some(Role::Source),
            Stage::Copying { .. } | Stage::Switching(_) if self.source_has_backlog() => Some(Role::Source),
            Stage::Copying { .. } | Stage::Switching(_) => Some(Role::Destination),
            Stage::Reversing(handover) if handover.seeks() || destination_was_delivering => Some(Role::Destination),
            Stage::Reversing(_) => Some(Role::Source),
        }
    }

    /// Whether the source still has everything that was copied from it.
    fn source_has_backlog(&self) -> bool {
        !self.consumes && !self.reopened
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    const SEEK: Handover = Handover::Seek(UNIX_EPOCH);
    const KEEP: Handover = Handover::KeepBacklog;
    const COPYING: Stage = Stage::Copying { until: UNIX_EPOCH };

    /// `facts` are the words that hold.
    fn given(stage: Stage, facts: &str) -> (Record, Situation) {
        let holds = |word: &str| facts.split(' ').any(|fact| fact == word);
        let record =
            Record { stage, consumes: holds("consumes"), reopened: holds("reopened"), ..Record::new(None, "old".into()) };
        let only_delivering = [Role::Source, Role::Destination].into_iter().find(|role| holds(role.as_str()));
        (record, Situation { only_delivering, moves_backlog: holds("--backlog"), has_gap: holds("gap") })
    }

    #[test]
    fn a_wait_is_repeated_if_the_source_has_gone_on_delivering() {
        for (stage, facts, generation) in [
            (Stage::Waiting, "", "new"),
            (Stage::Switching(SEEK), "source", "new"),
            (Stage::Switching(SEEK), "", "old"),
            (Stage::Switching(KEEP), "source", "old"),
        ] {
            let (stored, situation) = given(stage, facts);
            let record = Record::new(None, "new".into()).or_resume(Some(stored), situation.only_delivering);
            assert_eq!(record.generation, generation, "{stage:?} {facts}");
        }
    }

    #[test]
    fn a_backlog_is_copied_again_only_while_the_source_has_all_of_it() {
        for (stage, facts, expected) in [
            (COPYING, "source", Some(Forward::CopyAgain)),
            (Stage::Switching(KEEP), "source", Some(Forward::CopyAgain)),
            (COPYING, "", Some(Forward::Resume)),
            (COPYING, "source consumes", Some(Forward::Resume)),
            (COPYING, "source reopened", Some(Forward::Resume)),
            (Stage::Done, "--backlog gap", Some(Forward::Reopen)),
            (Stage::Done, "--backlog", Some(Forward::AlreadyDone)),
            (Stage::Done, "gap", Some(Forward::AlreadyDone)),
            (Stage::Reversing(KEEP), "", None),
        ] {
            let (record, situation) = given(stage, facts);
            assert_eq!(record.forward(situation).ok(), expected, "{stage:?} {facts}");
        }
    }

    #[test]
    fn a_reversal_never_abandons_messages_that_only_the_destination_has() {
        for (stage, facts, expected) in [
            (COPYING, "", Some(Reversal::Cancel)),
            (COPYING, "reopened", Some(Reversal::LeaveBacklog)),
            (COPYING, "consumes", None),
            (Stage::Done, "consumes", Some(Reversal::Wait)),
            (Stage::Done, "--backlog", Some(Reversal::LeaveBacklog)),
            (Stage::Done, "--backlog consumes", None),
            (Stage::Reversing(SEEK), "", Some(Reversal::Resume(SEEK))),
            (Stage::Reversing(SEEK), "destination", Some(Reversal::Wait)),
            (Stage::Reversing(SEEK), "--backlog", Some(Reversal::LeaveBacklog)),
            (Stage::Reversing(SEEK), "--backlog consumes", Some(Reversal::Resume(SEEK))),
            (Stage::Reversing(KEEP), "--backlog destination", Some(Reversal::Resume(KEEP))),
        ] {
            let (record, situation) = given(stage, facts);
            assert_eq!(record.reversal(situation).ok(), expected, "{stage:?} {facts}");
        }
    }
}

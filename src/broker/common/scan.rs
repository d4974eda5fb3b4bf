//! Goes through a queue's backlog, and finds the messages that a [`Cutoff`] does not spare.
//!
//! An engine only lists and reads its messages, as a [`Backlog`]. It then discards the result, or leaves it out of a replay.

use async_trait::async_trait;
use bytes::Bytes;

use crate::broker::{Cutoff, EngineError, SeqSet, engine::cutoff::Candidate};

/// A read ends with the payload that reaches this size.
pub(crate) const READ_BYTES: u64 = 4 << 20;

/// A message to ask the cutoff about.
pub(crate) struct Listed {
    /// Its rank is its offset in the queue.
    pub candidate: Candidate,
    /// This and `stored` matter only if the cutoff [must read](Cutoff::must_read) the message.
    pub id: u64,
    pub stored: Bytes,
}

/// One pass over a queue's messages from before a cutoff.
#[async_trait]
pub(crate) trait Backlog: Send {
    /// The next messages in the order of publishing, as many as one read covers. A page can be empty, and `None` is the end.
    ///
    /// A message that no page lists is spared, unless it is [`unneeded`](Self::unneeded).
    async fn next_page(&mut self, cutoff: &Cutoff) -> Result<Option<Vec<Listed>>, EngineError>;

    /// After the last page, the offsets that are cut off without asking.
    fn unneeded(self) -> SeqSet;
}

/// The offsets from before the cutoff that it does not spare.
pub(crate) async fn cut_off(mut backlog: impl Backlog, mut cutoff: Cutoff) -> Result<SeqSet, EngineError> {
    let mut cut = SeqSet::default();
    while let Some(page) = backlog.next_page(&cutoff).await? {
        for Listed { candidate, id, stored } in page {
            if !cutoff.spares(&candidate, id, stored) {
                cut.insert(candidate.rank);
            }
        }
    }

    cut.insert_all(&backlog.unneeded());
    Ok(cut)
}

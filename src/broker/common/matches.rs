//! What the filtered queues of a topic take of a publish. Its size follows the recipients, however many queues there are.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::AtomicBool},
};

use crate::broker::{Append, QueueRef, Target, engine::deduplication::renumbered};

/// Up to this many filtered queues, the embedded engine records what each rejects. That costs little, and earlier releases can
/// replay it.
pub const FEW_FILTERED_QUEUES: usize = 16;

/// The queues of one route that have a filter. All publishes with that route share this. A queue that is listed here must also be
/// listed for every later route that has it.
#[derive(Debug)]
pub struct FilteredQueues {
    pub queues: Vec<QueueRef>,
    /// The engine has stored the list, so it need not send it again.
    pub is_stored: AtomicBool,
}

impl FilteredQueues {
    pub fn new(queues: Vec<QueueRef>) -> Option<Arc<Self>> {
        (!queues.is_empty()).then(|| Arc::new(Self { queues, is_stored: AtomicBool::new(false) }))
    }
}

#[derive(Debug, Clone, Default)]
pub struct Matches {
    /// These queues are not among the targets of the [`Append`], which lists all the others.
    pub filtered: Option<Arc<FilteredQueues>>,
    /// Those that take any messages, each with the ascending indexes of these messages.
    pub accepted: Vec<(QueueRef, Vec<u32>)>,
}

/// The indexes below `count` that are not among some ascending ones.
pub fn complement<T: PartialEq + TryFrom<usize>>(indexes: &[T], count: usize) -> Vec<T> {
    let mut listed = indexes.iter().peekable();
    let all = (0..count).map_while(|index| T::try_from(index).ok());
    all.filter(|index| listed.next_if_eq(&index).is_none()).collect()
}

impl Matches {
    pub fn filtered_queues(&self) -> &[QueueRef] {
        self.filtered.as_ref().map_or(&[], |filtered| &filtered.queues)
    }

    /// Adds a target for every filtered queue, in an order that depends only on the route.
    pub fn expand(self, mut append: Append) -> Append {
        let Some(filtered) = self.filtered else { return append };
        let mut accepted: HashMap<_, _> = self.accepted.into_iter().map(|(queue, taken)| (queue.incarnation, taken)).collect();
        for queue in &filtered.queues {
            let taken = accepted.remove(&queue.incarnation).unwrap_or_default();
            append.targets.push(Target { queue: queue.clone(), filtered: complement(&taken, append.messages.len()) });
        }
        append
    }

    /// The matches of the same publish without the messages at some ascending indexes.
    pub fn without(&self, indexes: &[u32]) -> Self {
        let accepted = self.accepted.iter().map(|(queue, taken)| (queue.clone(), renumbered(taken, indexes)));
        Self { filtered: self.filtered.clone(), accepted: accepted.filter(|(_, taken)| !taken.is_empty()).collect() }
    }
}

//! What a node remembers about the unread messages that it has returned to a subscription.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::suspensions::Suspensions;
use crate::{
    broker::{ClientTag, LeaseToken, SeqSet},
    connector::observer::activity::Client,
    rules::client_library::IdScope,
};

/// More messages than this are forgotten, which spares each of them one more attempt.
const MAX_SPARED: u64 = 100_000;
/// The messages of more clients than this are not forgiven.
const MAX_DEPARTED: usize = 1000;

#[derive(Default)]
pub(in crate::connector::delivery) struct Returns {
    spared: Mutex<Spared>,
    /// Clients that must not take back the messages that were just recalled from them.
    pub(super) recalled: Suspensions,
    /// Clients that have left messages unread in silence. This applies only to their silent streams.
    pub(super) hung: Suspensions,
}

/// The sequences of the messages that were unread when their client left.
#[derive(Default)]
struct Spared {
    all: SeqSet,
    by_client: HashMap<ClientTag, SeqSet>,
}

impl Returns {
    /// Keeps the messages that may return without using an attempt, now that their client has left or hangs.
    ///
    /// A job that crashes its worker before the receipt is sent also looks unread. It must reach the dead-letter topic, so a node
    /// spares a message only once.
    pub(super) fn spare_once(&self, client: &Client, tokens: &mut Vec<LeaseToken>) {
        let spared = &mut *self.spared.lock();
        tokens.retain(|token| !spared.all.contains(token.sequence));

        if spared.all.len() > MAX_SPARED {
            *spared = Spared::default();
        }
        if spared.by_client.len() > MAX_DEPARTED {
            spared.by_client.clear();
        }

        tokens.iter().for_each(|token| spared.all.insert(token.sequence));
        if let Some(tag) = process_of(client) {
            let of_client = spared.by_client.entry(tag).or_default();
            tokens.iter().for_each(|token| of_client.insert(token.sequence));
        }
    }

    /// A client that opens another stream has not crashed, so what it left unread can be spared again. Go cancels and reopens
    /// each stream that it does not read.
    pub(super) fn forgive(&self, client: &Client) {
        let spared = &mut *self.spared.lock();
        if let Some(sequences) = process_of(client).and_then(|tag| spared.by_client.remove(&tag)) {
            spared.all.remove_all(&sequences);
        }
    }
}

/// The client's tag, if no later process can have it.
fn process_of(client: &Client) -> Option<ClientTag> {
    client.tag.filter(|_| client.reader.habits().id_scope == IdScope::Process)
}

//! Streams that this node has just closed, whose clients are known only by a forwarded address.
//!
//! Behind an HTTP proxy, nothing identifies a Node.js process. Its address outlives it, so a restarted worker must not
//! [inherit](super::replacement) the jobs of that address. But a stream that opens right after the node has closed one is almost
//! certainly its replacement.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{keeper::may_hide_status, shared::Shared};
use crate::broker::ClientTag;

/// The library reopens a stream within a fraction of a second, but Traefik can withhold the close for one more.
const MAX_AGE: Duration = Duration::from_secs(5);

struct Vacancy {
    session: u64,
    closed_at: Instant,
    /// It lives as long as it has unread messages.
    stream: Weak<Shared>,
}

/// Oldest first.
#[derive(Default)]
pub(in crate::connector::delivery) struct Vacancies(Mutex<VecDeque<Vacancy>>);

impl Vacancies {
    pub(super) fn add(&self, closed: &Arc<Shared>) {
        if !closed.stream.client.is_tag_shared || closed.entry().controls.expires_unread {
            return;
        }

        let mut vacancies = self.0.lock();
        forget_old(&mut vacancies);
        vacancies.push_back(Vacancy {
            session: closed.stream.session.id,
            closed_at: Instant::now(),
            stream: Arc::downgrade(closed),
        });
    }

    /// Returns the session that a new stream replaces. Streams reopen in the order in which they closed, except for those whose
    /// client has not seen the close yet.
    pub(super) fn claim(&self, new: &Shared) -> Option<u64> {
        let tag = new.stream.client.tag?;
        let mut vacancies = self.0.lock();
        forget_old(&mut vacancies);

        let of_address = vacancies.iter().enumerate().filter(|(_, vacancy)| ClientTag::of_session(vacancy.session) == Some(tag));
        let (index, _) =
            of_address.min_by_key(|(_, vacancy)| vacancy.stream.upgrade().is_some_and(|closed| may_hide_status(&closed)))?;
        vacancies.remove(index).map(|vacancy| vacancy.session)
    }
}

fn forget_old(vacancies: &mut VecDeque<Vacancy>) {
    let old = vacancies.partition_point(|vacancy| vacancy.closed_at.elapsed() >= MAX_AGE);
    vacancies.drain(..old);
}

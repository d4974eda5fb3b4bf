//! The events between steps: calls, consumers that come and go, notifications and polls.

use tokio::time::Instant;

use super::{Host, Output, State};
use crate::broker::postgres::{
    log::END,
    queue::{calls::Message, journal::Revision},
};

impl<H: Host> State<H> {
    pub fn receive(&mut self, message: Message) {
        match message {
            Message::Call(call) => {
                self.activity.last_call = Instant::now();
                self.pending.calls.push_back(*call);
            }
            Message::Attach(session) => {
                let id = session.id;
                self.sessions.attach(session);
                self.session_changed(id, true);
            }
            Message::Detach { session, at_ms } => {
                self.activity.used_ms = at_ms;
                self.sessions.detach(session);
                self.remote_acks.take_if(|_| self.sessions.is_empty());
                self.session_changed(session, false);
                // It may have been woken for messages that it will not fetch.
                self.turns.finish(false);
                self.wake_sessions();
            }
            Message::Rest(session) => {
                self.sessions.stop_waiting(session);
                self.turns.finish(false);
                self.wake_sessions();
            }
            Message::Undelivered { session, lease } => self.pending.undelivered.push((session, lease)),
            Message::Wait(session) if self.replica.is_none() => session.wake(),
            Message::Wait(session) => {
                self.sessions.wait(session.id);
                self.wake_sessions();
            }
            Message::Head(head, None) if head == self.log_end.read => {}
            Message::Head(head, hint) => {
                match hint {
                    Some(hint) => self.log_end.hints.insert(self.queue.incarnation, head, &hint),
                    // A failover may have shortened the log.
                    None => self.log_end.has_all_hints &= head >= self.log_end.read,
                }
                self.log_end.hinted = self.log_end.hinted.max(head);
                self.wake_sessions();
            }
            Message::Journal(stamp) => {
                self.pending.is_behind |= stamp != self.replica.as_ref().map(|replica| replica.revision.stamp);
                self.activity.is_deleted = stamp.is_none();
            }
            Message::Entry(revision, entry) => self.follow(revision, &entry),
            Message::Presence(node, presence) => {
                self.contention.note_sharing();
                self.turns.hear(node, presence);
                if self.turns.deadline().is_some() {
                    self.wake_sessions();
                }
            }
            Message::Polled { head, last_match, stamp, sent } => {
                // A poll that overlapped a step may be older than the replica, and would then cause a needless read.
                let is_current = sent >= self.activity.last_verified;
                if is_current {
                    self.receive(Message::Journal(stamp));
                }
                let cursor = self.replica.as_ref().map_or(0, |replica| replica.state.backlog.cursor());
                if (is_current || head > self.log_end.read) && self.log_end.note_poll(head, last_match, cursor) {
                    self.receive(Message::Head(head, None));
                }
            }
        }
    }

    /// Replays an entry from a notification if it is the next one. Otherwise the journal must be read.
    fn follow(&mut self, revision: Revision, entry: &[u8]) {
        let Some(replica) = self.replica.as_mut().filter(|_| !self.sessions.is_empty()) else {
            return self.receive(Message::Journal(Some(revision.stamp)));
        };
        // A read has overtaken the notification. If a failover has shortened the journal instead, a poll finds that.
        if revision.version < replica.revision.version || revision == replica.revision {
            return;
        }

        let was_full = replica.window.is_full();
        if replica.revision.followed_by(entry) != Some(revision) || replica.replay(entry).is_err() {
            self.pending.is_behind = true;
            return;
        }
        replica.revision = revision;
        replica.window.effects.wake.extend(replica.window.queue.sessions_with_offers());
        replica.wants_reload = replica.can_reload(self.host.limits());
        self.activity.last_verified = Instant::now();

        let cursor = replica.state.backlog.cursor();
        self.log_end.hints.discard_to(cursor);
        if cursor != END {
            self.log_end.read = self.log_end.read.max(cursor);
        }

        if self.pending.calls.is_empty() {
            self.contention.note_sharing();
        } else {
            self.contention.note_other_writer();
        }
        self.after_step.offer |= was_full || replica.wants_reload;
        self.committed(&[]);
    }

    fn session_changed(&mut self, session: u64, attached: bool) {
        if let Some(replica) = &mut self.replica {
            replica.window.queue.session(session, attached);
        }
        self.update_watch();
    }

    pub(super) fn update_watch(&mut self) {
        let topic = self.replica.as_ref().map(|replica| replica.state.config.topic.incarnation);
        let topic = topic.filter(|_| !self.sessions.is_empty());
        if std::mem::replace(&mut self.log_end.watched_topic, topic) != topic {
            self.output(Output::Watch(topic));
            self.log_end.has_all_hints = false;
        }
    }
}

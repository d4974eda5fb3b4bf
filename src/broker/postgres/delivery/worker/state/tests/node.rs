//! A worker on the model, which advances by one request or one response at a time.

use super::*;
use crate::broker::common::outages::Knowledge;

pub struct Environment {
    started: Instant,
    network: Network,
    outputs: RefCell<Vec<Output>>,
}

impl Host for Environment {
    fn now_ms(&self) -> u64 {
        START_MS + self.started.elapsed().as_millis() as u64
    }

    fn until(&self, at_ms: u64) -> Duration {
        Duration::from_millis(at_ms.saturating_sub(self.now_ms()))
    }

    fn outages(&self) -> Knowledge {
        Knowledge::Unwatched
    }

    fn has_notifications(&self) -> bool {
        self.network != Network::Pooler
    }

    fn has_peers(&self) -> bool {
        self.has_notifications()
    }

    fn hears(&self, _: u64) -> bool {
        self.has_notifications()
    }

    fn poll_interval(&self) -> Duration {
        Duration::from_millis(150)
    }

    fn limits(&self) -> Limits {
        Limits { threshold: THRESHOLD }
    }

    fn is_stopping(&self) -> bool {
        false
    }

    fn output(&self, _: &QueueRef, output: Output) {
        self.outputs.borrow_mut().push(output);
    }
}

enum Flight {
    Request(Action),
    Read(Read, Update),
    Written(Receipt),
    Failed(EngineError),
}

pub struct Node {
    id: usize,
    fault: Option<Fault>,
    pub state: State<Environment>,
    inbox: mpsc::UnboundedReceiver<Message>,
    step: Option<(Batch, Flight)>,
    /// Notifications and results of polls that are on their way.
    pub arriving: VecDeque<Message>,
    pub is_watching: bool,
    pub is_frozen: bool,
    /// A seek whose caller has left is skipped.
    seeks: Vec<oneshot::Receiver<Result<(), EngineError>>>,
    is_seeking: bool,
}

impl Node {
    pub fn new(id: usize, network: Network, fault: Option<Fault>) -> Self {
        let (mailbox, inbox) = mpsc::unbounded_channel();
        let host = Environment { started: Instant::now(), network, outputs: RefCell::default() };
        let takeover_ms = if fault == Some(Fault::NeverTakesOver) { 86_400_000 } else { TAKEOVER_MS };
        let state = State::new(host, queue(), mailbox, Turns::new(id as u64, Duration::from_millis(takeover_ms)), 0);
        Self {
            id,
            fault,
            state,
            inbox,
            step: None,
            arriving: VecDeque::new(),
            is_watching: false,
            is_frozen: false,
            seeks: Vec::new(),
            is_seeking: false,
        }
    }

    /// As the registry, which passes on a topic's hints only while the worker asks for them.
    pub fn send(&self, message: Message) {
        if self.is_watching || !matches!(message, Message::Head(..)) {
            assert!(self.state.mailbox.send(message).is_ok());
        }
    }

    pub fn call(&self, call: Call) {
        self.send(Message::Call(Box::new(call)));
    }

    pub fn seek(&mut self, time_ms: u64) {
        let (reply, response) = Reply::new();
        self.seeks.push(response);
        self.call(Call::Seek(SeekTarget::Time(time_ms), SeqSet::default(), None, reply));
    }

    pub fn take_outputs(&self) -> Vec<Output> {
        self.state.host.outputs.take()
    }

    /// The request in flight fails, whether or not the database has carried it out.
    pub fn lose_connection(&mut self, store: &mut Store) {
        store.lock.take_if(|holder| *holder == self.id);
        if let Some((_, flight)) = &mut self.step {
            *flight = Flight::Failed(closed());
        }
    }

    /// Returns whether anything happened.
    pub fn advance(&mut self, store: &mut Store) -> bool {
        let needs_lock = matches!(
            self.step,
            Some((_, Flight::Request(Action::Read(Read { locks: true, .. }) | Action::Write(Write::Conditional { .. }, _))))
        );
        if needs_lock && store.lock.is_some_and(|holder| holder != self.id) {
            return false;
        }
        let Some((mut batch, flight)) = self.step.take() else { return self.between_steps() };

        let next = match flight {
            Flight::Request(Action::LockTrimming(read)) => Flight::Request(Action::Read(read)),
            Flight::Request(Action::Read(read)) => {
                store.lock = read.locks.then_some(self.id).or(store.lock);
                let update = store.read(read.seen);
                Flight::Read(read, update)
            }
            Flight::Read(read, update) => {
                let action = self.state.journal_read(&mut batch, &read, Instant::now(), update).unwrap();
                self.request(&mut batch, action, store)
            }
            Flight::Request(Action::Write(write, receipt)) => self.write(store, write, receipt),
            Flight::Request(action) => self.request(&mut batch, action, store),
            Flight::Written(receipt) => {
                assert!(matches!(self.state.written(receipt), Action::Finish));
                if self.is_seeking && self.fault == Some(Fault::AnnouncesNoSeek) {
                    self.state.host.outputs.borrow_mut().retain(|output| !matches!(output, Output::Entry(..)));
                }
                self.end(batch, &Ok(()));
                return true;
            }
            Flight::Failed(error) => {
                self.end(batch, &Err(error));
                return true;
            }
        };
        self.step = Some((batch, next));
        true
    }

    fn request(&mut self, batch: &mut Batch, action: Action, store: &Store) -> Flight {
        let Action::Decide(headers) = action else { return Flight::Request(action) };
        let decided = self.state.decision(batch, headers).unwrap().run(store).now_or_never();
        let decided = decided.expect("the model does not wait").unwrap();
        Flight::Request(self.state.decided(batch, decided).unwrap())
    }

    fn write(&self, store: &mut Store, write: Write, receipt: Receipt) -> Flight {
        let had_lock = store.lock.take_if(|holder| *holder == self.id).is_some();
        assert_eq!(had_lock, matches!(write, Write::Commit(_)));

        if let Write::Commit(Some(row)) | Write::Conditional { row, .. } = write
            && let Err(error) = store.write(row)
            && self.fault != Some(Fault::IgnoresConflicts)
        {
            return Flight::Failed(error);
        }
        Flight::Written(receipt)
    }

    fn between_steps(&mut self) -> bool {
        let has_messages = !self.inbox.is_empty();
        while let Ok(message) = self.inbox.try_recv() {
            match (message, self.fault) {
                (Message::Polled { .. }, Some(Fault::IgnoresPolls)) => {}
                (Message::Entry(..) | Message::Journal(_), Some(Fault::IgnoresOtherNodes)) => {}
                (Message::Rest(session), Some(Fault::LeavesWithItsTurn)) => self.state.sessions.stop_waiting(session),
                (Message::Detach { session, .. }, Some(Fault::LeavesWithItsTurn)) => self.state.sessions.detach(session),
                (Message::Head(head, Some(hint)), Some(Fault::DropsKeysOfHints)) => {
                    let (directory, _) = Directory::decode(&hint.directory).unwrap();
                    let directory = encode(&Directory { keys: vec![0; directory.keys.len()], ..directory }).unwrap();
                    let hint = Hint { published_ms: hint.published_ms, directory, ..Hint::default() };
                    self.state.receive(Message::Head(head, Some(Arc::new(hint))));
                }
                (message, _) => self.state.receive(message),
            }
        }

        let is_timer = self.state.pending.calls.is_empty() && !self.state.pending.is_behind;
        let lacks_timer = match self.fault {
            Some(Fault::HasNoTimer) => true,
            Some(Fault::HasNoTimerForDeferrals) => {
                let is_due = self.state.replica.as_ref().is_some_and(|replica| replica.is_due(self.state.host.now_ms()));
                !is_due && self.state.pending.undelivered.is_empty()
            }
            _ => false,
        };
        if matches!(self.state.next(), Next::Sleep { .. }) || (is_timer && lacks_timer) {
            return has_messages;
        }
        let batch = self.state.next_batch();
        self.begin(batch);
        true
    }

    fn begin(&mut self, mut batch: Batch) {
        let action = self.state.begin_attempt(&mut batch);
        self.is_seeking = matches!(action, Action::LockTrimming(_));
        self.step = Some((batch, Flight::Request(action)));
    }

    fn end(&mut self, batch: Batch, result: &Result<(), EngineError>) {
        self.state.after_step.offer &= self.fault != Some(Fault::OffersNothingAfterRead);
        if let (Some(replica), Some(Fault::WakesNoOwnerOfKey)) = (&mut self.state.replica, self.fault) {
            replica.window.effects.wake.clear();
        }
        if let Some(retry) = self.state.end_attempt(batch, result) {
            self.begin(retry);
        }
    }
}

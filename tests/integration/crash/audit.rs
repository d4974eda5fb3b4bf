//! The books of a run with faults: what the server confirmed, and what it did later.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

use super::{
    final_acks::FinalAcks,
    lease_end::lease_end_ms,
    load::{DUE, Rules, unix_ms},
    rule::{Breach, Rule, assert_none},
};
use crate::fixture::Received;

/// A message that was not given back does not come again so soon after it was received, unless its lease has ended.
const EARLY: Duration = Duration::from_secs(3);
/// A message given back whose next delivery nobody received is due again after this.
const LEASE: Duration = Duration::from_secs(10);
/// Clocks are read on both sides of a call.
const READING: Duration = Duration::from_millis(20);
/// Events that are shown with a violation.
const HISTORY: usize = 30;

/// What is known of one message on one subscription.
#[derive(Debug)]
struct Fate {
    deliveries: u32,
    last: Instant,
    lease_end_ms: u64,
    last_attempt: i32,
    confirmed_nacks: i32,
    /// Given back since the last delivery; whether that was confirmed is another matter.
    returned: bool,
    /// When a confirmed nack of the last delivery was sent.
    nacked_at: Option<Instant>,
    acked: bool,
    /// When that became known.
    acked_at: Instant,
    /// An ack was sent. Without a confirmation it may have taken effect or not.
    ack_sent: bool,
    /// Its lease was extended by 600 s, confirmed: nobody else gets it.
    held: bool,
    /// It came through the dead-letter topic.
    buried: bool,
    /// What happened to it, to be shown beside a violation.
    history: Vec<(Instant, &'static str)>,
}

impl Fate {
    fn new() -> Self {
        Self {
            deliveries: 0,
            last: Instant::now(),
            lease_end_ms: 0,
            last_attempt: 0,
            confirmed_nacks: 0,
            returned: false,
            nacked_at: None,
            acked: false,
            acked_at: Instant::now(),
            ack_sent: false,
            held: false,
            buried: false,
            history: Vec::new(),
        }
    }

    fn note(&mut self, what: &'static str) {
        self.history.push((Instant::now(), what));
    }

    /// Any later delivery of the message can overtake a delayed one. With exactly-once, that waits for the end of the lease.
    fn overtaken(&self, rules: &Rules) -> Excuse {
        Excuse::DelayedSince(if rules.exactly_once { self.acked_at - (LEASE - EARLY) } else { self.acked_at })
    }

    fn settled(&self) -> bool {
        self.acked || self.ack_sent || self.buried
    }
}

/// One subscription's page.
#[derive(Debug)]
struct Page {
    rules: Rules,
    fates: HashMap<u64, Fate>,
    /// First deliveries that were not compared with the order of publishing yet. Numbers grow in that order.
    arrived: Vec<u64>,
    /// The highest number of each ordering key that was compared.
    last_compared: HashMap<String, u64>,
    /// The highest number of each ordering key that a push endpoint has processed, and when.
    newest_pushed: HashMap<String, (u64, Instant)>,
    /// Messages that the endpoint processed after one of their key with a higher number, and that number.
    pushed_late: Vec<(u64, u64)>,
    /// By ordering key, where a failed delivery brings the later ones back.
    final_acks: HashMap<String, FinalAcks>,
    settled: usize,
    /// The highest number with a confirmed ack.
    newest_acked: u64,
}

impl Page {
    fn new(rules: &Rules) -> Self {
        Self {
            rules: *rules,
            fates: HashMap::new(),
            arrived: Vec::new(),
            last_compared: HashMap::new(),
            newest_pushed: HashMap::new(),
            pushed_late: Vec::new(),
            final_acks: HashMap::new(),
            settled: 0,
            newest_acked: 0,
        }
    }

    /// `None` if every confirmed ack of the message is final.
    fn final_acks(&mut self, received: &Received) -> Option<&mut FinalAcks> {
        let key = &received.message.ordering_key;
        (self.rules.takes_back() && !key.is_empty()).then(|| self.final_acks.entry(key.clone()).or_default())
    }
}

/// When an observation does not show a broken promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Excuse {
    None,
    /// The store lost leases, or deliveries were delayed.
    LostLease,
    /// The delivery was sent before the ack, which is possible if deliveries were delayed since this time.
    DelayedSince(Instant),
}

/// A broken promise.
#[derive(Debug)]
struct Violation {
    rule: Rule,
    what: String,
    /// Subscription and message, where it is about one.
    about: Option<(usize, u64)>,
    excuse: Excuse,
}

#[derive(Debug)]
struct Published {
    id: u64,
    key: String,
}

#[derive(Debug, Default)]
struct Books {
    /// Every confirmed message by its number. Payloads are the numbers.
    published: HashMap<u64, Published>,
    ids: HashMap<u64, u64>,
    pages: Vec<Page>,
    violations: Vec<Violation>,
    /// The store may have lost leases and attempts that were given before this, though no message and no ack.
    forgot: Option<Instant>,
    /// It is about to.
    forgetting: bool,
    is_paused: bool,
}

impl Books {
    fn violation(&mut self, rule: Rule, about: Option<(usize, u64)>, what: String) {
        self.violations.push(Violation { rule, what, about, excuse: Excuse::None });
    }

    /// Whether the store has kept every lease and every ack since a time.
    fn remembers(&self, since: Instant) -> bool {
        !self.forgetting && self.forgot.is_none_or(|at| since > at)
    }

    /// Checks the messages that were pushed after a later one. What was not confirmed may have been published at any time.
    fn check_pushed_late(&mut self, subscription: usize) {
        for (older, newer) in std::mem::take(&mut self.pages[subscription].pushed_late) {
            if self.published.contains_key(&older) && self.published.contains_key(&newer) {
                let what = format!("{} went back from {newer} to {older} at the endpoint", self.published[&older].key);
                self.violation(Rule::Order, Some((subscription, older)), what);
            }
        }
    }

    /// What happened to a message and to the others of its key, in the order of time.
    fn history(&self, about: Option<(usize, u64)>) -> Vec<String> {
        let Some((number, payload)) = about else { return Vec::new() };
        let fates = &self.pages[number].fates;
        let key = |payload: u64| self.published.get(&payload).map(|published| &published.key).filter(|key| !key.is_empty());
        let related =
            fates.iter().filter(|(other, _)| **other == payload || (key(payload).is_some() && key(**other) == key(payload)));
        let mut events: Vec<_> =
            related.flat_map(|(other, fate)| fate.history.iter().map(move |(at, e)| (at, other, e))).collect();
        events.sort_unstable();
        let start = events.iter().position(|(_, other, _)| **other == payload).unwrap_or(0).saturating_sub(HISTORY / 2);
        events[start..]
            .iter()
            .take(HISTORY)
            .map(|(at, other, event)| format!("{:?} ago: {other} {event}", at.elapsed()))
            .collect()
    }
}

/// Shared by all clients of a test.
#[derive(Debug, Default)]
pub struct Audit(Mutex<Books>);

pub fn number(text: &str) -> u64 {
    text.trim_end().parse().unwrap_or_else(|_| panic!("a payload of nobody: {text:?}"))
}

impl Audit {
    /// Books for these subscriptions.
    pub fn new(rules: &[Rules]) -> Self {
        Self(Mutex::new(Books { pages: rules.iter().map(Page::new).collect(), ..Books::default() }))
    }

    fn books(&self) -> MutexGuard<'_, Books> {
        self.0.lock().expect("the books")
    }

    /// A publish was confirmed.
    pub fn published(&self, id: &str, payload: u64, key: &str) {
        let books = &mut *self.books();
        let id: u64 = id.parse().expect("a decimal id");
        if let Some(other) = books.ids.insert(id, payload) {
            books.violation(Rule::Implied, None, format!("id {id} was given to {other} and to {payload}"));
        }
        books.published.insert(payload, Published { id, key: key.to_owned() });
    }

    /// A message arrived.
    pub fn delivered(&self, subscription: usize, received: &Received) {
        let (now, books) = (Instant::now(), &mut *self.books());
        let payload = number(received.text());
        let mut wrong = Vec::new();
        let mut of_lease = Vec::new();
        if books.published.get(&payload).is_some_and(|published| published.id.to_string() != received.id()) {
            wrong.push((Rule::Implied, "arrived under another id".to_owned(), Excuse::None));
        }
        let due_ms = received.message.attributes.get(DUE).map_or(0, |due| due.parse::<u64>().expect("a time"));
        if let early_ms @ 1.. = due_ms.saturating_sub(unix_ms()) {
            wrong.push((Rule::Early, format!("came {early_ms} ms before its time"), Excuse::None));
        }
        if books.is_paused {
            wrong.push((Rule::Early, "came while its subscription was paused".to_owned(), Excuse::None));
        }
        let page = &mut books.pages[subscription];
        let rules = page.rules;
        let is_ack_final = page.final_acks(received).is_none_or(|acks| acks.delivered(payload, &received.ack_id));
        let fate = page.fates.entry(payload).or_insert_with(Fate::new);
        let sure = fate.deliveries > 0 && !books.forgetting && books.forgot.is_none_or(|at| fate.last > at);
        let since = now - fate.last;
        let is_early = since < EARLY && unix_ms() < fate.lease_end_ms;
        // Without exactly-once, the ack of a delivery that is over counts as well, and may overtake the next on its way.
        let over = rules.takes_back() || !sure || !is_early;
        let fresh = !rules.exactly_once && now - fate.acked_at < LEASE;
        if fate.acked && is_ack_final && !(fresh && over) {
            let excuse = if fresh { Excuse::LostLease } else { fate.overtaken(&rules) };
            wrong.push((Rule::Acks, "came after its confirmed ack".to_owned(), excuse));
        }
        if fate.held && sure {
            of_lease.push("came while its lease of 600 s was confirmed".to_owned());
        }
        if sure && !rules.takes_back() && !fate.returned && is_early {
            of_lease.push(format!("came again after {since:?} and nobody had given it back"));
        }
        if let Some(at) = fate.nacked_at.filter(|_| sure)
            && now - at + READING < rules.backoff
        {
            of_lease.push(format!("came {:?} after its nack, before its backoff", now - at));
        }
        let attempt = received.delivery_attempt;
        if (attempt > 0) != (rules.attempts > 0) || attempt > rules.attempts {
            wrong.push((Rule::Leases, format!("came with attempt {attempt} of {}", rules.attempts), Excuse::None));
        }
        // What is taken back or expires behind an earlier message of its key does not count.
        let least = (fate.last_attempt + i32::from(!rules.ordered)).max(fate.confirmed_nacks + 1);
        if attempt > 0 && sure && attempt < least {
            of_lease.push(format!("came after attempt {} and {} confirmed nacks", fate.last_attempt, fate.confirmed_nacks));
        }
        if rules.ordered && fate.deliveries == 0 {
            page.arrived.push(payload);
        }
        fate.note("delivered");
        fate.deliveries += 1;
        (fate.last, fate.last_attempt, fate.lease_end_ms) = (now, attempt, lease_end_ms(&received.ack_id));
        if !sure {
            // A nack of a lease that was forgotten is confirmed, and nothing came of it.
            fate.confirmed_nacks = attempt.saturating_sub(1).max(0);
        }
        (fate.returned, fate.nacked_at, fate.held) = (false, None, false);
        let what = format!("{payload} ({}) on {} (attempt {attempt})", received.id(), rules.name);
        wrong.extend(of_lease.into_iter().map(|wrong| (Rule::Leases, wrong, Excuse::LostLease)));
        let about = Some((subscription, payload));
        for (rule, wrong, excuse) in wrong {
            books.violations.push(Violation { rule, what: format!("{what} {wrong}"), about, excuse });
        }
    }

    /// A message reached a consumer that manages no leases itself: a push endpoint, a destination or a client library.
    pub fn consumed(&self, subscription: usize, payload: u64) {
        let books = &mut *self.books();
        let page = &mut books.pages[subscription];
        let fate = page.fates.entry(payload).or_insert_with(Fate::new);
        if fate.acked && page.rules.exactly_once {
            let what = format!("{payload} on {} came after its confirmed ack", page.rules.name);
            let about = Some((subscription, payload));
            books.violations.push(Violation { rule: Rule::Acks, what, about, excuse: fate.overtaken(&page.rules) });
        }
        if page.rules.ordered && fate.deliveries == 0 {
            page.arrived.push(payload);
        }
        page.settled += usize::from(!fate.settled());
        fate.ack_sent = true;
        fate.deliveries += 1;
        fate.note("delivered");
    }

    /// A push endpoint has processed a message, and will acknowledge it.
    pub fn pushed(&self, subscription: usize, payload: u64, key: &str) {
        self.consumed(subscription, payload);
        self.acked_number(subscription, payload);
        if key.is_empty() {
            return;
        }

        let books = &mut *self.books();
        let newest = books.pages[subscription].newest_pushed.get(key).filter(|(_, at)| books.remembers(*at)).copied();
        let page = &mut books.pages[subscription];
        match newest {
            Some((newer, _)) if newer > payload => page.pushed_late.push((payload, newer)),
            _ => drop(page.newest_pushed.insert(key.to_owned(), (payload, Instant::now()))),
        }
    }

    /// A message reached a push endpoint that has had another message of its key since some time.
    pub fn overlapped(&self, subscription: usize, payload: u64, key: &str, (other, since): (u64, Instant)) {
        let books = &mut *self.books();
        if books.remembers(since - LEASE) {
            let what = format!("{other} and {payload} of {key} were at the endpoint at once");
            books.violation(Rule::Order, Some((subscription, payload)), what);
        }
    }

    /// The numbers of the confirmed messages of a key, ascending.
    pub fn numbers_of(&self, key: &str) -> Vec<u64> {
        let books = self.books();
        let mut numbers: Vec<_> =
            books.published.iter().filter(|(_, message)| message.key == key).map(|(number, _)| *number).collect();
        numbers.sort_unstable();
        numbers
    }

    /// A consumer ended by itself.
    pub fn consumer_stopped(&self, what: String) {
        self.books().violation(Rule::Recovery, None, what);
    }

    fn with<T>(&self, subscription: usize, received: &Received, change: impl FnOnce(&mut Fate) -> T) -> T {
        self.with_number(subscription, number(received.text()), change)
    }

    fn with_number<T>(&self, subscription: usize, payload: u64, change: impl FnOnce(&mut Fate) -> T) -> T {
        let page = &mut self.books().pages[subscription];
        let fate = page.fates.entry(payload).or_insert_with(Fate::new);
        let before = fate.settled();
        let answer = change(fate);
        if fate.acked {
            page.newest_acked = page.newest_acked.max(payload);
        }
        page.settled += usize::from(!before && fate.settled());
        answer
    }

    /// An ack is about to be sent.
    pub fn ack_sent(&self, subscription: usize, received: &Received) {
        self.with(subscription, received, |fate| {
            fate.ack_sent = true;
            fate.note("ack sent");
        });
    }

    /// An ack was confirmed.
    pub fn acked(&self, subscription: usize, received: &Received) {
        let payload = number(received.text());
        if let Some(acks) = self.books().pages[subscription].final_acks(received) {
            acks.acked(payload, &received.ack_id);
        }
        self.acked_number(subscription, payload);
    }

    /// The ack of the message with this number was confirmed.
    pub fn acked_number(&self, subscription: usize, payload: u64) {
        self.with_number(subscription, payload, |fate| {
            (fate.acked, fate.acked_at) = (true, Instant::now());
            fate.held = false;
            fate.note("ack confirmed");
        });
    }

    /// A nack is about to be sent.
    pub fn nack_sent(&self, subscription: usize, received: &Received) {
        if let Some(acks) = self.books().pages[subscription].final_acks(received) {
            acks.failed(number(received.text()));
        }
        self.with(subscription, received, |fate| {
            fate.returned = true;
            fate.note("nack sent");
        });
    }

    /// A nack, sent at that time, was confirmed.
    pub fn nacked(&self, subscription: usize, received: &Received, sent: Instant) {
        self.with(subscription, received, |fate| {
            fate.note("nack confirmed");
            // The answer may come after the next delivery, which has counted it.
            if fate.returned && sent >= fate.last {
                fate.confirmed_nacks += 1;
                fate.nacked_at = Some(sent);
            }
        });
    }

    /// An extension by 600 s was confirmed.
    pub fn held(&self, subscription: usize, received: &Received) {
        self.with(subscription, received, |fate| {
            fate.held = true;
            fate.note("lease of 600 s confirmed");
        });
    }

    /// A message came through the dead-letter topic.
    pub fn buried(&self, received: &Received) {
        let attribute = |name: &str| received.message.attributes.get(name).map(String::as_str).unwrap_or_default();
        let (source, count) =
            (attribute("CloudPubSubDeadLetterSourceSubscription"), attribute("CloudPubSubDeadLetterSourceDeliveryCount"));
        let index = self.books().pages.iter().position(|page| page.rules.name == source);
        let Some(index) = index else {
            return self.books().violation(Rule::Leases, None, format!("a dead letter of {source:?}"));
        };
        let rules = self.books().pages[index].rules;
        let acked = self.with(index, received, |fate| {
            fate.buried = true;
            fate.note("dead letter received");
            fate.acked
        });
        let text = received.text();
        let about = Some((index, number(text)));
        if count != rules.attempts.to_string() {
            self.books().violation(Rule::Leases, about, format!("{text} of {source} is a dead letter after {count} attempts"));
        }
        // Without exactly-once a late ack may meet a message that is being forwarded.
        if acked && rules.exactly_once {
            self.books().violation(Rule::Acks, about, format!("{text} of {source} is a dead letter after its confirmed ack"));
        }
    }

    /// Whether the subscriptions must deliver nothing.
    pub fn set_paused(&self, is_paused: bool) {
        self.books().is_paused = is_paused;
    }

    /// The store begins or ends to fail over: what is neither a message nor an ack may be as it was before.
    pub fn forgetting(&self, begins: bool) {
        let books = &mut *self.books();
        (books.forgetting, books.forgot) = (begins, Some(Instant::now()));
    }

    /// Deliveries may have been held up between the broker and the consumers for most of a lease, starting at `since`.
    pub fn delayed(&self, since: Instant) {
        let books = &mut *self.books();
        books.forgot = Some(Instant::now());
        books.violations.retain(|violation| match violation.excuse {
            Excuse::None => true,
            Excuse::LostLease => false,
            Excuse::DelayedSince(needed) => needed < since,
        });
    }

    /// The subscriptions that have acknowledged no message with this number or a higher one.
    pub fn unserved(&self, first: u64) -> Vec<&'static str> {
        self.books().pages.iter().filter(|page| page.newest_acked < first).map(|page| page.rules.name).collect()
    }

    /// The number of confirmed messages.
    pub fn confirmed(&self) -> usize {
        self.books().published.len()
    }

    /// Messages that were published and wait for the slowest subscription.
    pub fn behind(&self) -> usize {
        let books = self.books();
        books.published.len() - books.pages.iter().map(|p| p.settled).min().unwrap_or(0).min(books.published.len())
    }

    /// True once every confirmed message was delivered on a subscription, and acked as far as anybody knows.
    pub fn complete(&self, subscription: usize) -> bool {
        let books = self.books();
        let page = &books.pages[subscription];
        page.settled >= books.published.len()
            && books.published.keys().all(|payload| page.fates.get(payload).is_some_and(Fate::settled))
    }

    /// Fails with every broken promise. No publish may be in flight.
    pub fn check(&self) {
        assert_none(&self.take_breaches());
    }

    /// The promises that were broken since the last call. No publish may be in flight.
    pub fn take_breaches(&self) -> Vec<Breach> {
        let books = &mut *self.books();
        for (number, page) in books.pages.iter_mut().enumerate() {
            for payload in std::mem::take(&mut page.arrived) {
                // What was not confirmed may have been published at any time.
                let Some(Published { key, .. }) = books.published.get(&payload) else { continue };
                let last = page.last_compared.entry(key.clone()).or_default();
                if payload < *last && !key.is_empty() {
                    let what = format!("{payload} of {key} on {} came after {last}", page.rules.name);
                    books.violations.push(Violation {
                        rule: Rule::Order,
                        what,
                        about: Some((number, payload)),
                        excuse: Excuse::None,
                    });
                }
                *last = payload.max(*last);
            }
        }
        (0..books.pages.len()).for_each(|subscription| books.check_pushed_late(subscription));
        let violations = std::mem::take(&mut books.violations);
        violations
            .into_iter()
            .map(|found| Breach { rule: found.rule, history: books.history(found.about), what: found.what })
            .collect()
    }

    /// Fails unless every confirmed message was delivered and acked everywhere.
    pub fn check_complete(&self) {
        assert_none(&self.losses());
    }

    /// A breach for each subscription that lacks confirmed messages.
    pub fn losses(&self) -> Vec<Breach> {
        let books = self.books();
        assert!(!books.published.is_empty(), "nothing was published");
        let loss = |(number, page): (usize, &Page)| {
            let fate = |payload: &u64| page.fates.get(payload);
            let missing: Vec<_> = books.published.keys().filter(|p| !fate(p).is_some_and(Fate::settled)).collect();
            let first = **missing.iter().min()?;
            let never = missing.iter().filter(|p| fate(p).is_none_or(|f| f.deliveries == 0)).count();
            let what = format!("{}: {} not acked, {never} never delivered, the first is {first}", page.rules.name, missing.len());
            Some(Breach { rule: Rule::Loss, what, history: books.history(Some((number, first))) })
        };
        books.pages.iter().enumerate().filter_map(loss).collect()
    }

    /// How far it got.
    pub fn progress(&self) -> String {
        progress([self])
    }
}

/// How far the audits of several topics got together.
pub fn progress<'a>(audits: impl IntoIterator<Item = &'a Audit>) -> String {
    let all: Vec<_> = audits.into_iter().map(Audit::books).collect();
    let fates = || all.iter().flat_map(|books| &books.pages).flat_map(|page| page.fates.values());
    let published: usize = all.iter().map(|books| books.published.len()).sum();
    let deliveries: u32 = fates().map(|fate| fate.deliveries).sum();
    let acked = fates().filter(|fate| fate.acked).count();
    let buried = fates().filter(|fate| fate.buried).count();
    format!("{published} published, {deliveries} deliveries, {acked} confirmed acks, {buried} dead letters")
}

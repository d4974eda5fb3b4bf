//! Random acks, nacks and expiries against an exact model of what each key delivers, and with which attempt.

use rand::{
    Rng, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};

use super::*;

const KEYS: [&str; 2] = ["a", "b"];
const ATTEMPTS: u32 = 3;
/// Time passes in whole seconds, so no lease ends at the time of a call.
const DEADLINE_MS: u64 = 9500;
const STEPS: usize = 150;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Outstanding { until_ms: u64 },
    AckedEarly,
}

#[derive(Debug)]
struct Message {
    text: String,
    state: State,
    failures: u32,
    /// The latest is last.
    deliveries: Vec<Leased>,
}

impl Message {
    fn is_leased(&self) -> bool {
        matches!(self.state, State::Outstanding { .. } | State::AckedEarly)
    }

    fn is_due(&self, now_ms: u64) -> bool {
        matches!(self.state, State::Outstanding { until_ms } if until_ms <= now_ms)
    }
}

#[derive(Debug, Default)]
struct Key {
    backlog: Vec<Message>,
    /// The size of the window, and the acks until the next.
    window: Option<(usize, usize)>,
    /// An engine forgets a key of which it has no delivered message, unless it remembers the waiting ones.
    may_forget_window: bool,
    dead: Vec<String>,
}

impl Key {
    fn outstanding(&self, token: LeaseToken) -> Option<usize> {
        let has_token = |message: &Message| message.deliveries.last().is_some_and(|latest| latest.token == token);
        self.backlog.iter().position(|message| matches!(message.state, State::Outstanding { .. }) && has_token(message))
    }

    fn remove_acked(&mut self) {
        while self.backlog.first().is_some_and(|first| first.state == State::AckedEarly) {
            self.backlog.remove(0);
            self.window = self.window.map(|(size, left)| if left == 1 { (size * 2, size * 2) } else { (size, left - 1) });
        }
        self.may_forget_window |= self.backlog.iter().all(|message| message.deliveries.is_empty());
        self.window = self.window.filter(|_| !self.backlog.is_empty());
    }

    fn release(&mut self, at: usize) {
        self.backlog[at..].iter_mut().filter(|message| message.is_leased()).for_each(|message| message.state = State::Waiting);
    }

    fn fail(&mut self, at: usize, has_policy: bool) {
        self.backlog[at].failures += 1;
        if has_policy && self.backlog[at].failures == ATTEMPTS {
            self.dead.push(self.backlog.remove(at).text);
            return self.remove_acked();
        }
        self.release(at);
        (self.window, self.may_forget_window) = (Some((1, at + 1)), false);
    }

    fn expire(&mut self, now_ms: u64, has_policy: bool) {
        if has_policy && let Some(at) = (1..self.backlog.len()).find(|at| self.backlog[*at].is_due(now_ms)) {
            self.release(at);
        }
        if let Some(at) = self.backlog.iter().position(|message| message.is_due(now_ms)) {
            self.fail(at, has_policy);
        }
    }

    /// The messages that lease calls must return now. `count` only tells whether the engine has forgotten the window.
    fn lease(&mut self, limit: usize, count: usize, now_ms: u64) -> &mut [Message] {
        let from = self.backlog.iter().filter(|message| message.is_leased()).count();
        self.window = self.window.filter(|(_, left)| !self.may_forget_window || from + count <= *left);

        let to = self.window.map_or(limit, |(_, left)| left.min(limit)).clamp(from, self.backlog.len());
        let leased = &mut self.backlog[from..to];
        leased.iter_mut().for_each(|message| message.state = State::Outstanding { until_ms: now_ms + DEADLINE_MS });
        leased
    }

    /// Some current deliveries in any order, and some that have ended and must have no effect.
    fn pick(&self, random: &mut StdRng, share: f64) -> Vec<Leased> {
        let mut picked = Vec::new();
        for message in &self.backlog {
            let is_outstanding = matches!(message.state, State::Outstanding { .. });
            picked.extend(message.deliveries.last().filter(|_| is_outstanding && random.random_bool(share)).cloned());
        }
        let acked = self.backlog.iter().filter(|message| message.state == State::AckedEarly);
        picked.extend(acked.filter(|_| random.random_bool(0.2)).filter_map(|message| message.deliveries.last().cloned()));

        picked.shuffle(random);
        picked
    }
}

struct Case<'a> {
    rig: &'a Rig,
    demand: Demand,
    has_policy: bool,
    keys: [Key; KEYS.len()],
    published: usize,
    random: StdRng,
}

impl Case<'_> {
    async fn publish(&mut self) {
        let mut messages = Vec::new();
        for _ in 0..self.random.random_range(1..8) {
            let key = self.random.random_range(0..KEYS.len());
            let text = format!("{}{}", KEYS[key], self.published);
            self.published += 1;
            self.keys[key].backlog.push(Message {
                text: text.clone(),
                state: State::Waiting,
                failures: 0,
                deliveries: Vec::new(),
            });
            messages.push((text, KEYS[key]));
        }
        self.rig.publish_keyed(&messages.iter().map(|(text, key)| (text.as_str(), *key)).collect::<Vec<_>>()).await;
    }

    async fn lease(&mut self) {
        let leased = lease_all(self.rig, self.demand.clone()).await;
        for (name, key) in KEYS.iter().zip(&mut self.keys) {
            let got: Vec<_> = leased.iter().filter(|leased| text(leased).starts_with(name)).collect();
            let expected = key.lease(self.demand.key_limit().unwrap(), got.len(), self.rig.now_ms());

            let attempt = |message: &Message| if self.has_policy { message.failures + 1 } else { 0 };
            assert_eq!(
                got.iter().map(|leased| (text(leased), leased.delivery_attempt)).collect::<Vec<_>>(),
                expected.iter().map(|message| (message.text.clone(), attempt(message))).collect::<Vec<_>>(),
            );
            expected.iter_mut().zip(got).for_each(|(message, leased)| message.deliveries.push(leased.clone()));
        }
    }

    async fn step(&mut self) {
        let (rig, queue, now_ms) = (self.rig, self.demand.queue.clone(), self.rig.now_ms());
        let key = &mut self.keys[self.random.random_range(0..KEYS.len())];
        match self.random.random_range(0..20) {
            0..3 => self.publish().await,
            3..9 => self.lease().await,
            9..14 => {
                let picked = key.pick(&mut self.random, 0.6);
                ack(rig, &queue, &picked).await;
                for at in picked.iter().filter_map(|leased| key.outstanding(leased.token)).collect::<Vec<_>>() {
                    key.backlog[at].state = State::AckedEarly;
                }
                key.remove_acked();
            }
            14..16 => {
                let mut picked = key.pick(&mut self.random, 0.3);
                modify(rig, &queue, &picked, 0).await;
                picked.sort_by_key(|leased| leased.token.sequence);
                for leased in picked {
                    key.outstanding(leased.token).into_iter().for_each(|at| key.fail(at, self.has_policy));
                }
            }
            16 => {
                let picked = key.pick(&mut self.random, 0.5);
                modify(rig, &queue, &picked, 200_500).await;
                for at in picked.iter().filter_map(|leased| key.outstanding(leased.token)).collect::<Vec<_>>() {
                    key.backlog[at].state = State::Outstanding { until_ms: now_ms + 200_500 };
                }
            }
            17 => {
                // Deliveries that have ended, of messages that follow another.
                let waiting = key.backlog.iter().skip(1).filter(|message| message.state == State::Waiting);
                let ended: Vec<_> = waiting.filter_map(|message| message.deliveries.last().cloned()).collect();
                modify(rig, &queue, &ended, 0).await;
                ack(rig, &queue, &ended).await;
            }
            _ => {
                rig.pass(*[3000, 10_000, 130_000].choose(&mut self.random).unwrap());
                self.keys.iter_mut().for_each(|key| key.expire(rig.now_ms(), self.has_policy));
            }
        }
    }

    async fn check(&mut self) {
        let mut dead: Vec<_> = self.keys.iter_mut().flat_map(|key| std::mem::take(&mut key.dead)).collect();
        let mut forwarded = forward_dead_letters(self.rig, &self.demand.queue).await;
        dead.sort_unstable();
        forwarded.sort_unstable();
        assert_eq!(forwarded, dead);

        let backlog = self.keys.iter().flat_map(|key| &key.backlog);
        let outstanding = backlog.clone().filter(|message| matches!(message.state, State::Outstanding { .. })).count();
        assert_eq!(counts(self.rig, &self.demand.queue).await, (backlog.count() as u64, outstanding as u64));
    }
}

pub async fn random_acks_and_failures_match_the_model(rigs: Rigs) {
    let mut rig = rigs.start().await;
    for (id, has_policy, max_per_key) in [(1, true, None), (2, false, None), (3, true, Some(3))] {
        let queue = rig.queue(id, |c| (c.ordered, c.max_delivery_attempts) = (true, has_policy.then_some(ATTEMPTS))).await;
        let demand = Demand { deadline_ms: DEADLINE_MS, max_per_key, ..demand(&queue, &rig.session(&queue), 1000) };
        let random = StdRng::seed_from_u64(id);

        let mut case = Case { rig: &rig, demand, has_policy, keys: Default::default(), published: 0, random };
        for _ in 0..STEPS {
            case.step().await;
            case.check().await;
        }
    }
}

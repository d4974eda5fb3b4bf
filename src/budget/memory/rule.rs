//! Who gets a pool's memory.
//!
//! Holdings are kept apart in [tiers](Tier) by how long they last. In each tier, an owner that is denied gets a ticket. Tickets
//! take turns at the head, by project and then by owner, and other grants must leave free what the head needs. A turn therefore
//! lasts only until the tier's earlier holdings have ended. In the short tier, a project's pushes alternate with its other work,
//! because one publish can make any number of hung endpoints use their whole turns.
//!
//! A grant must also leave free half of what its owner and its project hold, so that few owners cannot fill a tier. Small
//! holders can instead use a fixed slice of the tier, which the head never needs.
//!
//! A slow transfer can borrow free memory of the long tier. Outside the slow tier, a transfer that makes progress is
//! abandoned only for a head whose turn would otherwise last too long, and one that has stopped for any waiter.

use std::{
    ops::Index,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};

use super::{RESPONSE_BYTES, SHORT_HOLD};
use crate::budget::ledger::{self, DENIAL_PERIOD, Ledger, Period, Usage};

/// How long a pool counts as contended after a denial.
const CONTENDED_PERIOD: Duration = Duration::from_secs(30);
/// Every change of a pool visits its tickets, so beyond this many only a waiter gets one.
const MAX_TICKETS: usize = 256;
const TIERS: [Tier; 4] = [Tier::Short, Tier::Long, Tier::Response, Tier::Slow];
/// Until its endpoint responds, an owner gets only one request, or this fraction of what is free in the response tier's slice. A hung
/// endpoint keeps what it gets, so the slice must last for hundreds of them.
const RESPONSE_SLICE_DIVISOR: usize = 128;
/// What 16 small pushes hold.
const FEW_REQUESTS_BYTES: usize = 512 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// Work that waits only for the broker, and the start of a transfer. It has what the other tiers leave: at least an eighth.
    Short,
    /// Work that waits for a destination or a transform, and transfers that borrow. It has what the response tier leaves of three
    /// quarters: at least a sixteenth.
    Long,
    /// Pushes that wait for a response. They cannot give way, and can last for their ack deadline.
    Response,
    /// Transfers that have had to give way.
    Slow,
}

/// Planted faults, which show that the simulation notices a broken rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    NoReservation,
    SmallestFirst,
    NoGivingWay,
    NoLending,
    AbandonsAtOnce,
    GreedySlice,
}

pub(super) type Owner = ledger::Owner<Holdings>;

/// What an owner, a project or the whole pool has of each tier. The holdings change only under the pool's lock.
#[derive(Default)]
pub(super) struct Holdings([Holding; TIERS.len()]);

/// All of an owner's bytes are either in the main part of a tier or in its slice.
#[derive(Default)]
pub(super) struct Holding {
    main: AtomicUsize,
    slice: AtomicUsize,
    last_turn: AtomicUsize,
    /// What an owner has earned in the response tier since its responses last paused.
    returned: AtomicUsize,
    responding: Period,
    /// Whether the owner pushes. For a project, this describes the owner that had its last turn.
    pub is_push: AtomicBool,
    /// An owner's waiters use its ticket in the order of their arrival.
    pub waiters: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Main,
    Slice,
}

/// What an owner could be granted in each part of a tier.
pub(super) struct Room {
    main: usize,
    slice: usize,
    /// What the slice grants to an owner that holds nothing yet.
    first: usize,
    /// A request counts as no more than this, so that the largest message passes on the smallest node.
    max_need: usize,
}

/// An owner has at most one in each tier. It outlives its waiter, because polls and retried requests wait only intermittently.
struct Ticket {
    owner: Arc<Owner>,
    tier: Tier,
    size: usize,
    waiter: Weak<Notify>,
    expires_at: Instant,
}

#[derive(Default)]
pub(super) struct State {
    pub ledger: Ledger<Holdings>,
    pub contended: Period,
    pub revoked: u64,
    capacity: usize,
    totals: Holdings,
    tickets: Vec<Ticket>,
    /// Each tier's index in `tickets`.
    heads: [Option<usize>; TIERS.len()],
    /// When each tier's latest turn began or ended.
    turn_changed_at: [Option<Instant>; TIERS.len()],
    turns: usize,
    pub fault: Option<Fault>,
}

impl Index<Tier> for Holdings {
    type Output = Holding;

    fn index(&self, tier: Tier) -> &Holding {
        &self.0[tier as usize]
    }
}

impl Owner {
    /// Raises the share of the response tier's slice by what a request has held, until `period` passes without a response.
    ///
    /// In the main part, only an owner that is held to a few requests earns. Otherwise every busy endpoint that hangs later would
    /// take a share of the slice with it.
    pub fn note_response(&self, size: usize, period: Duration) {
        let own = &self.own.history[Tier::Response];
        let is_starved = own.held() < FEW_REQUESTS_BYTES && self.just_denied() > 0;
        if own.part() == Part::Main && !is_starved {
            return;
        }

        if !own.responding.is_running() {
            own.returned.store(0, Relaxed);
        }
        own.returned.fetch_add(size, Relaxed);
        own.responding.extend(period);
    }
}

impl Holding {
    fn main(&self) -> usize {
        self.main.load(Relaxed)
    }

    fn slice(&self) -> usize {
        self.slice.load(Relaxed)
    }

    fn held(&self) -> usize {
        self.main() + self.slice()
    }

    fn recently_returned(&self) -> usize {
        if self.responding.is_running() { self.returned.load(Relaxed) } else { 0 }
    }

    fn part(&self) -> Part {
        if self.slice() > 0 { Part::Slice } else { Part::Main }
    }
}

impl Room {
    pub fn largest(&self) -> usize {
        self.main.max(self.slice)
    }
}

impl Ticket {
    fn held(&self) -> usize {
        self.owner.own.history[self.tier].held()
    }

    fn is_of(&self, owner: &Arc<Owner>) -> bool {
        Arc::ptr_eq(&self.owner, owner)
    }

    fn has_waiter(&self) -> bool {
        self.waiter.strong_count() > 0
    }

    /// False if the ticket only keeps the place of a transfer that is running on borrowed memory.
    fn is_waiting(&self) -> bool {
        self.has_waiter() || self.owner.just_denied() > 0
    }

    /// The project's value of a counter, and then the owner's.
    fn rank<T>(&self, counter: impl Fn(&Holding) -> T) -> (T, T) {
        (counter(&self.owner.project.history[self.tier]), counter(&self.owner.own.history[self.tier]))
    }
}

impl State {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, ..Self::default() }
    }

    pub fn usage(&self, count: usize) -> Usage {
        let waiting = self.tickets.iter().filter(|ticket| ticket.is_waiting()).map(|ticket| (&ticket.owner, ticket.size));
        Usage { capacity: self.capacity, revoked: self.revoked, ..self.ledger.usage(count, waiting) }
    }

    /// The most that a tier can hold, the size of its slice, and one owner's part of that. The part is small in the short tier,
    /// where a denied request is rejected.
    fn sizes(&self, tier: Tier) -> (usize, usize, usize) {
        let unit = self.capacity / 64;
        match tier {
            Tier::Short => (self.capacity, 4 * unit, unit / 2),
            Tier::Long => (self.shared_size() - self.claim(Tier::Response), 2 * unit, unit),
            Tier::Response => (44 * unit, 8 * unit, RESPONSE_BYTES),
            Tier::Slow => (8 * unit, unit, unit / 2),
        }
    }

    /// What the long tier and the response tier can hold together.
    fn shared_size(&self) -> usize {
        self.capacity / 64 * 48
    }

    fn head(&self, tier: Tier) -> Option<&Ticket> {
        self.heads[tier as usize].map(|index| &self.tickets[index])
    }

    fn reserved(&self, tier: Tier) -> usize {
        self.head(tier).filter(|_| !self.has(Fault::NoReservation)).map_or(0, |head| head.size.min(self.capacity / 2))
    }

    /// What a tier keeps from the others. The head of the short tier needs only what the others must leave anyway.
    fn claim(&self, tier: Tier) -> usize {
        let (limit, slice, _) = self.sizes(tier);
        let total = &self.totals[tier];
        match tier {
            Tier::Short => total.main() + slice,
            _ if total.held() + self.reserved(tier) == 0 => 0,
            _ => (total.main() + slice + self.reserved(tier)).min(limit),
        }
    }

    pub fn room(&self, owner: &Arc<Owner>, tier: Tier) -> Room {
        let mut room = self.room_within(owner, tier);
        if tier == Tier::Response {
            // The long tier shrinks only as its holdings end.
            let taken = |tier| self.totals[tier].main() + self.sizes(tier).1;
            let left = self.shared_size().saturating_sub(taken(Tier::Long) + taken(Tier::Response));
            room.main = room.main.min(left);
        }
        room
    }

    /// The room if every other tier is within its size.
    fn room_within(&self, owner: &Arc<Owner>, tier: Tier) -> Room {
        let (own, project, total) = (&owner.own.history[tier], &owner.project.history[tier], &self.totals[tier]);
        let (limit, slice_size, max_holding) = self.sizes(tier);
        let claimed: usize = TIERS.into_iter().filter(|other| *other != tier).map(|other| self.claim(other)).sum();
        let mut space = self.capacity.saturating_sub(claimed + slice_size);
        if tier == Tier::Response {
            // Otherwise one project's share would be nearly all of the tier.
            space = space.min(self.shared_size());
        }
        let main_size = if tier == Tier::Short { space } else { limit - slice_size };
        let max_need = main_size.min(self.capacity / 2);

        let used = total.main() + own.slice();
        let kept_free = (own.held() + project.main() + own.slice()) / 2;
        let mut main = space.saturating_sub(used + kept_free).min(main_size.saturating_sub(used));
        if let Some(head) = self.head(tier).filter(|head| self.reserved(tier) > 0 && !head.is_of(owner)) {
            // A grant to the head's project also raises what the head must leave free.
            let divisor = if Arc::ptr_eq(&head.owner.project, &owner.project) { 2 } else { 1 };
            main = main.saturating_sub(self.reserved(tier).min(max_need)) / divisor;
        }

        let slice_taken = total.slice() - own.slice() + (project.slice() - own.slice()) / 2;
        let slice_free = slice_size.saturating_sub(slice_taken);
        let first = (slice_free / 2).min(max_holding);
        let is_rationed = tier == Tier::Response && !self.has(Fault::GreedySlice);
        let share = if is_rationed {
            // An endpoint that keeps responding earns more, out of the first half of the slice.
            let earned = own.recently_returned().min(slice_free.saturating_sub(slice_size / 2) / 2);
            earned.max(slice_free / RESPONSE_SLICE_DIVISOR)
        } else {
            first
        };

        Room { main, slice: share.saturating_sub(own.held()), first: if own.held() == 0 { first } else { 0 }, max_need }
    }

    /// Where a request fits now.
    fn place(&self, owner: &Arc<Owner>, tier: Tier, size: usize) -> Option<Part> {
        let room = self.room(owner, tier);
        // An oversized grant takes memory of the slower tiers, so their heads go first.
        let is_ready = |head: &Ticket| head.tier > tier && head.has_waiter() && self.fits(head);
        let may_exceed = || room.main >= room.max_need && !TIERS.into_iter().filter_map(|tier| self.head(tier)).any(is_ready);

        if size <= room.main || may_exceed() {
            Some(Part::Main)
        } else {
            (size <= room.slice.max(room.first)).then_some(Part::Slice)
        }
    }

    pub fn has_room(&self, owner: &Arc<Owner>, tier: Tier, size: usize) -> bool {
        self.place(owner, tier, size).is_some()
    }

    fn fits(&self, ticket: &Ticket) -> bool {
        self.has_room(&ticket.owner, ticket.tier, ticket.size)
    }

    fn ticket_of(&self, owner: &Arc<Owner>, tier: Tier) -> Option<usize> {
        self.tickets.iter().position(|ticket| ticket.tier == tier && ticket.is_of(owner))
    }

    /// Whether the request of an owner's first waiter fits. If not, issues or renews its ticket.
    pub fn fits_or_queue(&mut self, owner: &Arc<Owner>, tier: Tier, size: usize, waiter: &Arc<Notify>) -> bool {
        if self.has_room(owner, tier, size) {
            return true;
        }

        let ticket = self.ticket_of(owner, tier);
        self.ledger.denials += u64::from(ticket.is_none());
        self.note_denial(owner, size);
        self.issue(ticket, owner, tier, size, Arc::downgrade(waiter));
        false
    }

    /// Grants a request that fits, and ends its owner's turn.
    pub fn take(&mut self, owner: &Arc<Owner>, tier: Tier, size: usize) {
        self.book(owner, tier, 0, size, self.place(owner, tier, size).unwrap_or(Part::Main));
        self.settle(self.ticket_of(owner, tier));
    }

    /// Exchanges one holding for another, if there is room and the owner has no waiter.
    pub fn replace(&mut self, owner: &Arc<Owner>, (old_tier, old_size): (Tier, usize), (tier, size): (Tier, usize)) -> bool {
        let ticket = self.ticket_of(owner, tier);
        if ticket.is_some_and(|index| self.tickets[index].has_waiter()) {
            return false;
        }

        let old_part = owner.own.history[old_tier].part();
        self.book(owner, old_tier, old_size, 0, old_part);
        let Some(part) = self.place(owner, tier, size) else {
            self.book(owner, old_tier, 0, old_size, old_part);
            return false;
        };
        self.book(owner, tier, 0, size, part);
        self.settle(ticket.filter(|index| self.tickets[*index].held() >= self.tickets[*index].size));
        true
    }

    /// Exchanges a holding for one of the long tier. A loan never exceeds the tier, and does not end its owner's turn elsewhere.
    pub fn borrow(&mut self, owner: &Arc<Owner>, (old_tier, old_size): (Tier, usize), size: usize) -> bool {
        let old_part = owner.own.history[old_tier].part();
        self.book(owner, old_tier, old_size, 0, old_part);
        if size > self.room(owner, Tier::Long).main {
            self.book(owner, old_tier, 0, old_size, old_part);
            return false;
        }

        self.book(owner, Tier::Long, 0, size, Part::Main);
        self.settle(None);
        true
    }

    /// What the long tier would lend to a new transfer. That is nothing just after a wait there, which the loan would repeat,
    /// and while anyone waits in the short tier, which has only what the others leave.
    pub fn lendable(&self, owner: &Arc<Owner>) -> usize {
        let has_waiter = self.tickets.iter().any(|ticket| ticket.tier == Tier::Long) || self.is_wanted(Tier::Short);
        let had_waiter = self.turn_changed_at[Tier::Long as usize].is_some_and(|at| at.elapsed() < DENIAL_PERIOD);
        if has_waiter || had_waiter || self.has(Fault::NoLending) { 0 } else { self.room(owner, Tier::Long).main }
    }

    /// Renews or issues the ticket of an owner that goes on with less than its turn would give it.
    pub fn keep_place(&mut self, owner: &Arc<Owner>, tier: Tier, size: usize) {
        match self.ticket_of(owner, tier) {
            Some(index) => self.tickets[index].expires_at = Instant::now() + DENIAL_PERIOD,
            None if self.tickets.len() < MAX_TICKETS => self.issue(None, owner, tier, size, Weak::new()),
            None => {}
        }
    }

    /// Removes the ticket of a request that will not be retried in this tier.
    pub fn withdraw(&mut self, owner: &Arc<Owner>, tier: Tier) {
        self.settle(self.ticket_of(owner, tier).filter(|index| !self.tickets[*index].has_waiter()));
    }

    /// Issues a ticket without a waiter. Only a retry of the request, or a larger one, renews it.
    pub fn deny(&mut self, owner: &Arc<Owner>, tier: Tier, size: usize) {
        self.ledger.denials += 1;
        self.note_denial(owner, size);

        let ticket = self.ticket_of(owner, tier);
        let is_renewed = |index: usize| !self.tickets[index].has_waiter() && size >= self.tickets[index].size;
        if ticket.map_or(self.tickets.len() < MAX_TICKETS, is_renewed) {
            self.issue(ticket, owner, tier, size, Weak::new());
        }
    }

    pub fn has_turn(&self, owner: &Arc<Owner>, tier: Tier) -> bool {
        self.head(tier).is_some_and(|head| head.is_of(owner))
    }

    /// The holding stays in its part. Leaving the slice unchecked would let a tier grow without a limit.
    pub fn resize(&mut self, owner: &Owner, tier: Tier, from: usize, to: usize) {
        let own = &owner.own.history[tier];
        self.book(owner, tier, from, to, own.part());
        self.settle(None);
    }

    /// Whether a ticket lacks memory that a tier holds.
    fn waits_for(&self, ticket: &Ticket, tier: Tier) -> bool {
        let is_held_there = match (ticket.tier, tier) {
            _ if ticket.tier == tier => true,
            (_, Tier::Short) => TIERS.into_iter().map(|tier| self.claim(tier)).sum::<usize>() > self.capacity,
            (Tier::Response, Tier::Long) => ticket.size <= self.room_within(&ticket.owner, Tier::Response).main,
            _ => false,
        };
        is_held_there && ticket.is_waiting() && !self.fits(ticket)
    }

    /// Whether anyone waits for the memory of a tier.
    pub fn is_wanted(&self, tier: Tier) -> bool {
        self.tickets.iter().any(|ticket| self.waits_for(ticket, tier))
    }

    /// Whether a head has waited for the memory of a tier for as long as a turn may last. Until then, transfers that make progress
    /// often free enough. A turn in the slow tier may last for a whole transfer.
    pub fn is_overdue(&self, tier: Tier) -> bool {
        let has_lasted = |head: &Ticket| self.turn_changed_at[head.tier as usize].is_some_and(|at| at.elapsed() >= SHORT_HOLD);
        let mut heads = TIERS.into_iter().filter(|tier| *tier != Tier::Slow).filter_map(|tier| self.head(tier));
        heads.any(|head| has_lasted(head) && self.waits_for(head, tier)) || self.has(Fault::AbandonsAtOnce)
    }

    /// Whether another owner waits that holds less than this one, or than it asks for. A small holding moves to the slice instead.
    pub fn reclaim(&mut self, owner: &Arc<Owner>, tier: Tier) -> bool {
        let own = &owner.own.history[tier];
        let wants =
            |ticket: &Ticket| !ticket.is_of(owner) && ticket.held() < own.held().max(ticket.size) && self.waits_for(ticket, tier);
        if own.part() == Part::Slice || !self.tickets.iter().any(wants) {
            return false;
        }

        let fits_slice = self.room(owner, tier).slice > 0;
        if fits_slice {
            self.book(owner, tier, 0, 0, Part::Slice);
            self.settle(None);
        }
        !fits_slice
    }

    pub fn expire_tickets(&mut self) {
        let Some(now) = self.tickets.first().map(|_| Instant::now()) else { return };
        while let Some(index) = self.tickets.iter().position(|ticket| ticket.expires_at <= now && !ticket.has_waiter()) {
            self.settle(Some(index));
        }
    }

    fn note_denial(&self, owner: &Owner, size: usize) {
        self.contended.extend(CONTENDED_PERIOD);
        owner.note_denial(size);
    }

    fn issue(&mut self, replaced: Option<usize>, owner: &Arc<Owner>, tier: Tier, size: usize, waiter: Weak<Notify>) {
        let ticket = Ticket { owner: owner.clone(), tier, size, waiter, expires_at: Instant::now() + DENIAL_PERIOD };
        match replaced {
            Some(index) => self.tickets[index] = ticket,
            None => self.tickets.push(ticket),
        }
        self.settle(None);
    }

    /// Changes one holding of an owner, and moves all of them to `part`.
    fn book(&mut self, owner: &Owner, tier: Tier, from: usize, to: usize, part: Part) {
        self.ledger.book(owner, from, to);

        let own = &owner.own.history[tier];
        let held = own.held() + to - from;
        let (old_main, old_slice) = (own.main(), own.slice());
        let (main, slice) = if part == Part::Main { (held, 0) } else { (0, held) };
        for holding in [own, &owner.project.history[tier], &self.totals[tier]] {
            holding.main.store(holding.main() + main - old_main, Relaxed);
            holding.slice.store(holding.slice() + slice - old_slice, Relaxed);
        }
    }

    /// Removes a ticket that has `ended`, finds the heads, and wakes the next waiter of each tier.
    fn settle(&mut self, ended: Option<usize>) {
        if self.tickets.is_empty() {
            return;
        }

        let earlier_heads = self.heads;
        if let Some(index) = ended {
            let Ticket { owner, tier, .. } = self.tickets.remove(index);
            if self.heads[tier as usize] == ended {
                self.turns += 1;
                self.turn_changed_at[tier as usize] = Some(Instant::now());
                let own = &owner.own.history[tier];
                let project = &owner.project.history[tier];
                own.last_turn.store(self.turns, Relaxed);
                project.last_turn.store(self.turns, Relaxed);
                project.is_push.store(own.is_push.load(Relaxed), Relaxed);
            }
        }

        // An owner that holds as much as it asks for is making progress, and must not block others while its peer hangs.
        self.heads = TIERS.map(|tier| {
            let starved =
                self.tickets.iter().enumerate().filter(|(_, ticket)| ticket.tier == tier && ticket.held() < ticket.size);
            starved.min_by_key(|(_, ticket)| self.position(ticket)).map(|(index, _)| index)
        });

        for tier in TIERS {
            if earlier_heads[tier as usize].is_none() && self.head(tier).is_some() {
                self.turn_changed_at[tier as usize] = Some(Instant::now());
            }

            let is_ready = |ticket: &&Ticket| ticket.tier == tier && ticket.has_waiter() && self.fits(ticket);
            let smallest_holder = || self.tickets.iter().filter(is_ready).min_by_key(|ticket| ticket.rank(Holding::held));
            let next = self.head(tier).filter(is_ready).or_else(smallest_holder);
            if let Some(waiter) = next.and_then(|ticket| ticket.waiter.upgrade()) {
                waiter.notify_one();
            }
        }
    }

    fn position(&self, ticket: &Ticket) -> (usize, bool, usize) {
        if self.has(Fault::SmallestFirst) {
            return (ticket.size, false, 0);
        }

        let (project_turn, own_turn) = ticket.rank(|holding| holding.last_turn.load(Relaxed));
        let (was_push, is_push) = ticket.rank(|holding| holding.is_push.load(Relaxed));
        (project_turn, is_push == was_push, own_turn)
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.totals.0.iter().all(|total| total.held() == 0)
    }

    pub fn has(&self, fault: Fault) -> bool {
        cfg!(test) && self.fault == Some(fault)
    }
}

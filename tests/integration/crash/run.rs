//! Takes an installation through rounds of faults, and checks the rules in each.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use futures::future::join_all;
use tokio::time::sleep;

use super::{
    audit::progress,
    faults::{Failure, Reach, Round, clients::empty_project, inject::inject},
    installation::{Installation, Layout, check_memory, wait_until_served},
    load::{Load, Pace},
    rule::{Breach, Rule, describe},
    storage,
    workload::{LIBRARY_LEASE, Size, Workload, quiet::Listeners},
};
use crate::fixture::{wait::GRACE, within};

/// Between the requests of the bystander.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Two faults begin and end this far apart, so that each is also alone for longer than a node retries a broker call.
const STAGGER: Duration = Duration::from_millis(2500);
/// A shorter delay leaves a delivery enough of its ack deadline for the audit of leases.
const LONG_DELAY: Duration = Duration::from_secs(5);
/// As in the shipped file for HAProxy.
const UNREADY_CHECKS: usize = 3;
/// For steps that retry without a limit of their own.
const HANG: Duration = Duration::from_secs(180);
/// At their usual pace, the other clients can take a whole core. The overload rule would then measure what they leave over.
const OVERLOAD_SLOWDOWN: u32 = 10;

#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// From a repair, or from the failure of a redundant part, until every subscription is served.
    pub recovery: Duration,
    /// For requests that a fault must not affect, and for a response under overload.
    pub stall: Duration,
    /// The shortest time over which a rate is measured.
    pub measurement: Duration,
}

impl Bounds {
    /// Recovery may take 30 seconds and an ack deadline.
    pub const STRICT: Self =
        Self { recovery: Duration::from_secs(40), stall: Duration::from_secs(5), measurement: Duration::from_secs(10) };
    /// For a machine that is busy with other work. A fault lasts until the checks pass, so a stall still exceeds them.
    pub const GENEROUS: Self = Self { recovery: Duration::from_secs(120), stall: Duration::from_secs(40), ..Self::STRICT };
}

pub struct Run {
    pub workload: Workload,
    pub site: Installation,
    pub bounds: Bounds,
    pace: Pace,
    /// How much later a lost delivery can be repeated, because of an outage in the current round.
    grace: Duration,
    /// The same for all rounds so far.
    longest_grace: Duration,
    /// Those that have begun.
    pub rounds: usize,
    /// Those of the current round.
    pub breaches: Vec<Breach>,
}

impl Run {
    /// Returns once every subscription has been served.
    pub async fn start(layout: Layout, size: &Size, bounds: Bounds) -> Self {
        let mut site = Installation::start(layout).await;
        let workload = Workload::start(&mut site, size).await;
        let loads = workload.start_loads(size.pace);
        let unserved = workload.wait_until_served(&[], Bounds::GENEROUS.recovery).await;
        assert!(unserved.is_empty(), "not served without any fault: {unserved:?}");
        join_all(loads.into_iter().map(Load::stop)).await;
        eprintln!("{layout:?}");
        Self {
            workload,
            site,
            bounds,
            pace: size.pace,
            grace: Duration::ZERO,
            longest_grace: Duration::ZERO,
            rounds: 0,
            breaches: Vec::new(),
        }
    }

    pub async fn round(&mut self, round: &Round) -> Vec<Breach> {
        self.round_with(round, async |_| {}).await
    }

    /// `meanwhile` runs once the faults have begun.
    pub async fn round_with(&mut self, round: &Round, meanwhile: impl AsyncFnOnce(&mut Self)) -> Vec<Breach> {
        self.rounds += 1;
        let pace = self.pace_of(round);
        let loads = self.workload.start_loads(pace);
        let changes = self.workload.catalog.start_changes(self.rounds, pace.interval);
        let mut quiet = self.workload.quiet.listen(&self.site, self.rounds).await;
        let mut scripts = Vec::from_iter(self.workload.replays.iter().map(|replay| replay.start(pace.interval)));
        let spares_attempts = !round.faults.iter().any(|fault| fault.can_use_attempts(self.site.layout));
        let job =
            if spares_attempts { Some(within(HANG, "the first job", self.workload.worker.start_job()).await) } else { None };
        let spanning = if round.must_keep_leases(self.site.layout) {
            Some(within(HANG, "the job that spans the outage", self.workload.spanning.start_job()).await)
        } else {
            None
        };
        self.grace = if round.faults.iter().any(|fault| fault.can_be_outage(self.site.layout)) { GRACE } else { Duration::ZERO };
        self.longest_grace = self.longest_grace.max(self.grace);
        // The faults meet anything from the first requests on new streams to a steady load.
        sleep(round.duration.min(Duration::from_secs(4)) / 4).await;

        scripts.extend(self.workload.staged.iter().map(|staged| staged.start(pace.interval * 8)));
        self.workload.publish_bursts().await;
        let start = Instant::now();
        let mut repairs = Vec::new();
        for (index, fault) in round.faults.iter().enumerate() {
            if index > 0 {
                tokio::join!(self.workload.publish_bursts(), sleep(STAGGER));
            }
            repairs.push(within(HANG + self.bounds.recovery, &format!("the start of {fault}"), inject(*fault, self)).await);
        }
        meanwhile(self).await;
        quiet.publish(&mut self.site);
        let isolation = self.check_isolation(round, &quiet).await;
        self.breaches.extend(isolation);
        let mut peak_memory = self.site.take_peak_memory();
        for (index, repair) in repairs.into_iter().enumerate() {
            sleep(STAGGER * index as u32).await;
            repair(self);
        }
        self.site.store.wait_for_shard(0);
        let lasted = start.elapsed();

        let unserved = self.wait_until_served(&[], &quiet).await;
        let recovery = start.elapsed() - lasted;
        if !unserved.is_empty() {
            self.breaches.push(Rule::Recovery.breach(format!("not served {recovery:.0?} after the repair: {unserved:?}")));
        }
        join_all(self.site.machines.iter().map(|machine| wait_until_served(machine.link.address))).await;
        let stalled = join_all(scripts.into_iter().map(|script| script.finish(self.bounds.recovery + self.grace))).await;
        self.breaches.extend(stalled.into_iter().flatten());
        if let Some(job) = job {
            self.breaches.extend(job.finish(self.bounds.recovery + self.grace).await);
        }
        if let Some(job) = spanning {
            self.breaches.extend(job.finish(self.bounds.recovery).await);
        }
        within(HANG, "the last requests of the round", join_all(loads.into_iter().map(Load::stop))).await;
        let expectations = within(HANG, "the last change of a subscription", changes.stop()).await;
        self.breaches.extend(self.workload.catalog.verify(expectations, self.bounds.stall).await);
        self.breaches.extend(self.workload.resident.verify(self.bounds.recovery + self.grace).await);
        within(HANG, "the removal of the faults' resources", empty_project(&self.workload.scratch)).await;
        self.breaches.extend(storage::check(&self.site.store, self.bounds.recovery).await);

        if lasted > LONG_DELAY && round.faults.iter().any(|fault| fault.delays_deliveries()) {
            self.workload.lanes.iter().for_each(|lane| lane.audit.delayed(start));
        }
        peak_memory = peak_memory.max(self.site.take_peak_memory());
        self.breaches.extend(check_memory(peak_memory));
        let breaches = self.take_breaches();
        eprintln!("{round}: lasted {lasted:.1?}, recovered in {recovery:.1?}, {peak_memory} MiB{}", describe(&breaches));
        breaches
    }

    fn pace_of(&self, round: &Round) -> Pace {
        let is_overload = round.faults.iter().any(|fault| fault.failure == Failure::Overloaded);
        if is_overload { Pace { interval: self.pace.interval * OVERLOAD_SLOWDOWN, ..self.pace } } else { self.pace }
    }

    /// Returns the subscriptions, busy or quiet, that are not served in time.
    async fn wait_until_served(&self, except: &[String], quiet: &Listeners) -> Vec<String> {
        let bound = self.bounds.recovery;
        let (busy, quiet) =
            tokio::join!(self.workload.wait_until_served(except, bound), quiet.wait_until_served(bound + self.grace));
        busy.into_iter().map(str::to_owned).chain(quiet).collect()
    }

    /// Reports a breach unless the node stops being ready, for as many checks in a row as a load balancer needs.
    pub fn expect_unready(&mut self, node: usize, reason: &str) {
        let deadline = Instant::now() + self.bounds.recovery;
        let mut failed_checks = 0;
        while failed_checks < UNREADY_CHECKS {
            failed_checks = if self.site.machines[node].is_ready() { 0 } else { failed_checks + 1 };
            if failed_checks == 0 && Instant::now() > deadline {
                return self.breaches.push(Rule::Readiness.breach(format!("node-{node} is ready although {reason}")));
            }
            std::thread::sleep(PROBE_INTERVAL);
        }
    }

    /// Returns after the round's duration, or later if it takes longer to serve all that the faults must not affect.
    async fn check_isolation(&self, round: &Round, quiet: &Listeners) -> Vec<Breach> {
        let start = Instant::now();
        let mut bound = self.bounds.stall;
        let mut affected = Vec::new();
        for fault in &round.faults {
            match fault.reach(self.site.layout) {
                Reach::Nothing => {}
                Reach::Topic(topic) => affected.push(topic),
                Reach::UntilTakeover => bound = self.bounds.recovery,
                Reach::Everything => {
                    sleep(round.duration).await;
                    return Vec::new();
                }
            }
        }
        let is_served = Cell::new(false);
        let subscriptions = async {
            let unserved = self.wait_until_served(&affected, quiet).await;
            is_served.set(true);
            let what = format!("not served in {:.0?} of the fault: {unserved:?}", start.elapsed());
            (!unserved.is_empty()).then(|| Rule::Isolation.breach(what))
        };
        let bystander = async {
            while !is_served.get() || start.elapsed() < round.duration {
                if let Err(breach) = self.workload.bystander.is_served_within(bound).await {
                    return Some(breach);
                }
                sleep(PROBE_INTERVAL).await;
            }
            None
        };
        let (first, second) = tokio::join!(biased; bystander, subscriptions);
        first.into_iter().chain(second).collect()
    }

    fn take_breaches(&mut self) -> Vec<Breach> {
        let mut breaches = std::mem::take(&mut self.breaches);
        breaches.extend(self.workload.all_lanes().flat_map(|lane| lane.audit.take_breaches()));
        breaches.extend(self.workload.retries.take_breaches());
        breaches
    }

    /// Waits for the remaining messages, and reports those that do not arrive.
    pub async fn drain(&mut self) -> Vec<Breach> {
        let library_delay = self.site.layout.misrouted_for() + LIBRARY_LEASE;
        let patience = self.bounds.recovery
            + self.longest_grace
            + if self.workload.libraries.is_empty() { Duration::ZERO } else { library_delay };
        self.workload.paused.audit.set_paused(false);
        within(HANG, "the end of the pause", self.workload.resume()).await;
        let lanes: Vec<_> = self.workload.all_lanes().collect();
        join_all(lanes.iter().map(|lane| lane.target.drain_within(&lane.api, &lane.audit, patience))).await;
        for lane in &lanes {
            let incomplete = lane.target.subscriptions.iter().enumerate().filter(|(number, _)| !lane.audit.complete(*number));
            incomplete.for_each(|(_, subscription)| self.print_diagnosis(subscription));
        }

        self.breaches.extend(lanes.iter().flat_map(|lane| lane.audit.losses()));
        let totals = progress(lanes.iter().map(|lane| &*lane.audit));
        let breaches = self.take_breaches();
        eprintln!("{} rounds: {totals}{}", self.rounds, describe(&breaches));
        breaches
    }

    /// The backlog and the leases tell a lost message from a late one.
    fn print_diagnosis(&self, subscription: &str) {
        let name = subscription.trim_start_matches("projects/").replace("/subscriptions/", "/");
        let diagnosis = self.site.machines[0].admin_page(&format!("/api/v1/subscriptions/{name}/diagnosis"), self.bounds.stall);
        eprintln!("{subscription}: {}", diagnosis.unwrap_or_else(|error| error.to_string()));
    }

    /// Fails unless the topic with duplicate detection has delivered each of its keys once.
    pub async fn finish(self) {
        self.workload.retries.finish().await;
    }
}

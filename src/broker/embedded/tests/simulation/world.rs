//! The scheduler. Each step starts a call, resumes a call, runs some background work, moves the clock or injects a fault.

use std::{
    fmt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::LocalBoxFuture};
use rand::{Rng, SeedableRng, rngs::SmallRng, seq::IndexedRandom};

use super::{
    Counts,
    duplicates::Attempts,
    oracle::Oracle,
    scheduling::{Stall, when_woken},
    workload::Clients,
};
use crate::broker::{
    Engine, EngineError,
    conformance::START_MS,
    embedded::{
        Clock, Durability, Embedded,
        log::{Fault, FileSystem, LogOptions, Thread, Volume, simulated::SimulatedDisk},
        maintenance, repair,
        tests::EAGER_PACKING,
        timer,
    },
    queue::Packing,
};

pub const DIRECTORY: &str = "/data";
pub const SEGMENT_BYTES: u32 = 128 << 10;
const STEPS: u64 = 2500;
/// A call that needs more rounds of background work than this hangs.
const MAX_ROUNDS: u32 = 20_000;
/// The time that a round takes.
const ROUND: Duration = Duration::from_millis(2);
/// Segments that publishes must leave free.
const RESERVED_SEGMENTS: usize = 2;

/// Applies the result of a call to the oracle.
pub type Completion = Box<dyn FnOnce(&mut World)>;

/// The faults of one seed. Each seed has only some, because one kind of fault can mask another.
#[derive(Debug)]
pub struct Faults {
    pub durability: Durability,
    error_rate: f64,
    steps_per_crash: u32,
    clock_jumps_back: bool,
    flips_bit: bool,
    destroys_pages: bool,
}

pub struct World {
    pub random: SmallRng,
    pub disk: SimulatedDisk,
    pub faults: Faults,
    pub oracle: Oracle,
    pub clients: Clients,
    pub attempts: Attempts,
    pub calls: Vec<LocalBoxFuture<'static, Completion>>,
    pub step: u64,
    /// How many messages the injected corruption may cost; `None` while there is none.
    pub corruption: Option<usize>,
    /// The disk's count of failed syncs when the broker started.
    pub failed_syncs: u64,
    pub planted: Option<Fault>,
    pub stall: Stall,
    pub broker: Option<Arc<Embedded>>,
    maintenance: Option<LocalBoxFuture<'static, ()>>,
    clock: Arc<AtomicU64>,
    counts: Counts,
    trace: bool,
}

impl World {
    pub fn new(seed: u64, planted: Option<Fault>, trace: bool) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let segments = *[7, 10, 1000].choose(&mut random).unwrap();
        let faults = Faults {
            durability: if random.random_bool(0.15) { Durability::None } else { Durability::Fsync },
            error_rate: *[0.0, 0.0, 0.003, 0.03].choose(&mut random).unwrap(),
            steps_per_crash: *[15, 60, 400].choose(&mut random).unwrap(),
            clock_jumps_back: random.random_bool(0.3),
            flips_bit: random.random_bool(0.3),
            destroys_pages: random.random_bool(0.2),
        };
        Self {
            disk: SimulatedDisk::new(random.random(), (segments * SEGMENT_BYTES + random.random_range(0..SEGMENT_BYTES)).into()),
            clients: Clients::new(&mut random, faults.destroys_pages && !faults.flips_bit),
            attempts: Attempts::new(*[None, None, Some(60_000), Some(86_400_000)].choose(&mut random).unwrap()),
            random,
            faults,
            oracle: Oracle { latest_ms: START_MS, ..Oracle::default() },
            calls: Vec::new(),
            step: 0,
            corruption: None,
            failed_syncs: 0,
            planted,
            stall: Stall::default(),
            broker: None,
            maintenance: None,
            clock: Arc::new(AtomicU64::new(START_MS)),
            counts: Counts::new(),
            trace,
        }
    }

    pub async fn run(mut self) -> (Counts, u32) {
        let logs = || tracing::subscriber::set_default(tracing_subscriber::fmt().without_time().with_test_writer().finish());
        let _logs = self.trace.then(logs);
        self.note(format_args!("{:?}, {} bytes", self.faults, self.disk.state().capacity));
        assert!(self.start());
        self.create_resources().await;
        self.disk.state().error_rate = self.faults.error_rate;
        for _ in 0..STEPS {
            self.take_step().await;
        }
        self.end().await;
        let disk = self.disk.state();
        self.counts.extend([("I/O errors", disk.errors), ("failed syncs", disk.failed_syncs)]);
        (self.counts, disk.digest)
    }

    async fn take_step(&mut self) {
        self.step += 1;
        match self.random.random_range(0..100) {
            0..30 => self.start_call().await,
            30..55 => self.resume_call(),
            55..75 => self.schedule(Thread::Committer),
            75..82 => self.schedule(Thread::Pool),
            82..93 => self.step_maintenance(),
            93..95 => timer::step(&self.broker().shared),
            95 if !self.calls.is_empty() => {
                self.count("cancelled calls", 1);
                let at = self.random.random_range(0..self.calls.len());
                drop(self.calls.swap_remove(at));
            }
            _ => self.move_clock().await,
        }
        // After a failed sync the broker rejects everything, and its supervisor restarts it.
        let stopped = self.disk.state().failed_syncs > self.failed_syncs;
        if self.random.random_ratio(1, if stopped { 15 } else { self.faults.steps_per_crash }) {
            let calls = self.random.random_range(0..12u32).saturating_sub(2);
            let mut disk = self.disk.state();
            disk.calls_left = Some(if disk.calls_left.is_some() { 0 } else { calls });
        }
        if self.disk.state().calls_left == Some(0) {
            self.restart().await;
        } else if self.random.random_ratio(1, 1000) {
            self.count("clean shutdowns", 1);
            self.maintenance = None;
            let broker = self.broker();
            self.wait(broker.close()).await;
            drop(broker);
            self.restart().await;
        }
    }

    pub fn broker(&self) -> Arc<Embedded> {
        self.broker.clone().unwrap()
    }

    pub fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.random).unwrap()
    }

    pub fn note(&self, event: fmt::Arguments<'_>) {
        if self.trace {
            println!("step {} at {} ms: {event}", self.step, self.now_ms() as i64 - START_MS as i64);
        }
    }

    pub fn count(&mut self, event: &'static str, count: usize) {
        if count > 0 {
            self.note(format_args!("{event} +{count}"));
            *self.counts.entry(event).or_default() += count as u64;
        }
    }

    pub fn now_ms(&self) -> u64 {
        self.clock.load(Ordering::Acquire)
    }

    pub async fn pass(&mut self, ms: u64) {
        self.clock.fetch_add(ms, Ordering::AcqRel);
        self.oracle.latest_ms = self.oracle.latest_ms.max(self.now_ms());
        self.advance_log_clock(Duration::from_millis(ms));
        tokio::time::advance(Duration::from_millis(ms)).await;
    }

    async fn move_clock(&mut self) {
        let most = self.choose(&[10, 10, 1000, 1000, 1000, 15_000, 15_000, 90_000]);
        let ms = self.random.random_range(1..most);
        if self.faults.clock_jumps_back && self.random.random_bool(0.2) {
            self.clock.fetch_sub(ms, Ordering::AcqRel);
            self.oracle.clock_went_back = true;
            self.count("clock jumps back", 1);
        } else {
            self.pass(ms).await;
        }
    }

    pub fn resume_call(&mut self) {
        if self.calls.is_empty() {
            return;
        }

        let at = self.random.random_range(0..self.calls.len());
        let accepted = self.accepted_messages();
        let completion = self.calls[at].as_mut().now_or_never();
        if self.accepted_messages() > accepted {
            self.check_reserve();
        }

        if let Some(complete) = completion {
            drop(self.calls.swap_remove(at));
            self.check_reports();
            complete(self);
        }
    }

    fn accepted_messages(&self) -> u64 {
        self.broker().shared.state.lock().topics.values().map(|topic| topic.next_sequence()).sum()
    }

    /// A log allocates its reserve before it leaves its first segment.
    fn check_reserve(&self) {
        let broker = self.broker();
        let log = &broker.shared.log;
        assert!(log.current_segment() == 1 || log.pool_files() >= RESERVED_SEGMENTS, "a publish used the reserve");
    }

    fn step_maintenance(&mut self) {
        if let Some(maintenance) = &mut self.maintenance {
            maintenance.now_or_never();
        }
    }

    /// One round of all background work.
    pub async fn background(&mut self) {
        self.step += 1;
        self.run_thread(Thread::Committer, u32::MAX);
        self.run_thread(Thread::Pool, u32::MAX);
        self.step_maintenance();

        self.advance_log_clock(ROUND);
        tokio::time::advance(ROUND).await;
    }

    /// Runs a call to its end.
    pub async fn wait<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = std::pin::pin!(when_woken(call));
        for _ in 0..MAX_ROUNDS {
            if let Some(result) = call.as_mut().now_or_never() {
                self.check_reports();
                return result;
            }
            self.background().await;
        }
        panic!("a call does not return");
    }

    pub async fn finish_calls(&mut self) {
        for _ in 0..MAX_ROUNDS {
            self.resume_call();
            if self.calls.is_empty() {
                return;
            }
            self.background().await;
        }
        panic!("a call does not return");
    }

    fn check_reports(&mut self) {
        self.accept_reports(self.broker().shared.log.volume());
    }

    /// Corruption excuses a loss only once the loss was reported, and no crash may be reported as corruption.
    fn accept_reports(&mut self, volume: &Volume) {
        for finding in volume.findings() {
            let allowed = self.corruption.unwrap_or_else(|| panic!("nothing was corrupted, but {finding}"));
            if finding.lost {
                self.oracle.allowed_losses = allowed;
            }
        }
    }

    pub fn stop_faults(&mut self) {
        let mut disk = self.disk.state();
        (disk.error_rate, disk.calls_left) = (0.0, None);
    }

    /// Ends the process, and half of the time the machine if the durability setting covers that.
    pub fn crash(&mut self) {
        self.disk.state().calls_left = Some(0);
        if self.broker.is_some() {
            self.check_reports();
        }
        self.calls.clear();
        (self.maintenance, self.broker) = (None, None);
        self.stall = Stall::default();
        self.clients.disconnect();
        self.count("crashes", 1);
        if self.faults.durability == Durability::Fsync && self.random.random() {
            self.count("power failures", 1);
            self.disk.state().lose_power();
            self.oracle.forget_leases();
        }
        self.disk.state().calls_left = None;
    }

    /// Crashes, recovers with the faults still active, and checks what survived.
    pub async fn restart(&mut self) {
        self.crash();
        self.move_clock().await;
        for attempt in 0.. {
            self.disk.state().calls_left = self.random.random_bool(0.25).then(|| self.random.random_range(5..50));
            if attempt == 4 {
                self.stop_faults();
            }
            if self.start() {
                break;
            }
            self.count("crashes during recovery", 1);
            self.crash();
        }
        self.stop_faults();
        // Before any background work: corruption in a write that is not yet synced would be taken for a torn write.
        if self.faults.destroys_pages && !self.faults.flips_bit && self.random.random_bool(0.5) {
            self.destroy_pages();
        }
        self.audit_resources().await;
        // An audit reads every message, so it would always find corruption before a pull does.
        if self.random.random_bool(0.3) {
            self.audit_backlogs().await;
        }
        if self.faults.flips_bit && self.corruption.is_none() && self.random.random_ratio(self.faults.steps_per_crash, 1000) {
            self.flip_bit();
        }
        self.disk.state().error_rate = self.faults.error_rate;
    }

    fn options(&self) -> (Volume, LogOptions, Clock) {
        let options =
            LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::on_disk(Path::new(DIRECTORY), self.faults.durability) };
        (Volume::stepped(Arc::new(self.disk.clone())), options, Clock::Manual(self.clock.clone()))
    }

    /// Starts the broker, after a repair if it asks for one. Returns false if an injected fault prevented that.
    pub fn start(&mut self) -> bool {
        let errors = self.disk.state().errors;
        self.failed_syncs = self.disk.state().failed_syncs;
        let (mut volume, options, clock) = self.options();
        let mut started = Embedded::start_on(&volume, options.clone(), clock.clone());
        if let Err(EngineError::Corrupt(text) | EngineError::UnsupportedVersion(text)) = &started {
            assert!(self.corruption.is_some() && text.contains("`landline repair`"), "the broker does not start: {text}");
            self.note(format_args!("{text}"));
            self.accept_reports(&volume);
            self.repair();

            // A new process has none of the earlier findings.
            volume = self.options().0;
            started = Ok(Embedded::start_on(&volume, options, clock).expect("a start after a repair"));
        }
        self.accept_reports(&volume);
        match started {
            Ok(broker) => {
                broker.shared.state.lock().index.cache_blocks = self.choose(&[0, 1, 512]);
                broker.shared.state.lock().limits.packing = self.choose(&[EAGER_PACKING, Packing::default()]);
                self.count("pages of keys recovered", broker.shared.state.lock().keys.logged().len());
                let maintenance = maintain(broker.clone(), SmallRng::from_rng(&mut self.random));
                self.maintenance = Some(when_woken(maintenance).boxed_local());
                self.broker = Some(broker);
                true
            }
            Err(error) => {
                let disk = self.disk.state();
                assert!(disk.errors > errors || disk.calls_left == Some(0), "the broker does not start: {error}");
                false
            }
        }
    }

    pub fn repair(&mut self) {
        self.count("repairs", 1);
        self.stop_faults();
        self.disk.state().capacity += 2 * u64::from(SEGMENT_BYTES);
        let (volume, options, clock) = self.options();
        let report = repair::apply(volume.clone(), options.clone(), clock.clone()).expect("a repair");
        self.note(format_args!("{report:?}"));
        self.accept_reports(&volume);
        assert_eq!(repair::preview(volume.fs, options, clock).unwrap().findings, [], "after a repair");
    }

    /// A file and an offset in its used part. Headers are small, so they get extra weight.
    pub fn choose_place(&mut self) -> (String, usize) {
        let names = self.disk.list(Path::new(DIRECTORY)).unwrap();
        loop {
            let name = names.choose(&mut self.random).unwrap();
            let bytes = self.disk.read(Path::new(name)).unwrap();
            let sectors = bytes.chunks(512).rposition(|sector| sector != &[0; 512][..sector.len()]).map_or(0, |last| last + 1);
            let used = bytes.len().min(sectors * 512);
            let (from, to) = self.choose(&[(0, 32), (4096, 4200), (used.saturating_sub(1024), used), (0, used), (4096, used)]);
            if from < to && to <= used {
                return (name.clone(), self.random.random_range(from..to));
            }
        }
    }

    /// Overwrites both copies of some index pages, which may cost no message, whether or not a repair follows.
    fn destroy_pages(&mut self) {
        let mut pages = self.broker().shared.state.lock().index.logged();
        pages.retain(|_| self.random.random_bool(0.7));
        if pages.is_empty() {
            return;
        }
        self.count("destroyed index pages", pages.len());
        self.corruption = Some(0);
        for copy in pages.concat() {
            let range = copy.offset as usize..(copy.offset + copy.length) as usize;
            self.disk.state().corrupt(&format!("{:010}.log", copy.segment), |bytes| self.random.fill(&mut bytes[range]));
        }
        if self.random.random_bool(0.1) {
            self.crash();
            self.repair();
            assert!(self.start());
        }
    }

    fn flip_bit(&mut self) {
        let ((name, offset), bit) = (self.choose_place(), self.random.random_range(0..8));
        self.note(format_args!("flipping bit {bit} at offset {offset} of {name}"));
        self.disk.state().corrupt(&name, |bytes| bytes[offset] ^= 1 << bit);
        self.corruption = Some(1);
        self.count("bit flips", 1);
    }
}

/// The maintenance thread, with extra checkpoints because a run is too short to need many.
async fn maintain(broker: Arc<Embedded>, mut random: SmallRng) {
    let shared = &broker.shared;
    loop {
        if random.random_ratio(1, 20) {
            let _ = maintenance::checkpoint(shared).await;
        }
        let _ = maintenance::step(shared).await;
        shared.log.preempt().await;
    }
}

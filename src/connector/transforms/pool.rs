//! The workers that run functions: processes where the program allows them, otherwise threads. They start on first use.

use std::{
    collections::VecDeque,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::time::ClockId;

use super::{
    Pipeline,
    job::{Class, Input, Job, Outcome, Report},
    process::Process,
    runaway::Turn,
    runner::{Runner, SLICE_BYTES, TimeLimits},
};
use crate::{budget::Pools, model::MessageTransform, rules::transform::TransformError};

/// Messages of one job.
const BATCH: usize = 256;
/// A thread shares the CPU clock of its process, so it is judged by elapsed time, with a margin for a busy machine.
const THREAD_LIMITS: TimeLimits =
    TimeLimits { slow: Duration::from_millis(150), stuck: Duration::from_secs(10), clock: ClockId::Monotonic };
/// After this many threads have been abandoned, no further one is started.
const MAX_ABANDONED: usize = 16;

/// No worker became available in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Busy;

/// Every job waits for a worker slot in the name of its `owner`, a resource or a project.
pub struct Interpreters {
    pools: Arc<Pools>,
    workers: Arc<Workers>,
}

#[derive(Default)]
struct Workers {
    /// With the class of their last job. Those of quick jobs are at the back.
    idle: Mutex<VecDeque<(Worker, Class)>>,
    /// The function that each abandoned thread is stuck in. These are not run again.
    abandoned: Mutex<Vec<MessageTransform>>,
}

enum Worker {
    Process(Process),
    Thread(Runner),
}

impl Interpreters {
    pub fn new(pools: Arc<Pools>) -> Self {
        Self { pools, workers: Arc::default() }
    }

    /// Runs the first of `inputs`, and as many more as fit one job, through a pipeline. Returns their outcomes in order.
    pub async fn run(&self, owner: &str, pipeline: &Pipeline, inputs: &[Input], until: Instant) -> Result<Vec<Outcome>, Busy> {
        let mut bytes = 0;
        let fits = |input: &&Input| {
            let before = bytes;
            bytes += input.message.wire().len();
            before < SLICE_BYTES
        };
        let inputs = inputs.iter().take(BATCH).take_while(fits).cloned().collect();
        self.submit(owner, Job::Run { pipeline: pipeline.clone(), inputs }, until).await
    }

    /// Loads a function without running it.
    pub async fn check(
        &self,
        owner: &str,
        transform: MessageTransform,
        until: Instant,
    ) -> Result<Result<(), TransformError>, Busy> {
        Ok(match self.submit(owner, Job::Check(transform), until).await?.pop() {
            Some(Outcome::Failed { error, .. }) => Err(error),
            _ => Ok(()),
        })
    }

    /// A job that has started by `until` runs to its end. Functions have no side effects, so one that exceeds the limits of its
    /// class can start again in the next.
    async fn submit(&self, owner: &str, job: Job, until: Instant) -> Result<Vec<Outcome>, Busy> {
        let mut class = job.class();
        loop {
            if Instant::now() >= until {
                return Err(Busy);
            }

            let turn = Turn::take(&self.pools, owner, until).await?;
            let pool = if class == Class::Large { &self.pools.large_transforms } else { &self.pools.transforms };
            let account = pool.account(owner);
            let slot =
                tokio::time::timeout_at(until.into(), account.acquire_for(class == Class::Slow)).await.map_err(|_| Busy)?;
            if !turn.is_valid() {
                continue;
            }

            if class == Class::Quick && account.is_slow() {
                class = Class::Slow;
            }
            let (workers, job, tried) = (self.workers.clone(), job.clone(), class);
            let work = move || {
                let started = Instant::now();
                let report = workers.run(job, tried)?;
                turn.finish(&report.outcomes, started.elapsed());
                // Before the slot goes to the owner's next job. A large job is only reported for its time.
                if report.slow || (report.outgrown && tried != Class::Large) {
                    slot.account().report_slow();
                }
                Ok::<_, Busy>(report)
            };
            let Report { outcomes, abandoned, outgrown, .. } = tokio::task::spawn_blocking(work).await.map_err(|_| Busy)??;
            if !abandoned || !outcomes.is_empty() {
                return Ok(outcomes);
            }
            class = if outgrown || class == Class::Slow { Class::Large } else { Class::Slow };
        }
    }
}

impl Workers {
    fn run(&self, mut job: Job, class: Class) -> Result<Report, Busy> {
        let failed =
            |function: MessageTransform, error| Report { outcomes: vec![Outcome::failed(&function, error)], ..Report::default() };
        let is_used = |stuck: &&MessageTransform| job.functions().iter().any(|function| function.same_code(stuck));
        if let Some(stuck) = self.abandoned.lock().iter().find(is_used).cloned() {
            let text = "the function hung and could not be interrupted; it is not run again until it is changed";
            return Ok(failed(stuck, TransformError::Code(text.into())));
        }
        match self.run_on(self.take_idle(class).map_or_else(|| self.start(), Ok)?, &job, class) {
            Ok(report) => return Ok(report),
            Err(error) => tracing::warn!(%error, "a message transform worker failed; starting another"),
        }
        // The worker may have been killed from outside. A message fails only if it also ends a new worker on its own.
        if let Job::Run { inputs, .. } = &mut job {
            inputs.truncate(1);
        }
        self.run_on(self.start()?, &job, class).or_else(|_| {
            Ok(failed(job.functions().first().ok_or(Busy)?.clone(), TransformError::Thrown("the interpreter crashed".into())))
        })
    }

    /// Other jobs often end their worker, so they leave one to quick jobs, with its loaded functions.
    fn take_idle(&self, class: Class) -> Option<Worker> {
        let mut idle = self.idle.lock();
        let taken = match idle.front() {
            _ if class == Class::Quick => idle.pop_back(),
            Some((_, Class::Quick)) if idle.len() == 1 => None,
            _ => idle.pop_front(),
        };
        taken.map(|(worker, _)| worker)
    }

    fn run_on(&self, mut worker: Worker, job: &Job, class: Class) -> io::Result<Report> {
        let report = match &mut worker {
            Worker::Process(process) => process.run(job, class)?,
            Worker::Thread(runner) => runner.run(job.clone(), |_| false)?,
        };
        match (&report.stuck, worker) {
            (None, _) if report.abandoned || report.outgrown => {}
            (None, worker) if class == Class::Quick => self.idle.lock().push_back((worker, class)),
            (None, worker) => self.idle.lock().push_front((worker, class)),
            (Some(stuck), Worker::Process(_)) => {
                tracing::warn!(function = stuck.function_name, "stopped a message transform that exceeded its time limit");
            }
            (Some(stuck), Worker::Thread(runner)) => {
                tracing::error!(function = stuck.function_name, "a message transform cannot be stopped; it is not run again");
                runner.abandon();
                self.abandoned.lock().push(stuck.clone());
            }
        }
        Ok(report)
    }

    fn start(&self) -> Result<Worker, Busy> {
        match Process::is_enabled().then(Process::start) {
            Some(Ok(process)) => return Ok(Worker::Process(process)),
            Some(Err(error)) => tracing::warn!(%error, "cannot start a process for message transforms; using a thread"),
            None => {}
        }
        if self.abandoned.lock().len() >= MAX_ABANDONED {
            return Err(Busy);
        }
        Runner::start(THREAD_LIMITS).map(Worker::Thread).map_err(|error| {
            tracing::error!(%error, "cannot start a thread for message transforms");
            Busy
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_caller_waits_for_a_worker_only_until_its_deadline() {
        let pool = Interpreters::new(Arc::default());
        let transform =
            MessageTransform { function_name: "f".into(), code: "function f() {}".into(), disabled: false, enabled: false };
        let mut all = Vec::new();
        for number in 0..pool.pools.transforms.usage(0).capacity {
            all.push(pool.pools.transforms.account(&format!("other{number}")).acquire().await);
        }
        assert_eq!(pool.check("own", transform.clone(), Instant::now() + Duration::from_millis(50)).await, Err(Busy));
        drop(all);
        assert_eq!(pool.check("own", transform, Instant::now() + Duration::from_secs(60)).await, Ok(Ok(())));
    }
}

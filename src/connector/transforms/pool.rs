//! The workers that run functions: processes where the program allows them, otherwise threads. They start on first use.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::time::ClockId;
use tokio::sync::Semaphore;

use super::{
    job::{Input, Job, Outcome, Report},
    process::Process,
    runner::{Runner, SLICE_BYTES, StuckAfter},
};
use crate::{model::MessageTransform, rules::transform::TransformError};

/// More would only take the cores from everything else.
const MAX_WORKERS: usize = 8;
/// Messages of one job.
const BATCH: usize = 256;
/// A thread shares the CPU clock of its process, so it is judged by elapsed time, with a margin for a busy machine.
const THREAD_STUCK_AFTER: StuckAfter = StuckAfter(Duration::from_secs(10), ClockId::Monotonic);
/// After this many threads have been abandoned, no further one is started.
const MAX_ABANDONED: usize = 16;

/// The functions of one topic or subscription, in order.
pub type Pipeline = Arc<[MessageTransform]>;

/// No worker became available in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Busy;

pub struct Pool {
    workers: Arc<Workers>,
    permits: Arc<Semaphore>,
}

#[derive(Default)]
struct Workers {
    idle: Mutex<Vec<Worker>>,
    /// The function that each abandoned thread is stuck in. These are not run again.
    abandoned: Mutex<Vec<MessageTransform>>,
}

enum Worker {
    Process(Process),
    Thread(Runner),
}

impl Pool {
    pub fn new() -> Self {
        let size = thread::available_parallelism().map_or(2, usize::from).clamp(2, MAX_WORKERS);
        Self { workers: Arc::default(), permits: Arc::new(Semaphore::new(size)) }
    }

    /// Runs the first of `inputs`, and as many more as fit one job, through a pipeline. Returns their outcomes in order.
    pub async fn run(&self, pipeline: &Pipeline, inputs: &[Input], until: Instant) -> Result<Vec<Outcome>, Busy> {
        let mut bytes = 0;
        let fits = |input: &&Input| {
            let before = bytes;
            bytes += input.message.wire().len();
            before < SLICE_BYTES
        };
        let inputs = inputs.iter().take(BATCH).take_while(fits).cloned().collect();
        self.submit(Job::Run { pipeline: pipeline.clone(), inputs }, until).await
    }

    /// Loads a function without running it.
    pub async fn check(&self, transform: MessageTransform, until: Instant) -> Result<Result<(), TransformError>, Busy> {
        Ok(match self.submit(Job::Check(transform), until).await?.pop() {
            Some(Outcome::Failed { error, .. }) => Err(error),
            _ => Ok(()),
        })
    }

    /// A job that has started by `until` runs to its end.
    async fn submit(&self, job: Job, until: Instant) -> Result<Vec<Outcome>, Busy> {
        if Instant::now() >= until {
            return Err(Busy);
        }
        let permit = tokio::time::timeout_at(until.into(), self.permits.clone().acquire_owned()).await.map_err(|_| Busy)?;
        let workers = self.workers.clone();
        let work = move || {
            let _permit = permit;
            workers.run(job)
        };
        tokio::task::spawn_blocking(work).await.map_err(|_| Busy)?
    }
}

impl Workers {
    fn run(&self, mut job: Job) -> Result<Vec<Outcome>, Busy> {
        let is_used = |stuck: &&MessageTransform| job.functions().iter().any(|function| function.same_code(stuck));
        if let Some(stuck) = self.abandoned.lock().iter().find(is_used) {
            let text = "the function hung and could not be interrupted; it is not run again until it is changed";
            return Ok(vec![Outcome::failed(stuck, TransformError::Code(text.into()))]);
        }
        let idle = self.idle.lock().pop();
        match self.run_on(idle.map_or_else(|| self.start(), Ok)?, &job) {
            Ok(outcomes) => return Ok(outcomes),
            Err(error) => tracing::warn!(%error, "a message transform worker failed; starting another"),
        }
        // The worker may have been killed from outside. A message fails only if it also ends a new worker on its own.
        if let Job::Run { inputs, .. } = &mut job {
            inputs.truncate(1);
        }
        self.run_on(self.start()?, &job).or_else(|_| {
            let error = TransformError::Thrown("the interpreter crashed".into());
            Ok(vec![Outcome::failed(job.functions().first().ok_or(Busy)?, error)])
        })
    }

    fn run_on(&self, mut worker: Worker, job: &Job) -> io::Result<Vec<Outcome>> {
        let Report { outcomes, stuck } = match &mut worker {
            Worker::Process(process) => process.run(job)?,
            Worker::Thread(runner) => runner.run(job.clone())?,
        };
        match (stuck, worker) {
            (None, worker) => self.idle.lock().push(worker),
            (Some(stuck), Worker::Process(_)) => {
                tracing::warn!(function = stuck.function_name, "stopped a message transform that exceeded its time limit");
            }
            (Some(stuck), Worker::Thread(runner)) => {
                tracing::error!(function = stuck.function_name, "a message transform cannot be stopped; it is not run again");
                runner.abandon();
                self.abandoned.lock().push(stuck);
            }
        }
        Ok(outcomes)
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
        Runner::start(THREAD_STUCK_AFTER).map(Worker::Thread).map_err(|error| {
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
        let pool = Pool::new();
        let transform =
            MessageTransform { function_name: "f".into(), code: "function f() {}".into(), disabled: false, enabled: false };
        let all = pool.permits.acquire_many(pool.permits.available_permits() as u32).await.unwrap();
        assert_eq!(pool.check(transform.clone(), Instant::now() + Duration::from_millis(50)).await, Err(Busy));
        drop(all);
        assert_eq!(pool.check(transform, Instant::now() + Duration::from_secs(60)).await, Ok(Ok(())));
    }
}

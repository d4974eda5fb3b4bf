//! The threads that serve connections.
//!
//! Each has a scheduler of its own and keeps a connection for its whole life. Small calls cost less than half of what
//! they cost on one scheduler over all threads, which wakes the connection for every single answer.

use std::{
    io,
    net::TcpStream,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    runtime::{Builder, Runtime},
    sync::{mpsc, watch},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{age::Retired, connection::Server};

/// Time a worker's last tasks get to end once it must stop; they are cancelled, not waited for.
const END_PATIENCE: Duration = Duration::from_millis(100);

/// All workers of the server.
pub struct Workers {
    workers: Mutex<Vec<Worker>>,
    /// Connections of all workers.
    connections: Arc<AtomicUsize>,
    retired: Retired,
    /// Ends connections that did not end by themselves.
    abort: CancellationToken,
    /// Held by each running worker.
    running: watch::Receiver<()>,
}

struct Worker {
    inbox: mpsc::UnboundedSender<(TcpStream, Load)>,
    load: Arc<AtomicUsize>,
}

/// Counts a connection while it lives.
struct Load([Arc<AtomicUsize>; 2]);

impl Load {
    fn count(counters: [&Arc<AtomicUsize>; 2]) -> Self {
        counters.iter().for_each(|counter| _ = counter.fetch_add(1, Ordering::Relaxed));
        Self(counters.map(Arc::clone))
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.0.iter().for_each(|counter| _ = counter.fetch_sub(1, Ordering::Relaxed));
    }
}

impl Workers {
    /// Starts `count` threads, one a core when it is 0. They count their connections in `connections`.
    ///
    /// # Errors
    /// When the system gives no thread or no event queue.
    pub fn start(count: usize, server: &Server, connections: Arc<AtomicUsize>) -> io::Result<Self> {
        let count = match count {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            count => count,
        };
        let abort = CancellationToken::new();
        let (alive, running) = watch::channel(());
        let alive = Arc::new(alive);
        let mut workers = Vec::with_capacity(count);
        for number in 0..count {
            let (inbox, accepted) = mpsc::unbounded_channel();
            let runtime = runtime()?;
            let (server, abort, alive) = (server.clone(), abort.clone(), alive.clone());
            std::thread::Builder::new().name(format!("worker-{number}")).spawn(move || {
                runtime.block_on(work(accepted, server, abort));
                runtime.shutdown_timeout(END_PATIENCE);
                drop(alive);
            })?;
            workers.push(Worker { inbox, load: Arc::default() });
        }
        Ok(Self { workers: Mutex::new(workers), connections, retired: server.retired(), abort, running })
    }

    /// Connections being served.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// The connections that count against `MAX_CONNECTIONS`.
    pub fn connections_in_service(&self) -> usize {
        let retired = self.retired.count();
        self.connections().saturating_sub(retired)
    }

    /// Gives a connection to the worker that has the fewest.
    pub fn take(&self, stream: TcpStream) {
        let workers = self.workers.lock();
        // After `close` there is no worker, and the connection closes here.
        if let Some(worker) = least_loaded(&workers) {
            let load = Load::count([&self.connections, &worker.load]);
            let _ = worker.inbox.send((stream, load));
        }
    }

    /// Takes no more connections; the workers end with their last one. The connections must have been told to end.
    pub fn close(&self) {
        self.workers.lock().clear();
    }

    /// Resolves when every worker has ended.
    pub async fn ended(&self) {
        let mut running = self.running.clone();
        while running.changed().await.is_ok() {}
    }

    /// Ends what is left at once.
    pub fn abort(&self) {
        self.abort.cancel();
    }
}

/// Ties are broken at random. In a fixed order, clients that each open a connection to publish and one to subscribe would put all
/// subscribers on the same workers.
fn least_loaded(workers: &[Worker]) -> Option<&Worker> {
    workers.iter().min_by_key(|worker| (worker.load.load(Ordering::Relaxed), rand::random::<u32>()))
}

/// Alternates between the tasks that other threads have woken and those that this thread has woken. Deliveries are among the
/// first, and newly read acks among the second. Tokio's default of 1 in 31 would let a busy thread's deliveries wait for its acks.
fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().global_queue_interval(2).enable_all().build()
}

async fn work(mut inbox: mpsc::UnboundedReceiver<(TcpStream, Load)>, server: Server, abort: CancellationToken) {
    let connections = TaskTracker::new();
    let serving = async {
        while let Some((stream, load)) = inbox.recv().await {
            let server = server.clone();
            connections.spawn(crate::util::task::boxed(async move {
                let age = server.start_age();
                server.serve(stream, &age).await;
                // Before `age`, or a retired connection would count again for a moment.
                drop(load);
            }));
        }
        connections.close();
        connections.wait().await;
    };
    tokio::select! {
        () = serving => {}
        () = abort.cancelled() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues tasks from the runtime's own thread and from another, and returns whether each came from the other, as they ran.
    fn order_of_tasks(local: usize, remote: usize) -> Vec<bool> {
        let runtime = runtime().unwrap();
        let (sender, mut ran) = mpsc::unbounded_channel();
        let spawn = |count: usize, is_remote: bool| {
            for sender in vec![sender.clone(); count] {
                runtime.spawn(async move { sender.send(is_remote).unwrap() });
            }
        };

        runtime.block_on(async {
            spawn(local, false);
            std::thread::scope(|scope| scope.spawn(|| spawn(remote, true)).join().unwrap());

            let mut order = Vec::new();
            while order.len() < local + remote {
                order.extend(ran.recv().await);
            }
            order
        })
    }

    #[test]
    fn every_second_connection_does_not_go_to_the_same_worker() {
        let workers = [(); 2].map(|()| Worker { inbox: mpsc::unbounded_channel().0, load: Arc::default() });
        let mut subscribers_of_first = 0;
        for connection in 0..2000 {
            let load = &least_loaded(&workers).unwrap().load;
            load.fetch_add(1, Ordering::Relaxed);
            subscribers_of_first += usize::from(connection % 2 == 1 && Arc::ptr_eq(load, &workers[0].load));
        }

        assert_eq!(workers[0].load.load(Ordering::Relaxed), 1000);
        // Twelve standard deviations.
        assert!((300..700).contains(&subscribers_of_first), "{subscribers_of_first}");
    }

    #[test]
    fn tasks_from_other_threads_and_local_tasks_take_turns() {
        let last_remote = order_of_tasks(1000, 50).iter().rposition(|is_remote| *is_remote).unwrap();
        assert!(last_remote <= 100, "{last_remote}");

        let last_local = order_of_tasks(50, 1000).iter().rposition(|is_remote| !is_remote).unwrap();
        assert!(last_local <= 100, "{last_local}");
    }
}

//! Writes log lines so that a reader that has stopped cannot stop the node.
//!
//! A caller normally waits until its line is written, so a crash loses none. If a write takes too long, lines are queued without
//! waiting until the reader has caught up. Those that do not fit are counted and dropped.

use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
        mpsc::{self, Receiver, RecvTimeoutError, SyncSender},
    },
    time::Duration,
};

use crate::audit;

const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_QUEUED_LINES: usize = 4096;

struct Line {
    text: Vec<u8>,
    /// Dropping this wakes the caller.
    _written: SyncSender<()>,
}

pub(super) struct Output {
    queue: SyncSender<Line>,
    is_stalled: &'static AtomicBool,
    dropped_lines: AtomicU64,
}

impl Output {
    pub fn start(destination: impl Write + Send + 'static, is_stalled: &'static AtomicBool) -> io::Result<Arc<Self>> {
        let (queue, lines) = mpsc::sync_channel(MAX_QUEUED_LINES);
        let output = Arc::new(Self { queue, is_stalled, dropped_lines: AtomicU64::new(0) });

        let writer = output.clone();
        std::thread::Builder::new().name("log".into()).spawn(move || writer.run(&lines, destination))?;
        Ok(output)
    }

    fn run(&self, lines: &Receiver<Line>, mut destination: impl Write) {
        while let Ok(first) = lines.recv() {
            for line in std::iter::once(first).chain(lines.try_iter()) {
                // There is nowhere to report a failure.
                let _ = destination.write_all(&line.text);
            }

            let lines = self.dropped_lines.swap(0, Relaxed);
            if lines > 0 {
                // This thread must not wait for its own line.
                self.is_stalled.store(true, Relaxed);
                tracing::warn!(target: audit::TARGET, lines, "dropped log lines, because standard error was not being read");
            }
            self.is_stalled.store(false, Relaxed);
        }
    }
}

/// Each write must be one whole line.
impl Write for &Output {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let (sender, written) = mpsc::sync_channel(0);

        if self.queue.try_send(Line { text: text.to_vec(), _written: sender }).is_err() {
            self.dropped_lines.fetch_add(1, Relaxed);
        } else if !self.is_stalled.load(Relaxed) && written.recv_timeout(WRITE_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            self.is_stalled.store(true, Relaxed);
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn an_unread_pipe_blocks_nobody_and_later_has_the_queued_lines() {
        static IS_STALLED: AtomicBool = AtomicBool::new(false);
        let (reader, writer) = io::pipe().unwrap();
        let output = Output::start(writer, &IS_STALLED).unwrap();

        let total = 2 * MAX_QUEUED_LINES;
        for number in 0..total {
            output.as_ref().write_all(format!("{number:999}\n").as_bytes()).unwrap();
        }
        let kept = total - output.dropped_lines.load(Relaxed) as usize;
        assert!((MAX_QUEUED_LINES..total).contains(&kept), "{kept}");

        let numbers: Vec<usize> =
            BufReader::new(reader).lines().take(kept).map(|line| line.unwrap().trim().parse().unwrap()).collect();
        assert!(numbers.is_sorted() && numbers[MAX_QUEUED_LINES - 1] == MAX_QUEUED_LINES - 1);
    }
}

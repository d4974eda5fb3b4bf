//! Worker processes: the running executable, started again with a socket as its standard input.

use std::{
    env,
    io::{self, BufReader, Read, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use rustix::time::ClockId;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    job::{Class, Job, Report, SMALL_WORKER_BYTES},
    runner::{Runner, TimeLimits},
};
use crate::util::platform::PrivateMemory;

/// The only argument of a worker process.
const ARGUMENT: &str = "--landline-transform-worker";
/// All of the environment that a worker inherits. The rest may hold passwords.
const INHERITED: [&str; 2] = ["LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH"];
/// CPU time, so that a busy machine fails no message. `stuck` leaves room for converting the largest message.
const LIMITS: TimeLimits =
    TimeLimits { slow: Duration::from_millis(50), stuck: Duration::from_secs(2), clock: ClockId::ProcessCPUTime };
/// For a worker that is suspended and so cannot report that it is stuck.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(60);

static ENABLED: AtomicBool = AtomicBool::new(false);

/// Makes message transforms run in worker processes, where a function can always be stopped. Call it first in `main`.
///
/// A worker is the same executable with a reserved argument; there this function does not return. In a program that does not
/// call it, transforms run on threads, and a function that is stuck inside a JavaScript built-in keeps its thread busy.
pub fn use_worker_processes() {
    if env::args_os().skip(1).eq([ARGUMENT]) {
        std::process::exit(i32::from(serve().is_err()));
    }
    ENABLED.store(true, Relaxed);
}

/// Runs jobs until one is stuck or abandoned, the process has grown too large, or the socket closes, which it also does when the
/// node is killed.
fn serve() -> io::Result<()> {
    let mut socket = BufReader::new(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?));
    let runner = Runner::start(LIMITS)?;
    let memory = PrivateMemory::new();
    let is_outgrown = || memory.bytes().is_some_and(|bytes| bytes > SMALL_WORKER_BYTES);
    send(socket.get_ref(), &())?;
    loop {
        let (job, class): (Job, Class) = receive(&mut socket)?;
        let mut report =
            runner.run(job, |is_slow| (class == Class::Quick && is_slow) || (class != Class::Large && is_outgrown()))?;
        report.outgrown = is_outgrown();
        send(socket.get_ref(), &report)?;
        if report.stuck.is_some() || report.abandoned || report.outgrown {
            return Ok(());
        }
    }
}

/// A worker process, killed on drop.
pub struct Process {
    child: Child,
    socket: BufReader<UnixStream>,
}

impl Process {
    pub fn is_enabled() -> bool {
        ENABLED.load(Relaxed)
    }

    pub fn start() -> io::Result<Self> {
        // This path names the running version even after an upgrade has replaced the file.
        let program = if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { env::current_exe()? };
        let (socket, other_end) = UnixStream::pair()?;
        socket.set_read_timeout(Some(SOCKET_TIMEOUT))?;
        socket.set_write_timeout(Some(SOCKET_TIMEOUT))?;
        let child = Command::new(program)
            .arg0(env::args_os().next().unwrap_or_default())
            .arg(ARGUMENT)
            .env_clear()
            .envs(INHERITED.iter().filter_map(|name| Some((name, env::var_os(name)?))))
            .env("TZ", "UTC0")
            .stdin(OwnedFd::from(other_end))
            .stdout(Stdio::null())
            // Ctrl-C must not reach workers while the node drains.
            .process_group(0)
            .spawn()?;
        let mut process = Self { child, socket: BufReader::new(socket) };
        receive(&mut process.socket).map(|()| process)
    }

    pub fn run(&mut self, job: &Job, class: Class) -> io::Result<Report> {
        send(self.socket.get_ref(), &(job, class))?;
        receive(&mut self.socket)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

const LENGTH_BYTES: usize = size_of::<u32>();

fn send(mut socket: &UnixStream, value: &impl Serialize) -> io::Result<()> {
    let mut frame = postcard::to_io(value, vec![0; LENGTH_BYTES]).map_err(io::Error::other)?;
    let length = u32::try_from(frame.len() - LENGTH_BYTES).map_err(io::Error::other)?;
    frame[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    socket.write_all(&frame)
}

fn receive<T: DeserializeOwned>(socket: &mut impl Read) -> io::Result<T> {
    let mut length = [0; LENGTH_BYTES];
    socket.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_le_bytes(length) as usize];
    socket.read_exact(&mut frame)?;
    postcard::from_bytes(&frame).map_err(io::Error::other)
}

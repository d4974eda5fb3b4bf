//! System calls that differ between Linux and macOS.
//!
//! A fallback is an ordinary function that is compiled on both systems, so that the tests run it on Linux too.

use std::{
    fs::File,
    io,
    mem::MaybeUninit,
    os::{fd::RawFd, unix::fs::FileExt},
    time::Duration,
};

use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

/// `OPEN_MAX` of macOS. Its `setrlimit` rejects an unlimited number of files, and its manual says to ask for this instead.
const OPEN_MAX: u64 = 10_240;

/// Raises the limit of open files as far as the system allows. Each connection needs one, and the usual soft limit is 1,024 on
/// Linux and 256 on macOS.
pub(crate) fn raise_open_files() -> io::Result<()> {
    raise_soft_limit(getrlimit(Resource::Nofile), |limit| setrlimit(Resource::Nofile, limit))
}

fn raise_soft_limit(limit: Rlimit, mut set: impl FnMut(Rlimit) -> Result<(), Errno>) -> io::Result<()> {
    let open_max = limit.maximum.map_or(OPEN_MAX, |maximum| maximum.min(OPEN_MAX));
    match set(Rlimit { current: limit.maximum, ..limit }) {
        Err(_) if limit.current.is_some_and(|current| current < open_max) => {
            Ok(set(Rlimit { current: Some(open_max), ..limit })?)
        }
        result => Ok(result?),
    }
}

/// Turns transparent huge pages off. A buffer is allocated at the size that a request declares, and should take memory only as
/// the data arrives; in a huge page, its first byte takes 2 MiB. Only Linux has them.
pub(crate) fn disable_huge_pages() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::thread::disable_transparent_huge_pages(true)?;
    Ok(())
}

/// Reads what is in the page cache without blocking, and returns the number of bytes. Returns 0 if the data is not cached or the
/// system cannot tell; the caller then reads on a thread that may block.
#[cfg(target_os = "linux")]
pub(crate) fn read_cached_at(file: &File, bytes: &mut [u8], offset: u64) -> usize {
    rustix::io::preadv2(file, &mut [io::IoSliceMut::new(bytes)], offset, rustix::io::ReadWriteFlags::NOWAIT).unwrap_or(0)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn read_cached_at(_file: &File, _bytes: &mut [u8], _offset: u64) -> usize {
    0
}

/// Grows a file to `size` and reserves its disk space. Fails with [`io::ErrorKind::Unsupported`] on some file systems.
pub(crate) fn allocate(file: &File, size: u64) -> io::Result<()> {
    // On macOS, the call below reserves `size` bytes in addition to what the file has, and truncates a longer file.
    if cfg!(not(target_os = "linux")) && file.metadata()?.len() >= size {
        return Ok(());
    }
    match fallocate(file, FallocateFlags::empty(), 0, size) {
        // These two are the same number on Linux, but not on macOS.
        Err(error) if [Errno::OPNOTSUPP, Errno::NOTSUP].contains(&error) => Err(io::ErrorKind::Unsupported.into()),
        result => Ok(result?),
    }
}

/// Makes the contents of a file durable.
pub(crate) fn sync_data(file: &File) -> io::Result<()> {
    fsync_if_unsupported(file, file.sync_data())
}

/// Makes a file or a directory durable, with its metadata.
pub(crate) fn sync_all(file: &File) -> io::Result<()> {
    fsync_if_unsupported(file, file.sync_all())
}

/// On macOS, the standard library syncs with `F_FULLFSYNC`, because `fsync` leaves the data in the drive's cache. Network and FUSE
/// file systems reject that request, and offer only `fsync`. No other error is retried: after a failed write, a second sync can
/// succeed although the data is lost.
fn fsync_if_unsupported(file: &File, result: io::Result<()>) -> io::Result<()> {
    match result.as_ref().err().and_then(Errno::from_io_error) {
        Some(Errno::NOTSUP | Errno::NOTTY | Errno::INVAL) => Ok(rustix::fs::fsync(file)?),
        _ => result,
    }
}

/// Measures the memory that this process does not share with others that run the same executable.
pub(crate) enum PrivateMemory {
    /// `/proc/self/statm`.
    Statistics(File),
    /// Without `/proc`, the growth of the peak resident size is an upper estimate.
    PeakGrowth { initial_bytes: usize },
}

impl PrivateMemory {
    pub fn new() -> Self {
        File::open("/proc/self/statm").map_or_else(|_| Self::without_proc(), Self::Statistics)
    }

    fn without_proc() -> Self {
        Self::PeakGrowth { initial_bytes: peak_resident_bytes().unwrap_or(0) }
    }

    pub fn bytes(&self) -> Option<usize> {
        match self {
            Self::Statistics(file) => {
                let mut text = [0; 128];
                let length = file.read_at(&mut text, 0).ok()?;
                let mut pages = str::from_utf8(&text[..length]).ok()?.split(' ').skip(1).map(str::parse::<usize>);
                let resident = pages.next()?.ok()?;
                let shared = pages.next()?.ok()?;
                Some(resident.saturating_sub(shared) * rustix::param::page_size())
            }
            Self::PeakGrowth { initial_bytes } => Some(peak_resident_bytes()?.saturating_sub(*initial_bytes)),
        }
    }
}

#[allow(unsafe_code, reason = "neither the standard library nor rustix has getrusage")]
fn peak_resident_bytes() -> Option<usize> {
    const UNIT_BYTES: usize = if cfg!(target_vendor = "apple") { 1 } else { 1024 };
    let mut usage = MaybeUninit::<libc::rusage>::uninit();
    // SAFETY: the pointer is valid for writing an `rusage`, and the call initializes it if it returns 0.
    let usage = unsafe { (libc::getrusage(libc::RUSAGE_SELF, usage.as_mut_ptr()) == 0).then(|| usage.assume_init()) }?;
    Some(usize::try_from(usage.ru_maxrss).ok()? * UNIT_BYTES)
}

/// The bytes of a TCP socket that its peer's kernel has not acknowledged, or 0 if the system does not tell. Only Linux does.
#[allow(unsafe_code, reason = "neither the standard library nor rustix has this ioctl")]
pub(crate) fn unacknowledged_bytes(socket: RawFd) -> usize {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the call writes at most one `int` to the pointer.
    let is_known = unsafe { libc::ioctl(socket, libc::TIOCOUTQ, &raw mut bytes) } == 0;
    if is_known { usize::try_from(bytes).unwrap_or_default() } else { 0 }
}

/// Makes the kernel close a TCP connection whose sent bytes stay unacknowledged, or whose peer's window stays closed, for this long.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "a request handler knows only the raw descriptor of its connection")]
pub(crate) fn set_send_timeout(socket: RawFd, timeout: Duration) -> io::Result<()> {
    // SAFETY: the callers run in the task that owns the socket, so it stays open during this call.
    let socket = unsafe { std::os::fd::BorrowedFd::borrow_raw(socket) };
    socket2::SockRef::from(&socket).set_tcp_user_timeout(Some(timeout))
}

/// Only Linux has that option.
#[cfg(not(target_os = "linux"))]
pub(crate) fn set_send_timeout(_socket: RawFd, _timeout: Duration) -> io::Result<()> {
    Ok(())
}

/// Whether this process ignores SIGHUP, as it does under `nohup`.
#[allow(unsafe_code, reason = "neither the standard library nor rustix reads a signal's disposition")]
pub(crate) fn ignores_hangup() -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: without a new action the call only writes the current one to the pointer, and zeros are a valid `sigaction`.
    unsafe {
        libc::sigaction(libc::SIGHUP, std::ptr::null(), action.as_mut_ptr()) == 0
            && action.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The soft limit after raising it on a system that rejects more than `accepted`.
    fn raised(current: u64, maximum: Option<u64>, accepted: u64) -> Option<u64> {
        let mut effective = Some(current);
        let _ = raise_soft_limit(Rlimit { current: Some(current), maximum }, |limit| {
            assert_eq!(limit.maximum, maximum);
            effective = Some(limit.current.filter(|files| *files <= accepted).ok_or(Errno::INVAL)?);
            Ok(())
        });
        effective
    }

    #[test]
    fn the_limit_of_open_files_rises_as_far_as_the_system_allows_and_never_falls() {
        assert_eq!(raised(1024, Some(524_288), 1 << 20), Some(524_288));
        assert_eq!(raised(256, None, 24_576), Some(OPEN_MAX));
        assert_eq!(raised(256, Some(100_000), 24_576), Some(OPEN_MAX));
        assert_eq!(raised(20_000, None, 24_576), Some(20_000));
    }

    #[test]
    fn a_sync_falls_back_to_fsync_only_if_it_is_unsupported() {
        let file = tempfile::tempfile().unwrap();
        for unsupported in [Errno::NOTSUP, Errno::NOTTY, Errno::INVAL] {
            fsync_if_unsupported(&file, Err(unsupported.into())).unwrap();
        }
        for failure in [Errno::IO, Errno::NOSPC] {
            let error = fsync_if_unsupported(&file, Err(failure.into())).unwrap_err();
            assert_eq!(Errno::from_io_error(&error), Some(failure));
        }
        // A file that cannot be synced at all still fails.
        let (pipe, _writer) = io::pipe().unwrap();
        assert!(sync_data(&File::from(std::os::fd::OwnedFd::from(pipe))).is_err());
    }

    #[test]
    fn allocating_grows_a_file_and_never_truncates_it() {
        let file = tempfile::tempfile().unwrap();
        allocate(&file, 8192).unwrap();
        allocate(&file, 4096).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 8192);
    }

    /// Runs in a process of its own, because other tests raise the peak.
    #[test]
    fn private_memory_is_measured_with_and_without_proc() {
        const CHILD: &str = "LANDLINE_TEST_PRIVATE_MEMORY";
        const MIB: usize = 1 << 20;
        if std::env::var_os(CHILD).is_none() {
            // Linux keeps the peak across `exec`, so a shell forks the process that measures.
            let mut child = std::process::Command::new("sh");
            child.args(["-c", "\"$0\" --exact \"$1\"; exit $?"]).arg(std::env::current_exe().unwrap());
            let output = child.arg(std::thread::current().name().unwrap()).env(CHILD, "1").output().unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(report.contains(" 1 passed"), "{report}");
            return;
        }
        let meters = [PrivateMemory::new(), PrivateMemory::without_proc()];
        let before = meters.each_ref().map(|meter| meter.bytes().unwrap());
        let _block = std::hint::black_box(vec![1_u8; 64 * MIB]);
        for (meter, before) in meters.iter().zip(before) {
            let growth = (meter.bytes().unwrap() - before) / MIB;
            assert!((56..80).contains(&growth), "{growth} MiB");
        }
    }
}

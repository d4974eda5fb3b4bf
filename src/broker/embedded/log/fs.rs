//! The file system interface of the embedded broker. All file access goes through it, so that the same engine runs on the
//! operating system, on a copy-on-write view (`landline verify`) and on a simulated disk.

use std::{
    fs::{self, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use super::permissions::{self, FILE_MODE};
use crate::util::platform;

const LOCK: &str = "lock";
/// How long to wait for a process that is shutting down and still holds the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_POLL: Duration = Duration::from_millis(5);

/// Holds a directory's lock until it is dropped.
pub(crate) type Lock = Box<dyn Send + Sync>;

/// Directory operations. None of them is durable before [`sync_directory`](Self::sync_directory).
pub(crate) trait FileSystem: Send + Sync {
    /// Creates the directory if necessary and locks it against other processes.
    fn lock(&self, directory: &Path) -> io::Result<Lock>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn File>>;
    /// Creates or truncates a file.
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>>;
    /// The names in a directory, sorted.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    fn sync_directory(&self, directory: &Path) -> io::Result<()>;
    /// Space available to this process, if known.
    fn free_bytes(&self, directory: &Path) -> Option<u64>;

    fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.open(path)
    }

    /// An unpredictable number that distinguishes a file's content from its earlier content.
    fn new_stamp(&self) -> u64 {
        rand::random()
    }

    /// Reads a whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let mut bytes = vec![0; file.size()? as usize];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }
}

/// An open file. No change is durable before a sync.
pub(crate) trait File: Send + Sync {
    /// Returns the number of bytes read, which is less than requested only at the end of the file.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    fn size(&self) -> io::Result<u64>;
    fn set_size(&self, size: u64) -> io::Result<()>;
    /// Grows the file to `size` and reserves its space. Fails with [`io::ErrorKind::Unsupported`] on some file systems.
    fn allocate(&self, size: u64) -> io::Result<()>;
    fn sync_data(&self) -> io::Result<()>;

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    /// Reads as much as is possible without blocking and returns the number of bytes.
    fn read_cached_at(&self, _bytes: &mut [u8], _offset: u64) -> usize {
        0
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        if self.read_at(bytes, offset)? == bytes.len() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

/// The operating system's file system.
pub(crate) struct Os;

struct OsFile(fs::File);

impl Os {
    /// Keeps a server from using the directory, without writing to it.
    pub fn lock_shared(&self, directory: &Path) -> io::Result<Lock> {
        let mut file = match fs::File::open(directory.join(LOCK)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Box::new(())),
            other => other?,
        };
        acquire(&mut file, FlockOperation::NonBlockingLockShared)?;
        Ok(Box::new(file))
    }
}

/// Creates a data directory durably and for its owner alone, because it holds messages and secrets. Leaves an existing one as it is.
pub(crate) fn create_data_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    directory.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    Os.sync_directory(&directory.join(".."))
}

impl FileSystem for Os {
    fn lock(&self, directory: &Path) -> io::Result<Lock> {
        create_data_directory(directory)?;
        let mut file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(FILE_MODE).open(directory.join(LOCK))?;
        acquire(&mut file, FlockOperation::NonBlockingLockExclusive)?;
        permissions::restrict(directory);
        // The process ID only improves an error message, so a full disk must not prevent start-up here.
        let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
        Ok(Box::new(file))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(OsFile(OpenOptions::new().read(true).write(true).open(path)?)))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(OsFile(fs::File::open(path)?)))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(OsFile(OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(FILE_MODE).open(path)?)))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(directory)? {
            names.extend(entry?.file_name().into_string());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        platform::sync_all(&fs::File::open(directory)?)
    }

    fn free_bytes(&self, directory: &Path) -> Option<u64> {
        let space = rustix::fs::statvfs(directory).ok()?;
        Some(space.f_bavail * space.f_frsize)
    }
}

fn acquire(file: &mut fs::File, operation: FlockOperation) -> io::Result<()> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while let Err(error) = flock(&*file, operation) {
        if error != Errno::WOULDBLOCK {
            return Err(error.into());
        }
        if Instant::now() >= deadline {
            let mut holder = String::new();
            let _ = file.read_to_string(&mut holder);
            let holder = holder.trim().parse::<u32>().map_or_else(|_| "another process".into(), |id| format!("process {id}"));
            return Err(io::Error::new(io::ErrorKind::WouldBlock, format!("in use by {holder}")));
        }
        thread::sleep(LOCK_POLL);
    }
    Ok(())
}

impl File for OsFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < bytes.len() {
            match self.0.read_at(&mut bytes[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn read_cached_at(&self, bytes: &mut [u8], offset: u64) -> usize {
        platform::read_cached_at(&self.0, bytes, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.0.set_len(size)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        platform::allocate(&self.0, size)
    }

    fn sync_data(&self) -> io::Result<()> {
        platform::sync_data(&self.0)
    }

    fn sync_all(&self) -> io::Result<()> {
        platform::sync_all(&self.0)
    }
}

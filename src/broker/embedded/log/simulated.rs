//! A simulated disk with one directory. It guarantees what POSIX does and no more, and all its choices come from a seed.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    path::Path,
    sync::{Arc, Weak},
};

use parking_lot::{Mutex, MutexGuard};
use rand::{Rng, SeedableRng, rngs::SmallRng, seq::IndexedRandom};

use super::fs::{File, FileSystem, Lock};

/// The unit that is written atomically.
const SECTOR: usize = 512;

#[derive(Clone)]
pub(crate) struct SimulatedDisk(Arc<Mutex<DiskState>>);

pub(crate) struct DiskState {
    pub capacity: u64,
    /// The probability that a call fails with EIO or ENOSPC.
    pub error_rate: f64,
    /// The process dies after this many more calls: every later call fails and has no effect.
    pub calls_left: Option<u32>,
    /// Every sync of a file fails and writes nothing.
    pub loses_syncs: bool,
    pub errors: u64,
    pub failed_syncs: u64,
    /// A checksum of everything that was written.
    pub digest: u32,
    random: SmallRng,
    names: BTreeMap<String, Link>,
    durable_names: BTreeMap<String, Inode>,
    /// Directory changes since the last sync: a file and its new name, if it has one.
    unsynced_names: Vec<(Option<String>, Inode)>,
    links: Vec<Weak<Inode>>,
}

type Inode = Arc<Mutex<Content>>;
/// A file takes space for as long as a name or an open handle refers to it.
type Link = Arc<Inode>;

#[derive(Default)]
struct Content {
    cached: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<Change>,
}

enum Change {
    Size(usize),
    Sectors(usize, Vec<u8>),
}

/// `Vec::resize` is slow in an unoptimized build.
fn resize(bytes: &mut Vec<u8>, size: usize) {
    bytes.truncate(size);
    bytes.extend_from_slice(&vec![0; size - bytes.len()]);
}

fn put(target: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if target.len() < offset + bytes.len() {
        resize(target, offset + bytes.len());
    }
    target[offset..offset + bytes.len()].copy_from_slice(bytes);
}

impl Content {
    /// Each unsynced sector and size change reaches the disk with this probability. The others never will.
    fn write_back(&mut self, random: &mut SmallRng, probability: f64) {
        for change in self.unsynced.drain(..) {
            match change {
                Change::Size(size) if random.random_bool(probability) => resize(&mut self.durable, size),
                Change::Size(_) => {}
                Change::Sectors(offset, bytes) if probability == 1.0 => put(&mut self.durable, offset, &bytes),
                Change::Sectors(offset, bytes) => {
                    for (n, sector) in bytes.chunks(SECTOR).enumerate().filter(|_| random.random_bool(probability)) {
                        put(&mut self.durable, offset + n * SECTOR, sector);
                    }
                }
            }
        }
    }
}

impl SimulatedDisk {
    pub fn new(seed: u64, capacity: u64) -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            capacity,
            error_rate: 0.0,
            calls_left: None,
            loses_syncs: false,
            errors: 0,
            failed_syncs: 0,
            digest: 0,
            random: SmallRng::seed_from_u64(seed),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_names: Vec::new(),
            links: Vec::new(),
        })))
    }

    pub fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock()
    }

    /// Begins a call that does nothing if it fails.
    fn call(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.state();
        state.count_call()?;
        state.inject_error()?;
        Ok(state)
    }
}

impl DiskState {
    fn count_call(&mut self) -> io::Result<()> {
        if let Some(left) = &mut self.calls_left {
            *left = left.checked_sub(1).ok_or_else(|| io::Error::other("the process has crashed"))?;
        }
        Ok(())
    }

    fn inject_error(&mut self) -> io::Result<()> {
        if !self.random.random_bool(self.error_rate) {
            return Ok(());
        }
        self.errors += 1;
        Err(io::Error::from_raw_os_error(if self.random.random() { libc::EIO } else { libc::ENOSPC }))
    }

    pub fn used(&mut self) -> u64 {
        self.links.retain(|link| link.strong_count() > 0);
        self.links.iter().filter_map(Weak::upgrade).map(|link| link.lock().cached.len() as u64).sum()
    }

    fn check_space(&mut self, file: &Link, size: usize) -> io::Result<()> {
        let growth = size.saturating_sub(file.lock().cached.len()) as u64;
        if growth > 0 && self.used() + growth > self.capacity { Err(io::Error::from_raw_os_error(libc::ENOSPC)) } else { Ok(()) }
    }

    fn link(&mut self, name: String, inode: Inode) -> Link {
        let link = Arc::new(inode);
        self.links.push(Arc::downgrade(&link));
        self.names.insert(name, link.clone());
        link
    }

    fn write_back_names(&mut self, probability: f64) {
        for (added, inode) in self.unsynced_names.drain(..).filter(|_| self.random.random_bool(probability)) {
            self.durable_names.retain(|_, other| !Arc::ptr_eq(other, &inode));
            self.durable_names.extend(added.map(|name| (name, inode)));
        }
    }

    /// Keeps a random subset of the unsynced changes and empties the cache. No file may be open.
    pub fn lose_power(&mut self) {
        let probability = *[0.0, 0.5, 0.9, 1.0].choose(&mut self.random).unwrap();
        self.write_back_names(0.5);
        self.names.clear();
        for (name, inode) in self.durable_names.clone() {
            let link = self.link(name, inode);
            let mut content = link.lock();
            content.write_back(&mut self.random, probability);
            content.cached = content.durable.clone();
        }
    }

    /// What the kernel does by itself within half a minute.
    pub fn write_back(&mut self) {
        self.write_back_names(1.0);
        self.names.values().for_each(|link| link.lock().write_back(&mut self.random, 1.0));
    }

    /// Whether these bytes of a file would survive a power failure.
    pub fn is_durable(&self, name: &str, range: Range<usize>) -> bool {
        let content = self.names[name].lock();
        content.durable.get(range.clone()) == Some(&content.cached[range])
    }

    /// Changes a file on the disk and in the cache.
    pub fn corrupt(&mut self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        self.write_back();
        let mut content = self.names[name].lock();
        change(&mut content.cached);
        content.durable = content.cached.clone();
    }
}

fn name(path: &Path) -> String {
    path.file_name().unwrap().to_str().unwrap().into()
}

impl FileSystem for SimulatedDisk {
    fn lock(&self, _: &Path) -> io::Result<Lock> {
        self.call().map(|_| Box::new(()) as Lock)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let link = self.call()?.names.get(&name(path)).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(Handle { disk: self.clone(), link }))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let mut state = self.call()?;
        let link = state.names.get(&name(path)).cloned().unwrap_or_else(|| {
            let inode = Inode::default();
            state.unsynced_names.push((Some(name(path)), inode.clone()));
            state.link(name(path), inode)
        });
        link.lock().cached.clear();
        link.lock().unsynced.push(Change::Size(0));
        Ok(Box::new(Handle { disk: self.clone(), link }))
    }

    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        Ok(self.call()?.names.keys().cloned().collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.call()?;
        let link = state.names.remove(&name(from)).ok_or(io::ErrorKind::NotFound)?;
        state.unsynced_names.push((Some(name(to)), Inode::clone(&link)));
        state.names.insert(name(to), link);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.call()?;
        let link = state.names.remove(&name(path)).ok_or(io::ErrorKind::NotFound)?;
        state.unsynced_names.push((None, Inode::clone(&link)));
        Ok(())
    }

    fn sync_directory(&self, _: &Path) -> io::Result<()> {
        self.call().map(|mut state| state.write_back_names(1.0))
    }

    fn free_bytes(&self, _: &Path) -> Option<u64> {
        let mut state = self.state();
        Some(state.capacity.saturating_sub(state.used()))
    }

    fn new_stamp(&self) -> u64 {
        self.state().random.random()
    }
}

struct Handle {
    disk: SimulatedDisk,
    link: Link,
}

impl File for Handle {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let _state = self.disk.call()?;
        let content = self.link.lock();
        let rest = content.cached.get(offset as usize..).unwrap_or_default();
        let count = rest.len().min(bytes.len());
        bytes[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }

    fn read_cached_at(&self, bytes: &mut [u8], offset: u64) -> usize {
        let cached = self.disk.state().random.random_bool(0.8);
        if cached { self.read_at(bytes, offset).unwrap_or(0) } else { 0 }
    }

    /// A write that fails may have written its first sectors.
    fn write_all_at(&self, mut bytes: &[u8], offset: u64) -> io::Result<()> {
        let (mut state, offset) = (self.disk.state(), offset as usize);
        state.count_call()?;
        state.check_space(&self.link, offset + bytes.len())?;
        let result = state.inject_error();
        if result.is_err() {
            let end = (offset + state.random.random_range(0..=bytes.len())) / SECTOR * SECTOR;
            bytes = &bytes[..end.saturating_sub(offset)];
        }
        // Frames and checkpoints begin with a checksum of the rest.
        state.digest = crc32c::crc32c_append(state.digest, &bytes[..bytes.len().min(40)]);
        let mut content = self.link.lock();
        put(&mut content.cached, offset, bytes);
        let (from, to) = (offset / SECTOR * SECTOR, (offset + bytes.len()).next_multiple_of(SECTOR).min(content.cached.len()));
        let sectors = content.cached[from..to].to_vec();
        content.unsynced.push(Change::Sectors(from, sectors));
        result
    }

    fn size(&self) -> io::Result<u64> {
        self.disk.call().map(|_| self.link.lock().cached.len() as u64)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let size = size.max(self.link.lock().cached.len() as u64);
        self.set_size(size)
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        let mut state = self.disk.call()?;
        state.check_space(&self.link, size as usize)?;
        let mut content = self.link.lock();
        let size = size as usize;
        resize(&mut content.cached, size);
        content.unsynced.push(Change::Size(size));
        Ok(())
    }

    /// As on Linux, the pages of a failed sync stay readable, but no later sync writes them.
    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        state.count_call()?;
        if state.loses_syncs {
            self.link.lock().unsynced.clear();
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }

        let result = state.inject_error();
        state.failed_syncs += u64::from(result.is_err());
        self.link.lock().write_back(&mut state.random, if result.is_ok() { 1.0 } else { 0.5 });
        result
    }
}

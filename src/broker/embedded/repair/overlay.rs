//! A copy-on-write view of a directory: changes stay in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

use crate::broker::embedded::log::{File, FileSystem, Lock};

pub(super) struct Overlay {
    base: Arc<dyn FileSystem>,
    /// The files that were opened or created; `None` for one that was removed.
    files: Mutex<BTreeMap<PathBuf, Option<View>>>,
}

#[derive(Clone, Default)]
struct View(Arc<Mutex<Layers>>);

#[derive(Default)]
struct Layers {
    base: Option<Box<dyn File>>,
    /// The part of the base that has not been truncated.
    base_size: u64,
    size: u64,
    /// Offsets and bytes, oldest first. Recovery makes few writes. Zeros written to a new part of the file are not kept.
    writes: Vec<(u64, Vec<u8>)>,
}

impl Overlay {
    pub fn new(base: Arc<dyn FileSystem>) -> Self {
        Self { base, files: Mutex::default() }
    }

    fn view(&self, path: &Path) -> io::Result<View> {
        let mut files = self.files.lock();
        if let Some(known) = files.get(path) {
            return known.clone().ok_or(io::ErrorKind::NotFound.into());
        }
        let base = self.base.open_read_only(path)?;
        let size = base.size()?;
        let view = View(Arc::new(Mutex::new(Layers { base: Some(base), base_size: size, size, writes: Vec::new() })));
        files.insert(path.into(), Some(view.clone()));
        Ok(view)
    }
}

impl FileSystem for Overlay {
    fn lock(&self, _: &Path) -> io::Result<Lock> {
        Ok(Box::new(()))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(self.view(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.files.lock().insert(path.into(), Some(View::default()));
        self.open(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let mut names = BTreeSet::from_iter(self.base.list(directory)?);
        let files = self.files.lock();
        names.extend(files.keys().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())));
        Ok(names.into_iter().filter(|name| files.get(&directory.join(name)).is_none_or(Option::is_some)).collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let view = self.view(from)?;
        self.files.lock().extend([(from.to_owned(), None), (to.to_owned(), Some(view))]);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.files.lock().insert(path.into(), None);
        Ok(())
    }

    fn sync_directory(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn free_bytes(&self, _: &Path) -> Option<u64> {
        None
    }

    fn new_stamp(&self) -> u64 {
        self.base.new_stamp()
    }
}

impl File for View {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let layers = self.0.lock();
        let up_to = |size: u64| size.saturating_sub(offset).min(bytes.len() as u64) as usize;
        let (count, from_base) = (up_to(layers.size), up_to(layers.base_size));
        if let Some(base) = &layers.base {
            base.read_exact_at(&mut bytes[..from_base], offset)?;
        }
        bytes[from_base..count].fill(0);
        for (start, written) in &layers.writes {
            let (from, to) = (offset.max(*start), (offset + count as u64).min(start + written.len() as u64));
            if from < to {
                let source = &written[(from - start) as usize..(to - start) as usize];
                bytes[(from - offset) as usize..(to - offset) as usize].copy_from_slice(source);
            }
        }
        Ok(count)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut layers = self.0.lock();
        layers.size = layers.size.max(offset + bytes.len() as u64);
        let written_end =
            layers.writes.iter().map(|(start, written)| start + written.len() as u64).fold(layers.base_size, u64::max);
        if offset < written_end || bytes != vec![0; bytes.len()] {
            layers.writes.push((offset, bytes.to_vec()));
        }
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.lock().size)
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        let mut layers = self.0.lock();
        (layers.size, layers.base_size) = (size, layers.base_size.min(size));
        layers.writes.iter_mut().for_each(|(start, written)| written.truncate(size.saturating_sub(*start) as usize));
        Ok(())
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.set_size(size.max(self.size()?))
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

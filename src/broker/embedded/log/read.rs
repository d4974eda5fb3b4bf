//! Reading bodies: neighbours with one system call, from the page cache without leaving the thread.

use std::{
    io,
    path::Path,
    sync::{Arc, Weak},
};

use bytes::Bytes;

use super::{
    directory::segment_path,
    disk::Disk,
    frame::{BODY_OVERHEAD, SEGMENT_HEADER, SegmentHeader, body_checksum, u32_at},
    segment::Segment,
    shared::Shared,
    types::{Location, LogError},
    volume::Volume,
    wait::yield_once,
};

/// A gap between two bodies up to which reading it along is cheaper than a second call; it covers other records' headers.
const GAP_BYTES: u32 = 2 << 10;
/// Bytes read at once, unless one body is larger. All bodies of a call live as long as the last of them.
const GROUP_BYTES: u32 = 1 << 20;

/// Bodies that are read together: bytes `from` to `to` of a segment.
struct Group {
    first: usize,
    count: usize,
    segment: u32,
    from: u32,
    to: u32,
}

/// Gathers neighbours. Offsets of locations that can't be are refused later.
fn group(locations: &[Location]) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for (index, location) in locations.iter().enumerate() {
        let from = location.offset.saturating_sub(BODY_OVERHEAD as u32);
        let to = location.offset.saturating_add(location.length);
        match groups.last_mut() {
            Some(group)
                if group.segment == location.segment
                    && from >= group.to
                    && from - group.to <= GAP_BYTES
                    && to - group.from <= GROUP_BYTES =>
            {
                group.to = to;
                group.count += 1;
            }
            _ => groups.push(Group { first: index, count: 1, segment: location.segment, from, to }),
        }
    }
    groups
}

impl Disk {
    #[cfg(test)]
    pub async fn read(&self, locations: &[Location]) -> Result<Vec<Bytes>, LogError> {
        self.read_with(locations, |body| body).await
    }

    /// Reads bodies and passes each one, or the reason why it is corrupt, through `convert`.
    pub async fn read_with<T>(
        &self,
        locations: &[Location],
        convert: fn(Result<Bytes, LogError>) -> Result<T, LogError>,
    ) -> Result<Vec<T>, LogError> {
        let mut bodies = Vec::with_capacity(locations.len());
        for group in group(locations) {
            let members = &locations[group.first..group.first + group.count];
            let Some(last) = members.last() else { continue };
            let fetched = match self.readable(*last).await {
                Ok(segment) => Ok((Bytes::from(self.fetch(&segment, &group).await?), segment)),
                Err(error @ LogError::Corrupt(_)) => Err(error),
                Err(error) => return Err(error),
            };
            for location in members {
                let fetched = fetched.as_ref().map_err(LogError::clone);
                bodies.push(convert(fetched.and_then(|(bytes, segment)| checked(segment, bytes, location, group.from)))?);
            }
        }
        Ok(bodies)
    }

    async fn fetch(&self, segment: &Arc<Segment>, group: &Group) -> Result<Vec<u8>, LogError> {
        let mut bytes = vec![0; (group.to - group.from) as usize];
        let filled = segment.file().read_cached_at(&mut bytes, group.from.into());
        if filled == bytes.len() {
            return Ok(bytes);
        }
        let (segment, from) = (segment.clone(), group.from + filled as u32);
        let read = move || segment.read_at(&mut bytes[filled..], from).map(|()| bytes);
        if self.shared().directory.volume.stepped {
            yield_once().await;
            return read();
        }
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => {
                let stopped = |error| LogError::Unavailable(format!("reading the log was interrupted: {error}"));
                runtime.spawn_blocking(read).await.map_err(stopped)?
            }
            Err(_) => read(),
        }
    }
}

/// One body out of what was read from `from` on.
fn checked(segment: &Segment, bytes: &Bytes, location: &Location, from: u32) -> Result<Bytes, LogError> {
    let start = (location.offset - from) as usize;
    let body = bytes.slice(start..start + location.length as usize);
    if u32_at(bytes, start - BODY_OVERHEAD) != body_checksum(segment.stamp, &body) {
        let (file, offset) = (segment.display(), location.offset);
        return Err(LogError::Corrupt(format!("{file} is corrupt at offset {offset}: a message of {} bytes", location.length)));
    }
    Ok(body)
}

impl Disk {
    pub fn restore_end(&self, location: Location, end: &[u8]) -> Result<bool, LogError> {
        let segment = self.shared().segments.read().get(&location.segment).cloned();
        let Some((segment, kept)) = segment.zip(location.length.checked_sub(end.len() as u32)) else { return Ok(false) };
        let mut bytes = vec![0; BODY_OVERHEAD + kept as usize];
        segment.read_at(&mut bytes, location.offset - BODY_OVERHEAD as u32)?;
        bytes.extend_from_slice(end);
        if u32_at(&bytes, 0) != body_checksum(segment.stamp, &bytes[BODY_OVERHEAD..]) {
            return Ok(false);
        }
        let failed = |error| LogError::Unavailable(format!("cannot write {}: {error}", segment.display()));
        segment.overwrite(end, location.offset + kept).map(|()| true).map_err(failed)
    }
}

/// The stamps of an open log's segments, which stay correct if a header is corrupted later. The default has none.
#[derive(Default)]
pub(crate) struct Stamps(pub(super) Weak<Shared>);

impl Stamps {
    pub(super) fn get(&self, segment: u32) -> Option<u64> {
        self.0.upgrade()?.segments.read().get(&segment).map(|segment| segment.stamp)
    }
}

/// Reads one body without an open log, which replay needs.
///
/// # Errors
/// [`LogError::Corrupt`] if it is corrupt or missing, [`LogError::Unavailable`] for an I/O error that may be transient.
pub(crate) fn read_body(volume: &Volume, directory: &Path, stamps: &Stamps, location: Location) -> Result<Bytes, LogError> {
    let (path, offset) = (segment_path(directory, location.segment), location.offset);
    let corrupt = || LogError::Corrupt(format!("{} is corrupt at offset {offset}", path.display()));
    let (mut header, mut bytes) = ([0; SEGMENT_HEADER], vec![0; BODY_OVERHEAD + location.length as usize]);
    let read = volume.fs.open(&path).and_then(|file| {
        file.read_exact_at(&mut header, 0)?;
        file.read_exact_at(&mut bytes, offset.saturating_sub(BODY_OVERHEAD as u32).into())
    });
    read.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof => corrupt(),
        _ if volume.salvage && error.raw_os_error() == Some(libc::EIO) => corrupt(),
        _ => LogError::Unavailable(format!("cannot read {} at offset {offset}: {error}", path.display())),
    })?;
    let stamp = stamps.get(location.segment).or_else(|| Some(SegmentHeader::decode(&header).ok()?.stamp)).ok_or_else(corrupt)?;
    if u32_at(&bytes, 0) != body_checksum(stamp, &bytes[BODY_OVERHEAD..]) {
        return Err(corrupt());
    }
    Ok(Bytes::from(bytes).slice(BODY_OVERHEAD..))
}

//! Start-up: replays the log and prepares its end for appending.
//!
//! An unreadable frame is either a torn write, which is discarded with everything after it, or corruption. It is corruption
//! if its position is known to have been durable: from the checkpoint, from the watermark, or from a later frame.

mod files;
mod salvage;
mod tail;

use std::{collections::BTreeMap, io, sync::Arc};

use self::{files::Found, tail::Tail};
use super::{
    directory::Directory,
    frame::{FIRST_FRAME, FRAME_HEADER, FrameHeader, Payload, VERSION},
    segment::Segment,
    types::{Location, LogError},
    volume::Damage,
    watermark::Watermark,
    window::Window,
};

/// A log after recovery.
pub(super) struct Recovered {
    pub segments: BTreeMap<u32, Arc<Segment>>,
    pub current: Arc<Segment>,
    /// Where the next frame goes.
    pub end: u32,
    pub spare: Option<Arc<Segment>>,
    pub position: u64,
    pub watermark: Watermark,
}

pub(super) type Visit<'a> = dyn FnMut(&[u8], &[Location]) -> Result<(), LogError> + 'a;

/// Opens the segments, passes every record that ends after `after` to `visit`, and discards a torn tail.
pub(super) fn recover(
    directory: &Arc<Directory>,
    segment_bytes: u32,
    after: u64,
    visit: &mut Visit<'_>,
) -> Result<Recovered, LogError> {
    let durable = Watermark::read(directory).map_err(failed(directory))?.max(after);
    let found = files::open_all(directory)?;
    let mut scan = Scan { directory, found, after, durable, at: 0, end: FIRST_FRAME, position: 0, closed: false };
    if scan.found.is_empty() {
        if durable > 0 {
            let what = format!("the directory holds no log segments, but the log reached position {durable}");
            directory.volume.tolerate(Damage::lost(directory.path(), 0, 0, what))?;
        }
        scan.continue_in_new_segment(segment_bytes)?;
    } else if let Some(tail) = scan.replay(visit)? {
        scan.discard(&tail)?;
    } else {
        scan.continue_in_new_segment(segment_bytes)?;
    }
    scan.finish().map_err(failed(directory))
}

fn failed(directory: &Directory) -> impl Fn(io::Error) -> LogError {
    move |error| LogError::Unavailable(format!("log directory {}: {error}", directory.path().display()))
}

fn unsupported(segment: &Segment, format: u32, advice: &str) -> LogError {
    let detail = format!("{} has format {format}, and this release reads formats up to {VERSION}{advice}", segment.display());
    LogError::UnsupportedVersion(detail)
}

struct Scan<'a> {
    directory: &'a Arc<Directory>,
    found: Vec<Found>,
    /// Records up to this position are covered by the checkpoint.
    after: u64,
    /// The highest position known to have been durable.
    durable: u64,
    /// Index of the segment being read.
    at: usize,
    /// Offset and position of the next frame.
    end: u32,
    position: u64,
    /// The log was closed there.
    closed: bool,
}

impl Scan<'_> {
    fn current(&self) -> &Arc<Segment> {
        &self.found[self.at].segment
    }

    /// Reads to the end of the log and returns what follows it, or `None` if the end itself was lost.
    fn replay(&mut self, visit: &mut Visit<'_>) -> Result<Option<Tail>, LogError> {
        let covered = |(index, found): (usize, &Found)| Some((index, found.start.filter(|start| *start <= self.after)?));
        match self.found.iter().enumerate().rev().find_map(covered) {
            Some((index, start)) => self.move_to(index, FIRST_FRAME, start),
            // Only a log that has had records can lack segment 1.
            None if self.current().number > 1 => self.durable = self.durable.max(self.found[0].start.unwrap_or(1)),
            None => {}
        }
        let mut examined = false;
        loop {
            self.read_frames(visit)?;
            if !self.closed && self.found.get(self.at + 1).is_some_and(|next| next.start == Some(self.position)) {
                self.move_to(self.at + 1, FIRST_FRAME, self.position);
                continue;
            }
            if !examined || self.durable <= self.position {
                let tail = self.examine_tail()?;
                if self.durable <= self.position {
                    return Ok(Some(tail));
                }
            }
            (examined, self.closed) = (true, false);
            if !self.cross_corruption(visit)? {
                return Ok(None);
            }
        }
    }

    /// Continues at a frame of this or a later segment, and sets the bounds of the segments in between.
    fn move_to(&mut self, index: usize, offset: u32, position: u64) {
        let mut bound = position - u64::from(offset - FIRST_FRAME);
        self.found[index].segment.set_start(bound);
        for found in self.found[self.at..index].iter().rev() {
            found.segment.set_end(bound);
            if let Some(start) = found.start {
                found.segment.set_start(start);
                bound = start;
            }
        }
        (self.at, self.end, self.position) = (index, offset, position);
    }

    /// Decodes the header of the frame that must come next.
    fn expected_header(&self, bytes: &[u8]) -> Option<FrameHeader> {
        let fits = |header: &FrameHeader| u64::from(self.end) + header.frame_bytes() <= u64::from(self.current().capacity());
        FrameHeader::decode(bytes, self.current().stamp).filter(|header| header.position == self.position && fits(header))
    }

    /// Reads the current segment's frames for as long as they are intact.
    fn read_frames(&mut self, visit: &mut Visit<'_>) -> Result<(), LogError> {
        let segment = self.current().clone();
        let mut window = Window::new(&segment);
        while let Some(header) = self.expected_header(window.get(self.end, FRAME_HEADER)?) {
            if header.format > VERSION {
                return Err(unsupported(&segment, header.format, ""));
            }
            self.durable = self.durable.max(header.durable);
            if header.closing {
                self.closed = true;
                break;
            }
            if self.position + header.frame_bytes() > self.after {
                let offset = self.end + FRAME_HEADER as u32;
                let bytes = window.get(offset, header.length as usize)?;
                if crc32c::crc32c(bytes) != header.payload_checksum {
                    break;
                }
                self.visit_records(&Payload { bytes, segment: segment.number, offset, format: header.format }, visit)?;
            }
            self.pass(&header);
        }
        Ok(())
    }

    /// Visits records of the current segment whose headers are known to be intact.
    fn visit_records(&self, payload: &Payload<'_>, visit: &mut Visit<'_>) -> Result<(), LogError> {
        let start = self.current().position_at(payload.offset);
        if payload.walk(|end, record, bodies| if start + end as u64 > self.after { visit(record, bodies) } else { Ok(()) })? {
            return Ok(());
        }
        self.lose(payload.offset, payload.bytes.len() as u64, "a frame contains an incomplete record")
    }

    fn pass(&mut self, frame: &FrameHeader) {
        self.position += frame.frame_bytes();
        self.end += frame.frame_bytes() as u32;
    }

    fn lose(&self, offset: u32, bytes: u64, what: impl Into<String>) -> Result<(), LogError> {
        self.directory.volume.tolerate(Damage::lost(self.current().path(), offset.into(), bytes, what))
    }

    fn finish(mut self) -> io::Result<Recovered> {
        let watermark = Watermark::open(self.directory);
        self.directory.sync()?;
        self.mark()?;
        watermark.write(self.position);
        let spare = if self.found.len() > self.at + 1 { self.found.pop().map(|found| found.segment) } else { None };
        let current = self.current().clone();
        let segments = self.found.into_iter().map(|found| (found.segment.number, found.segment)).collect();
        Ok(Recovered { segments, current, end: self.end, spare, position: self.position, watermark })
    }
}

//! Opening the segment files, and repairing those with an invalid header or size.

use std::{collections::BTreeMap, sync::Arc};

use super::{failed, unsupported};
use crate::broker::embedded::log::{
    correction::correct_header,
    directory::Directory,
    frame::{ALIGN, FIRST_FRAME, FRAME_HEADER, FrameHeader, HeaderError, SEGMENT_HEADER, SegmentHeader, u64_at},
    segment::Segment,
    types::{LogError, MIN_SEGMENT_BYTES},
    volume::Damage,
    window::Window,
};

/// A segment file.
pub(super) struct Found {
    pub segment: Arc<Segment>,
    /// The position of its first frame, if that has a valid header.
    pub start: Option<u64>,
}

pub(super) fn open_all(directory: &Arc<Directory>) -> Result<Vec<Found>, LogError> {
    let mut found: Vec<Found> = Vec::new();
    for number in directory.segments().map_err(failed(directory))? {
        let previous_start = found.iter().rev().find_map(|found| found.start);
        let segment = open(directory, number, previous_start)?;
        correct_frame_header(directory, &segment, FIRST_FRAME)?;
        let mut first = [0; FRAME_HEADER];
        segment.read_at(&mut first, FIRST_FRAME)?;
        let start = FrameHeader::decode(&first, segment.stamp).map(|header| header.position);
        found.push(Found { segment: Arc::new(segment), start });
    }
    Ok(found)
}

fn open(directory: &Arc<Directory>, number: u32, previous_start: Option<u64>) -> Result<Segment, LogError> {
    let mut segment = Segment::open(directory, number)?;
    let size = segment.capacity();
    let mut bytes = [0; SEGMENT_HEADER];
    segment.read_at(&mut bytes, 0)?;
    let header = match SegmentHeader::decode(&bytes) {
        Ok(header) if header.number == number => header,
        _ => {
            let header = rebuild_header(directory, &segment, bytes, previous_start)?;
            segment.overwrite(&header.encode(), 0).map_err(failed(directory))?;
            header
        }
    };
    segment.stamp = header.stamp;
    segment.set_capacity(header.capacity);
    // A segment has its full size before it gets its name, so no crash explains a short file.
    if size < header.capacity {
        let what = format!("the file is truncated to {size} of its {} bytes", header.capacity);
        directory.volume.tolerate(Damage::lost(segment.path(), size.into(), 0, what))?;
        segment.extend().map_err(failed(directory))?;
    }
    Ok(segment)
}

fn rebuild_header(
    directory: &Directory,
    segment: &Segment,
    mut bytes: [u8; SEGMENT_HEADER],
    previous_start: Option<u64>,
) -> Result<SegmentHeader, LogError> {
    let stored = SegmentHeader::decode(&bytes);
    correct_header(&mut bytes);
    let corrected = SegmentHeader::decode(&bytes).ok().filter(|header| header.number == segment.number);
    let what = match stored {
        Err(HeaderError::Newer(version)) => {
            // If the checksum fits a known version, the version field itself may be what is corrupt.
            let suspect = corrected.is_some() || SegmentHeader::has_corrupt_version(bytes);
            if !(suspect && directory.volume.salvage) {
                let advice = if suspect { ". If no later release wrote it, run `landline repair`" } else { "" };
                return Err(unsupported(segment, version, advice));
            }
            "invalid format number".into()
        }
        Err(HeaderError::Corrupt) => "invalid segment header".into(),
        Ok(other) => format!("it is the header of segment {}", other.number),
    };
    directory.volume.tolerate(Damage::recovered(segment.path(), 0, SEGMENT_HEADER as u64, what))?;
    if let Some(header) = corrected {
        return Ok(header);
    }
    // With a new stamp the segment counts as empty, and whatever should have been in it is reported as lost.
    let stamp = stamp_of_frames(segment, previous_start)?.unwrap_or(segment.stamp);
    Ok(SegmentHeader { number: segment.number, stamp, capacity: segment.capacity().max(MIN_SEGMENT_BYTES) })
}

/// The stamp of the first frames in a segment. Frames from before the file was recycled have positions that are too low.
fn stamp_of_frames(segment: &Segment, previous_start: Option<u64>) -> Result<Option<u64>, LogError> {
    let (mut window, mut from) = (Window::new(segment), FIRST_FRAME);
    let mut spans: BTreeMap<u64, (u32, u32)> = BTreeMap::new();
    while let Some(offset) = window.find_frame(from)? {
        let bytes = window.get(offset, FRAME_HEADER)?;
        if let Some(header) = FrameHeader::decode(bytes, u64_at(bytes, 8))
            && header.position.checked_sub((offset - FIRST_FRAME).into()) > previous_start
        {
            if offset == FIRST_FRAME {
                return Ok(Some(header.stamp));
            }
            spans.entry(header.stamp).or_insert((offset, offset)).1 = offset;
        }
        from = offset + ALIGN as u32;
    }
    // A payload can look like frames, but it lies between real ones.
    Ok(spans.into_iter().max_by_key(|(_, (first, last))| last - first).map(|(stamp, _)| stamp))
}

/// During a repair, undoes a flipped bit in the frame header at `offset`. Returns whether there was one.
pub(super) fn correct_frame_header(directory: &Directory, segment: &Segment, offset: u32) -> Result<bool, LogError> {
    if !directory.volume.salvage {
        return Ok(false);
    }
    let mut bytes = [0; FRAME_HEADER];
    segment.read_at(&mut bytes, offset)?;
    let is_valid = |bytes: &[u8]| FrameHeader::decode(bytes, segment.stamp).is_some();
    let corrected = !is_valid(&bytes) && correct_header(&mut bytes) && is_valid(&bytes);
    if corrected {
        directory.volume.report(Damage::recovered(
            segment.path(),
            offset.into(),
            FRAME_HEADER as u64,
            "flipped bit in a frame header",
        ));
        segment.overwrite(&bytes, offset).map_err(failed(directory))?;
    }
    Ok(corrected)
}

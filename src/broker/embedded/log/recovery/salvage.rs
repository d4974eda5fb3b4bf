//! Getting past corruption in the durable part of the log.
//!
//! A server starts if only message bodies, or only records that the checkpoint covers, are affected. Everything else needs a
//! repair, which replays each record that still matches its own checksum.

use super::{Scan, Visit, failed, files};
use crate::broker::embedded::log::{
    correction::flipped_bit,
    frame::{ALIGN, FIRST_FRAME, FRAME_HEADER, FrameHeader, Payload, VERSION, intact_ranges},
    types::LogError,
    volume::Damage,
    window::Window,
};

const UNREADABLE: &str = "unreadable log records (publishes, acks or resource changes)";

impl Scan<'_> {
    /// Moves past the corrupt frame at the current offset, or corrects it. Returns false if no durable frame follows.
    pub(super) fn cross_corruption(&mut self, visit: &mut Visit<'_>) -> Result<bool, LogError> {
        let segment = self.current().clone();
        let mut window = Window::new(&segment);
        if let Some(header) = self.expected_header(window.get(self.end, FRAME_HEADER)?).filter(|header| !header.closing) {
            let payload = window.get(self.end + FRAME_HEADER as u32, header.length as usize)?;
            self.salvage_frame(&header, payload, visit)?;
            self.pass(&header);
            return Ok(true);
        }
        if files::correct_frame_header(self.directory, &segment, self.end)? {
            return Ok(true);
        }
        let Some((index, offset, position)) = self.next_durable_frame()? else {
            let what = format!("the log ends at position {}, but it reached {}", self.position, self.durable);
            self.lose(self.end, self.durable - self.position, what)?;
            self.salvage_until(self.durable, visit)?;
            return Ok(false);
        };
        let start = position - u64::from(offset - FIRST_FRAME);
        if start > self.position || index > self.at {
            if start > self.position.max(self.after) {
                self.report_missing_before(index, start)?;
                if index > self.at {
                    self.salvage_until(start, visit)?;
                }
            }
            self.move_to(index, FIRST_FRAME, start);
        }
        if position > self.position.max(self.after) {
            let damage = Damage::recovered(self.current().path(), self.end.into(), FRAME_HEADER as u64, "invalid frame header");
            self.directory.volume.tolerate(damage)?;
            self.salvage_until(position, visit)?;
        }
        self.move_to(index, offset, position);
        Ok(true)
    }

    /// The segment index, offset and position of the next frame that no torn write precedes.
    fn next_durable_frame(&self) -> Result<Option<(usize, u32, u64)>, LogError> {
        for (index, found) in self.found.iter().enumerate().skip(self.at) {
            let mut window = Window::new(&found.segment);
            let mut from = if index == self.at { self.end } else { FIRST_FRAME };
            while let Some((offset, header)) = window.next_frame(from)? {
                // A misdirected write can leave a valid frame in the wrong place.
                let in_place = header.position.checked_sub((offset - FIRST_FRAME).into());
                let in_place = in_place.is_some_and(|start| found.start.is_none_or(|known| known == start));
                if in_place && header.position > self.position {
                    return Ok((header.position <= self.durable).then_some((index, offset, header.position)));
                }
                from = offset + ALIGN as u32;
            }
        }
        Ok(None)
    }

    /// Reports the part of the log between the current position and the `start` of a segment.
    fn report_missing_before(&self, index: usize, start: u64) -> Result<(), LogError> {
        let (next, bytes) = (&self.found[index].segment, start - self.position);
        if index > self.at && (next.number - self.current().number) as usize == index - self.at {
            return self.lose(self.end, bytes, format!("{bytes} bytes of the log have no valid frame header"));
        }
        let what = format!("log segments before this one are missing ({bytes} bytes of the log)");
        self.directory.volume.tolerate(Damage::lost(next.path(), 0, 0, what))
    }

    /// Replays the intact records of the current segment between an invalid frame header and `position`.
    fn salvage_until(&self, position: u64, visit: &mut Visit<'_>) -> Result<(), LogError> {
        let offset = self.end + FRAME_HEADER as u32;
        let length = (position - self.position).saturating_sub(FRAME_HEADER as u64);
        self.salvage_records(Window::new(self.current()).get(offset, length as usize)?, offset, visit)
    }

    fn salvage_records(&self, bytes: &[u8], offset: u32, visit: &mut Visit<'_>) -> Result<(), LogError> {
        let segment = self.current();
        let mut done = 0;
        for range in intact_ranges(bytes, segment.stamp).chain(std::iter::once(bytes.len()..bytes.len())) {
            let start = offset + range.start as u32;
            if range.start > done && segment.position_at(start) > self.after {
                self.lose(offset + done as u32, (range.start - done) as u64, UNREADABLE)?;
            }
            done = range.end;
            self.visit_records(
                &Payload { bytes: &bytes[range], segment: segment.number, offset: start, format: VERSION },
                visit,
            )?;
        }
        Ok(())
    }

    /// Replays a frame whose payload does not match its checksum. Corrupt bodies are detected when they are read.
    fn salvage_frame(&self, header: &FrameHeader, bytes: &[u8], visit: &mut Visit<'_>) -> Result<(), LogError> {
        let (segment, offset) = (self.current(), self.end + FRAME_HEADER as u32);
        if self.directory.volume.salvage
            && let Some(bit) = flipped_bit(bytes, header.payload_checksum)
        {
            let (mut corrected, at) = (bytes.to_vec(), offset + (bit / 8) as u32);
            corrected[bit / 8] ^= 1 << (bit % 8);
            let payload = Payload { bytes: &corrected, segment: segment.number, offset, format: header.format };
            let intact: usize = intact_ranges(&corrected, segment.stamp).map(|range| range.len()).sum();
            if header.format == 1 || intact == corrected.len() {
                if !payload.has_body_at(at) {
                    self.directory.volume.report(Damage::recovered(segment.path(), at.into(), 1, "flipped bit in a log record"));
                    segment.overwrite(&[corrected[bit / 8]], at).map_err(failed(self.directory))?;
                }
                return self.visit_records(&payload, visit);
            }
        }
        // Records of format 1 have no checksum of their own, so none of them passes.
        self.salvage_records(bytes, offset, visit)
    }
}

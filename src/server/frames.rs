//! Finds the HTTP/2 frame boundaries in a client's bytes, however the reads split them.

pub(super) const PREFACE_BYTES: usize = 24;
pub(super) const FRAME_HEADER_BYTES: usize = 9;
pub(super) const HEADERS: u8 = 1;

/// The position in a connection, from the preface on.
pub(super) struct FrameCursor {
    /// The header of the current frame.
    pub(super) header: [u8; FRAME_HEADER_BYTES],
    header_bytes: usize,
    payload_left: usize,
}

/// Consecutive bytes of one frame.
pub(super) enum Part<'a> {
    /// The bytes that complete the header.
    Header(&'a mut [u8]),
    Payload {
        bytes: &'a mut [u8],
        is_last: bool,
    },
}

impl Default for FrameCursor {
    fn default() -> Self {
        // The preface is treated as the payload of a DATA frame.
        Self { header: [0; FRAME_HEADER_BYTES], header_bytes: 0, payload_left: PREFACE_BYTES }
    }
}

impl FrameCursor {
    /// Takes the next part from the start of `input`. Returns `None` when it needs more input.
    pub(super) fn advance<'a>(&mut self, input: &mut &'a mut [u8]) -> Option<Part<'a>> {
        if input.is_empty() {
            return None;
        }

        let wanted = if self.payload_left > 0 { self.payload_left } else { FRAME_HEADER_BYTES - self.header_bytes };
        let count = wanted.min(input.len());
        let (bytes, rest) = std::mem::take(input).split_at_mut(count);
        *input = rest;

        if self.payload_left > 0 {
            self.payload_left -= count;
            return Some(Part::Payload { bytes, is_last: count == wanted });
        }

        self.header[self.header_bytes..][..count].copy_from_slice(bytes);
        if count < wanted {
            self.header_bytes += count;
            return None;
        }

        let [a, b, c, ..] = self.header;
        self.payload_left = u32::from_be_bytes([0, a, b, c]) as usize;
        self.header_bytes = 0;
        Some(Part::Header(bytes))
    }

    /// How much of an incomplete header has arrived, or zero outside a header.
    pub(super) fn partial_header_bytes(&self) -> usize {
        self.header_bytes
    }
}

//! Keeps a request that crosses the final GOAWAY from failing its whole connection.
//!
//! In a graceful shutdown, h2 sends a PING and ignores the streams that start after its reply. However, it treats a WINDOW_UPDATE
//! for such a stream as a connection error. gRPC's C core can write a queued request, with a WINDOW_UPDATE, right after that reply.
//! This filter gives those frames an unknown type, which h2 discards. The client resends the request on a new connection.

use std::{
    io,
    task::{Poll, ready},
};

use tokio::io::ReadBuf;

use super::authority::{FRAME_HEADER_BYTES, HEADERS, PREFACE_BYTES};

const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const UNKNOWN: u8 = 0xff;
const ACK: u8 = 1;
const TYPE_OFFSET: usize = 3;
/// The payload of h2's shutdown PING. `test_goaway.py` fails if h2 changes it.
const SHUTDOWN_PING: u64 = 0x0b7b_a2f0_8b9b_fe54;

/// Follows the frames that an HTTP/2 client sends, from the preface on.
#[derive(Default)]
pub(super) struct LateStreamFilter {
    header: [u8; FRAME_HEADER_BYTES],
    header_bytes: usize,
    /// Bytes at the end of a complete `header` that the reader has not received.
    undelivered: usize,
    payload_left: usize,
    ping_payload: u64,
    /// The client has replied to the shutdown PING.
    is_closing: bool,
    /// The last stream that started before that reply.
    last_stream: u32,
}

impl LateStreamFilter {
    pub(super) fn new() -> Self {
        // The preface is skipped like the payload of a DATA frame.
        Self { payload_left: PREFACE_BYTES, ..Self::default() }
    }

    /// Appends the next bytes of `read` to `into`.
    ///
    /// A frame's type precedes its stream ID, so a closing connection withholds a partial header until the rest arrives.
    pub(super) fn poll_read(
        &mut self,
        into: &mut ReadBuf<'_>,
        mut read: impl FnMut(&mut ReadBuf<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        if self.withheld() == 0 && self.undelivered == 0 {
            let start = into.filled().len();
            ready!(read(into))?;
            self.scan(&mut into.filled_mut()[start..]);

            into.set_filled(into.filled().len() - self.withheld());
            if into.filled().len() > start {
                return Poll::Ready(Ok(()));
            }
        }

        while self.withheld() > 0 {
            let mut rest = ReadBuf::new(&mut self.header[self.header_bytes..]);
            ready!(read(&mut rest))?;
            if rest.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }

            self.header_bytes += rest.filled().len();
            if self.header_bytes == FRAME_HEADER_BYTES {
                self.start_frame();
                self.undelivered = FRAME_HEADER_BYTES;
            }
        }

        let count = self.undelivered.min(into.remaining());
        into.put_slice(&self.header[FRAME_HEADER_BYTES - self.undelivered..][..count]);
        self.undelivered -= count;
        Poll::Ready(Ok(()))
    }

    fn withheld(&self) -> usize {
        if self.is_closing { self.header_bytes } else { 0 }
    }

    fn scan(&mut self, mut bytes: &mut [u8]) {
        while !bytes.is_empty() {
            let part;
            if self.payload_left > 0 {
                (part, bytes) = bytes.split_at_mut(self.payload_left.min(bytes.len()));
                self.scan_payload(part);
                continue;
            }

            (part, bytes) = bytes.split_at_mut((FRAME_HEADER_BYTES - self.header_bytes).min(bytes.len()));
            let range = self.header_bytes..self.header_bytes + part.len();
            self.header[range.clone()].copy_from_slice(part);
            self.header_bytes = range.end;

            if self.header_bytes == FRAME_HEADER_BYTES {
                self.start_frame();
                part.copy_from_slice(&self.header[range]);
            }
        }
    }

    fn scan_payload(&mut self, part: &[u8]) {
        self.payload_left -= part.len();

        if let [0, 0, 8, PING, ACK, ..] = self.header {
            self.ping_payload = part.iter().fold(self.ping_payload, |payload, byte| (payload << 8) | u64::from(*byte));
            self.is_closing |= self.payload_left == 0 && self.ping_payload == SHUTDOWN_PING;
        }
    }

    /// Interprets the complete `header`, and changes its type if h2 must discard the frame.
    fn start_frame(&mut self) {
        let [a, b, c, kind, _, stream @ ..] = self.header;
        let stream = u32::from_be_bytes(stream) & 0x7fff_ffff;
        self.payload_left = u32::from_be_bytes([0, a, b, c]) as usize;
        self.header_bytes = 0;

        match kind {
            HEADERS if !self.is_closing => self.last_stream = self.last_stream.max(stream),
            WINDOW_UPDATE if self.is_closing && stream > self.last_stream => self.header[TYPE_OFFSET] = UNKNOWN,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    /// A client's bytes, in which the late stream's window update has the type `late_kind`.
    fn connection(late_kind: u8) -> Vec<u8> {
        let reply = frame(PING, ACK, 0, &SHUTDOWN_PING.to_be_bytes());
        let update = |kind, stream| frame(kind, 0, stream, &[0, 0, 0, 5]);
        [
            vec![b'P'; PREFACE_BYTES],
            frame(HEADERS, 4, 1, b"first"),
            frame(0, 0, 1, &reply),
            frame(PING, ACK, 0, b"any ping"),
            frame(HEADERS, 4, 3, b"second"),
            reply,
            frame(HEADERS, 4, 5, b"late"),
            update(late_kind, 5),
            frame(0, 0, 3, &update(WINDOW_UPDATE, 5)),
            update(WINDOW_UPDATE, 3),
            update(WINDOW_UPDATE, 0),
            frame(0, 1, 3, &[]),
        ]
        .concat()
    }

    /// Reads to the end from a socket that is pending before each packet.
    fn filtered(mut sent: &[u8], packet_bytes: usize, buffer_bytes: usize) -> Vec<u8> {
        let mut is_pending = false;
        let mut socket = |into: &mut ReadBuf<'_>| {
            is_pending = !is_pending;
            if is_pending {
                return Poll::Pending;
            }

            let count = sent.len().min(packet_bytes).min(into.remaining());
            into.put_slice(&sent[..count]);
            sent = &sent[count..];
            Poll::Ready(Ok(()))
        };

        let mut filter = LateStreamFilter::new();
        let mut buffer = vec![0; buffer_bytes];
        let mut received = Vec::new();
        loop {
            let mut into = ReadBuf::new(&mut buffer);
            match filter.poll_read(&mut into, &mut socket).map(Result::unwrap) {
                Poll::Pending => assert!(into.filled().is_empty()),
                Poll::Ready(()) if into.filled().is_empty() => return received,
                Poll::Ready(()) => received.extend_from_slice(into.filled()),
            }
        }
    }

    #[test]
    fn only_a_late_window_update_changes_however_the_reads_are_split() {
        // The connection ends within a frame header.
        let sent = [connection(WINDOW_UPDATE), vec![0; 4]].concat();

        for packet in 1..=sent.len() {
            for buffer in [1, 4, 9, 10, 1024] {
                assert_eq!(filtered(&sent, packet, buffer), connection(UNKNOWN), "packets of {packet}, reads of {buffer}");
            }
        }
    }
}

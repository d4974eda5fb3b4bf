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

use super::frames::{FRAME_HEADER_BYTES, FrameCursor, HEADERS, Part};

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
    cursor: FrameCursor,
    /// Bytes at the end of a complete header that the reader has not received.
    undelivered: usize,
    ping_payload: u64,
    /// The client has replied to the shutdown PING.
    is_closing: bool,
    /// The last stream that started before that reply.
    last_stream: u32,
}

impl LateStreamFilter {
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
            let mut buffer = [0; FRAME_HEADER_BYTES];
            let mut rest = ReadBuf::new(&mut buffer[self.withheld()..]);
            ready!(read(&mut rest))?;
            if rest.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }

            self.scan(rest.filled_mut());
            if self.withheld() == 0 {
                self.undelivered = FRAME_HEADER_BYTES;
            }
        }

        let count = self.undelivered.min(into.remaining());
        into.put_slice(&self.cursor.header[FRAME_HEADER_BYTES - self.undelivered..][..count]);
        self.undelivered -= count;
        Poll::Ready(Ok(()))
    }

    fn withheld(&self) -> usize {
        if self.is_closing { self.cursor.partial_header_bytes() } else { 0 }
    }

    fn scan(&mut self, mut bytes: &mut [u8]) {
        while let Some(part) = self.cursor.advance(&mut bytes) {
            match part {
                Part::Header(end) => {
                    self.start_frame();
                    end.copy_from_slice(&self.cursor.header[FRAME_HEADER_BYTES - end.len()..]);
                }
                Part::Payload { bytes, is_last } => self.scan_payload(bytes, is_last),
            }
        }
    }

    fn scan_payload(&mut self, part: &[u8], is_last: bool) {
        if let [0, 0, 8, PING, ACK, ..] = self.cursor.header {
            self.ping_payload = part.iter().fold(self.ping_payload, |payload, byte| (payload << 8) | u64::from(*byte));
            self.is_closing |= is_last && self.ping_payload == SHUTDOWN_PING;
        }
    }

    /// Interprets the complete header, and changes its type if h2 must discard the frame.
    fn start_frame(&mut self) {
        let [_, _, _, kind, _, stream @ ..] = self.cursor.header;
        let stream = u32::from_be_bytes(stream) & 0x7fff_ffff;

        match kind {
            HEADERS if !self.is_closing => self.last_stream = self.last_stream.max(stream),
            WINDOW_UPDATE if self.is_closing && stream > self.last_stream => self.cursor.header[TYPE_OFFSET] = UNKNOWN,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::frames::PREFACE_BYTES, *};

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

        let mut filter = LateStreamFilter::default();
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

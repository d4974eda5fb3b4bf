//! The framing of an archive; see `docs/contributing/storage-formats.md`. It can be verified without decompressing anything.

use std::io::{self, Read};

use bytes::{BufMut, Bytes};

use super::{Error, Summary};

const MAGIC: &[u8; 12] = b"\x89LLBACKUP\r\n\x1a";
pub(super) const FORMAT: u32 = 1;
/// The limit for a frame's payload, both before and after decompression.
pub(super) const MAX_PAYLOAD_BYTES: usize = 64 << 20;

const ITEM: u32 = 1;
const END: u32 = 2;
const ABORT: u32 = 3;

/// Produces the bytes of an archive. Each checksum covers all data before it, so frames cannot be dropped or reordered.
#[derive(Default)]
pub(super) struct Writer {
    checksum: u32,
}

impl Writer {
    fn checked(&mut self, parts: &[&[u8]]) -> Bytes {
        let mut out = Vec::with_capacity(parts.iter().map(|part| part.len() + 4).sum());
        for part in parts {
            self.checksum = crc32c::crc32c_append(self.checksum, part);
            out.put_slice(part);
            out.put_u32_le(self.checksum);
        }
        out.into()
    }

    fn frame(&mut self, kind: u32, payload: &[u8]) -> Bytes {
        self.checked(&[[kind, payload.len() as u32].map(u32::to_le_bytes).as_flattened(), payload])
    }

    pub fn header(&mut self) -> Bytes {
        self.checked(&[&[&MAGIC[..], &FORMAT.to_le_bytes()].concat()])
    }

    pub fn item(&mut self, payload: &[u8]) -> Bytes {
        self.frame(ITEM, payload)
    }

    pub fn end(&mut self, summary: &Summary) -> io::Result<Bytes> {
        Ok(self.frame(END, &serde_json::to_vec(summary)?))
    }

    /// Tells the reader why the archive has no end.
    pub fn abort(&mut self, error: &Error) -> Bytes {
        self.frame(ABORT, error.to_string().as_bytes())
    }
}

pub(super) enum Frame<T> {
    Item(T),
    End(Summary),
}

pub(crate) struct Reader<R> {
    input: R,
    offset: u64,
    checksum: u32,
}

impl<R: Read> Reader<R> {
    /// Reads the header.
    pub fn new(input: R) -> Result<Self, Error> {
        let mut reader = Self { input, offset: 0, checksum: 0 };
        if !MAGIC.starts_with(&reader.up_to(MAGIC.len())?) {
            return Err(Error::NotAnArchive);
        }
        reader.checksum = crc32c::crc32c(MAGIC);
        match reader.numbers()? {
            [FORMAT] => Ok(reader),
            [0] => Err(Error::NotAnArchive),
            [format] => Err(Error::Newer(format)),
        }
    }

    fn up_to(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length);
        self.offset += self.input.by_ref().take(length as u64).read_to_end(&mut bytes)? as u64;
        Ok(bytes)
    }

    /// Reads `length` bytes and their checksum.
    fn checked(&mut self, length: usize) -> Result<Vec<u8>, Error> {
        let (start, mut bytes) = (self.offset, self.up_to(length + 4)?);
        if bytes.len() < length + 4 {
            return Err(Error::Truncated(self.offset));
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes[..length]);
        if bytes.split_off(length) != self.checksum.to_le_bytes() {
            return Err(Error::Corrupt(format!("checksum mismatch between bytes {start} and {}", self.offset)));
        }
        Ok(bytes)
    }

    fn numbers<const N: usize>(&mut self) -> Result<[u32; N], Error> {
        let bytes = self.checked(4 * N)?;
        Ok(std::array::from_fn(|at| u32::from_le_bytes(bytes.as_chunks().0[at])))
    }

    pub(super) fn frame(&mut self) -> Result<Frame<Vec<u8>>, Error> {
        let [kind, length] = self.numbers()?;
        if length as usize > MAX_PAYLOAD_BYTES {
            return Err(Error::Corrupt(format!("a frame has {length} bytes, and the limit is {MAX_PAYLOAD_BYTES}")));
        }
        let payload = self.checked(length as usize)?;
        match kind {
            ITEM => Ok(Frame::Item(payload)),
            END if !self.up_to(1)?.is_empty() => Err(Error::Corrupt(format!("data follows its end at byte {}", self.offset - 1))),
            END => serde_json::from_slice(&payload).map(Frame::End).map_err(|error| Error::Corrupt(error.to_string())),
            ABORT => Err(Error::Aborted(String::from_utf8_lossy(&payload).replace(char::is_control, " "))),
            _ => Err(Error::Corrupt(format!("unknown frame type {kind}"))),
        }
    }

    /// Reads to the end and checks every checksum.
    pub fn verify(mut self) -> Result<Summary, Error> {
        loop {
            if let Frame::End(summary) = self.frame()? {
                return Ok(summary);
            }
        }
    }
}

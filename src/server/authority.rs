//! Accepts an `:authority` that lists several addresses.
//!
//! For the target `ipv4:10.0.0.1:8085,10.0.0.2:8085`, clients built on gRPC's C core (Python, Ruby, PHP, C++) send the whole
//! list as the authority. That is not a valid URI authority, and h2 resets the stream before the request reaches the server.
//! Landline does not use the authority, so it is overwritten as it is read: the first comma becomes `@` and the rest `x`.
//! The length stays the same, which keeps frame sizes and both sides' HPACK tables in step.
//!
//! These clients do not use Huffman coding for it, or padding. Only a connection whose first request needs the repair is
//! inspected any further.

use super::frames::{FrameCursor, HEADERS, Part};

const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;
const PADDED_OR_PRIORITY: u8 = 0x28;
const NAME: &[u8] = b":authority";
/// Its index in HPACK's static table.
const NAME_INDEX: usize = 1;

/// Follows the frames that an HTTP/2 client sends, from the preface on.
#[derive(Default)]
pub struct AuthorityRepair {
    cursor: FrameCursor,
    state: Hpack,
    repaired: bool,
}

/// The position in a header block (RFC 7541).
#[derive(Clone, Copy, Default)]
enum Hpack {
    #[default]
    Field,
    /// Within an integer that did not fit its prefix.
    Integer {
        of: Integer,
        value: usize,
        shift: u32,
    },
    /// Before the length of a string.
    Length(Text),
    Text {
        of: Text,
        left: usize,
    },
}

#[derive(Clone, Copy)]
enum Integer {
    /// An indexed field or a table size.
    Alone,
    NameIndex,
    Length(Text),
}

#[derive(Clone, Copy, PartialEq)]
enum Text {
    /// A name that matches `:authority` so far.
    AuthorityName,
    OtherName,
    FirstAddress,
    LaterAddresses,
    OtherValue,
}

impl AuthorityRepair {
    /// Repairs the next bytes of the connection in place. Returns false when the remaining ones need no inspection.
    pub fn apply(&mut self, mut bytes: &mut [u8]) -> bool {
        while let Some(part) = self.cursor.advance(&mut bytes) {
            let Part::Payload { bytes: payload, is_last } = part else { continue };

            if let [_, _, _, HEADERS | CONTINUATION, flags, ..] = self.cursor.header {
                if flags & PADDED_OR_PRIORITY != 0 {
                    return false;
                }
                for byte in payload {
                    self.state = self.step(byte);
                }
                if is_last && flags & END_HEADERS != 0 && !self.repaired {
                    return false;
                }
            }
        }
        true
    }

    fn step(&mut self, byte: &mut u8) -> Hpack {
        let high_bit = *byte >= 0x80;
        match self.state {
            Hpack::Field => match *byte {
                0x80.. => prefix(Integer::Alone, *byte, 0x7f),
                0x40.. => prefix(Integer::NameIndex, *byte, 0x3f),
                0x20.. => prefix(Integer::Alone, *byte, 0x1f),
                _ => prefix(Integer::NameIndex, *byte, 0x0f),
            },
            Hpack::Integer { of, value, shift } => {
                let value = value.saturating_add(usize::from(*byte & 0x7f).checked_shl(shift).unwrap_or_default());
                if high_bit { Hpack::Integer { of, value, shift: shift.saturating_add(7) } } else { after_integer(of, value) }
            }
            Hpack::Length(of) => {
                let of = match of {
                    Text::AuthorityName if usize::from(*byte) != NAME.len() => Text::OtherName,
                    Text::FirstAddress if high_bit => Text::OtherValue,
                    of => of,
                };
                prefix(Integer::Length(of), *byte, 0x7f)
            }
            Hpack::Text { mut of, left } => {
                match of {
                    Text::AuthorityName if *byte != NAME[NAME.len() - left] => of = Text::OtherName,
                    Text::FirstAddress if *byte == b',' && left > 1 => {
                        (*byte, of, self.repaired) = (b'@', Text::LaterAddresses, true);
                    }
                    Text::LaterAddresses => *byte = b'x',
                    _ => {}
                }
                text(of, left - 1)
            }
        }
    }
}

fn prefix(of: Integer, byte: u8, mask: u8) -> Hpack {
    let value = usize::from(byte & mask);
    if byte & mask == mask { Hpack::Integer { of, value, shift: 0 } } else { after_integer(of, value) }
}

fn after_integer(of: Integer, value: usize) -> Hpack {
    match (of, value) {
        (Integer::Alone, _) => Hpack::Field,
        (Integer::NameIndex, 0) => Hpack::Length(Text::AuthorityName),
        (Integer::NameIndex, NAME_INDEX) => Hpack::Length(Text::FirstAddress),
        (Integer::NameIndex, _) => Hpack::Length(Text::OtherValue),
        (Integer::Length(of), length) => text(of, length),
    }
}

fn text(of: Text, left: usize) -> Hpack {
    match (of, left) {
        (_, 1..) => Hpack::Text { of, left },
        (Text::AuthorityName, _) => Hpack::Length(Text::FirstAddress),
        (Text::OtherName, _) => Hpack::Length(Text::OtherValue),
        _ => Hpack::Field,
    }
}

#[cfg(test)]
mod tests {
    use super::{super::frames::PREFACE_BYTES, *};

    /// Two requests with that authority, among other headers and data that look like one.
    fn connection(authority: &str) -> Vec<u8> {
        let frame = |kind, flags, payload: &[u8]| {
            [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
        };
        let decoy = b"\x40\x0a:authority\x03a,b".repeat(10);
        let value = [&[authority.len() as u8], authority.as_bytes()].concat();
        let block = [b"\x3f\xe1\x1f\x83\x00\x0a:authorize\x7f\x21", &decoy[..], b"\x40\x0a:authority", &value].concat();
        let (first, second) = block.split_at(block.len() - 4);
        let indexed_name = frame(HEADERS, END_HEADERS, &[&[0x01], &value[..]].concat());
        let request = [frame(HEADERS, 0, first), frame(CONTINUATION, END_HEADERS, second), frame(0, 0, &decoy)].concat();
        [vec![b'P'; PREFACE_BYTES], frame(4, 0, &[]), request, indexed_name].concat()
    }

    #[test]
    fn only_a_list_of_addresses_is_overwritten_however_the_reads_are_split() {
        for (sent, read) in [("a:1,b:2,c:3", "a:1@xxxxxxx"), ("[::1]:1,[::2]:1", "[::1]:1@xxxxxxx"), ("host:1", "host:1")] {
            assert!(read.parse::<http::uri::Authority>().is_ok());
            for size in 1..500 {
                let (mut bytes, mut repair) = (connection(sent), AuthorityRepair::default());
                let inspected = bytes.chunks_mut(size).all(|chunk| repair.apply(chunk));
                assert_eq!((bytes, inspected), (connection(read), sent != read), "{sent} in reads of {size}");
            }
        }
    }
}

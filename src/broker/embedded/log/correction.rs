//! Correction of a single flipped bit from a CRC32C.
//!
//! Below 256 MiB every single-bit error changes the checksum in its own way, and no two-bit error looks like one. Arbitrary
//! corruption of `n` bits of data is mistaken for a single-bit error with probability `n / 2^32`. Correction is therefore left
//! to `landline repair`, and is never applied to message payloads.

/// CRC32C's polynomial, bit-reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const MAX_BYTES: usize = 255 << 20;

/// The index of the bit whose inversion gives `bytes` the checksum `expected`.
pub(super) fn flipped_bit(bytes: &[u8], expected: u32) -> Option<usize> {
    if bytes.len() > MAX_BYTES {
        return None;
    }
    let syndrome = crc32c::crc32c(bytes) ^ expected;
    let mut effect = 1u32;
    (0..bytes.len() * 8).rev().find(|_| {
        effect = (effect >> 1) ^ ((effect & 1) * POLYNOMIAL);
        effect == syndrome
    })
}

/// Undoes one flipped bit in `bytes`. Returns whether they are now correct, which includes a flip in `expected` itself.
pub(crate) fn correct_bit(bytes: &mut [u8], expected: u32) -> bool {
    (crc32c::crc32c(bytes) ^ expected).count_ones() <= 1
        || flipped_bit(bytes, expected).map(|bit| bytes[bit / 8] ^= 1 << (bit % 8)).is_some()
}

/// The same for a header that ends with its checksum.
pub(super) fn correct_header(header: &mut [u8]) -> bool {
    let Some((bytes, checksum)) = header.split_last_chunk_mut::<4>() else { return false };
    let correct = correct_bit(bytes, u32::from_le_bytes(*checksum));
    if correct {
        *checksum = crc32c::crc32c(bytes).to_le_bytes();
    }
    correct
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_single_flip_is_corrected_and_no_double_flip_is() {
        let mut good = b"a short header".to_vec();
        good.extend(crc32c::crc32c(&good).to_le_bytes());
        for first in 0..good.len() * 8 {
            let mut once = good.clone();
            once[first / 8] ^= 1 << (first % 8);
            for second in 0..first {
                let mut twice = once.clone();
                twice[second / 8] ^= 1 << (second % 8);
                assert!(!correct_header(&mut twice), "bits {first} and {second}");
            }
            assert!(correct_header(&mut once));
            assert_eq!(once, good);
        }
    }
}

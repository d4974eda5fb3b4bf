//! What a repair recovers from a corrupt log.

use super::*;
use crate::broker::embedded::log::{Damage, frame::FIRST_FRAME};

/// Writes frames of three numbered records each and stops without closing. Returns the log's end position.
fn write_frames(directory: &Path, frames: u8, body_bytes: usize) -> u64 {
    let log = open_stepped(directory);
    for frame in 0..frames {
        for n in frame * 3..frame * 3 + 3 {
            log.step_pool();
            append(&log, AppendKind::Data, &[n], &[&vec![n; body_bytes]]).unwrap();
        }
        log.block_on(log.durable(log.position())).unwrap();
    }
    log.position()
}

/// Returns the records that are still readable, and the findings. Checks that the log works afterwards.
fn salvage(directory: &Path) -> (Vec<u8>, Vec<Damage>) {
    let mut volume = Volume::stepped(Arc::new(Os));
    volume.salvage = true;
    let mut records = Vec::new();
    let log = Log::open_on(&volume, options(directory), None, |header, bodies| {
        records.push((header[0], bodies[0]));
        Ok(())
    })
    .unwrap();
    let mut readable = Vec::new();
    for (n, location) in records {
        match &log.block_on(log.read_each(&[location])).unwrap()[0] {
            Some(body) => {
                assert!(body.iter().all(|byte| *byte == n));
                readable.push(n);
            }
            None => log.report_lost(location, "p/t"),
        }
    }
    let checkpoint = log.position();
    log.step_pool();
    put(&log, b"next");
    drop(log);
    assert_eq!(open_after(options(directory), checkpoint).unwrap().1, [record(b"next")]);
    (readable, volume.findings())
}

fn edit(directory: &Path, segment: u32, change: impl FnOnce(&mut Vec<u8>)) -> tempfile::TempDir {
    let edited = copy(directory);
    let mut bytes = fs::read(segment_file(directory, segment)).unwrap();
    change(&mut bytes);
    fs::write(segment_file(edited.path(), segment), bytes).unwrap();
    edited
}

#[test]
fn a_corrupt_byte_costs_at_most_its_record_and_a_flipped_bit_at_most_its_message() {
    let directory = tempfile::tempdir().unwrap();
    let end = write_frames(directory.path(), 2, 3) as usize;
    let mut lost_to_bits = 0;
    for offset in (0..32).chain(FIRST_FRAME as usize..FIRST_FRAME as usize + end) {
        for mask in [1 << (offset % 8), 0x55] {
            let corrupt = edit(directory.path(), 1, |bytes| bytes[offset] ^= mask);
            let (readable, findings) = salvage(corrupt.path());
            assert!(readable.len() >= 5 && readable.is_sorted() && !findings.is_empty(), "{offset}: {readable:?} {findings:?}");
            assert!(readable.len() == 6 || findings.iter().any(|finding| finding.lost), "{offset}: {findings:?}");
            lost_to_bits += usize::from(mask != 0x55 && readable.len() < 6);
        }
    }
    assert_eq!(lost_to_bits, 6 * 3, "one for each byte of a body");
}

#[test]
fn a_destroyed_segment_needs_a_repair_and_costs_only_its_own_records() {
    let directory = tempfile::tempdir().unwrap();
    // Six records fit in a segment.
    write_frames(directory.path(), 6, 10_000);
    for segment in 1..=3u8 {
        let with = |change: fn(&mut Vec<u8>)| edit(directory.path(), segment.into(), change);
        let deleted = with(|_| {});
        fs::remove_file(segment_file(deleted.path(), segment.into())).unwrap();
        let cases = [
            (deleted, 0..6),
            (with(Vec::clear), 0..6),
            (with(|bytes| bytes.fill(0xa5)), 0..6),
            (with(|bytes| bytes.truncate(30_000)), 2..6),
            (with(|bytes| bytes[30_000..].fill(0)), 2..6),
            (with(|bytes| bytes[..8192].fill(0)), 0..1),
        ];
        for (case, (corrupt, lost)) in cases.into_iter().enumerate() {
            let text = damage(open_after(options(corrupt.path()), 0));
            assert!(text.contains("`landline repair`"), "segment {segment}, case {case}: {text}");
            let (readable, findings) = salvage(corrupt.path());
            let expected: Vec<u8> = (0..18).filter(|n| n / 6 + 1 != segment || !lost.contains(&(n % 6))).collect();
            assert_eq!(readable, expected, "segment {segment}, case {case}");
            assert!(findings.iter().any(|finding| finding.lost));
        }
    }
}

#[test]
fn corruption_before_the_checkpoint_does_not_prevent_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let checkpoint = write_frames(directory.path(), 2, 3) / 2;
    for offset in 0..checkpoint as usize {
        let corrupt = edit(directory.path(), 1, |bytes| bytes[FIRST_FRAME as usize + offset] ^= 0x55);
        assert_eq!(open_after(options(corrupt.path()), checkpoint).unwrap().1.len(), 3, "byte {offset}");
    }
}

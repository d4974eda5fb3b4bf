//! Golden bytes. If one of these tests fails, a stored layout has changed and needs a new format version.

use super::*;
use crate::broker::{
    Backoff, QueueConfig, TopicConfig,
    embedded::{
        keys::{Recorded, decode_record},
        log::Volume,
        state::StoredState,
    },
    queue::bits::Bits,
};

/// Every kind of record, with the number of its bodies. Together they fill every part of a checkpoint.
fn records() -> Vec<(Op, u32)> {
    let (now_ms, queue) = (5000, 2);
    let topic = TopicRef { channel: "p/t".into(), incarnation: 1 };
    let config = QueueConfig {
        queue: QueueRef { channel: "p/s".into(), incarnation: queue },
        topic: topic.clone(),
        ordered: true,
        exactly_once: true,
        retry: retry(100, 200),
        max_delivery_attempts: Some(2),
        retention_ms: 600_000,
        retain_acked: true,
    };
    let change = |kind, effect| Op::Change { now_ms, kind, name: "n".into(), version: 3, body: Some([7].into()), effect };
    let append = |first_sequence, keys, filtered| Op::Append {
        now_ms,
        published_ms: 4999,
        topic: 1,
        first_id: 70,
        first_sequence,
        keys,
        filtered,
        recipients: None,
    };
    let ranges = |sequences: &[u64]| Ranges::new(sequences.to_vec());
    let lease = |lease, sequences| Op::Lease { now_ms, queue, lease, session: 8, deadline_at_ms: 9000, sequences };
    vec![
        (change(Kind::Topic, Effect::OpenTopic(TopicConfig { topic, retention_ms: Some(700_000) })), 0),
        (change(Kind::Subscription, Effect::OpenQueue(config.clone())), 0),
        (Op::Seek { now_ms, queue, target: SeekTarget::Time(1) }, 0),
        (append(0, vec![0, 0, 0, 0, 0, 11, 12, 0, 0], vec![(queue, vec![7])]), 9),
        (append(BLOCK, Vec::new(), Vec::new()), 2),
        (append(2 * BLOCK, vec![13], Vec::new()), 1),
        (change(Kind::Snapshot, Effect::TakeSnapshot { snapshot: 9, queue: config.queue }), 0),
        (lease(1, ranges(&[0, 1, 2, 3, 4, 5, 6])), 0),
        (Op::Acknowledge { now_ms, queue, sequences: ranges(&[0]), settled: vec![(0, 1)] }, 0),
        (Op::Extend { now_ms, queue, leases: vec![(6, 1)], deadline_at_ms: 9500 }, 0),
        (Op::Nack { now_ms, queue, leases: vec![(1, 1), (2, 1), (3, 1), (5, 1)], backoff: Backoff::AtLeast(900) }, 0),
        (lease(2, ranges(&[2, 3])), 0),
        (Op::Nack { now_ms, queue, leases: vec![(2, 2), (3, 2)], backoff: Backoff::Policy }, 0),
        (Op::Revive { now_ms, queue, sequences: ranges(&[3]) }, 0),
        (Op::Release { now_ms, queue, leases: vec![(4, 1)] }, 0),
        (Op::LeaveOut { now_ms, queue, sequences: ranges(&[BLOCK]) }, 0),
        (Op::Gather { now_ms, topic: 1, segments: vec![4], blocks: vec![(1, Bits::first(2))] }, 2),
        (Op::Use { now_ms, queue }, 0),
        (Op::SetBack { now_ms: 4800, by_ms: 200 }, 0),
        (Op::Pages, 2),
    ]
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat() + "\n"
}

/// The body of a checkpoint in an earlier format, which must decode to the same state. Each later format appends one part, which is a
/// zero byte if it is empty.
fn body_in_format(format: u32, state: &mut State) -> Vec<u8> {
    let newest = state.store().encode(&state.keys.store()).unwrap();
    let body = newest.strip_suffix(&vec![0; (checkpoint::FORMAT - format) as usize][..]).unwrap();

    let (stored, keys) = StoredState::decode(format, body).unwrap();
    assert_eq!(stored.encode(&keys).unwrap(), newest);
    body.to_vec()
}

#[test]
fn a_restore_record_has_the_bytes_of_format_2() {
    use crate::broker::{
        engine::bulk::{Attempts, Holder},
        queue::Holdings,
    };
    let mut holdings = Holdings::default();
    holdings.sets.entry(Holder::Unacked(2)).or_default().insert_range(3..5);
    holdings.attempts.entry(2).or_default().insert(4, Attempts { failures: 7, counted: 6, dead: true });
    let op = Op::Restore { now_ms: 9, topic: 1, sequences: 3..8, holdings };
    assert_eq!(hex(&encode(&op).unwrap()), "0e0901030801010201000003050201020104070601\n");
}

#[test]
fn records_and_checkpoints_have_the_bytes_of_format_2() {
    let (mut state, mut lines) = (State::default(), String::new());
    for (segment, (op, count)) in (0..).zip(records()) {
        lines += &hex(&encode(&op).unwrap());
        let bodies: Vec<_> = (0..count).map(|n| Location { segment, offset: 100 + 24 * n, length: 20 }).collect();
        state.replay(op, &bodies).unwrap();
    }
    state.store();
    let [(id, page)] = &state.index.unwritten()[..] else { panic!("one page is too large to stay inline") };
    state.index.written(*id, page, [100, 200].map(|offset| Location { segment: 19, offset, length: 96 }));
    lines.extend(body_in_format(2, &mut state).chunks(48).map(hex));
    assert_eq!(lines, include_str!("format2.hex"));
}

#[test]
fn keys_have_the_bytes_of_format_3() {
    let mut state = State::default();
    state.replay(records().swap_remove(0).0, &[]).unwrap();
    let mut lines = String::new();
    // The shorter window starts a second page, and the limit removes the first key.
    for (window_ms, keys) in [(9000, vec![([1; 16], 0), ([2; 16], 3)]), (300, vec![([3; 16], 1)])] {
        let recorded = Recorded { topic: 1, now_ms: 5000, window_ms, limit: 2, first_id: 70, keys };
        let header = recorded.encode(encode(&Op::Pages).unwrap()).unwrap();
        // As release 0.2.0 reads it.
        assert!(matches!(postcard::from_bytes(&header), Ok(Op::Pages)));
        state.replay_keys(&decode_record(&header).unwrap().1.unwrap());
        lines += &hex(&header);
    }
    let [(id, page)] = &state.keys.unwritten()[..] else { panic!("one page is complete") };
    lines += &hex(&postcard::to_allocvec(page).unwrap());
    state.keys.written(*id, [100, 200].map(|offset| Location { segment: 19, offset, length: 96 }));
    lines.extend(body_in_format(3, &mut state).chunks(48).map(hex));
    assert_eq!(lines, include_str!("format3.hex"));
}

#[test]
fn packed_messages_have_the_bytes_of_format_4() {
    let mut state = State::default();
    state.limits.packing = queue::Packing { after: 0, line: 1, granularity_ms: 1000 };
    let (now_ms, queue, keys) = (5000, 2, vec![11, 11, 11, 0, 11, 0]);
    let append = Op::Append {
        now_ms,
        published_ms: 4999,
        topic: 1,
        first_id: 70,
        first_sequence: 0,
        keys,
        filtered: Vec::new(),
        recipients: None,
    };
    let lease = Op::Lease { now_ms, queue, lease: 1, session: 8, deadline_at_ms: 9000, sequences: Ranges::new(vec![0, 3, 5]) };
    let nack = Op::Nack { now_ms, queue, leases: vec![(3, 1), (5, 1)], backoff: Backoff::Policy };
    for op in records().into_iter().take(2).map(|(op, _)| op).chain([append, lease, nack]) {
        state.replay(op, &[Location { segment: 1, offset: 100, length: 20 }; 6]).unwrap();
    }
    let (stored, keys) = (state.store(), state.keys.store());
    let body = body_in_format(4, &mut state);
    let packed = body.strip_prefix(&postcard::to_allocvec(&(&stored, &keys)).unwrap()[..]).unwrap();
    // Queue 2. Key 11 has two messages in 2..5, in block 0. Messages 3 and 5 were nacked once, and wait until 6,000 ms.
    let golden = ["0102", "010b", "0205", "010000000101", "02", "01", "00f02e010101", "28000000000000000000000000000000", "\n"];
    assert_eq!(hex(packed), golden.concat());
    let (stored, keys) = StoredState::decode(4, &body).unwrap();
    assert_eq!(State::load(stored).store().encode(&keys).unwrap(), [&body[..], &[0]].concat());
}

#[test]
fn deferred_messages_have_the_bytes_of_format_5() {
    let mut state = State::default();
    let (now_ms, queue, keys) = (5000, 2, vec![11, 0]);
    let append = Op::Append {
        now_ms,
        published_ms: 4999,
        topic: 1,
        first_id: 70,
        first_sequence: 0,
        keys,
        filtered: Vec::new(),
        recipients: None,
    };
    let lease = Op::Lease { now_ms, queue, lease: 1, session: 8, deadline_at_ms: 9000, sequences: Ranges::new(vec![0, 1]) };
    let messages = [0, 1].map(|sequence| queue::Deferred { sequence, lease: 1, until_ms: 6000 }).into();
    let header = encode(&Op::Defer { now_ms, queue, messages }).unwrap();
    // A record of use, which release 0.3.0 reads, and then a format number that it rejects.
    assert_eq!(hex(&header), ["0b882702", "05", "02", "0001f02e", "0101f02e", "\n"].concat());
    for op in records().into_iter().take(2).map(|(op, _)| op).chain([append, lease, decode_record(&header).unwrap().0]) {
        state.replay(op, &[Location { segment: 1, offset: 100, length: 20 }; 2]).unwrap();
    }
    let (stored, keys) = (state.store(), state.keys.store());
    let body = stored.encode(&keys).unwrap();
    let deferred = body.strip_prefix(&postcard::to_allocvec(&(&stored, &keys, 0u8)).unwrap()[..]).unwrap();
    // Queue 2. Block 0 has message 1 with its own time and no group, and wakes at 6,000 ms. None has woken. Key 11 is deferred.
    let golden = ["0102", "0100", "018180f702", "00", "01f02e00", "01", "0000", "010b", "\n"];
    assert_eq!((checkpoint::FORMAT, hex(deferred)), (5, golden.concat()));
    let (stored, keys) = StoredState::decode(5, &body).unwrap();
    assert_eq!(State::load(stored).store().encode(&keys).unwrap(), body);
}

#[test]
fn a_newer_checkpoint_is_an_unsupported_version_and_is_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    checkpoint_file::replace(&Volume::os(), directory.path(), checkpoint::FORMAT + 1, 0, b"from the future").unwrap();
    let before = std::fs::read(directory.path().join("checkpoint")).unwrap();
    let error = Embedded::open(directory.path(), Durability::None).err().unwrap().to_string();
    assert!(error.contains("unsupported") && !error.contains("damaged") && !error.contains("repair"), "{error}");
    assert_eq!(std::fs::read(directory.path().join("checkpoint")).unwrap(), before);
}

/// Release 0.1.0 wrote this checkpoint after a seek to the year 2200, and would have dropped every message until then.
#[test]
fn a_subscription_stored_after_a_seek_to_the_future_receives_messages_again() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("checkpoint"), include_bytes!("future_seek.format1")).unwrap();
    let (mut state, _) = checkpoint::read(&Volume::os(), directory.path()).unwrap();
    let config = state.queues.values().next().unwrap().queue.config.clone();
    state.append(config.topic.incarnation, &[], &[], None, state.now_ms, &[Location { segment: 1, offset: 5000, length: 20 }]);
    let (queue, log) = state.queue(config.queue.incarnation).unwrap();
    assert_eq!(queue.stats(log).undelivered_messages, 1);
}

#[test]
fn rescheduling_has_the_bytes_of_format_6() {
    let mut skipped = queue::SeqSet::default();
    skipped.insert_range(3..5);
    for (change, golden) in [(op::Rescheduling::Wake, "00"), (op::Rescheduling::SeekExcept(skipped), "01010000030502")] {
        let header = encode(&Op::Reschedule { now_ms: 5000, queue: 2, change }).unwrap();
        assert_eq!(hex(&header), ["0b882702", "06", golden, "\n"].concat());
        assert_eq!(encode(&decode_record(&header).unwrap().0).unwrap(), header);
    }
}

#[test]
fn closing_a_snapshot_has_the_bytes_of_format_7() {
    let header = encode(&Op::CloseSnapshot { now_ms: 5000, snapshot: 2 }).unwrap();
    assert_eq!(hex(&header), "0b88270207\n");
    assert_eq!(encode(&decode_record(&header).unwrap().0).unwrap(), header);
}

#[test]
fn recipients_have_the_bytes_of_format_6() {
    let append = Op::Append {
        now_ms: 5,
        published_ms: 4,
        topic: 1,
        first_id: 7,
        first_sequence: 0,
        keys: Vec::new(),
        filtered: Vec::new(),
        recipients: Some(vec![(2, Ranges::new(vec![1, 2, 5]))]),
    };
    let header = encode(&append).unwrap();
    assert_eq!(hex(&header), ["0005040107000000", "06", "0102", "0201020201", "\n"].concat());
    assert_eq!(encode(&decode_record(&header).unwrap().0).unwrap(), header);
}

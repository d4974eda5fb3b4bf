//! On a full disk everything but publishing continues, and deleted data becomes free space.
//!
//! Background work runs only where a test steps it.

use std::io;

use super::*;
use crate::broker::embedded::log::{File, FileSystem, Lock, Os, Volume};

const DISK_BYTES: u64 = 10 * SEGMENT_BYTES as u64 + (100 << 10);
const RETENTION_MS: u64 = 600_000;

/// A directory whose files may have [`DISK_BYTES`] in total.
#[derive(Clone)]
struct SmallDisk(Arc<tempfile::TempDir>);

struct SmallFile(SmallDisk, Box<dyn File>);

impl SmallDisk {
    fn free(&self) -> u64 {
        DISK_BYTES - std::fs::read_dir(self.0.path()).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len()).sum::<u64>()
    }

    /// Another program takes all remaining space.
    fn fill(&self) {
        let file = std::fs::File::options().create(true).append(true).open(self.0.path().join("foreign")).unwrap();
        file.set_len(file.metadata().unwrap().len() + self.free()).unwrap();
    }

    fn options(&self) -> LogOptions {
        LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::on_disk(self.0.path(), Durability::None) }
    }

    fn start(&self, options: LogOptions, clock: &Arc<AtomicU64>) -> Arc<Embedded> {
        Embedded::start_on(&Volume::stepped(Arc::new(self.clone())), options, Clock::Manual(clock.clone())).unwrap()
    }
}

impl FileSystem for SmallDisk {
    fn lock(&self, _: &Path) -> io::Result<Lock> {
        Ok(Box::new(()))
    }
    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(SmallFile(self.clone(), Os.open(path)?)))
    }
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(SmallFile(self.clone(), Os.create(path)?)))
    }
    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        Os.list(directory)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        Os.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        Os.remove(path)
    }
    fn sync_directory(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
    fn free_bytes(&self, _: &Path) -> Option<u64> {
        Some(self.free())
    }
}

impl File for SmallFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.1.read_at(bytes, offset)
    }
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.allocate(offset + bytes.len() as u64)?;
        self.1.write_all_at(bytes, offset)
    }
    fn size(&self) -> io::Result<u64> {
        self.1.size()
    }
    fn set_size(&self, size: u64) -> io::Result<()> {
        if size > self.size()? + self.0.free() { Err(io::Error::from_raw_os_error(libc::ENOSPC)) } else { self.1.set_size(size) }
    }
    fn allocate(&self, size: u64) -> io::Result<()> {
        if size > self.size()? { self.set_size(size) } else { Ok(()) }
    }
    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A broker on a small disk with two queues.
async fn small() -> (SmallDisk, Rig, [QueueRef; 2]) {
    small_with(|_| {}).await
}

async fn small_with(adjust: impl FnOnce(&mut LogOptions)) -> (SmallDisk, Rig, [QueueRef; 2]) {
    let (disk, clock) = (SmallDisk(Arc::new(tempfile::tempdir().unwrap())), Arc::new(AtomicU64::new(START_MS)));
    let mut options = disk.options();
    adjust(&mut options);
    let mut rig = Rig::with_topic(disk.start(options, &clock), clock, None).await;
    let queues = [rig.queue(1, |c| c.retention_ms = RETENTION_MS).await, rig.queue(2, |_| {}).await];
    (disk, rig, queues)
}

impl Rig {
    /// Background work: each step stands for at most a second.
    fn maintain(&self, steps: usize) {
        let shared = &self.broker.shared;
        for _ in 0..steps {
            timer::step(shared);
            shared.log.block_on(maintenance::step(shared)).unwrap();
            (0..20).for_each(|_| shared.log.step_pool());
        }
    }

    /// One step, whose checkpoint may fail while it frees nothing.
    fn maintain_on_full_disk(&self) {
        let shared = &self.broker.shared;
        let result = shared.log.block_on(maintenance::step(shared));
        assert!(matches!(result, Ok(_) | Err(EngineError::Full(_))), "{result:?}");
        (0..20).for_each(|_| shared.log.step_pool());
    }

    fn reopen(self, disk: &SmallDisk) -> Self {
        let Self { broker, clock, topic, versions } = self;
        drop(broker);
        Self { broker: disk.start(disk.options(), &clock), clock, topic, versions }
    }

    fn crash(self, disk: &SmallDisk) -> Self {
        let rig = self.reopen(disk);
        rig.maintain(1);
        rig
    }

    /// Publishes until the disk is full, and returns how many messages fit. `sparse` gets the multiples of `every`.
    async fn fill(&self, sparse: &QueueRef, every: u64) -> u64 {
        let mut count = 0;
        loop {
            let messages =
                (count..count + 12).map(|n| EncodedMessage::encode(format!("{n:0500}").as_bytes(), [], "key")).collect();
            let filtered = (0..12).filter(|at| !(count + u64::from(*at)).is_multiple_of(every)).collect();
            match self.append(messages, vec![Target { queue: sparse.clone(), filtered }]).await {
                Ok(_) => count += 12,
                Err(EngineError::Full(_)) => return count,
                Err(error) => panic!("{error}"),
            }
            self.maintain(1);
        }
    }
}

#[tokio::test]
async fn nacks_and_updates_never_exhaust_the_reserve() {
    let (disk, mut rig, [first, second]) = small().await;
    let count = rig.fill(&second, 1).await;
    let end = rig.broker.shared.log.position() + 6 * u64::from(SEGMENT_BYTES);
    for round in 0.. {
        disk.fill();
        let leased = rig.pull(&first, 5).await;
        assert_eq!(rig.modify(&first, &leased, 0).await.len(), 5);
        let version = rig.broker.get(Kind::Topic, "topic").await.unwrap().unwrap().version;
        let update = change(Kind::Topic, "topic", Expect::Version(version), true, Effect::None);
        rig.change(Change { body: Some(vec![b' '; 6000].into()), ..update }).await.unwrap();
        rig.maintain(1);
        if round % 40 == 0 {
            rig = rig.crash(&disk);
        }
        if rig.broker.shared.log.position() > end {
            break;
        }
    }
    rig.broker.seek(&first, SeekTarget::Time(u64::MAX), None).await.unwrap();
    assert!(rig.drain_numbers(&second).await.into_iter().eq(0..count));
    rig.maintain(5);
    assert!(rig.fill(&second, 1).await > count * 2 / 3);
}

#[tokio::test]
async fn interleaved_data_becomes_free_space_however_it_ends() {
    for way in ["acknowledged", "purged", "deleted", "expired"] {
        let (disk, rig, [first, second]) = small().await;
        let count = rig.fill(&second, 3).await;
        // Now a checkpoint fits only into the space that is reserved for it.
        disk.fill();
        match way {
            "acknowledged" => assert_eq!(rig.drain_numbers(&first).await.len() as u64, count),
            "purged" => rig.broker.seek(&first, SeekTarget::Time(u64::MAX), None).await.unwrap(),
            "deleted" => rig.end(Effect::CloseQueue(first)).await,
            _ => rig.pass(RETENTION_MS),
        }
        rig.maintain(10);
        let rig = rig.crash(&disk);
        let more = rig.fill(&second, 1).await;
        assert!(more > count * 2 / 5, "{way}: {more} after {count}");
        assert!(rig.drain_numbers(&second).await.into_iter().eq((0..count).step_by(3).chain(0..more)), "{way}");
    }
}

#[tokio::test]
async fn an_idle_broker_deletes_expired_messages() {
    let (disk, mut rig, [first, second]) = small().await;
    rig.retain_by_topic(RETENTION_MS).await;
    rig.queue(2, |c| (c.retention_ms, c.retain_acked) = (RETENTION_MS, true)).await;
    for n in 0..20 {
        rig.publish_numbers(n * 1000..(n + 1) * 1000, 0, &first, 1).await;
        rig.maintain(1);
    }
    rig.drain_numbers(&second).await;
    rig.maintain(70);
    let (log, before) = (&rig.broker.shared.log, disk.free());
    assert!(!log.short_of_space());
    rig.pass(RETENTION_MS);
    rig.maintain(5);
    assert_eq!(log.usage().segments, 1);
    assert!(disk.free() >= before + 2 * u64::from(SEGMENT_BYTES));
}

#[tokio::test]
async fn new_resources_are_rejected_before_the_checkpoint_stops_fitting() {
    let (disk, rig, [first, second]) = small().await;
    rig.fill(&second, 1).await;
    disk.fill();
    let create = |n: u32| Change {
        body: Some(vec![b' '; 2000].into()),
        ..change(Kind::Schema, &n.to_string(), Expect::Absent, true, Effect::None)
    };
    let mut created = 0;
    while rig.change(create(created)).await.is_ok() {
        created += 1;
        rig.maintain(1);
    }
    assert!(matches!(rig.change(create(created)).await, Err(EngineError::Full(_))));
    rig.end(Effect::CloseQueue(first)).await;
    rig.drain_numbers(&second).await;
    rig.maintain(5);
    rig.change(create(created)).await.unwrap();
}

#[tokio::test]
async fn space_is_freed_after_another_program_took_that_of_the_checkpoint() {
    let (disk, rig, [first, second]) = small().await;
    let count = rig.fill(&second, 1).await;
    // As after a crash between releasing the space and writing the checkpoint.
    std::fs::write(disk.0.path().join("reserve.checkpoint"), "").unwrap();
    disk.fill();
    rig.end(Effect::CloseQueue(first)).await;
    assert!(rig.drain_numbers(&second).await.into_iter().eq(0..count));
    rig.maintain(5);
    assert!(rig.fill(&second, 1).await > count / 2);
}

#[tokio::test]
async fn a_checkpoint_gives_up_its_second_copy_until_it_has_freed_space() {
    let (disk, rig, [first, second]) = small().await;
    // The log gives up no segment for a checkpoint of this size.
    for number in 0..7 {
        let create = change(Kind::Schema, &format!("schema{number}"), Expect::Absent, true, Effect::None);
        rig.change(Change { body: Some(vec![b' '; SEGMENT_BYTES as usize / 12].into()), ..create }).await.unwrap();
        rig.maintain(1);
    }
    rig.checkpoint();

    rig.fill(&second, 1).await;
    rig.end(Effect::CloseQueue(first)).await;
    rig.broker.seek(&second, SeekTarget::Time(u64::MAX), None).await.unwrap();
    std::fs::write(disk.0.path().join("reserve.checkpoint"), "").unwrap();
    disk.fill();

    let has_copy = || disk.0.path().join("checkpoint.copy").exists();
    rig.checkpoint();
    assert!(!has_copy());

    rig.maintain(10);
    assert!(has_copy());
    assert!(rig.fill(&second, 1).await > 100);
}

#[tokio::test]
async fn a_directory_of_release_0_1_0_recovers_on_a_disk_without_a_free_byte() {
    // That release had larger segments and no reserve. Its last file is a spare if there was space for one.
    for (size, files, drained) in [(3, 3, false), (4, 2, false), (4, 2, true)] {
        let segment_bytes = size * SEGMENT_BYTES;
        let max_bytes = Some(files * u64::from(segment_bytes));
        let (disk, rig, [first, second]) = small_with(|o| (o.segment_bytes, o.max_bytes) = (segment_bytes, max_bytes)).await;
        rig.end(Effect::CloseQueue(first)).await;
        let mut count = 0;
        while rig.broker.shared.log.position() < u64::from(segment_bytes + segment_bytes / 6) {
            rig.publish(&[&format!("{count:020000}")]).await;
            rig.broker.shared.log.step_pool();
            count += 1;
        }
        if drained {
            count -= rig.drain_numbers(&second).await.len();
        }
        rig.checkpoint();
        rig.broker.shared.log.step_pool();
        for name in ["reserve.checkpoint", "checkpoint.copy"] {
            std::fs::remove_file(disk.0.path().join(name)).unwrap();
        }
        disk.fill();

        let rig = rig.reopen(&disk);
        for _ in 0..count {
            assert_eq!(rig.ack(&second, &rig.pull(&second, 1).await).await, [Outcome::Done]);
            rig.maintain_on_full_disk();
        }
        (0..5).for_each(|_| rig.maintain_on_full_disk());
        let rig = rig.crash(&disk);
        assert!(rig.fill(&second, 1).await > 100, "{files} files of {size} segments, drained: {drained}");
    }
}

#[tokio::test]
async fn a_checkpoint_fits_after_compaction_was_interrupted() {
    let (disk, rig, [first, second]) = small().await;
    // The index pages of small messages with ordering keys do not fit into the checkpoint.
    let mut count = 0;
    while !rig.broker.shared.log.short_of_space() {
        rig.publish_numbers(count..count + 200, 1000, &second, 1).await;
        count += 200;
        rig.maintain(1);
        rig.checkpoint();
    }
    rig.end(Effect::CloseQueue(first)).await;

    // Compaction runs until its new pages fit into the log only if they may use the last free segment. Then the process dies,
    // just after the checkpoint's space was released.
    let (shared, segment) = (&rig.broker.shared, u64::from(SEGMENT_BYTES));
    let pages = || shared.state.lock().index.unwritten().iter().map(|(_, page)| 2 * page.len() as u64).sum::<u64>();
    let mut victims = shared.log.segments().into_iter();
    while shared.log.control_room() >= pages() + segment + segment / 8 {
        shared.log.block_on(compaction::compact(shared, &[victims.next().unwrap()])).unwrap();
    }
    assert!(pages() > segment / 8, "{}", pages());
    std::fs::write(disk.0.path().join("reserve.checkpoint"), "").unwrap();
    disk.fill();
    let rig = rig.crash(&disk);

    let mut drained = 0;
    while drained < count {
        let leased = rig.pull(&second, 500).await;
        assert!(!leased.is_empty(), "stuck after {drained} of {count} messages");
        drained += rig.ack(&second, &leased).await.len() as u64;
        rig.maintain(1);
    }
    rig.maintain(5);
    assert!(rig.fill(&second, 1).await > 1000);
}

#[tokio::test]
async fn a_deletion_on_a_full_disk_moves_no_index_page_into_the_checkpoint() {
    let (_disk, rig, [first, second]) = small().await;
    let shared = &rig.broker.shared;
    while !shared.log.short_of_space() {
        rig.publish_numbers(0..200, 1000, &second, 4).await;
        rig.maintain(1);
        rig.checkpoint();
    }
    let logged = shared.state.lock().index.logged().len();
    assert!(logged > 5, "{logged}");

    rig.end(Effect::CloseQueue(first)).await;
    shared.log.block_on(maintenance::sweep(shared));
    assert_eq!(shared.state.lock().index.logged().len(), logged);
}

#[tokio::test]
async fn compaction_of_an_idle_full_disk_ends() {
    let (disk, rig, [first, second]) = small().await;
    let log = &rig.broker.shared.log;
    // The index pages of small messages with ordering keys are a large part of the log.
    let fill = async |every| {
        while !log.short_of_space() {
            rig.publish_numbers(0..200, 1000, &second, every).await;
            rig.maintain(1);
        }
    };
    fill(4).await;
    disk.fill();
    rig.end(Effect::CloseQueue(first)).await;
    for _ in 0..4 {
        rig.maintain(30);
        fill(1).await;
    }
    rig.maintain(70);
    let position = log.position();
    rig.maintain(20);
    assert!(log.short_of_space());
    assert_eq!(log.position(), position);

    for _ in 0..rig.broker.stats(&second).await.unwrap().undelivered_messages / 200 {
        rig.ack(&second, &rig.pull(&second, 100).await).await;
    }
    rig.maintain(10);
    assert!(!log.short_of_space());
}

//! The only step of a cutover that drops messages: the seek on the side that takes over.
//!
//! The caller has established that the other side has processed, or will copy, everything that it received before the seek
//! time. This step keeps what it may not have received:
//!
//! - messages that were redriven into the subscription, which no mirror sees;
//! - messages that were published while the topic had no mirror subscription.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::json;

use super::{Cutover, End, record::Record, say};
use crate::{
    mirror::{
        audit::Outcome,
        side::{millis, retention, timestamp},
    },
    model::migration::Audit,
    stderr::note,
};

impl End {
    pub(super) fn outdated(&self) -> String {
        let name = self.side.locate(&self.name);
        format!("cannot check {name} for redriven messages, which a seek would drop; upgrade Landline there to this release")
    }
}

impl Cutover<'_> {
    /// An audit of the whole backlog.
    fn audit(&self, end: &End, record: Option<&Record>) -> Audit {
        let mirror = end.mirror.as_ref();
        let (from_ms, mirrored_after_ms) = match record.filter(|_| std::ptr::eq(end, &self.source)) {
            Some(record) if record.generation == end.generation() => (record.copied_until_ms, 0),
            Some(record) => (record.copied_until_ms, u64::MAX),
            None => (0, mirror.map_or(u64::MAX, |mirror| mirror.since_ms)),
        };
        Audit { from_ms, until_ms: u64::MAX, mirrored_after_ms, ..Audit::default() }
    }

    pub(super) async fn discard(&self, end: &End, time: SystemTime, record: &Record) -> Result<(), String> {
        let name = end.side.locate(&end.name);
        // The seek has the same precision as the audit.
        let until_ms = millis(time);
        let audit = Audit { until_ms, keep: true, ..self.audit(end, Some(record)) };
        let auditing = end.side.audit(&end.topic, &end.name, audit);
        match self.step(&format!("check {name} for messages that only it has"), auditing).await? {
            None | Some(Outcome::Found(0)) => {}
            Some(Outcome::Found(count)) => say(&format!("  kept {count} messages that the other side may not have received")),
            Some(Outcome::Outdated) => return Err(end.outdated()),
            Some(Outcome::NotLandline) if self.is_all_mirrored(end, audit.mirrored_after_ms).await? => {}
            Some(Outcome::NotLandline) => {
                note(&format!(
                    "warning: {name} can hold messages from a time when its topic had no mirror subscription, so its whole \
                     backlog is kept; expect duplicates"
                ));
                return Ok(());
            }
        }
        let time = timestamp(UNIX_EPOCH + Duration::from_millis(until_ms));
        self.step(&format!("seek {name} to {time}"), end.side.seek(&end.name, json!({"time": time}))).await.map(drop)
    }

    /// Protects the destination's backlog from the seek of a later cutover. The source may have purged or expired its copies.
    pub(super) async fn keep_backlog(&self) -> Result<(), String> {
        let End { side, name, topic, .. } = &self.destination;
        let keeping = async {
            let until_ms = millis(side.barrier(topic).await?) + 1;
            side.audit(topic, name, Audit { until_ms, keep: true, invert: true, ..self.audit(&self.destination, None) }).await
        };
        self.step(&format!("keep the backlog of {} for the next cutover", side.locate(name)), keeping).await.map(drop)
    }

    /// Decides from the age of the backlog, for a service whose messages cannot be examined in place.
    async fn is_all_mirrored(&self, end: &End, mirrored_after_ms: u64) -> Result<bool, String> {
        // Without a mirror subscription, --one-way has confirmed that there are only copies.
        if mirrored_after_ms == 0 || end.mirror.is_none() {
            return Ok(true);
        }
        let oldest = end.side.watermark(&end.name).await?;
        Ok(millis(oldest.unwrap_or_else(|| SystemTime::now() - retention(&end.subscription))) > mirrored_after_ms)
    }

    /// Names the messages that the source will not deliver after a reversal.
    pub(super) async fn report_stranded(&self) -> Result<(), String> {
        let End { side, name, topic, .. } = &self.destination;
        if let Outcome::Found(count @ 1..) = side.audit(topic, name, self.audit(&self.destination, None)).await? {
            note(&format!(
                "warning: {} has {count} messages that the source may not have, such as redriven dead letters. The next cutover \
                 delivers them; process them before you delete that subscription",
                side.locate(name)
            ));
        }
        Ok(())
    }
}

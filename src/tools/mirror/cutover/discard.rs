//! The only step of a cutover that drops messages: the seek on the side that takes over.
//!
//! The caller has established that the other side has processed, or will copy, everything that it received before the seek
//! time. This step keeps what it may not have received:
//!
//! - messages that were redriven into the subscription, which no mirror sees;
//! - messages that were published while the topic had no mirror subscription.

use std::time::SystemTime;

use super::{Cutover, end::End, record::Record, say};
use crate::{
    api::proto::pubsub::seek_request::Target,
    model::migration::Audit,
    tools::mirror::{
        error::Result,
        resource::{from_millis, millis, retention, timestamp},
        side::Role,
    },
    util::stderr::note,
};

impl Cutover<'_> {
    pub(super) async fn discard(&self, end: &End, time: SystemTime, record: &Record) -> Result<()> {
        let name = end.locate();
        let whole_backlog = match end.side.role {
            Role::Source => self.only_at_source(record),
            Role::Destination => self.only_at_destination(),
        };
        let audit = Audit { until_ms: millis(time), keep: true, ..whole_backlog };

        let audited = self.step(&format!("check {name} for messages that only it has"), end.audit(audit)).await?;
        let is_other_service = audited == Some(None);
        if is_other_service && !is_all_mirrored(end, audit.mirrored_after_ms).await? {
            note(&format!(
                "warning: {name} can hold messages from a time when its topic had no mirror subscription, so its whole backlog \
                 is kept; expect duplicates"
            ));
            return Ok(());
        }
        if let Some(count @ 1..) = audited.flatten() {
            say(&format!("  kept {count} messages that the other side may not have received"));
        }

        // The seek has the same precision as the audit.
        let time = from_millis(audit.until_ms);
        let seeking = end.side.seek(&end.name, Target::Time(time.into()));
        self.step(&format!("seek {name} to {}", timestamp(time)), seeking).await.map(drop)
    }

    /// Protects the destination's backlog from the seek of a later cutover. The source may have purged or expired its copies.
    pub(super) async fn keep_backlog(&self) -> Result<()> {
        let end = &self.destination;
        let keeping = async {
            let until_ms = millis(end.side.barrier(&end.topic).await?) + 1;
            end.audit(Audit { until_ms, keep: true, invert: true, ..self.only_at_destination() }).await
        };
        self.step(&format!("keep the backlog of {} for the next cutover", end.locate()), keeping).await.map(drop)
    }

    /// Names the messages that the source will not deliver after a reversal.
    pub(super) async fn report_stranded(&self) -> Result<()> {
        if let Some(count @ 1..) = self.destination.audit(self.only_at_destination()).await? {
            note(&format!(
                "warning: {} has {count} messages that the source may not have, such as redriven dead letters. The next cutover \
                 delivers them; process them before you delete that subscription",
                self.destination.locate()
            ));
        }
        Ok(())
    }

    /// Finds the messages at the source that were neither mirrored nor copied with the backlog.
    fn only_at_source(&self, record: &Record) -> Audit {
        let mirrored_after_ms = if self.situation(record).has_gap { u64::MAX } else { 0 };
        Audit { from_ms: record.copied_until_ms, until_ms: u64::MAX, mirrored_after_ms, ..Audit::default() }
    }

    /// Finds the messages at the destination that were not mirrored in either direction.
    fn only_at_destination(&self) -> Audit {
        let mirrored_after_ms = self.destination.mirror.as_ref().map_or(u64::MAX, |mirror| mirror.since_ms);
        Audit { until_ms: u64::MAX, mirrored_after_ms, ..Audit::default() }
    }
}

/// Decides from the age of the backlog, for a service whose messages cannot be examined in place.
async fn is_all_mirrored(end: &End, mirrored_after_ms: u64) -> Result<bool> {
    // Without a mirror subscription, --one-way has confirmed that there are only copies.
    if mirrored_after_ms == 0 || end.mirror.is_none() {
        return Ok(true);
    }

    let oldest = end.side.watermark(&end.name).await?;
    let of_topic = end.subscription.topic_message_retention_duration.and_then(|duration| duration.try_into().ok());
    let retention = retention(&end.subscription).max(of_topic.unwrap_or_default());
    Ok(millis(oldest.unwrap_or_else(|| SystemTime::now() - retention)) > mirrored_after_ms)
}

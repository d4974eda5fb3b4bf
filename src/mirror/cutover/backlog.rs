//! Copies a subscription's unacknowledged messages into its counterpart at the destination.
//!
//! They are read through a second subscription that seeks to a snapshot of the first. That leaves the source unchanged, includes
//! outstanding messages, and bypasses the subscription's transforms, which will run at the destination.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, SystemTime},
};

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Cutover, End, record::Record, say};
use crate::{
    mirror::{
        Route,
        audit::Outcome,
        endpoints::Links,
        park::ParkFile,
        progress::Progress,
        publish::BACKOFF,
        route::{self, Backlog, Config},
        side::{SNAPSHOT_LIFETIME, millis, retention, sibling},
    },
    model::migration::{Audit, BACKLOG_LABEL, PAUSE_LABEL, digest},
    stderr::note,
};

const PURPOSE: &str = "backlog";
const REJECTION_POLL: Duration = Duration::from_millis(100);
/// With the backoff, these take a few seconds, during which nothing is mirrored into the topic.
const MAX_SEEKS: usize = 6;
pub(super) const USE_CONSUME: &str = "add --consume to read the subscription itself";

impl Cutover<'_> {
    /// The name of the reader or of its snapshot.
    fn helper(&self, collection: &str) -> String {
        sibling(&self.source.name, collection, &format!("landline-backlog-{}", digest(&self.source.side.owner)))
    }

    pub(super) fn is_ordered(&self) -> bool {
        self.destination.subscription["enableMessageOrdering"] == true
    }

    pub(super) async fn open_reader(&self) -> Result<(), String> {
        let End { side, name, topic, subscription, .. } = &self.source;
        let (reader, snapshot) = (self.helper("subscriptions"), self.helper("snapshots"));
        let mut settings = json!({"topic": topic, "expirationPolicy": {}, "labels": {BACKLOG_LABEL: digest(name)}});
        for field in ["filter", "enableMessageOrdering", "messageRetentionDuration"] {
            settings[field] = subscription[field].clone();
        }
        // Messages that were scheduled can be older than the retention period. The default one covers any snapshot.
        if retention(subscription) < SNAPSHOT_LIFETIME {
            settings["messageRetentionDuration"] = Value::Null;
        }
        side.replace(&reader, PURPOSE, settings).await?;
        let created = side.watermark(&reader).await?;
        side.replace(&snapshot, PURPOSE, json!({"subscription": name})).await?;
        let has_backlog = side.watermark(name).await? < created;
        side.seek(&reader, json!({"snapshot": snapshot})).await?;
        // Google's emulator accepts this seek and ignores it, which would look like an empty backlog.
        if has_backlog && side.watermark(&reader).await? >= created {
            return Err(format!("the source did not restore a snapshot into another subscription; {USE_CONSUME}"));
        }
        Ok(())
    }

    /// Drops the messages that the backlog replaces. An ordered subscription must be left without any mirrored message, because
    /// that would be delivered ahead of the backlog.
    ///
    /// One seek can miss a message. It may have been published in the same millisecond, or by a clock that is ahead, such as that
    /// of another Redis shard. The embedded broker of release 0.4.0 also completes a publish that began before the pause.
    pub(super) async fn clear_destination(&self, record: &Record) -> Result<(), String> {
        let destination = &self.destination;
        let End { side, name, topic, .. } = destination;
        if !self.is_ordered() {
            return self.discard(destination, self.checkpoint(destination).await?, record).await;
        }

        self.step(&format!("pause mirroring into {topic}"), self.set_paused(true)).await?;

        let mut backoff = BACKOFF;
        for _ in 0..MAX_SEEKS {
            self.discard(destination, self.checkpoint(destination).await?, record).await?;

            let remaining = self.unless_dry(side.audit(topic, name, Audit::of_copies())).await?;
            let Some(Outcome::Found(count @ 1..)) = remaining else { return Ok(()) };
            say(&format!("  {count} mirrored messages have a later publish time"));
            backoff.wait().await;
        }

        // Nothing has been copied yet, and the next run pauses again.
        self.step(&format!("resume mirroring into {topic}"), self.set_paused(false)).await?;
        Err(format!(
            "{} has mirrored messages with publish times in the future, which would overtake the backlog; correct the clocks of its \
             broker, or if one was set back, wait until those times have passed",
            side.locate(name)
        ))
    }

    /// Pauses or resumes mirroring into the topic, so that new messages cannot overtake the backlog.
    pub(super) async fn set_paused(&self, paused: bool) -> Result<(), String> {
        let End { side, name, topic, .. } = &self.destination;
        let mut labels = side.get(topic).await?["labels"].as_object().cloned().unwrap_or_default();
        let owner = Value::from(digest(name));
        match (paused, labels.get(PAUSE_LABEL).map(|current| *current == owner)) {
            (true, None) => labels.insert(PAUSE_LABEL.into(), owner),
            (false, Some(true)) => labels.remove(PAUSE_LABEL),
            (true, Some(false)) => return Err(format!("another cutover has paused mirroring into {topic}")),
            _ => return Ok(()),
        };
        side.set_labels("topic", topic, labels.into()).await
    }

    /// Copies the messages published up to `until`. The mirror copies the later ones.
    pub(super) async fn copy_backlog(&self, until: SystemTime, consumes: bool) -> Result<(), String> {
        let (source, destination) = (&self.source, &self.destination);
        let reader = if consumes { source.name.clone() } else { self.helper("subscriptions") };
        // The labels can have changed since an earlier run chose whether to open a reader.
        if !consumes && source.side.find(&reader).await?.is_none() {
            return self.copy_staged(source, destination, until).await;
        }
        let backlog = Backlog { subscription: destination.name.clone(), until_ms: millis(until), consumes };
        self.copy(source, destination, &reader, backlog, until).await
    }

    /// Copies from `reader`, a subscription on the side of `from`, until it has nothing left that was published up to `until`.
    pub(super) async fn copy(
        &self,
        from: &End,
        to: &End,
        reader: &str,
        backlog: Backlog,
        until: SystemTime,
    ) -> Result<(), String> {
        let park = self.options.park_file.as_deref().map(ParkFile::open).transpose()?;
        let config = Config::for_backlog(backlog, self.options.project.clone(), park);
        let progress = Progress::new(
            Route { subscription: reader.to_owned(), topic: to.topic.clone() },
            self.options.reverse,
            self.timeout(),
        );
        let stop = CancellationToken::new();
        let copying = route::run(config.into(), Links::new(&from.side, &to.side, 1), None, stop.clone(), progress.clone());
        // Nothing is delivered during the copy, so it does not wait for a rejection to go away.
        let rejected = async {
            while !progress.has_nacked() {
                tokio::time::sleep(REJECTION_POLL).await;
            }
            Err("a message of the backlog was rejected; fix the cause above, or use --park-file".to_owned())
        };
        let waiting = async {
            let _stop = stop.drop_guard();
            tokio::select! {
                drained = from.side.wait_past(reader, until, self.timeout()) => drained,
                rejected = rejected => rejected,
            }
        };
        let (copied, drained) = tokio::join!(copying, waiting);
        note(&format!("copied {} messages and parked {}", progress.copied.load(Relaxed), progress.parked.load(Relaxed)));
        copied.and(drained)
    }

    /// Resumes mirroring and deletes the reader, if this cutover copied a backlog.
    pub(super) async fn release_backlog(&self) -> Result<(), String> {
        self.set_paused(false).await?;
        for end in [&self.source, &self.destination].into_iter().filter(|end| end.holds_back()) {
            end.delete_staging().await?;
        }
        self.delete_reader().await
    }

    pub(super) async fn delete_reader(&self) -> Result<(), String> {
        self.source.side.delete_watermark_probe(&self.helper("subscriptions")).await?;
        self.source.side.delete(&self.helper("subscriptions")).await?;
        self.source.side.delete(&self.helper("snapshots")).await
    }
}

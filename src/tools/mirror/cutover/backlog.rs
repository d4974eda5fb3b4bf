//! Copies a subscription's unacknowledged messages into its counterpart at the destination.
//!
//! They are read through a second subscription that seeks to a snapshot of the first. That leaves the source unchanged, includes
//! outstanding messages, and bypasses the subscription's transforms, which will run at the destination.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, SystemTime},
};

use tokio_util::sync::CancellationToken;

use super::{Cutover, end::End, record::Record, say};
use crate::{
    api::proto::pubsub::{Subscription, seek_request::Target},
    model::{
        labels::{BACKLOG_LABEL, PAUSE_LABEL},
        migration::{Audit, digest},
        resource::Labels,
    },
    tools::mirror::{
        endpoints::Links,
        error::{Error, Result},
        grpc::BACKOFF,
        park::ParkFile,
        progress::Progress,
        resource::{NEVER_EXPIRES, Purpose, label, millis, retention, sibling},
        route::{self, Backlog, Config},
        routes::Route,
        watermark::SNAPSHOT_LIFETIME,
    },
    util::stderr::note,
};

const REJECTION_POLL: Duration = Duration::from_millis(100);
/// With the backoff, these take a few seconds, during which nothing is mirrored into the topic.
const MAX_SEEKS: usize = 6;

impl Cutover<'_> {
    /// The name of the reader or of its snapshot.
    fn reader_name(&self, collection: &str) -> String {
        sibling(&self.source.name, collection, &format!("landline-backlog-{}", digest(&self.source.side.owner)))
    }

    pub(super) async fn open_reader(&self) -> Result<()> {
        let End { side, name, topic, subscription, .. } = &self.source;
        let reader = self.reader_name("subscriptions");
        let snapshot = self.reader_name("snapshots");

        // Messages that were scheduled can be older than the retention period. The default one covers any snapshot.
        let retention = subscription.message_retention_duration.filter(|_| retention(subscription) >= SNAPSHOT_LIFETIME);
        let settings = Subscription {
            name: reader.clone(),
            topic: topic.clone(),
            filter: subscription.filter.clone(),
            enable_message_ordering: subscription.enable_message_ordering,
            message_retention_duration: retention,
            expiration_policy: NEVER_EXPIRES,
            labels: Labels::from([(BACKLOG_LABEL.to_owned(), digest(name))]),
            ..Subscription::default()
        };
        side.replace_subscription(Purpose::Backlog, settings).await?;
        let created = side.watermark(&reader).await?;

        side.replace_snapshot(Purpose::Backlog, &snapshot, name).await?;
        let has_backlog = side.watermark(name).await? < created;
        side.seek(&reader, Target::Snapshot(snapshot)).await?;

        // Google's emulator accepts this seek and ignores it, which would look like an empty backlog.
        if has_backlog && side.watermark(&reader).await? >= created {
            return Err(Error::SnapshotIgnored);
        }
        Ok(())
    }

    pub(super) async fn delete_reader(&self) -> Result<()> {
        self.source.side.delete_measured_subscription(&self.reader_name("subscriptions")).await?;
        self.source.side.delete_snapshot(&self.reader_name("snapshots")).await
    }

    /// Drops the messages that the backlog replaces. An ordered subscription must be left without any mirrored message, because
    /// that would be delivered ahead of the backlog.
    ///
    /// One seek can miss a message. It may have been published in the same millisecond, or by a clock that is ahead, such as that
    /// of another Redis shard.
    pub(super) async fn clear_destination(&self, record: &Record) -> Result<()> {
        let destination = &self.destination;
        if !destination.is_ordered() {
            return self.discard(destination, self.checkpoint(destination).await?, record).await;
        }

        self.step(&format!("pause mirroring into {}", destination.topic), self.pause_mirroring()).await?;

        let mut backoff = BACKOFF;
        for _ in 0..MAX_SEEKS {
            self.discard(destination, self.checkpoint(destination).await?, record).await?;

            let remaining = self.unless_dry(destination.audit(Audit::of_copies())).await?;
            let Some(count @ 1..) = remaining.flatten() else { return Ok(()) };
            say(&format!("  {count} mirrored messages have a later publish time"));
            backoff.wait().await;
        }

        // Nothing has been copied yet, and the next run pauses again.
        self.step(&format!("resume mirroring into {}", destination.topic), self.resume_mirroring()).await?;
        Err(Error::FuturePublishTimes(destination.locate()))
    }

    /// Keeps new messages from overtaking the backlog. The label on the topic names the subscription that is being cut over.
    async fn pause_mirroring(&self) -> Result<()> {
        let End { side, name, topic, .. } = &self.destination;
        let mut labels = side.topic(topic).await?.labels;
        match labels.insert(PAUSE_LABEL.to_owned(), digest(name)) {
            None => side.set_topic_labels(topic, labels).await,
            Some(owner) if owner == digest(name) => Ok(()),
            Some(_) => Err(Error::PausedByAnother(topic.clone())),
        }
    }

    /// Fails if [`pause_mirroring`](Self::pause_mirroring) would.
    pub(super) async fn check_can_pause(&self) -> Result<()> {
        let End { side, name, topic, .. } = &self.destination;
        let labels = side.topic(topic).await?.labels;
        if label(&labels, PAUSE_LABEL).is_some_and(|owner| owner != digest(name)) {
            return Err(Error::PausedByAnother(topic.clone()).with_advice("complete or reverse it first"));
        }
        Ok(())
    }

    /// Leaves the pause of another cutover in place.
    pub(super) async fn resume_mirroring(&self) -> Result<()> {
        let End { side, name, topic, .. } = &self.destination;
        let mut labels = side.topic(topic).await?.labels;
        if labels.remove(PAUSE_LABEL) == Some(digest(name)) {
            side.set_topic_labels(topic, labels).await?;
        }
        Ok(())
    }

    /// Copies the messages published up to `until`. The mirror copies the later ones.
    pub(super) async fn copy_backlog(&self, until: SystemTime, consumes: bool) -> Result<()> {
        let Self { source, destination, .. } = self;
        let reader = if consumes { source.name.clone() } else { self.reader_name("subscriptions") };

        // The labels can have changed since an earlier run chose whether to open a reader.
        if !consumes && source.side.find_subscription(&reader).await?.is_none() {
            return self.copy_staged(source, destination, until).await;
        }

        let backlog = Backlog { subscription: destination.name.clone(), until_ms: millis(until), consumes };
        self.copy(source, destination, &reader, backlog, until).await
    }

    /// Copies from `reader`, a subscription on the side of `from`, until it has nothing left that was published up to `until`.
    pub(super) async fn copy(&self, from: &End, to: &End, reader: &str, backlog: Backlog, until: SystemTime) -> Result<()> {
        let park = self.options.park_file.as_deref().map(ParkFile::open).transpose()?;
        let config = Config::for_backlog(backlog, self.options.project.clone(), park);
        let route = Route { subscription: reader.to_owned(), topic: to.topic.clone() };
        let progress = Progress::new(route, self.options.reverse, self.timeout());

        let stop = CancellationToken::new();
        let copying = route::run(config.into(), Links::new(&from.side, &to.side, 1), None, stop.clone(), progress.clone());
        // Nothing is delivered during the copy, so it does not wait for a rejection to go away.
        let rejected = async {
            while !progress.has_nacked() {
                tokio::time::sleep(REJECTION_POLL).await;
            }
        };
        let waiting = async {
            let _stop = stop.drop_guard();
            tokio::select! {
                drained = from.side.wait_past(reader, until, self.timeout()) => drained,
                () = rejected => Err(Error::BacklogRejected),
            }
        };
        let (copied, drained) = tokio::join!(copying, waiting);

        note(&format!("copied {} messages and parked {}", progress.copied.load(Relaxed), progress.parked.load(Relaxed)));
        copied.and(drained)
    }

    /// Resumes mirroring and deletes the reader, if this cutover copied a backlog.
    pub(super) async fn release_backlog(&self) -> Result<()> {
        self.resume_mirroring().await?;

        for end in [&self.source, &self.destination].into_iter().filter(|end| end.holds_back()) {
            end.delete_staging().await?;
        }
        self.delete_reader().await
    }
}

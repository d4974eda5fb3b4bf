//! One request to the destination, for as long as it takes.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use tokio_util::sync::CancellationToken;
use tonic::{Status, metadata::MetadataValue};

use super::{
    echoes::Echoes,
    grpc::{BACKOFF, is_rejection, mark, routed, text, with_timeout},
    lanes::{Batch, Fate, Item},
    names::{Names, Unmapped},
    progress::Progress,
    relabelling::Relabelling,
    route::Config,
};
use crate::{
    api::proto::pubsub::{PublishRequest, publisher_client::PublisherClient},
    model::migration::ORIGINALS_HEADER,
    tools::client::Connection,
};

/// The destination of a pair.
#[derive(Clone)]
pub(super) struct Destination {
    pub client: PublisherClient<Connection>,
    pub config: Arc<Config>,
    pub names: Arc<Names>,
    /// The messages have the ID and the publish time of their originals.
    pub names_originals: bool,
    /// Set if a route of this process reads from the topic.
    pub echoes: Option<Arc<Echoes>>,
    pub relabelling: Arc<Relabelling>,
}

impl Destination {
    /// Publishes a batch and answers what became of each message. After `stop` nothing is tried again.
    ///
    /// When the destination refuses a request because of its messages, its halves are tried, down to the bad ones. Of a key,
    /// nothing behind a bad one is published.
    pub async fn publish(mut self, batch: Batch, stop: CancellationToken, progress: &Progress) -> (Batch, Vec<Fate>) {
        let mut fates = vec![Fate::Untried; batch.items.len()];
        let mut ranges = Vec::from([Range { start: 0, end: batch.items.len() }]);
        let mut pending = None;
        while let Some(range) = ranges.pop() {
            pending.get_or_insert_with(|| progress.begin("the destination does not confirm a publish"));
            let first = range.start;
            match self.send(&batch, range.clone(), &stop, progress).await {
                None => break,
                Some(Ok(())) => fates[range].fill(Fate::Confirmed),
                Some(Err(_)) if range.len() > 1 => {
                    let middle = range.start + range.len() / 2;
                    ranges.push(middle..range.end);
                    ranges.push(range.start..middle);
                }
                Some(Err(status)) => {
                    fates[range.start] = self.reject(&batch.items[range.start], &text(&status), progress).await;
                    if fates[range.start] == Fate::Refused && batch.key.is_some() {
                        break;
                    }
                }
            }
            // Splitting a rejected request is not progress.
            if fates[first] != Fate::Untried {
                pending = None;
            }
        }
        (batch, fates)
    }

    /// Parks a rejected message if there is a park file. It then counts as confirmed.
    async fn reject(&self, item: &Item, error: &str, progress: &Progress) -> Fate {
        progress.refused.fetch_add(1, Relaxed);
        if let Some(file) = &self.config.park {
            let wire = self.names.translate(&item.wire).await.unwrap_or_else(|_| item.wire.clone());
            match file.park(&progress.route, &Item { wire, ..item.clone() }, error).await {
                Ok(()) => {
                    progress.parked.fetch_add(1, Relaxed);
                    progress.error(&format!("message {} was rejected and is parked: {error}", item.id));
                    return Fate::Confirmed;
                }
                Err(error) => progress.tell(&format!("cannot write to the park file: {error}")),
            }
        }
        progress.nacked();
        progress.error(&format!("message {} was rejected and is nacked: {error}", item.id));
        Fate::Refused
    }

    /// Sends some messages until there is a final answer; `None` when there is none before `stop`.
    async fn send(
        &mut self,
        batch: &Batch,
        range: Range<usize>,
        stop: &CancellationToken,
        progress: &Progress,
    ) -> Option<Result<(), Status>> {
        let mut pause = BACKOFF;
        loop {
            let status = match self.send_once(&batch.items[range.clone()], progress).await {
                Err(status) if !is_rejection(&status) => status,
                answer => return Some(answer),
            };
            progress.error(&format!("Publish: {}", text(&status)));
            if !pause.wait_unless(stop).await {
                return None;
            }
            progress.retries.fetch_add(1, Relaxed);
        }
    }

    async fn send_once(&mut self, items: &[Item], progress: &Progress) -> Result<(), Status> {
        let mut messages = Vec::with_capacity(items.len());
        for item in items {
            messages.push(self.names.translate(&item.wire).await.map_err(|unmapped| match unmapped {
                Unmapped::NotCommitted { .. } | Unmapped::Deleted { .. } => Status::invalid_argument(unmapped.to_string()),
                Unmapped::Unreadable(_) => Status::unavailable(unmapped.to_string()),
            })?);
        }
        let (topic, bytes) = (&progress.route.topic, messages.iter().map(bytes::Bytes::len).sum::<usize>());
        let mut request = routed(PublishRequest { topic: topic.clone(), messages }, "topic", topic);
        if !self.config.run_transforms {
            mark(&mut request, self.config.backlog.as_ref().map(|backlog| backlog.subscription.as_str()))?;
        }
        if self.names_originals {
            request.metadata_mut().insert(ORIGINALS_HEADER, MetadataValue::from_static("1"));
        }
        let attempt = self.echoes.as_deref().map(Echoes::begin);
        let ids = with_timeout(self.client.publish(request)).await?.into_inner().message_ids;
        if let Some(attempt) = attempt {
            attempt.confirm(&ids);
        }
        if ids.len() != items.len() {
            return Err(Status::internal("the response has the wrong number of message IDs"));
        }

        items.iter().filter_map(|item| item.revision.as_ref()).for_each(|revision| self.relabelling.record(revision));
        progress.copied.fetch_add(items.len() as u64, Relaxed);
        progress.bytes.fetch_add(bytes as u64, Relaxed);
        Ok(())
    }
}

//! Publishes the rows of a broker's outbox through transforms, schemas and filters. Every node runs this; the broker lets one
//! of them take each row.

mod schedule;

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, timeout_at};

pub(crate) use self::schedule::run;
use super::{
    deduplication::{Batch, Hashes},
    observe::Observation,
    targets,
};
use crate::{
    broker::{
        Append, BrokerError,
        outbox::{Outbox, OutboxRow, Transfer},
    },
    connector::{Connector, Error, TopicEntry, resources::schemas::Named},
    model::{EncodedMessage, TopicName, limits::MAX_PUBLISH_BYTES},
};

/// After this long, a topic commits the rows that it has validated and leaves the rest for its next turn.
const TURN: Duration = Duration::from_secs(1);

/// The reason to store with a rejected row. An error that a retry may resolve is passed on.
pub(crate) fn reason(error: Error) -> Result<String, Error> {
    match error {
        Error::Contended | Error::Closing => Err(error),
        _ if error.internal().is_some() => Err(error),
        Error::SchemaViolation(ref violation) => Ok(format!("{error} {}", violation.revision_info)),
        _ => Ok(error.to_string()),
    }
}

impl Connector {
    /// Publishes or rejects the first of a topic's rows, and as many more as fit one turn.
    async fn relay(&self, outbox: Arc<dyn Outbox>, name: &str, rows: &[OutboxRow]) -> Result<(), Error> {
        let transfer = |reasons: Vec<_>, append| Transfer {
            rows: rows.iter().map(|row| row.key).zip(reasons).collect(),
            append,
            keys: None,
        };
        let (topic, named) = match self.topic_with_schema(name).await {
            Ok(found) => found,
            Err(error) => {
                let reason = reason(error)?;
                let reasons = rows.iter().map(|row| Some(row.message.as_ref().err().unwrap_or(&reason).clone())).collect();
                return Ok(outbox.transfer(transfer(reasons, None)).await.map(drop)?);
            }
        };
        let (reasons, messages, hashes) = self.validate_rows(&topic, &named, rows).await?;
        if messages.is_empty() {
            // Without an append, the broker does not notice that the topic or its schema has changed.
            if !self.is_current(&topic, &named).await? {
                return Err(Error::Contended);
            }
            return Ok(outbox.transfer(transfer(reasons, None)).await.map(drop)?);
        }
        let route = self.route(&topic, &named).await?.ok_or(Error::Contended)?;
        let batch = Batch::new(&topic, &messages, hashes);
        let append = Append {
            topic: topic.reference.clone(),
            targets: targets(&route, &batch.messages),
            messages: batch.messages.to_vec(),
            route_version: route.version,
        };
        let observation = Observation::new(&route, &batch, &append.targets, None);
        let result = outbox.transfer(Transfer { keys: batch.keys.clone(), ..transfer(reasons, Some(append)) }).await;
        if let Err(BrokerError::Stale | BrokerError::Gone) = result {
            topic.forget_route(route.version);
        }
        if let Some(stored) = result? {
            observation.record(self, &topic, &stored);
        }
        Ok(())
    }

    async fn topic_with_schema(&self, name: &str) -> Result<(Arc<TopicEntry>, Named), Error> {
        let topic = self.topic(&TopicName::parse(name)?).await?;
        let named = self.named_schema(&topic.topic).await?;
        Ok((topic, named))
    }

    /// Validates rows until the turn ends. Returns for each of them the reason if it is rejected, and the messages to store
    /// with their keys.
    async fn validate_rows(
        &self,
        topic: &TopicEntry,
        named: &Named,
        rows: &[OutboxRow],
    ) -> Result<(Vec<Option<String>>, Vec<EncodedMessage>, Hashes), Error> {
        let prepare = |rows: &[OutboxRow]| {
            let scan = |row: &OutboxRow| self.scan(row.message.clone().map_err(Error::Text)?.wire().clone());
            let scanned = rows.iter().map(scan).collect::<Result<Vec<_>, _>>();
            async move {
                let scanned = scanned?;
                let hashes = Hashes::read(topic, &scanned);
                let (kept, messages) = self.prepare(topic, named, scanned).await?;
                Ok::<_, Error>((hashes.of_kept(kept.as_deref()), messages))
            }
        };
        let (mut reasons, mut messages, mut hashes, mut bytes) = (Vec::new(), Vec::new(), Hashes::default(), 0);
        let (end, mut count) = (Instant::now() + TURN, 1);
        // Groups grow while they succeed. The rows come from unrelated transactions, so only a single row is ever rejected.
        // Transforms can enlarge messages, hence the limit on bytes.
        while reasons.len() < rows.len() && bytes < MAX_PUBLISH_BYTES {
            let group = &rows[reasons.len()..rows.len().min(reasons.len() + count)];
            let result = if reasons.is_empty() { Ok(prepare(group).await) } else { timeout_at(end, prepare(group)).await };
            match result {
                Ok(Ok((keys, prepared))) => {
                    hashes.extend(keys);
                    bytes += prepared.iter().map(|message| message.wire().len()).sum::<usize>();
                    messages.extend(prepared);
                    reasons.resize(reasons.len() + group.len(), None);
                    count = group.len() * 4;
                }
                Ok(Err(_)) if group.len() > 1 => count = 1,
                Ok(Err(error)) => reasons.push(Some(reason(error)?)),
                Err(_) => break,
            }
        }
        Ok((reasons, messages, hashes))
    }
}

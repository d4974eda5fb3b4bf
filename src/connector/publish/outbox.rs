//! Publishes the rows of a broker's outbox through transforms, schemas and filters. Every node runs this; the broker lets one
//! of them take each row.

mod schedule;

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, timeout_at};

pub(super) use self::schedule::run;
use super::{
    Prepared, Publisher,
    deduplication::{Hashes, UniqueMessages},
    observe::Observation,
    route::targets,
};
use crate::{
    broker::{
        Append, EngineError,
        engine::outbox::{Outbox, OutboxRow, Transfer},
    },
    connector::{ConnectorError, resources::resolved::ResolvedTopic},
    model::{EncodedMessage, TopicName, limits::MAX_PUBLISH_BYTES},
};

/// After this long, a topic commits the rows that it has validated and leaves the rest for its next turn.
const TURN: Duration = Duration::from_secs(1);

/// The reason to store with a rejected row. An error that a retry may resolve is passed on.
pub(crate) fn reason(error: ConnectorError) -> Result<String, ConnectorError> {
    match error {
        ConnectorError::Contended | ConnectorError::Closing | ConnectorError::Key(_) => Err(error),
        _ if error.internal().is_some() => Err(error),
        ConnectorError::SchemaViolation(ref violation) => Ok(format!("{error} {}", violation.revision_info)),
        _ => Ok(error.to_string()),
    }
}

/// The rows that one turn has validated.
#[derive(Default)]
struct Validated {
    /// For each row, the reason if it is rejected.
    reasons: Vec<Option<String>>,
    /// The messages to store, and their keys.
    messages: Vec<EncodedMessage>,
    hashes: Hashes,
}

impl Publisher {
    /// Publishes or rejects the first of a topic's rows, and as many more as fit one turn.
    async fn relay(&self, outbox: Arc<dyn Outbox>, name: &str, rows: &[OutboxRow]) -> Result<(), ConnectorError> {
        let transfer = |reasons: Vec<_>, append| Transfer { rows: rows.iter().map(|row| row.key).zip(reasons).collect(), append };
        let resolved = match self.resolve_name(name).await {
            Ok(found) => found,
            Err(error) => {
                let reason = reason(error)?;
                let reasons = rows.iter().map(|row| Some(row.message.as_ref().err().unwrap_or(&reason).clone())).collect();
                return Ok(outbox.transfer(transfer(reasons, None)).await.map(drop)?);
            }
        };
        let topic = &resolved.entry;
        let Validated { reasons, messages, hashes } = self.validate_rows(&resolved, rows).await?;
        if messages.is_empty() {
            // Without an append, the broker does not notice that the topic or its schema has changed.
            if !self.resources.topic_schemas.is_current(&resolved).await? {
                return Err(ConnectorError::Contended);
            }
            return Ok(outbox.transfer(transfer(reasons, None)).await.map(drop)?);
        }
        let unique = UniqueMessages::new(topic, &messages, hashes);
        let unique = self.encrypt(&resolved, &unique, None).await?.ok_or(ConnectorError::Contended)?;
        let mut hold = None;
        let route = self.route(&resolved, &mut hold).await?.ok_or(ConnectorError::Contended)?;
        let selected = route.filters.select(&unique.messages);
        let observation = Observation::new(&route, &unique, &selected, None);
        let (targets, matches) = targets(&route, selected, unique.messages.len(), None);
        let append = Append::new(topic.reference.clone(), unique.messages.to_vec(), targets, route.version);
        let result = outbox.transfer(transfer(reasons, Some(Append { keys: unique.keys.clone(), matches, ..append }))).await;
        if let Err(EngineError::Stale | EngineError::Gone) = result {
            // A turn makes only one attempt.
            topic.route.request_hold();
            topic.route.forget(route.version);
        }
        if let Some(stored) = result? {
            observation.record(&self.observer, topic, &stored);
        }
        Ok(())
    }

    async fn resolve_name(&self, name: &str) -> Result<ResolvedTopic, ConnectorError> {
        self.resources.topic_schemas.resolve(self.resources.topic(&TopicName::parse(name)?).await?).await
    }

    /// Validates rows until the turn ends.
    async fn validate_rows(&self, topic: &ResolvedTopic, rows: &[OutboxRow]) -> Result<Validated, ConnectorError> {
        let prepare = |rows: &[OutboxRow]| {
            let scan = |row: &OutboxRow| self.options.scan(row.message.clone().map_err(ConnectorError::Text)?.wire().clone());
            let scanned = rows.iter().map(scan).collect::<Result<Vec<_>, _>>();
            async move {
                let scanned = scanned?;
                let hashes = Hashes::read(&topic.entry, &scanned);
                let Prepared { messages, kept } = self.prepare(topic, scanned, None).await?;
                Ok::<_, ConnectorError>((hashes.of_kept(kept.as_deref()), messages))
            }
        };
        let end = Instant::now() + TURN;
        let mut validated = Validated::default();
        let mut bytes = 0;
        let mut group_size = 1;
        // Groups grow while they succeed. The rows come from unrelated transactions, so only a single row is ever rejected.
        // Transforms can enlarge messages, hence the limit on bytes.
        while validated.reasons.len() < rows.len() && bytes < MAX_PUBLISH_BYTES {
            let done = validated.reasons.len();
            let group = &rows[done..rows.len().min(done + group_size)];
            let result = if done == 0 { Ok(prepare(group).await) } else { timeout_at(end, prepare(group)).await };
            match result {
                Ok(Ok((hashes, messages))) => {
                    bytes += messages.iter().map(|message| message.wire().len()).sum::<usize>();
                    validated.hashes.extend(hashes);
                    validated.messages.extend(messages);
                    validated.reasons.resize(done + group.len(), None);
                    group_size = group.len() * 4;
                }
                Ok(Err(_)) if group.len() > 1 => group_size = 1,
                Ok(Err(error)) => validated.reasons.push(Some(reason(error)?)),
                Err(_) => break,
            }
        }
        Ok(validated)
    }
}

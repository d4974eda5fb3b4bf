//! What precedes the destruction of a key version: asking every node what it encrypts with, and saving the audit records.

use serde::{Deserialize, Serialize};

use super::{Operations, peek::PeekedMessage, relocate::MOVED};
use crate::{
    broker::SeqSet,
    connector::{
        ConnectorError,
        cluster::liveness::Instance,
        encryption::{CurrentVersion, key_of},
        peers::Query,
        publish::{Destination, PublishRequest},
        selector::Selector,
    },
    model::{EncodedMessage, SubscriptionName, encryption::KeyId},
};

const BATCH: usize = 500;
/// The attribute of a copy that has the publish time of its original, so that copying does not keep a record for ever.
const FIRST_PUBLISHED: &str = "first_published_ms";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeysOfNodes {
    pub nodes: Vec<KeysOfNode>,
    pub unreachable_nodes: Vec<String>,
    /// False if any node has not replied. One that is starting or stopping is not among the unreachable ones.
    pub is_complete: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeysOfNode {
    pub node: String,
    pub versions: Vec<CurrentVersion>,
}

impl Operations {
    pub(crate) async fn keys_of_nodes(&self) -> Result<KeysOfNodes, ConnectorError> {
        let (replies, mut silent, _) = self.peers.poll_live::<(String, Vec<CurrentVersion>)>(&Query::CurrentVersions).await?;

        // A node without a heartbeat may only be cut off, and return with its old file.
        let mut unreachable = self.peers.registered().await?;
        let mut nodes = Vec::new();
        for (node, (instance, versions)) in replies.received {
            silent.remove(&Instance(instance));
            unreachable.remove(&node);
            nodes.push(KeysOfNode { node, versions });
        }
        unreachable.extend(replies.unreachable);

        let is_complete = silent.is_empty() && unreachable.is_empty();
        Ok(KeysOfNodes { nodes, unreachable_nodes: unreachable.into_iter().collect(), is_complete })
    }

    /// Replaces the audit records with copies under the current key version, because `id` is about to be destroyed. Returns their
    /// number. Records of all versions are copied, which keeps their order. An interruption can leave some records twice.
    pub(crate) async fn reencrypt_audit_log(&self, id: KeyId) -> Result<u64, ConnectorError> {
        let mut copied = 0;
        for name in self.audit_log.subscriptions() {
            match self.resources.subscription(&name).await {
                Ok(_) => copied += self.reencrypt(&name, id).await?,
                // The subscription for reads is created with the first read.
                Err(ConnectorError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(copied)
    }

    async fn reencrypt(&self, name: &SubscriptionName, id: KeyId) -> Result<u64, ConnectorError> {
        let entry = self.resources.subscription(name).await?;
        let of_topic_ms = self.resources.topic(&entry.subscription.topic).await?.topic.message_retention_ms.unwrap_or(0);
        let kept_since_ms = self.broker.now_ms().saturating_sub(entry.subscription.message_retention_ms.max(of_topic_ms));
        let mark = hex::encode(id);

        let (mut copied, mut next) = (0, Some(0));
        while let Some(from) = next {
            let found = self.search(name, &Selector::default(), from, BATCH).await?;
            next = found.next;

            let (mut originals, mut copies) = (SeqSet::default(), Vec::new());
            for PeekedMessage { place, publish_time_ms, message, .. } in &found.messages {
                let attribute = |key: &str| EncodedMessage::attribute_of(message.wire(), key);
                match key_of(message.wire()) {
                    Some(key) if key.id == id => {
                        return Err(ConnectorError::Key(format!(
                            "This node cannot decrypt the records in {name} without {key}."
                        )));
                    }
                    None if attribute(MOVED) != Some(mark.as_str()) => originals.insert(*place),
                    _ => continue,
                };

                let first_ms = attribute(FIRST_PUBLISHED).and_then(|text| text.parse().ok()).unwrap_or(*publish_time_ms);
                if first_ms >= kept_since_ms {
                    let first_ms = first_ms.to_string();
                    copies.push(EncodedMessage::encode(
                        message.data(),
                        [(MOVED, mark.as_str()), (FIRST_PUBLISHED, first_ms.as_str())],
                        "",
                    ));
                }
            }

            if !copies.is_empty() {
                self.publisher.publish(PublishRequest::accepted(Destination::Subscription(name), &copies)).await?;
                copied += copies.len() as u64;
            }
            if !originals.is_empty() {
                self.broker.discard(&entry.queue, originals).await?;
            }
        }
        Ok(copied)
    }
}

//! The requests that `landline restore --only` sends to a node.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use super::AddedBytes;
use crate::{
    broker::engine::bulk::Load,
    connector::{
        ConnectorError,
        publish::Recipient,
        resources::{
            archived::Archived,
            checkpoints::{Claim, Progress},
        },
    },
    model::{EncodedMessage, SubscriptionName, TopicName, access::AccessPolicy},
};

/// A batch ends once it reaches one of these.
pub(super) const BATCH_MESSAGES: usize = 8192;
pub(super) const BATCH_BYTES: usize = 4 << 20;
/// A batch that ends with the largest message, or a schema with all its revisions.
pub(crate) const MAX_REQUEST_BYTES: usize = 32 << 20;

/// `R` lets the sender borrow the resource.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Step<R = Archived> {
    /// Returns a [`Found`].
    Inspect(R),
    /// Returns the checkpoint of an interrupted run, if there is one.
    Checkpoint {
        run: u64,
    },
    /// Returns the [`Survivor`]s of these topics, which do not exist.
    Survivors(Vec<TopicName>),
    /// Returns a text for each limit that the restore would exceed.
    Check(Needs),
    /// Returns a [`Claim`].
    Claim {
        run: u64,
        targets: u64,
        planned: Progress,
    },
    /// Returns the incarnation.
    Create {
        resource: R,
        policy: Option<AccessPolicy>,
        /// The incarnation that a topic's survivors refer to.
        former: Option<u64>,
    },
    /// Lets a new topic accept messages.
    Complete(TopicName),
    /// Stores the request's messages for these subscriptions, which have these incarnations. Returns the next [`Claim`].
    Store {
        claim: Claim,
        recipients: Vec<(Recipient, u64)>,
    },
    Finish(Claim),
}

/// A subscription whose topic was deleted.
#[derive(Serialize, Deserialize)]
pub(crate) struct Survivor {
    pub name: SubscriptionName,
    pub topic: TopicName,
    pub topic_incarnation: u64,
}

/// What a restore will add to the deployment.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Needs {
    /// The number of new topics by project.
    pub topics: BTreeMap<String, u64>,
    pub subscriptions: BTreeMap<String, u64>,
    pub loads: Vec<(TopicName, Load)>,
    /// By project.
    pub bytes: BTreeMap<String, AddedBytes>,
}

/// What the deployment has under the name of a resource.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Found {
    Nothing,
    SchemaOrTopic,
    Subscription(Existing),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Existing {
    pub incarnation: u64,
    /// `None` if the subscription is detached or its topic was deleted.
    pub topic: Option<TopicName>,
    pub filter: String,
    /// The attribute with the delivery time.
    pub deliver_at: Option<String>,
    pub is_ordered: bool,
    pub backlog: u64,
    /// It pushes or exports, and is not paused.
    pub is_sending: bool,
}

/// The step as JSON and then the messages, each after its length.
pub(crate) fn encode(step: &Step<&Archived>, messages: &[Bytes]) -> serde_json::Result<Vec<u8>> {
    let head = Bytes::from(serde_json::to_vec(step)?);
    let parts = || std::iter::once(&head).chain(messages);

    let mut body = Vec::with_capacity(parts().map(|part| 4 + part.len()).sum());
    for part in parts() {
        body.put_u32_le(part.len() as u32);
        body.put_slice(part);
    }
    Ok(body)
}

/// The messages lose the recipient that they may have had.
pub(crate) fn decode(mut body: Bytes) -> Result<(Step, Vec<EncodedMessage>), ConnectorError> {
    let step = serde_json::from_slice(&next_part(&mut body)?).map_err(|error| ConnectorError::argument("body", error))?;

    let mut messages = Vec::new();
    while !body.is_empty() {
        if messages.len() == BATCH_MESSAGES {
            return Err(ConnectorError::argument("body", format!("it has more than {BATCH_MESSAGES} messages")));
        }
        messages.push(EncodedMessage::scan_system(next_part(&mut body)?)?);
    }
    Ok((step, messages))
}

fn next_part(body: &mut Bytes) -> Result<Bytes, ConnectorError> {
    match body.try_get_u32_le() {
        Ok(length) if length as usize <= body.len() => Ok(body.split_to(length as usize)),
        _ => Err(ConnectorError::argument("body", "it is truncated")),
    }
}

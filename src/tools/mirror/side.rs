//! The resources on one side of a migration. Only the Pub/Sub API is used, so either side can be Google's.

use std::{fmt, time::Duration};

use super::{
    api::{Api, List, Rpc},
    error::{Error, Result, tolerate},
    resource::{Purpose, sibling, update_mask},
};
use crate::{
    api::proto::{
        pubsub::{self as pb, Snapshot, Subscription, Topic, seek_request},
        rpc::Code,
    },
    model::{migration::digest, resource::Labels},
    tools::{
        client::{Dialer, Target},
        resource_file::Failure,
    },
    util::stderr::note,
};

/// A seek at Google is eventually consistent and can take this long to have its full effect.
const GOOGLE_SEEK_DELAY: Duration = Duration::from_secs(60);

/// `--from` or `--to`. A reversal does not change the roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Source,
    Destination,
}

impl Role {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Destination => "destination",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

pub(super) struct Side {
    pub role: Role,
    pub target: Target,
    pub dialer: Dialer,
    pub api: Api,
    /// Distinguishes this command's temporary resources from those of concurrent ones. A rerun finds and replaces them.
    pub owner: String,
}

impl Side {
    pub async fn connect(role: Role, target: Target, google_auth: bool) -> Result<Self> {
        let dialer = target.dialer(google_auth).await?;
        let api = Api::new(dialer.open());
        Ok(Self { role, target, dialer, api, owner: String::new() })
    }

    /// A resource and its side, for messages.
    pub fn locate(&self, name: &str) -> String {
        format!("{name} at the {}", self.role)
    }

    pub fn temporary_name(&self, subject: &str, collection: &str, kind: &str) -> String {
        let id = format!("landline-{kind}-{}", digest(&format!("{} {subject}", self.owner)));
        sibling(subject, collection, &id)
    }

    /// The error of a call that concerns `name`.
    pub fn failed(&self, name: &str, failure: Failure) -> Error {
        Error::Call { subject: self.locate(name), failure }
    }

    pub async fn call<R: Rpc>(&self, name: &str, request: R) -> Result<R::Response> {
        self.api.call(request).await.map_err(|failure| self.failed(name, failure))
    }

    async fn list<R: List + Clone>(&self, collection: &str, request: R) -> Result<Vec<R::Item>> {
        self.api.list(request).await.map_err(|failure| self.failed(collection, failure))
    }

    async fn delete<R: Rpc>(&self, name: &str, request: R) -> Result<()> {
        tolerate(Code::NotFound, self.call(name, request).await).map(drop)
    }

    // Topics

    pub async fn find_topic(&self, name: &str) -> Result<Option<Topic>> {
        tolerate(Code::NotFound, self.call(name, pb::GetTopicRequest { topic: name.to_owned() }).await)
    }

    pub async fn topic(&self, name: &str) -> Result<Topic> {
        self.find_topic(name).await?.ok_or_else(|| Error::NotFound(self.locate(name)))
    }

    pub async fn topics(&self, project: &str) -> Result<Vec<Topic>> {
        let request = pb::ListTopicsRequest { project: format!("projects/{project}"), ..Default::default() };
        self.list(&format!("projects/{project}/topics"), request).await
    }

    /// The names of a topic's subscriptions, in any project.
    pub async fn subscriptions_of(&self, topic: &str) -> Result<Vec<String>> {
        let request = pb::ListTopicSubscriptionsRequest { topic: topic.to_owned(), ..Default::default() };
        self.list(&format!("{topic}/subscriptions"), request).await
    }

    /// Creates a helper topic unless it exists.
    pub async fn create_topic(&self, purpose: Purpose, name: &str) -> Result<()> {
        let topic = Topic { name: name.to_owned(), labels: purpose.labels(), ..Topic::default() };
        tolerate(Code::AlreadyExists, self.call(name, topic).await).map(drop)
    }

    pub async fn set_topic_labels(&self, name: &str, labels: Labels) -> Result<()> {
        let topic = Topic { name: name.to_owned(), labels, ..Topic::default() };
        self.call(name, pb::UpdateTopicRequest { topic: Some(topic), update_mask: update_mask(&["labels"]) }).await.map(drop)
    }

    pub async fn delete_topic(&self, name: &str) -> Result<()> {
        self.delete(name, pb::DeleteTopicRequest { topic: name.to_owned() }).await
    }

    // Subscriptions

    pub async fn find_subscription(&self, name: &str) -> Result<Option<Subscription>> {
        tolerate(Code::NotFound, self.call(name, pb::GetSubscriptionRequest { subscription: name.to_owned() }).await)
    }

    pub async fn subscription(&self, name: &str) -> Result<Subscription> {
        self.find_subscription(name).await?.ok_or_else(|| Error::NotFound(self.locate(name)))
    }

    pub async fn subscriptions(&self, project: &str) -> Result<Vec<Subscription>> {
        let request = pb::ListSubscriptionsRequest { project: format!("projects/{project}"), ..Default::default() };
        let collection = format!("projects/{project}/subscriptions");
        let mut listed = self.list(&collection, request).await?;

        for name in self.api.created.recent_in(&collection) {
            if !listed.iter().any(|subscription| subscription.name == name) {
                listed.extend(self.find_subscription(&name).await?);
            }
        }
        Ok(listed)
    }

    /// Creates a helper subscription unless it exists.
    pub async fn create_subscription(&self, purpose: Purpose, mut subscription: Subscription) -> Result<()> {
        let name = subscription.name.clone();
        subscription.labels.extend(purpose.labels());
        tolerate(Code::AlreadyExists, self.call(&name, subscription).await).map(drop)
    }

    /// Creates a helper subscription in place of one that an interrupted run has left.
    pub async fn replace_subscription(&self, purpose: Purpose, subscription: Subscription) -> Result<()> {
        self.delete_subscription(&subscription.name).await?;
        self.create_subscription(purpose, subscription).await
    }

    pub async fn update_subscription(&self, subscription: Subscription, fields: &[&str]) -> Result<()> {
        let name = subscription.name.clone();
        let request = pb::UpdateSubscriptionRequest { subscription: Some(subscription), update_mask: update_mask(fields) };
        self.call(&name, request).await.map(drop)
    }

    pub async fn set_subscription_labels(&self, name: &str, labels: Labels) -> Result<()> {
        self.update_subscription(Subscription { name: name.to_owned(), labels, ..Subscription::default() }, &["labels"]).await
    }

    pub async fn delete_subscription(&self, name: &str) -> Result<()> {
        self.delete(name, pb::DeleteSubscriptionRequest { subscription: name.to_owned() }).await
    }

    /// A seek to a time drops every message that was published before it, even a scheduled one.
    pub async fn seek(&self, subscription: &str, target: seek_request::Target) -> Result<()> {
        let request = pb::SeekRequest { subscription: subscription.to_owned(), target: Some(target) };
        self.call(&format!("{subscription}:seek"), request).await?;

        if self.target.is_google() {
            note("waiting a minute for the seek to take effect at Google");
            tokio::time::sleep(GOOGLE_SEEK_DELAY).await;
        }
        Ok(())
    }

    // Snapshots

    pub async fn snapshots(&self, project: &str) -> Result<Vec<Snapshot>> {
        let request = pb::ListSnapshotsRequest { project: format!("projects/{project}"), ..Default::default() };
        self.list(&format!("projects/{project}/snapshots"), request).await
    }

    /// Creates a helper snapshot in place of one that an interrupted run has left.
    pub async fn replace_snapshot(&self, purpose: Purpose, name: &str, subscription: &str) -> Result<()> {
        self.delete_snapshot(name).await?;

        let created = self.call(name, snapshot_request(purpose, name, subscription)).await;
        tolerate(Code::AlreadyExists, created).map(drop)
    }

    pub async fn delete_snapshot(&self, name: &str) -> Result<()> {
        self.delete(name, pb::DeleteSnapshotRequest { snapshot: name.to_owned() }).await
    }
}

pub(super) fn snapshot_request(purpose: Purpose, name: &str, subscription: &str) -> pb::CreateSnapshotRequest {
    pb::CreateSnapshotRequest {
        name: name.to_owned(),
        subscription: subscription.to_owned(),
        labels: purpose.labels(),
        ..Default::default()
    }
}

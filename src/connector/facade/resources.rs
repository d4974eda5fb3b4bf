//! Topics, subscriptions, snapshots and access policies.

use bytes::Bytes;

use crate::{
    broker::QueueStats,
    connector::{
        Connector, Error, Page, PageRequest, SnapshotView, SubscriptionView, TopicView,
        draft::{SnapshotDraft, SubscriptionDraft, TopicDraft},
    },
    model::{PushConfig, SnapshotName, SubscriptionName, TopicName, access::AccessPolicy},
};

impl Connector {
    /// Creates a topic.
    ///
    /// # Errors
    /// [`Error::Exists`], or a field that is not legal.
    pub async fn create_topic(&self, draft: TopicDraft) -> Result<TopicView, Error> {
        self.resources.topics.create(draft).await
    }

    /// Reads a topic.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn get_topic(&self, name: &TopicName) -> Result<TopicView, Error> {
        self.resources.topics.get(name).await
    }

    /// Lists the topics of a project, `projects/{id}`, by name.
    ///
    /// # Errors
    /// A bad project, page size or page token.
    pub async fn list_topics(&self, project: &str, page: &PageRequest) -> Result<Page<TopicView>, Error> {
        self.resources.topics.list(project, page).await
    }

    /// Changes the fields that `mask` names, all or none.
    ///
    /// # Errors
    /// [`Error::NotFound`], a bad mask, or a named field that is not legal.
    pub async fn update_topic(&self, draft: TopicDraft, mask: &[String]) -> Result<TopicView, Error> {
        self.resources.topics.update(draft, mask).await
    }

    /// Deletes a topic. Its subscriptions live on with the messages they have and nothing new.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn delete_topic(&self, name: &TopicName) -> Result<(), Error> {
        self.resources.topics.delete(name).await
    }

    /// Lists the names of the subscriptions attached to a topic, wherever they are.
    ///
    /// # Errors
    /// [`Error::NotFound`], a bad page size or page token.
    pub async fn list_topic_subscriptions(&self, name: &TopicName, page: &PageRequest) -> Result<Page<String>, Error> {
        self.resources.topics.list_subscriptions(name, page).await
    }

    /// Lists the names of a topic's snapshots, wherever they are.
    ///
    /// # Errors
    /// [`Error::NotFound`], a bad page size or page token.
    pub async fn list_topic_snapshots(&self, name: &TopicName, page: &PageRequest) -> Result<Page<String>, Error> {
        self.resources.topics.list_snapshots(name, page).await
    }

    /// Creates a subscription; an empty name has the server choose one.
    ///
    /// # Errors
    /// [`Error::Exists`], [`Error::NotFound`] of the topic or the dead-letter topic, or a field that is not legal.
    pub async fn create_subscription(&self, draft: SubscriptionDraft) -> Result<SubscriptionView, Error> {
        self.resources.subscriptions.create(draft).await
    }

    /// Reads a subscription.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn get_subscription(&self, name: &SubscriptionName) -> Result<SubscriptionView, Error> {
        self.resources.subscriptions.get(name).await
    }

    /// The state of a subscription's queue at this moment, read past every cache. It does not count as use.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn backlog(&self, name: &SubscriptionName) -> Result<QueueStats, Error> {
        self.resources.records.backlog(name).await
    }

    /// Lists the subscriptions of a project, `projects/{id}`, by name.
    ///
    /// # Errors
    /// A bad project, page size or page token.
    pub async fn list_subscriptions(&self, project: &str, page: &PageRequest) -> Result<Page<SubscriptionView>, Error> {
        self.resources.subscriptions.list(project, page).await
    }

    /// Changes the fields that `mask` names, all or none.
    ///
    /// # Errors
    /// [`Error::NotFound`] of the subscription or a newly named dead-letter topic, a bad mask, or a named field that is not
    /// legal.
    pub async fn update_subscription(&self, draft: SubscriptionDraft, mask: &[String]) -> Result<SubscriptionView, Error> {
        self.resources.subscriptions.update(draft, mask, None, |_, _| Ok(())).await
    }

    /// Replaces the push configuration; one without endpoint makes a pull subscription. The backlog stays.
    ///
    /// # Errors
    /// [`Error::NotFound`] or a configuration that is not legal.
    pub async fn modify_push_config(&self, name: &SubscriptionName, push_config: &PushConfig) -> Result<(), Error> {
        self.resources.subscriptions.modify_push_config(name, push_config).await
    }

    /// Takes a subscription off its topic for good: its backlog is dropped, it gets nothing new and can't be pulled. Doing it
    /// again changes nothing.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn detach_subscription(&self, name: &SubscriptionName) -> Result<(), Error> {
        self.resources.subscriptions.detach(name).await
    }

    /// Deletes a subscription with its backlog.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn delete_subscription(&self, name: &SubscriptionName) -> Result<(), Error> {
        self.resources.subscriptions.delete(name).await
    }

    /// Creates a snapshot of a subscription's unacknowledged messages; an empty name has the server choose one in the
    /// subscription's project.
    ///
    /// # Errors
    /// [`Error::Exists`], [`Error::NotFound`] of the subscription, [`Error::Detached`], [`Error::BacklogTooOld`], or a field
    /// that is not legal.
    pub async fn create_snapshot(&self, draft: SnapshotDraft, source: &SubscriptionName) -> Result<SnapshotView, Error> {
        self.resources.snapshots.create(draft, source).await
    }

    /// Reads a snapshot.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn get_snapshot(&self, name: &SnapshotName) -> Result<SnapshotView, Error> {
        self.resources.snapshots.get(name).await
    }

    /// Lists the snapshots of a project, `projects/{id}`, by name.
    ///
    /// # Errors
    /// A bad project, page size or page token.
    pub async fn list_snapshots(&self, project: &str, page: &PageRequest) -> Result<Page<SnapshotView>, Error> {
        self.resources.snapshots.list(project, page).await
    }

    /// Changes the fields that `mask` names, all or none.
    ///
    /// # Errors
    /// [`Error::NotFound`], a bad mask, or a named field that is not legal.
    pub async fn update_snapshot(&self, draft: SnapshotDraft, mask: &[String]) -> Result<SnapshotView, Error> {
        self.resources.snapshots.update(draft, mask).await
    }

    /// Deletes a snapshot.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn delete_snapshot(&self, name: &SnapshotName) -> Result<(), Error> {
        self.resources.snapshots.delete(name).await
    }

    /// Reads a resource's policy and its etag.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is no such resource.
    pub async fn get_policy(&self, resource: &str) -> Result<(AccessPolicy, Bytes), Error> {
        self.resources.policies.get(resource).await
    }

    /// Replaces a resource's policy, or leaves it as it is without one; with an etag only if it is still the policy's.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::PolicyChanged`] when the etag is out of date, or a part of the policy that is not legal.
    pub async fn set_policy(
        &self,
        resource: &str,
        policy: Option<AccessPolicy>,
        expected: &[u8],
    ) -> Result<(AccessPolicy, Bytes), Error> {
        self.resources.policies.set(resource, policy, expected).await
    }

    /// Which of these permissions the caller has: without authentication all of them on a resource that exists, and none on
    /// one that does not.
    ///
    /// # Errors
    /// A permission that the API does not know.
    pub async fn test_permissions(&self, resource: &str, permissions: Vec<String>) -> Result<Vec<String>, Error> {
        self.resources.policies.test_permissions(resource, permissions).await
    }
}

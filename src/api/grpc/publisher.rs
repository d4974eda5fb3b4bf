//! `google.pubsub.v1.Publisher`.

use std::sync::Arc;

use prost::Message;
use tonic::{Request, Response, Status, async_trait};

use super::{
    gate::{Detach, Gate, caller},
    mirrored,
    publish_order::PUBLISHES,
};
use crate::{
    api::{
        admission::current_reservation,
        convert,
        proto::pubsub::{self as pb, publisher_server::Publisher},
        status::{admission_status, status_of, with_details},
    },
    audit::{method, serving},
    auth::Requirements,
    connector::{
        Connector, ConnectorError,
        encryption::accepting_unknown_keys,
        publish::{Duplicates, PublishRequest, check_encoded_size},
    },
    model::{access::Permission, migration::ORIGINALS_HEADER},
};

/// The service.
pub struct PublisherService {
    connector: Arc<Connector>,
    gate: Gate,
}

impl PublisherService {
    pub fn new(connector: Arc<Connector>, gate: Gate) -> Self {
        Self { connector, gate }
    }

    /// The status of a failed publish. On a full broker it names the largest backlog, if the caller may see that name.
    async fn publish_failure(&self, request: &Request<()>, topic: &str, error: ConnectorError) -> Status {
        let names = match error {
            ConnectorError::Full(_) | ConnectorError::FanOut(_) => {
                Vec::from_iter(self.connector.engine().largest_backlog().await)
            }
            _ => Vec::new(),
        };
        let status = status_of(error);
        match self.gate.visible(request, topic, Permission::SubscriptionsGet, names).await.first() {
            Some(name) => with_details(status.code(), format!("{} The largest backlog is in {name}.", status.message())),
            None => status,
        }
    }
}

#[async_trait]
impl Publisher for PublisherService {
    async fn create_topic(&self, request: Request<pb::Topic>) -> Result<Response<pb::Topic>, Status> {
        let (caller, record) = (caller(&request), self.gate.record_of(&request));
        let draft = convert::topic_draft(request.into_inner());

        let required = Requirements::create_topic(&draft);
        let work = async {
            let creation = self.connector.resources.topics.create(draft);
            let topic = accepting_unknown_keys(self.gate.task.is_some(), creation).await.map_err(status_of)?;
            Ok(Response::new(convert::topic(topic)))
        };
        self.gate.change_requiring(required, &caller, record, work).await
    }

    async fn update_topic(&self, request: Request<pb::UpdateTopicRequest>) -> Result<Response<pb::Topic>, Status> {
        let (caller, record) = (caller(&request), self.gate.record_of(&request));
        let pb::UpdateTopicRequest { topic, update_mask } = request.into_inner();
        let (draft, mask) = (convert::topic_draft(topic.unwrap_or_default()), convert::paths(update_mask));

        let required = Requirements::update_topic(&draft, &mask);
        let work = async {
            let update = self.gate.requester(&caller).update_topic(&self.connector.resources, draft, &mask, None);
            let updated = accepting_unknown_keys(self.gate.task.is_some(), update).await;
            Ok(Response::new(convert::topic(updated.map_err(admission_status)?)))
        };
        self.gate.change_requiring(required, &caller, record, work).await
    }

    async fn publish(&self, request: Request<pb::PublishRequest>) -> Result<Response<pb::PublishResponse>, Status> {
        if mirrored::is_mirrored(&request) {
            return Box::pin(serving(Some(method::PUBLISH), mirrored::publish(&self.connector, &self.gate, request))).await;
        }
        let request = self.gate.admit(request).await?.0;
        let (metadata, extensions, request) = request.into_parts();
        let topic = convert::name(&request.topic)?;
        check_encoded_size(request.encoded_len()).map_err(status_of)?;
        let in_flight = PUBLISHES.begin(&request.messages, extensions.get().copied());
        let duplicates =
            if metadata.contains_key(ORIGINALS_HEADER) { Duplicates::SameKeyAndOriginal } else { Duplicates::SameKey };
        let reservation = current_reservation();
        let publish =
            PublishRequest::new(&topic, &request.messages).with_duplicates(duplicates).with_reservation(reservation.as_ref());
        let ids = match self.connector.publisher.publish(publish).await {
            Ok(ids) => ids,
            Err(error) => {
                let caller = Request::from_parts(metadata, extensions, ());
                return Err(Box::pin(self.publish_failure(&caller, &request.topic, error)).await);
            }
        };
        in_flight.confirm(&ids);
        Ok(Response::new(pb::PublishResponse { message_ids: ids.iter().map(u64::to_string).collect() }))
    }

    async fn get_topic(&self, request: Request<pb::GetTopicRequest>) -> Result<Response<pb::Topic>, Status> {
        let request = self.gate.admit(request).await?.0;
        let name = convert::name(&request.get_ref().topic)?;
        let topic = self.connector.resources.topics.get(&name).await.map_err(status_of)?;
        Ok(Response::new(convert::topic(topic)))
    }

    async fn list_topics(&self, request: Request<pb::ListTopicsRequest>) -> Result<Response<pb::ListTopicsResponse>, Status> {
        let request = self.gate.admit(request).await?.0;
        let pb::ListTopicsRequest { project, page_size, page_token } = request.into_inner();
        let page =
            self.connector.resources.topics.list(&project, &convert::page(page_size, page_token)).await.map_err(status_of)?;
        let topics = page.items.into_iter().map(convert::topic).collect();
        Ok(Response::new(pb::ListTopicsResponse { topics, next_page_token: page.next_token }))
    }

    async fn list_topic_subscriptions(
        &self,
        request: Request<pb::ListTopicSubscriptionsRequest>,
    ) -> Result<Response<pb::ListTopicSubscriptionsResponse>, Status> {
        let request = self.gate.admit(request).await?.0;
        let pb::ListTopicSubscriptionsRequest { topic, page_size, page_token } = request.into_inner();
        let (topic, page) = (convert::name(&topic)?, convert::page(page_size, page_token));
        let page = self.connector.resources.topics.list_subscriptions(&topic, &page).await.map_err(status_of)?;
        Ok(Response::new(pb::ListTopicSubscriptionsResponse { subscriptions: page.items, next_page_token: page.next_token }))
    }

    async fn list_topic_snapshots(
        &self,
        request: Request<pb::ListTopicSnapshotsRequest>,
    ) -> Result<Response<pb::ListTopicSnapshotsResponse>, Status> {
        let request = self.gate.admit(request).await?.0;
        let pb::ListTopicSnapshotsRequest { topic, page_size, page_token } = request.get_ref().clone();
        let (topic, page) = (convert::name(&topic)?, convert::page(page_size, page_token));
        let page = self.connector.resources.topics.list_snapshots(&topic, &page).await.map_err(status_of)?;
        let snapshots = self.gate.visible(&request, topic.as_str(), Permission::SnapshotsGet, page.items).await;
        Ok(Response::new(pb::ListTopicSnapshotsResponse { snapshots, next_page_token: page.next_token }))
    }

    async fn delete_topic(&self, request: Request<pb::DeleteTopicRequest>) -> Result<Response<()>, Status> {
        let work = |request: Request<pb::DeleteTopicRequest>| async move {
            let name = convert::name(&request.get_ref().topic)?;
            self.connector.resources.topics.delete(&name).await.map_err(status_of)?;
            Ok(Response::new(()))
        };
        self.gate.change(request, work).await
    }

    async fn detach_subscription(
        &self,
        request: Request<pb::DetachSubscriptionRequest>,
    ) -> Result<Response<pb::DetachSubscriptionResponse>, Status> {
        let subscription = &request.get_ref().subscription;
        let name = convert::name(subscription)?;
        let found = self.connector.resources.subscription(&name).await;
        let topic = found.ok().filter(|entry| !entry.subscription.detached).map(|entry| entry.subscription.topic.to_string());
        self.gate.admit_detach(&request, Detach { subscription, topic }).await?;

        let work = async {
            self.connector.resources.subscriptions.detach(&name).await.map_err(status_of)?;
            Ok(Response::new(pb::DetachSubscriptionResponse {}))
        };
        self.gate.audited(self.gate.record_of(&request), work).await
    }
}

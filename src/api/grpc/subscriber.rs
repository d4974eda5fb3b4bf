//! `google.pubsub.v1.Subscriber`. What hands out and settles messages is in [`super::delivery`].

use std::sync::Arc;

use tonic::{Request, Response, Status, Streaming, async_trait, metadata::AsciiMetadataValue};

use super::{
    delivery,
    gate::{Gate, caller},
};
use crate::{
    api::{
        convert,
        proto::pubsub::{self as pb, subscriber_server::Subscriber},
        status::{admission_status, status_of},
    },
    auth::Requirements,
    connector::{Connector, SeekBy, draft::SnapshotDraft, operations::finality::Finality},
    model::{
        finality::FINALITY_HEADER,
        migration::{BY_PUBLISH_TIME_HEADER, PURGED_SCHEDULED_HEADER},
    },
};

/// The service.
pub struct SubscriberService {
    connector: Arc<Connector>,
    gate: Gate,
}

impl SubscriberService {
    pub fn new(connector: Arc<Connector>, gate: Gate) -> Self {
        Self { connector, gate }
    }
}

#[async_trait]
impl Subscriber for SubscriberService {
    async fn create_subscription(&self, request: Request<pb::Subscription>) -> Result<Response<pb::Subscription>, Status> {
        let (caller, record) = (caller(&request), self.gate.record_of(&request));
        let draft = convert::subscription_draft(request.into_inner());

        let required = Requirements::create_subscription(&draft);
        let work = async {
            let created = self.connector.resources.subscriptions.create(draft).await.map_err(status_of)?;
            Ok(Response::new(convert::subscription(created)))
        };
        self.gate.change_requiring(required, &caller, record, work).await
    }

    async fn get_subscription(&self, request: Request<pb::GetSubscriptionRequest>) -> Result<Response<pb::Subscription>, Status> {
        let request = self.gate.admit(request).await?.0;
        let name = convert::name(&request.get_ref().subscription)?;
        let view = self.connector.resources.subscriptions.get(&name).await.map_err(status_of)?;
        let mut response = Response::new(convert::subscription(view));

        if let Some(time_ms) = request.metadata().get(FINALITY_HEADER).and_then(|time| time.to_str().ok()?.parse::<u64>().ok())
            && let Some(finality) = Box::pin(self.connector.operations.finality(&name, time_ms)).await.map_err(status_of)?
            && finality != Finality::NoUndoWindow
            && let Ok(reason) = finality.to_string().parse::<AsciiMetadataValue>()
        {
            response.metadata_mut().insert(FINALITY_HEADER, reason);
        }
        Ok(response)
    }

    async fn update_subscription(
        &self,
        request: Request<pb::UpdateSubscriptionRequest>,
    ) -> Result<Response<pb::Subscription>, Status> {
        let (caller, record) = (caller(&request), self.gate.record_of(&request));
        let pb::UpdateSubscriptionRequest { subscription, update_mask } = request.into_inner();
        let (draft, mask) = (convert::subscription_draft(subscription.unwrap_or_default()), convert::paths(update_mask));

        let required = Requirements::update_subscription(&draft, &mask);
        let work = async {
            let updated = self.gate.requester(&caller).update_subscription(&self.connector.resources, draft, &mask, None).await;
            Ok(Response::new(convert::subscription(updated.map_err(admission_status)?)))
        };
        self.gate.change_requiring(required, &caller, record, work).await
    }

    async fn list_subscriptions(
        &self,
        request: Request<pb::ListSubscriptionsRequest>,
    ) -> Result<Response<pb::ListSubscriptionsResponse>, Status> {
        let request = self.gate.admit(request).await?.0;
        let pb::ListSubscriptionsRequest { project, page_size, page_token } = request.into_inner();
        let page = convert::page(page_size, page_token);
        let page = self.connector.resources.subscriptions.list(&project, &page).await.map_err(status_of)?;
        let subscriptions = page.items.into_iter().map(convert::subscription).collect();
        Ok(Response::new(pb::ListSubscriptionsResponse { subscriptions, next_page_token: page.next_token }))
    }

    async fn delete_subscription(&self, request: Request<pb::DeleteSubscriptionRequest>) -> Result<Response<()>, Status> {
        let work = |request: Request<pb::DeleteSubscriptionRequest>| async move {
            let name = convert::name(&request.get_ref().subscription)?;
            self.connector.resources.subscriptions.delete(&name).await.map_err(status_of)?;
            Ok(Response::new(()))
        };
        self.gate.change(request, work).await
    }

    async fn modify_ack_deadline(&self, request: Request<pb::ModifyAckDeadlineRequest>) -> Result<Response<()>, Status> {
        self.gate.admit_settling(&request).await?;
        delivery::modify_ack_deadline(&self.connector, request).await
    }

    async fn acknowledge(&self, request: Request<pb::AcknowledgeRequest>) -> Result<Response<()>, Status> {
        self.gate.admit_settling(&request).await?;
        delivery::acknowledge(&self.connector, request).await
    }

    async fn pull(&self, request: Request<pb::PullRequest>) -> Result<Response<pb::PullResponse>, Status> {
        let request = self.gate.admit(request).await?.0;
        delivery::pull(&self.connector, &self.gate, request).await
    }

    type StreamingPullStream = delivery::StreamingPullStream;

    async fn streaming_pull(
        &self,
        request: Request<Streaming<pb::StreamingPullRequest>>,
    ) -> Result<Response<Self::StreamingPullStream>, Status> {
        delivery::streaming_pull(&self.connector, &self.gate, request).await
    }

    async fn modify_push_config(&self, request: Request<pb::ModifyPushConfigRequest>) -> Result<Response<()>, Status> {
        let (caller, record) = (caller(&request), self.gate.record_of(&request));
        let pb::ModifyPushConfigRequest { subscription, push_config } = request.into_inner();
        let config = convert::push_config(push_config);

        let required = Requirements::modify_push_config(&subscription, &config);
        let work = async {
            self.connector
                .resources
                .subscriptions
                .modify_push_config(&convert::name(&subscription)?, &config)
                .await
                .map_err(status_of)?;
            Ok(Response::new(()))
        };
        self.gate.change_requiring(required, &caller, record, work).await
    }

    async fn get_snapshot(&self, request: Request<pb::GetSnapshotRequest>) -> Result<Response<pb::Snapshot>, Status> {
        let request = self.gate.admit(request).await?.0;
        let name = convert::name(&request.get_ref().snapshot)?;
        let view = self.connector.resources.snapshots.get(&name).await.map_err(status_of)?;
        Ok(Response::new(convert::snapshot(view)))
    }

    async fn list_snapshots(
        &self,
        request: Request<pb::ListSnapshotsRequest>,
    ) -> Result<Response<pb::ListSnapshotsResponse>, Status> {
        let request = self.gate.admit(request).await?.0;
        let pb::ListSnapshotsRequest { project, page_size, page_token } = request.into_inner();
        let page =
            self.connector.resources.snapshots.list(&project, &convert::page(page_size, page_token)).await.map_err(status_of)?;
        let snapshots = page.items.into_iter().map(convert::snapshot).collect();
        Ok(Response::new(pb::ListSnapshotsResponse { snapshots, next_page_token: page.next_token }))
    }

    async fn create_snapshot(&self, request: Request<pb::CreateSnapshotRequest>) -> Result<Response<pb::Snapshot>, Status> {
        let (caller, record) = (caller(&request), self.gate.record_of(&request));
        let request = request.into_inner();

        let required = Requirements::create_snapshot(&request.name, &request.subscription);
        let work = async {
            let source = convert::name(&request.subscription)?;
            let draft = SnapshotDraft { name: request.name, labels: request.labels, expire_time: None };
            let view = self.connector.resources.snapshots.create(draft, &source).await.map_err(status_of)?;
            Ok(Response::new(convert::snapshot(view)))
        };
        self.gate.change_requiring(required, &caller, record, work).await
    }

    async fn update_snapshot(&self, request: Request<pb::UpdateSnapshotRequest>) -> Result<Response<pb::Snapshot>, Status> {
        let work = |request: Request<pb::UpdateSnapshotRequest>| async move {
            let pb::UpdateSnapshotRequest { snapshot, update_mask } = request.into_inner();
            let draft = convert::snapshot_draft(snapshot.unwrap_or_default());
            let view = self.connector.resources.snapshots.update(draft, &convert::paths(update_mask)).await.map_err(status_of)?;
            Ok(Response::new(convert::snapshot(view)))
        };
        self.gate.change(request, work).await
    }

    async fn delete_snapshot(&self, request: Request<pb::DeleteSnapshotRequest>) -> Result<Response<()>, Status> {
        let work = |request: Request<pb::DeleteSnapshotRequest>| async move {
            let name = convert::name(&request.get_ref().snapshot)?;
            self.connector.resources.snapshots.delete(&name).await.map_err(status_of)?;
            Ok(Response::new(()))
        };
        match self.gate.topic_to_unblock(&request).await {
            Some(topic) => self.gate.audited(self.gate.record_of(&request).with_topic(&topic), work(request)).await,
            None => self.gate.change(request, work).await,
        }
    }

    async fn seek(&self, request: Request<pb::SeekRequest>) -> Result<Response<pb::SeekResponse>, Status> {
        let (caller, record) = (caller(&request), self.gate.record_of(&request));
        let by = if request.metadata().contains_key(BY_PUBLISH_TIME_HEADER) { SeekBy::PublishTime } else { SeekBy::DeliveryTime };
        let pb::SeekRequest { subscription, target } = request.into_inner();
        let target = convert::seek_target(target);

        let required = Requirements::seek(&subscription, target.as_ref());
        let work = async {
            let purged = self.connector.delivery.seek(&convert::name(&subscription)?, target, by).await.map_err(status_of)?;

            let mut response = Response::new(pb::SeekResponse {});
            if purged > 0 {
                response.metadata_mut().insert(PURGED_SCHEDULED_HEADER, purged.into());
            }
            Ok(response)
        };
        self.gate.change_requiring(required, &caller, record, work).await
    }
}

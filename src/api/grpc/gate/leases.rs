//! Admits acks, nacks and extensions. The request quota does not reject those of valid leases.

use tonic::{Request, Status};

use super::{Gate, Guarded, caller};
use crate::{api::proto::pubsub as pb, auth::Caller, connector::ConnectorError, model::SubscriptionName};

/// A request that can ack messages or change their deadlines.
pub(crate) trait Settling: Guarded {
    fn subscription(&self) -> &str;

    fn ack_ids(&self) -> Vec<&str>;
}

impl Gate {
    pub(crate) async fn admit_settling(&self, request: &Request<impl Settling>) -> Result<(), Status> {
        if self.is_open() {
            return Ok(());
        }
        self.admit_settling_by(&caller(request), request.get_ref()).await
    }

    /// Admits a unary request, or the first request of a stream.
    pub(crate) async fn admit_settling_by(&self, caller: &Caller, request: &impl Settling) -> Result<(), Status> {
        self.authorize(caller, request).await?;

        let project = request.subscription().split('/').nth(1).unwrap_or_default();
        if self.guard.quotas().try_charge_request(project) {
            return Ok(());
        }
        Box::pin(self.admit_over_quota(caller, request)).await
    }

    async fn admit_over_quota(&self, caller: &Caller, request: &impl Settling) -> Result<(), Status> {
        if let Ok(name) = SubscriptionName::parse(request.subscription()) {
            match self.guard.connector.delivery.has_valid_lease(&name, &request.ack_ids()).await {
                Ok(false) | Err(ConnectorError::NotFound(_)) => {}
                // If the broker has failed, the request reports that in the form that its library retries.
                Ok(true) | Err(_) => return Ok(()),
            }
        }
        self.charge(caller, request).await.map(drop)
    }
}

macro_rules! settling {
    ($($message:ty: $($field:ident),+;)*) => {
        $(impl Settling for $message {
            fn subscription(&self) -> &str {
                &self.subscription
            }

            fn ack_ids(&self) -> Vec<&str> {
                [$(&self.$field),+].into_iter().flatten().map(String::as_str).collect()
            }
        })*
    };
}

settling! {
    pb::AcknowledgeRequest: ack_ids;
    pb::ModifyAckDeadlineRequest: ack_ids;
    pb::StreamingPullRequest: ack_ids, modify_deadline_ack_ids;
}

//! The data behind the console's charts.

use std::sync::Arc;

use axum::{Json, Router, extract::Path, routing::get};

use super::{ApiError, Viewer};
use crate::{
    admin::Admin,
    connector::monitor::history::{Chart, TOTAL},
    model::{SubscriptionName, TopicName},
};

pub(super) fn routes() -> Router<Arc<Admin>> {
    Router::new()
        .route("/history", get(total))
        .route("/topics/{project}/{id}/history", get(topic))
        .route("/subscriptions/{project}/{id}/history", get(subscription))
}

async fn total(viewer: Viewer) -> Json<Chart> {
    Json(viewer.connector.monitor.history.lock().chart(TOTAL, &[TOTAL]))
}

async fn topic(Path((project, id)): Path<(String, String)>, viewer: Viewer) -> Result<Json<Chart>, ApiError> {
    let topic = viewer.connector.topic(&TopicName::new(&project, &id)?).await?.topic.incarnation;
    let mut counted = vec![topic];
    counted.extend(viewer.connector.monitor.inventory.resources().attached_to(topic).map(|item| item.summary.queue.incarnation));
    Ok(Json(viewer.connector.monitor.history.lock().chart(topic, &counted)))
}

async fn subscription(Path((project, id)): Path<(String, String)>, viewer: Viewer) -> Result<Json<Chart>, ApiError> {
    let entry = viewer.connector.subscription(&SubscriptionName::new(&project, &id)?).await?;
    let (own, topic) = (entry.subscription.incarnation, entry.subscription.topic_incarnation);
    Ok(Json(viewer.connector.monitor.history.lock().chart(own, &[own, topic])))
}

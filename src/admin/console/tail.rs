//! The live tail pages. Their script reads the admin API's stream.

use askama::Template;
use axum::extract::Path;
use http::StatusCode;

use super::{
    context::{Context, ResourcePath},
    exchange::{Failure, Frame, Response, render},
    messages::MessageQuery,
    names::{Resource, segment},
};
use crate::model::{SubscriptionName, TopicName};

#[derive(Template)]
#[template(path = "tail.html")]
struct Page {
    frame: Frame,
    resource: Resource,
    query: MessageQuery,
}

impl Page {
    fn stream_url(&self) -> String {
        let [contains, filter, key] =
            [&self.query.contains, &self.query.filter, &self.query.ordering_key].map(|text| segment(text));
        format!("/api/v1{}/tail?contains={contains}&filter={filter}&ordering_key={key}", self.resource.path)
    }
}

pub async fn of_topic(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    context.connector.resources.topic(&TopicName::new(&project, &id)?).await?;
    page(&context, "topics", &project, &id)
}

pub async fn of_subscription(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    context.connector.resources.subscription(&SubscriptionName::new(&project, &id)?).await?;
    page(&context, "subscriptions", &project, &id)
}

fn page(context: &Context, collection: &'static str, project: &str, id: &str) -> Result<Response, Failure> {
    context.require_operator()?;
    let page = Page {
        frame: context.frame(collection, format!("Live tail of {id}")),
        resource: Resource::new(collection, project, id, "/tail"),
        query: MessageQuery::new(&context.request.query),
    };
    Ok(render(StatusCode::OK, &page))
}

//! The live tail pages. Their script reads the admin API's stream.

use askama::Template;
use axum::extract::Path;
use http::StatusCode;

use super::{
    context::{ResourcePath, Visit},
    exchange::{Answer, Failure, Frame, render},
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

pub async fn of_topic(Path((project, id)): ResourcePath, visit: Visit) -> Result<Answer, Failure> {
    visit.connector.resources.topic(&TopicName::new(&project, &id)?).await?;
    page(&visit, "topics", &project, &id)
}

pub async fn of_subscription(Path((project, id)): ResourcePath, visit: Visit) -> Result<Answer, Failure> {
    visit.connector.resources.subscription(&SubscriptionName::new(&project, &id)?).await?;
    page(&visit, "subscriptions", &project, &id)
}

fn page(visit: &Visit, collection: &'static str, project: &str, id: &str) -> Result<Answer, Failure> {
    visit.require_operator()?;
    let page = Page {
        frame: visit.frame(collection, format!("Live tail of {id}")),
        resource: Resource::new(collection, project, id, "/tail"),
        query: MessageQuery::new(&visit.ask.query),
    };
    Ok(render(StatusCode::OK, &page))
}

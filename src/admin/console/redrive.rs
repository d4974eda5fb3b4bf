//! The redrive form of the messages page.

use std::time::Duration;

use askama::Template;
use axum::extract::Path;
use http::StatusCode;

use super::{
    changes::{Done, audited, full, respond},
    context::{Context, ResourcePath},
    exchange::{Failure, Frame, Request, Response, render},
    format,
    messages::{self, Matches, MessageQuery},
    names::{self, Resource},
    redrive_form::Form,
};
use crate::{
    audit::method,
    connector::{
        ConnectorError,
        replay::{CLOCK_MARGIN_MS, Destination, Redriven},
        selector::{Criteria, Selector},
    },
    model::{SubscriptionName, TopicName, access::Permission},
};

/// How long a confirmation counts the matches of a search. The redrive itself has little more.
const COUNT_TIME: Duration = Duration::from_secs(15);

impl Form {
    /// Empty criteria select everything, so an empty selection or search must not get that far.
    fn criteria(&self, query: &MessageQuery) -> Result<Criteria, Failure> {
        match self.scope.as_str() {
            "selected" if self.selected.is_empty() => Err(Failure::bad("Select at least one message.")),
            "selected" => Ok(Criteria { message_ids: self.selected.clone(), ..Criteria::default() }),
            _ if !self.selected.is_empty() => {
                Err(Failure::bad("Choose to redrive the selected messages, or clear the selection."))
            }
            "filtered" if query.is_empty() => Err(Failure::bad("Search for the messages to redrive first.")),
            "filtered" => Ok(query.criteria()),
            "all" => Ok(Criteria::default()),
            _ => Err(Failure::bad("The scope must be all, filtered or selected.")),
        }
    }

    async fn destination(&self, context: &Context, project: &str) -> Result<Destination, Failure> {
        match (self.to.as_str(), self.topic.as_str()) {
            ("" | "source_subscription", "") => Ok(Destination::SourceSubscription),
            ("source_topic", "") => Ok(Destination::SourceTopic),
            ("topic", "") => Err(Failure::bad("Enter the destination topic.")),
            ("topic", topic) => {
                let name = TopicName::parse(&full(topic, project, "topics"))?;
                context.access.require(Permission::TopicsPublish, name.as_str()).await?;
                match context.connector.resources.topic(&name).await {
                    Ok(_) => Ok(Destination::Topic(name)),
                    Err(ConnectorError::NotFound(_)) => {
                        Err(Failure::new(StatusCode::NOT_FOUND, format!("The topic {name} does not exist.")))
                    }
                    Err(error) => Err(error.into()),
                }
            }
            _ => Err(Failure::bad("Choose one destination: the source subscription, the source topic or another topic.")),
        }
    }
}

#[derive(Template)]
#[template(path = "redrive_confirmation.html")]
struct Confirmation<'a> {
    frame: Frame,
    resource: Resource,
    form: &'a Form,
    query: &'a MessageQuery,
    /// With `query`, the page of messages that has the form.
    view: [(&'static str, &'a str); 2],
    count: u64,
    cutoff_ms: u64,
    /// How many of the subscription's messages match the search.
    matches: String,
    /// Says that the search could not read every message.
    unsearched: Option<String>,
    messages: String,
    destination: String,
}

impl Confirmation<'_> {
    fn back(&self) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        let query = query.extend_pairs(self.query.pairs()).extend_pairs(self.view).finish();
        format!("{}/messages?redrive&{query}", self.resource.path)
    }
}

pub async fn submit(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    let (name, form) = (SubscriptionName::new(&project, &id)?, Form::new(&context.request));
    match run(&context, &name, &form).await {
        Err(failure) if context.is_browser() => {
            let form = Form { problem: Some(failure.text.clone()), ..form };
            messages::show_page(&context, &name, &context.request.form, form, failure.status).await.map_err(|_| failure)
        }
        outcome => outcome,
    }
}

async fn run(context: &Context, name: &SubscriptionName, form: &Form) -> Result<Response, Failure> {
    let query = MessageQuery::new(&context.request.form);
    let request = async {
        let (to, selector) = (form.destination(context, name.project()).await?, Selector::new(form.criteria(&query)?)?);
        // The confirmation sets both, so that messages that arrive after it are not moved.
        Ok((to, selector, number(&context.request, "confirmed")?, number(&context.request, "cutoff_ms")?))
    };
    let request = request.await;
    if let Ok((to, selector, None, _)) = &request
        && context.is_browser()
    {
        return confirm(context, name, form, &query, selector, to).await;
    }

    let pending = context.admin.audit_log().begin(context.record((method::REDRIVE, "redrive"), name.as_str()));
    let result = match request {
        Ok((to, selector, limit, cutoff_ms)) => {
            let limit = limit.map_or(usize::MAX, |count| count as usize);
            context
                .connector
                .operations
                .redrive_until(
                    name,
                    to.clone(),
                    selector,
                    limit,
                    cutoff_ms,
                    Some(context.access.redriver(&context.connector, &pending.record)),
                )
                .await
                // Having moved all that were confirmed is not stopping early.
                .map(|result| (Redriven { more: result.more && result.moved < limit, ..result }, to))
                .map_err(Failure::from)
        }
        Err(failure) => Err(failure),
    };
    let is_rejected = result.as_ref().is_ok_and(|(result, _)| result.moved == 0 && result.failed > 0);
    let outcome = result.map(|(result, to)| {
        let logged = format!("{} moved, {} failed, to {}", result.moved, result.failed, to.name());
        Done::with_log(describe(&result), logged)
    });
    let done = audited(pending, outcome)?;
    if is_rejected && context.is_browser() {
        return Err(Failure::bad(done.text));
    }
    let path = names::path_of("subscriptions", name.as_str());
    Ok(respond(context, done.text, &result_page(&format!("{path}/messages"), &context.request)))
}

/// The page of messages at `path`, with the search of the form. The fragment tells its script to clear the selection.
pub fn result_page(path: &str, request: &Request) -> String {
    format!("{path}?{}#redriven", MessageQuery::new(&request.form).encoded())
}

fn describe(result: &Redriven) -> String {
    let mut text = format!("Moved {}.", format::count(result.moved as u64, "message"));
    if result.failed > 0 {
        let reasons: Vec<_> = result.reasons.iter().map(|(why, count)| format!("{why} ({count})")).collect();
        text += &format!(" {} stayed: {}.", format::count(result.failed as u64, "message"), reasons.join("; "));
    }

    text += &format!(" {} are left in the subscription.", result.remaining);
    if result.more {
        text += " The redrive reached its limit before it had examined every message.";
    }
    text
}

fn number(request: &Request, name: &str) -> Result<Option<u64>, Failure> {
    request.form.get(name).map(|text| text.parse()).transpose().map_err(|_| Failure::bad(format!("{name} must be a number.")))
}

/// Asks whether to redrive the number of messages that the form selects now.
async fn confirm(
    context: &Context,
    name: &SubscriptionName,
    form: &Form,
    query: &MessageQuery,
    selector: &Selector,
    to: &Destination,
) -> Result<Response, Failure> {
    let present_ms = context.connector.engine().now_ms() + CLOCK_MARGIN_MS;
    let mut unsearched = None;
    let (count, cutoff_ms, matches) = match form.scope.as_str() {
        "all" => (context.connector.resources.records.backlog(name).await?.undelivered_messages, present_ms, String::new()),
        "selected" => (form.selected.len() as u64, present_ms, String::new()),
        _ => {
            let matches = Matches::default().count(context, name, selector, COUNT_TIME).await?;
            unsearched = matches.warning();
            (matches.found, matches.newest_ms, matches.describe())
        }
    };
    if count == 0 {
        return Err(Failure::bad(match unsearched {
            Some(warning) => format!("Nothing was redriven. {matches} {warning}"),
            None => format!("There are no messages to redrive. {matches}").trim_end().to_owned(),
        }));
    }

    let destination = match to {
        Destination::SourceSubscription => "the subscription that dead-lettered it".into(),
        Destination::SourceTopic => "all subscriptions of its source topic, including those that already processed it".into(),
        Destination::Topic(topic) => format!("all subscriptions of {topic}"),
    };
    let page = Confirmation {
        frame: context.frame("subscriptions", "Confirm the redrive"),
        resource: Resource::new("subscriptions", name.project(), name.id(), "/messages"),
        form,
        query,
        view: ["as", "from"].map(|field| (field, context.request.field(field))),
        count,
        cutoff_ms,
        matches,
        unsearched,
        messages: format::count(count, "message"),
        destination,
    };
    Ok(render(StatusCode::OK, &page))
}

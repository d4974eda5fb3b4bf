//! The messages of a subscription, looked at without leasing them.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use askama::Template;
use axum::extract::Path;
use http::StatusCode;
use tonic::Code;

use super::{
    context::{Context, ResourcePath},
    exchange::{Failure, Frame, Response, render},
    format, json,
    names::{Resource, segment},
    redrive_form,
};
use crate::{
    audit::method,
    broker::DeliveryState,
    connector::{
        encryption::key_of,
        operations::decode::Decoded,
        peek::{Found, MAX_FOUND, PeekedMessage, describe_unsearched},
        selector::{Criteria, Selector},
    },
    model::SubscriptionName,
};

/// Messages of one page.
const PAGE: usize = 20;
/// Bytes of data that are shown of a message in the list, and of one that is looked at alone.
const FEW_BYTES: usize = 4096;
const MANY_BYTES: usize = 256 * 1024;
/// Counting the matches of a search starts no further read after this long.
const COUNT_TIME: Duration = Duration::from_secs(2);

/// How data is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Text,
    Json,
    Hex,
}

struct Shown {
    place: u64,
    id: String,
    published: String,
    age: String,
    standing: String,
    attempt: u32,
    ordering_key: String,
    attributes: Vec<(String, String)>,
    size: String,
    /// Whether this node cannot decrypt the data.
    lacks_key: bool,
    form: &'static str,
    data: String,
    is_cut: bool,
    /// The outcome of decoding with a schema.
    remark: String,
    /// Alone, with more of its data.
    alone: String,
}

/// The fields of the search form.
pub struct MessageQuery {
    /// The field `q`. An input named `contains` would hide the form element's method of that name.
    pub contains: String,
    pub filter: String,
    pub ordering_key: String,
    pub message_id: String,
}

impl MessageQuery {
    pub fn new(fields: &HashMap<String, String>) -> Self {
        let get = |name: &str| fields.get(name).map_or("", String::as_str);
        Self {
            contains: get("q").trim().into(),
            filter: get("filter").trim().into(),
            ordering_key: get("ordering_key").into(),
            message_id: get("message_id").trim().into(),
        }
    }

    /// The fields that are set.
    pub fn pairs(&self) -> Vec<(&'static str, &String)> {
        let all = [
            ("q", &self.contains),
            ("filter", &self.filter),
            ("ordering_key", &self.ordering_key),
            ("message_id", &self.message_id),
        ];
        all.into_iter().filter(|(_, value)| !value.is_empty()).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.pairs().is_empty()
    }

    pub fn encoded(&self) -> String {
        form_urlencoded::Serializer::new(String::new()).extend_pairs(self.pairs()).finish()
    }

    pub fn criteria(&self) -> Criteria {
        Criteria {
            contains: self.contains.clone(),
            filter: self.filter.clone(),
            ordering_key: self.ordering_key.clone(),
            message_ids: if self.message_id.is_empty() { Vec::new() } else { vec![self.message_id.clone()] },
        }
    }
}

struct FormatLink {
    label: &'static str,
    address: String,
    is_current: bool,
}

#[derive(Template)]
#[template(path = "messages.html")]
struct Messages {
    frame: Frame,
    resource: Resource,
    query: MessageQuery,
    /// Why the search is invalid.
    problem: Option<String>,
    messages: Vec<Shown>,
    /// How many messages the search matches; empty without a search.
    matches: String,
    /// Says that the search could not read every message.
    unsearched: Option<String>,
    form: redrive_form::Form,
    formats: Vec<FormatLink>,
    offers_redrive: bool,
    /// The chosen one of `formats`.
    format_id: &'static str,
    from: u64,
    is_alone: bool,
    next: Option<String>,
}

impl Messages {
    /// This page, which may be the response to a form.
    fn address(&self) -> String {
        format!("{}/messages?redrive&{}&as={}&from={}", self.resource.path, self.query.encoded(), self.format_id, self.from)
    }

    /// The selected messages that have no checkbox on this page.
    fn selected_elsewhere(&self) -> Vec<&String> {
        self.form.selected.iter().filter(|id| self.messages.iter().all(|message| message.id != **id)).collect()
    }
}

/// The page. Only operators may see the contents of messages.
pub async fn page(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    context.require_operator()?;
    let name = SubscriptionName::new(&project, &id)?;
    let scope = if MessageQuery::new(&context.request.query).is_empty() { "all" } else { "filtered" };
    let form = redrive_form::Form { scope: scope.into(), ..redrive_form::Form::default() };
    show_page(&context, &name, &context.request.query, form, StatusCode::OK).await
}

/// Renders the messages that `parameters` select, with the redrive form in the given state.
pub async fn show_page(
    context: &Context,
    name: &SubscriptionName,
    parameters: &HashMap<String, String>,
    form: redrive_form::Form,
    status: StatusCode,
) -> Result<Response, Failure> {
    let (connector, project, id) = (&context.connector, name.project(), name.id());
    let formats = [
        ("auto", "Auto", None),
        ("text", "Text", Some(Form::Text)),
        ("json", "JSON", Some(Form::Json)),
        ("hex", "Hex", Some(Form::Hex)),
    ];
    let (chosen, _, wanted) =
        formats.into_iter().find(|(id, ..)| parameters.get("as").is_some_and(|given| given == id)).unwrap_or(formats[0]);
    let from = parameters.get("from").and_then(|text| text.parse().ok()).unwrap_or(0);
    let is_alone = parameters.contains_key("alone");
    let (count, most, alone) = if is_alone { (1, MANY_BYTES, "&alone") } else { (PAGE, FEW_BYTES, "") };
    let (resource, query) = (Resource::new("subscriptions", project, id, "/messages"), MessageQuery::new(parameters));
    let search = format!("{}/messages?{}", resource.path, query.encoded());
    let format_link = |(id, label, form)| FormatLink {
        label,
        address: format!("{search}&as={id}&from={from}{alone}"),
        is_current: form == wanted,
    };
    let mut page = Messages {
        frame: context.frame("subscriptions", format!("Messages in {id}")),
        resource,
        query,
        problem: None,
        messages: Vec::new(),
        matches: String::new(),
        unsearched: None,
        form,
        formats: formats.map(format_link).into(),
        offers_redrive: parameters.contains_key("redrive"),
        format_id: chosen,
        from,
        is_alone,
        next: None,
    };
    let selector = match Selector::new(page.query.criteria()) {
        Ok(selector) => selector,
        Err(error) => return Ok(render(StatusCode::BAD_REQUEST, &Messages { problem: Some(error.to_string()), ..page })),
    };
    let found = connector.operations.search(name, &selector, from, count).await?;
    let record = context.record((method::VIEW_MESSAGES, "look at messages"), name.as_str());
    let outcome = format!("viewed {}", format::count(found.messages.len() as u64, "message"));
    context.admin.audit_log().record(&record.with_outcome(Code::Ok, &outcome));
    let link = format!("{}/messages?as={chosen}", page.resource.path);
    let schedule = connector.operations.schedule(name).await?;
    for peeked in &found.messages {
        let decoded = if matches!(wanted, None | Some(Form::Json)) {
            context.access.decode(connector, &peeked.message).await
        } else {
            None
        };
        page.offers_redrive |= peeked.message.attributes().any(|(key, _)| key.starts_with("CloudPubSubDeadLetterSource"));
        let mut shown = show(peeked, decoded, wanted, most, connector.engine().now_ms(), &link);
        if let Some(due_ms) = schedule.due_ms_of(peeked) {
            shown.standing = format!("scheduled for {}", format::time(due_ms));
        }
        page.messages.push(shown);
    }
    let next = found.next.filter(|_| !is_alone).map(|next| format!("{search}&as={chosen}&from={next}"));
    if !page.query.is_empty() && !is_alone {
        let on_page = Matches::default().and(found);
        page.unsearched = on_page.warning();

        let start = if from == 0 { on_page } else { Matches::default() };
        if let Ok(all) = start.count(context, name, &selector, COUNT_TIME).await {
            page.matches = all.describe();
            page.unsearched = all.warning().or(page.unsearched.take());
        }
    }
    Ok(render(status, &Messages { next, ..page }))
}

/// The messages that a search has found, from the oldest message on.
#[derive(Default)]
pub struct Matches {
    pub found: u64,
    searched: u64,
    unsearched: u64,
    /// The latest publish time of a match.
    pub newest_ms: u64,
    is_complete: bool,
    next: u64,
}

impl Matches {
    fn and(self, page: Found) -> Self {
        Self {
            found: self.found + page.messages.len() as u64,
            searched: self.searched + (page.scanned - page.unsearched) as u64,
            unsearched: self.unsearched + page.unsearched as u64,
            newest_ms: page.messages.iter().map(|peeked| peeked.publish_time_ms).fold(self.newest_ms, u64::max),
            is_complete: page.next.is_none(),
            next: page.next.unwrap_or_default(),
        }
    }

    /// Continues the search to the end of the backlog, but starts no read after `time`.
    pub async fn count(
        mut self,
        context: &Context,
        name: &SubscriptionName,
        selector: &Selector,
        time: Duration,
    ) -> Result<Self, Failure> {
        let began = Instant::now();
        while !self.is_complete && began.elapsed() < time {
            let page = context.connector.operations.search(name, selector, self.next, MAX_FOUND).await?;
            self = self.and(page);
        }
        Ok(self)
    }

    /// `None` if the search could read every message.
    pub fn warning(&self) -> Option<String> {
        (self.unsearched > 0).then(|| describe_unsearched(self.unsearched))
    }

    pub fn describe(&self) -> String {
        let noun = if self.unsearched > 0 { "readable message" } else { "message" };
        let (verb, messages) = (if self.found == 1 { "matches" } else { "match" }, format::count(self.searched, noun));
        if self.is_complete {
            format!("{} of {messages} {verb}.", self.found)
        } else {
            format!("{} of the oldest {messages} {verb}; the rest were not counted.", self.found)
        }
    }
}

fn show(peeked: &PeekedMessage, decoded: Option<Decoded>, wanted: Option<Form>, most: usize, now_ms: u64, link: &str) -> Shown {
    let message = &peeked.message;
    let (bytes, remark) = match &decoded {
        Some(Decoded { schema, json: Ok(json), .. }) => (json.as_bytes(), format!("Decoded with {schema}")),
        Some(Decoded { schema, json: Err(error), .. }) => (message.data(), format!("Cannot decode with {schema}: {error}")),
        None => (message.data(), key_of(message.wire()).map(|key| format!("Cannot decrypt without {key}")).unwrap_or_default()),
    };
    let (form, data, is_cut) = data(bytes, wanted, most);
    Shown {
        place: peeked.place,
        id: peeked.message_id.clone(),
        published: format::time(peeked.publish_time_ms),
        age: format::duration(now_ms.saturating_sub(peeked.publish_time_ms) as f64 / 1000.0),
        standing: standing(peeked.standing, now_ms),
        attempt: peeked.failures + 1,
        ordering_key: format::visible(message.ordering_key()),
        attributes: message.attribute_map().iter().map(|(key, value)| (format::visible(key), format::visible(value))).collect(),
        size: if message.is_encrypted() { "encrypted".into() } else { format::size(message.data().len() as u64) },
        lacks_key: message.is_encrypted(),
        form,
        data: format::visible(&data),
        is_cut,
        remark: format::visible(&remark),
        alone: format!("{link}&message_id={}&from={}&alone", segment(&peeked.message_id), peeked.place),
    }
}

fn standing(standing: DeliveryState, now_ms: u64) -> String {
    let until = |at_ms: u64| format::duration(at_ms.saturating_sub(now_ms) as f64 / 1000.0);
    match standing {
        DeliveryState::Waiting => "waiting".into(),
        DeliveryState::InLine => "waiting for its ordering key".into(),
        DeliveryState::Delayed { until_ms } => format!("in retry backoff for {}", until(until_ms)),
        DeliveryState::Leased { deadline_at_ms, .. } => format!("in flight, ack deadline in {}", until(deadline_at_ms)),
        DeliveryState::Dead => "being forwarded to the dead-letter topic".into(),
    }
}

/// Data as a person reads it: its form, what is shown, and whether that is not all.
fn data(data: &[u8], wanted: Option<Form>, most: usize) -> (&'static str, String, bool) {
    let text = std::str::from_utf8(data).ok();
    let is_plain = text.is_some_and(|text| !text.contains(|c: char| c.is_control() && !matches!(c, '\n' | '\r' | '\t')));
    let cut = |text: &str| {
        let end = (0..=text.len().min(most)).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
        (text[..end].to_owned(), end < text.len())
    };
    if let Some(pretty) = text.filter(|_| matches!(wanted, None | Some(Form::Json))).and_then(|text| json::indent(text, most)) {
        let (shown, is_cut) = cut(&pretty);
        return ("json", shown, is_cut);
    }
    if (is_plain && wanted != Some(Form::Hex)) || wanted == Some(Form::Text) {
        let (shown, is_cut) = cut(&String::from_utf8_lossy(&data[..data.len().min(most + 4)]));
        return ("text", shown, is_cut || data.len() > most);
    }
    // A row of 16 bytes takes about five times as many characters.
    let most = most / 4;
    ("hex", format::hex(&data[..data.len().min(most)]), data.len() > most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_shown_as_it_looks_unless_another_form_is_asked_for() {
        assert_eq!(data(b"plain <b>", None, 100), ("text", "plain <b>".into(), false));
        assert_eq!(data(br#"{"a":1}"#, None, 100), ("json", "{\n  \"a\": 1\n}".into(), false));
        assert_eq!(data(br#"{"a":1}"#, Some(Form::Text), 100), ("text", r#"{"a":1}"#.into(), false));
        assert_eq!(data(b"{not json", Some(Form::Json), 100).0, "text");
        assert_eq!(data(&[0, 159, 146, 150], None, 100).0, "hex");
        assert_eq!(data(&[0xff], Some(Form::Text), 100), ("text", "\u{fffd}".into(), false));
        assert_eq!(data(b"abc", Some(Form::Hex), 100).0, "hex");
        assert_eq!(data(b"", None, 100), ("text", String::new(), false));
    }

    #[test]
    fn long_data_is_cut_between_characters() {
        let text = "é".repeat(100);
        let (form, shown, is_cut) = data(text.as_bytes(), None, 51);
        assert_eq!((form, shown.as_str(), is_cut), ("text", "é".repeat(25).as_str(), true));
        let (form, shown, is_cut) = data(&[0; 1000], None, 64);
        assert_eq!((form, shown.lines().count(), is_cut), ("hex", 1, true));
    }
}

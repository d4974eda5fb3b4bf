//! The diagram of a topic, its subscriptions and their dead-letter topics. It is a nested list that the style sheet draws.

use std::cmp::Reverse;

use askama::Template;

use super::{context::Context, format, names, subscription_table::Row};
use crate::{
    admin::{access::Visible, diagnosis::survey::Survey},
    connector::{
        diagnosis::status::{State, Status},
        monitor::inventory::{Item, Resources},
        observer::traffic::Flow,
    },
    model::TopicName,
};

/// Subscriptions shown for the main topic, and for each of the other branches. They are chosen by state, then by backlog.
const MAX_SUBSCRIPTIONS: usize = 8;
const MAX_RELATED: usize = 3;

#[derive(Template, Default)]
#[template(path = "flow_node.html")]
struct Node {
    class: &'static str,
    kind: String,
    label: String,
    /// Empty if there is no page to link to.
    path: String,
    detail: String,
    /// Only subscriptions have a state, a problem and consumers.
    state: Option<State>,
    problem: String,
    consumers: String,
    /// The rendered nodes that receive messages from this one.
    children: String,
}

#[derive(Template)]
#[template(path = "flow.html")]
pub struct Diagram {
    /// The rendered subscriptions that send their dead letters to the topic.
    sources: String,
    root: Node,
}

impl Diagram {
    /// Draws a topic with its subscriptions, or with those in `state`.
    pub fn of_topic(context: &Context, survey: &Survey, topic: &TopicName, state: Option<State>) -> Self {
        let resources = context.connector.monitor.inventory.resources();
        let builder = Builder::new(context, survey, &resources);
        let incarnation = builder.incarnation(topic);
        let draw = |item: &Item| builder.with_dead_letter_topic(item, builder.subscription(item));
        builder.diagram(topic, incarnation, builder.subscriptions(incarnation, state, MAX_SUBSCRIPTIONS, draw))
    }

    /// Draws one subscription with its topic.
    pub fn of_subscription(context: &Context, survey: &Survey, row: &Row) -> Self {
        let resources = context.connector.monitor.inventory.resources();
        let (builder, summary) = (Builder::new(context, survey, &resources), &row.item.summary);
        let incarnation = builder.incarnation(&summary.topic).filter(|found| summary.topic_incarnation == *found);
        let node = builder.with_dead_letter_topic(&row.item, builder.with_status(&row.item, row.status.as_deref()));
        builder.diagram(&summary.topic, incarnation, node.to_string())
    }

    /// Whether the topic is some subscription's dead-letter topic.
    pub fn receives_dead_letters(&self) -> bool {
        !self.sources.is_empty()
    }
}

struct Builder<'a> {
    context: &'a Context,
    survey: &'a Survey,
    resources: &'a Resources,
    visible_topics: Visible,
    visible_subscriptions: Visible,
}

impl<'a> Builder<'a> {
    fn new(context: &'a Context, survey: &'a Survey, resources: &'a Resources) -> Self {
        let visible_topics = context.access.visible("topics");
        let visible_subscriptions = context.access.visible("subscriptions");
        Self { context, survey, resources, visible_topics, visible_subscriptions }
    }

    fn shows(&self, item: &Item) -> bool {
        self.visible_subscriptions.contains(item.summary.name.project())
    }

    fn diagram(&self, topic: &TopicName, incarnation: Option<u64>, children: String) -> Diagram {
        let is_source = |item: &&Item| item.summary.dead_letter.as_ref().is_some_and(|(target, _)| target == topic);
        let sources = self.resources.subscriptions.values().filter(is_source).filter(|item| self.shows(item)).collect();
        let draw = |item: &Item| Node { kind: "Dead letters from".into(), ..self.subscription(item) };
        let sources = most_urgent(self.survey, sources, MAX_RELATED, draw);
        Diagram { sources, root: Node { children, ..self.topic(topic, incarnation) } }
    }

    fn incarnation(&self, topic: &TopicName) -> Option<u64> {
        self.resources.topics.get(topic.as_str()).map(|topic| topic.incarnation)
    }

    fn topic(&self, name: &TopicName, incarnation: Option<u64>) -> Node {
        let node = Node { kind: "Topic".into(), label: name.id().into(), ..Node::default() };
        let Some(incarnation) = incarnation else { return Node { class: "missing", detail: "deleted".into(), ..node } };
        if !self.visible_topics.contains(name.project()) {
            // Only the name, which is among the settings of the caller's own subscription.
            return Node { class: "topic", ..node };
        }

        let detail = format!("{} published", format::rate(self.context.rate(incarnation, Flow::Published)));
        Node { class: "topic", path: names::path_of("topics", name.as_str()), detail, ..node }
    }

    fn subscriptions(&self, topic: Option<u64>, state: Option<State>, limit: usize, draw: impl Fn(&Item) -> Node) -> String {
        let Some(topic) = topic else { return String::new() };
        let mut items: Vec<_> = self.resources.attached_to(topic).filter(|item| self.shows(item)).collect();
        if items.is_empty() && matches!(self.visible_subscriptions, Visible::All) {
            let detail = "Nothing receives these messages".into();
            return Node { class: "missing", label: "No subscriptions".into(), detail, ..Node::default() }.to_string();
        }
        items.retain(|item| state.is_none_or(|state| self.survey.state(item) == state));
        most_urgent(self.survey, items, limit, draw)
    }

    fn subscription(&self, item: &Item) -> Node {
        self.with_status(item, self.survey.status(item).map(|status| &**status))
    }

    fn with_status(&self, item: &Item, status: Option<&Status>) -> Node {
        let summary = &item.summary;
        let rate = format::rate(self.context.rate(summary.queue.incarnation, Flow::Acknowledged));
        let detail = item.stats.as_ref().map(|stats| format!("{} unacked · {rate} acked", stats.undelivered_messages));
        Node {
            class: "subscription",
            kind: format!("Subscription · {}{}", summary.delivery_name(), if summary.has_filter { " · filtered" } else { "" }),
            label: summary.name.id().into(),
            path: names::path_of("subscriptions", summary.name.as_str()),
            detail: detail.unwrap_or_default(),
            state: Some(status.map_or(State::Unknown, |status| status.state)),
            problem: status.and_then(|status| status.findings.first()).map(|finding| finding.summary.clone()).unwrap_or_default(),
            consumers: status.map(|status| format::count(status.consumer_count as u64, "consumer")).unwrap_or_default(),
            children: String::new(),
        }
    }

    fn with_dead_letter_topic(&self, item: &Item, subscription: Node) -> Node {
        let Some((name, attempts)) = &item.summary.dead_letter else { return subscription };
        let incarnation = self.incarnation(name);
        let topic = Node {
            class: if incarnation.is_some() { "dead" } else { "missing" },
            kind: format!("Dead-letter topic · {attempts} attempts"),
            children: self.subscriptions(incarnation, None, MAX_RELATED, |item| self.subscription(item)),
            ..self.topic(name, incarnation)
        };
        Node { children: topic.to_string(), ..subscription }
    }
}

fn most_urgent(survey: &Survey, mut items: Vec<&Item>, limit: usize, draw: impl Fn(&Item) -> Node) -> String {
    let hidden = items.len().saturating_sub(limit);
    items.sort_by_cached_key(|item| (survey.state(item), Reverse(item.backlog().messages)));
    items.truncate(limit);
    // By name, so that nodes do not change places on every refresh.
    items.sort_by(|a, b| a.summary.name.cmp(&b.summary.name));
    let more = (hidden > 0).then(|| Node { class: "more", label: format!("{hidden} more"), ..Node::default() });
    items.into_iter().map(draw).chain(more).map(|node| node.to_string()).collect()
}

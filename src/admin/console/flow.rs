//! The diagram of a topic, its subscriptions and their dead-letter topics. It is a nested list that the style sheet draws.

use std::cmp::Reverse;

use askama::Template;

use super::{Visit, format, names};
use crate::{
    admin::monitor::inventory::{Item, Resources},
    connector::traffic::Flow,
    model::TopicName,
};

/// Subscriptions shown for the main topic, and for each of the other branches. Those with the largest backlogs are chosen.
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
    /// Draws a topic with all its subscriptions, or with `only` one.
    pub fn new(visit: &Visit, topic: &TopicName, only: Option<&Item>) -> Self {
        let resources = visit.admin.monitor.inventory.resources();
        let builder = Builder { visit, resources: &resources };
        let incarnation =
            builder.incarnation(topic).filter(|found| only.is_none_or(|item| item.summary.topic_incarnation == *found));
        let children = match only {
            Some(item) => builder.with_dead_letter_topic(item).to_string(),
            None => builder.subscriptions(incarnation, MAX_SUBSCRIPTIONS, |item| builder.with_dead_letter_topic(item)),
        };
        let is_source = |item: &&Item| item.summary.dead_letter.as_ref().is_some_and(|(target, _)| target == topic);
        let sources = largest(resources.subscriptions.values().filter(is_source).collect(), MAX_RELATED, |item| Node {
            kind: "Dead letters from".into(),
            ..builder.subscription(item)
        });
        Self { sources, root: Node { children, ..builder.topic(topic, incarnation) } }
    }

    /// Whether the topic is some subscription's dead-letter topic.
    pub fn receives_dead_letters(&self) -> bool {
        !self.sources.is_empty()
    }
}

struct Builder<'a> {
    visit: &'a Visit,
    resources: &'a Resources,
}

impl Builder<'_> {
    fn incarnation(&self, topic: &TopicName) -> Option<u64> {
        self.resources.topics.get(topic.as_str()).map(|topic| topic.incarnation)
    }

    fn topic(&self, name: &TopicName, incarnation: Option<u64>) -> Node {
        let node = Node { kind: "Topic".into(), label: name.id().into(), ..Node::default() };
        let Some(incarnation) = incarnation else { return Node { class: "missing", detail: "deleted".into(), ..node } };
        let detail = format!("{} published", format::rate(self.visit.rate(incarnation, Flow::Published)));
        Node { class: "topic", path: names::path_of("topics", name.as_str()), detail, ..node }
    }

    fn subscriptions(&self, topic: Option<u64>, limit: usize, draw: impl Fn(&Item) -> Node) -> String {
        let Some(topic) = topic else { return String::new() };
        let items: Vec<_> = self.resources.attached_to(topic).collect();
        if items.is_empty() {
            let detail = "Nothing receives these messages".into();
            return Node { class: "missing", label: "No subscriptions".into(), detail, ..Node::default() }.to_string();
        }
        largest(items, limit, draw)
    }

    fn subscription(&self, item: &Item) -> Node {
        let summary = &item.summary;
        let rate = format::rate(self.visit.rate(summary.queue.incarnation, Flow::Acknowledged));
        let detail = item.stats.as_ref().map(|stats| format!("{} undelivered · {rate} acked", stats.undelivered_messages));
        Node {
            class: "subscription",
            kind: format!("Subscription · {}{}", summary.delivery, if summary.has_filter { " · filtered" } else { "" }),
            label: summary.name.id().into(),
            path: names::path_of("subscriptions", summary.name.as_str()),
            detail: detail.unwrap_or_default(),
            children: String::new(),
        }
    }

    fn with_dead_letter_topic(&self, item: &Item) -> Node {
        let Some((name, attempts)) = &item.summary.dead_letter else { return self.subscription(item) };
        let incarnation = self.incarnation(name);
        let topic = Node {
            class: if incarnation.is_some() { "dead" } else { "missing" },
            kind: format!("Dead-letter topic · {attempts} attempts"),
            children: self.subscriptions(incarnation, MAX_RELATED, |item| self.subscription(item)),
            ..self.topic(name, incarnation)
        };
        Node { children: topic.to_string(), ..self.subscription(item) }
    }
}

fn largest(mut items: Vec<&Item>, limit: usize, draw: impl Fn(&Item) -> Node) -> String {
    let hidden = items.len().saturating_sub(limit);
    items.sort_by_key(|item| Reverse(item.backlog().messages));
    items.truncate(limit);
    // By name, so that nodes do not change places on every refresh.
    items.sort_by(|a, b| a.summary.name.cmp(&b.summary.name));
    let more = (hidden > 0).then(|| Node { class: "more", label: format!("{hidden} more"), ..Node::default() });
    items.into_iter().map(draw).chain(more).map(|node| node.to_string()).collect()
}

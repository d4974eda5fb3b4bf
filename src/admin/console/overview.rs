//! The first page: what needs attention, totals, the largest backlogs, the nodes and the broker.

use std::{
    collections::HashMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use askama::Template;
use http::StatusCode;

use super::{
    broker,
    context::{BROKER_TIMEOUT, Context},
    exchange::{Failure, Frame, Response, render},
    format, keys,
    subscription_table::{self, Row},
    table::Table,
};
use crate::{
    admin::{
        diagnosis::{
            quotas::QuotaStatus,
            storage::{self, ProjectStorage},
            survey::Survey,
        },
        metrics::process,
    },
    broker::Guarantee,
    connector::{
        diagnosis::{
            causes,
            installation::NodeFinding,
            status::{Node, State},
        },
        monitor::{
            history::{Backlog, TOTAL},
            inventory::Item,
        },
        observer::traffic::Flow,
    },
};

/// Subscriptions with the largest backlogs that are shown.
const LARGEST: usize = 10;
/// Findings that are shown, and subscriptions that each of them names.
const MOST_URGENT: usize = 10;
const NAMED: usize = 3;
/// Quotas that are shown.
const FULLEST_QUOTAS: usize = 20;
/// How long the page waits for the findings of the broker and of the other nodes.
const FINDINGS_WAIT: Duration = Duration::from_secs(2);

#[derive(Template)]
#[template(path = "overview.html")]
struct Overview {
    frame: Frame,
    shows_installation: bool,
    ready: bool,
    node: String,
    connections: usize,
    uptime: String,
    memory: String,
    broker: &'static str,
    guarantee: Guarantee,
    metrics: Vec<(&'static str, String)>,
    findings: Vec<NodeFinding>,
    /// The severity and text of each further problem of the broker or a node.
    alerts: Vec<(&'static str, String)>,
    totals: Option<Totals>,
}

/// The states of all subscriptions.
struct Attention {
    errors: usize,
    warnings: usize,
    /// Subscriptions whose check is missing or incomplete.
    unchecked: usize,
    groups: Vec<Group>,
    /// Subscriptions that need attention and are in none of the groups.
    omitted: usize,
}

/// The subscriptions that have the same finding.
struct Group {
    /// The most urgent ones.
    named: Vec<Row>,
    count: usize,
    backlog: Backlog,
    /// The number of more urgent groups with the same cause.
    rank: usize,
}

impl Group {
    fn first(&self) -> &Row {
        &self.named[0]
    }

    fn others(&self) -> usize {
        self.count - self.named.len()
    }

    /// `urgent` has the most urgent subscription first, and so has the result.
    fn all(urgent: impl Iterator<Item = Row>) -> Vec<Self> {
        let mut groups: Vec<Self> = Vec::new();
        let mut positions = HashMap::new();
        let mut causes: HashMap<_, usize> = HashMap::new();

        for row in urgent {
            let position = *positions.entry((row.state().label(), row.problem().to_owned())).or_insert(groups.len());
            if position == groups.len() {
                let cause = row.status.as_ref().and_then(|status| status.findings.first()).map(|finding| finding.cause.name);
                let earlier = causes.entry(cause).or_default();
                groups.push(Self { named: Vec::new(), count: 0, backlog: Backlog::default(), rank: *earlier });
                *earlier += 1;
            }

            let group = &mut groups[position];
            group.count += 1;
            group.backlog.include(row.item.backlog());
            if group.named.len() < NAMED {
                group.named.push(row);
            }
        }
        groups
    }
}

impl Attention {
    fn new(context: &Context, survey: &Survey, items: &[Item]) -> Self {
        let count = |state: State| items.iter().filter(|item| survey.state(item) == state).count();
        let mut urgent: Vec<_> = items.iter().filter(|item| survey.state(item).needs_attention()).collect();
        urgent.sort_by_cached_key(|item| {
            (survey.state(item), !keys::lacks_key(survey, item), item.backlog().oldest_ms.unwrap_or(u64::MAX))
        });
        let row = |item: &Item| Row::new(context, item.clone(), survey.status(item).cloned());
        let mut groups = Group::all(urgent.iter().copied().map(row));

        // Findings that differ only in a number must not displace another cause.
        groups.sort_by_key(|group| group.rank);
        groups.truncate(MOST_URGENT);
        groups.sort_by_key(|group| (group.first().state(), !keys::lacks_key(survey, &group.first().item)));

        Self {
            errors: count(State::Error),
            warnings: count(State::Warning),
            unchecked: count(State::Unknown)
                + items.iter().filter(|item| survey.pending.contains(&item.summary.queue.incarnation)).count(),
            omitted: urgent.len() - groups.iter().map(|group| group.count).sum::<usize>(),
            groups,
        }
    }
}

struct NodeRow {
    id: String,
    version: Option<String>,
    uptime: String,
    consumers: String,
}

impl NodeRow {
    fn new(node: &Node) -> Self {
        Self {
            id: node.id.clone(),
            version: node.version.clone(),
            uptime: node.uptime_seconds.map_or_else(|| "–".into(), |seconds| format::duration(seconds as f64)),
            consumers: node.consumer_count.map_or_else(|| "–".into(), |count| count.to_string()),
        }
    }
}

fn node_alert(node: &Node) -> Option<(&'static str, String)> {
    let text = match (&node.version, node.consumer_count) {
        (None, _) => format!("Node {} did not respond.", node.id),
        (Some(version), None) => format!("Node {} runs release {version}, so lists can omit its consumers.", node.id),
        _ => return None,
    };
    Some(("warning", text))
}

struct Totals {
    attention: Attention,
    /// The fullest first.
    quotas: Vec<QuotaStatus>,
    /// Empty unless space is short.
    storage: Vec<ProjectStorage>,
    nodes: Vec<NodeRow>,
    node_alerts: Vec<(&'static str, String)>,
    topics: usize,
    subscriptions: usize,
    /// Subscriptions whose backlog is not known.
    uncounted: usize,
    backlog: Backlog,
    size: String,
    delayed: u64,
    dead_letters: u64,
    oldest: String,
    published: String,
    acknowledged: String,
    largest: Table<Row>,
}

/// The page.
pub async fn page(context: Context) -> Result<Response, Failure> {
    let (admin, connector) = (&context.admin, &context.connector);
    let ready = (admin.ready)().await;
    // The rest of the page is still useful while the broker is unreachable.
    let (totals, mut findings) = tokio::join!(
        tokio::time::timeout(BROKER_TIMEOUT, totals(&context)),
        admin.diagnose_installation(&context.access, FINDINGS_WAIT)
    );
    let totals = totals.ok().and_then(Result::ok);
    // The page shows the risks with the broker's durability.
    findings.retain(|finding| finding.cause != causes::DURABILITY_AT_RISK.name);
    findings.extend(keys::of_topics(&context));
    findings.sort_by_key(|finding| (finding.severity, !causes::is_missing_key(&finding.cause)));
    let process = process::read();
    let since = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |now| now.as_secs_f64());
    let metrics = connector.engine().metrics();
    let mut totals = totals.filter(|_| ready);
    let mut alerts: Vec<_> = broker::alerts(&connector.engine().health()).collect();
    alerts.extend(totals.iter_mut().flat_map(|totals| std::mem::take(&mut totals.node_alerts)));
    let page = Overview {
        frame: context.frame("overview", "Overview"),
        shows_installation: context.access.sees_installation(),
        ready,
        node: connector.config().node_id.clone(),
        connections: admin.open_connections(),
        uptime: process.map_or_else(String::new, |process| format::duration(since - process.started_at)),
        memory: process.map_or_else(String::new, |process| format::size(process.resident_bytes)),
        broker: connector.engine().capabilities().name,
        guarantee: connector.engine().guarantee(),
        metrics: broker::rows(&metrics),
        findings,
        alerts,
        totals,
    };
    Ok(render(StatusCode::OK, &page))
}

async fn totals(context: &Context) -> Result<Totals, Failure> {
    let survey = context.survey().await?;
    let items = context.subscriptions(|_| true);
    let attention = Attention::new(context, &survey, &items);
    let query = HashMap::from([("sort".to_owned(), "-backlog".to_owned())]);
    let mut largest = subscription_table::table(context, "/subscriptions", &query, &survey, items).await;
    largest.rows.truncate(LARGEST);
    largest.rows.retain(|row| row.item.backlog().messages > 0);

    // Read again, because the table has refreshed some backlogs.
    let items = context.subscriptions(|_| true);
    let topics = context.topics();
    let rate = |flow| {
        if context.access.sees_installation() {
            return context.rate(TOTAL, flow);
        }
        let keys = topics.iter().map(|topic| topic.incarnation).chain(items.iter().map(|item| item.summary.queue.incarnation));
        keys.fold(0.0, |sum, key| sum + context.rate(key, flow))
    };

    let stats = || items.iter().filter_map(|item| item.stats.as_ref());
    let mut backlog = Backlog::default();
    let activity = context.admin.audit_log().subscriptions();
    for item in &items {
        // Audit records are meant to stay.
        let oldest_ms = item.backlog().oldest_ms.filter(|_| !activity.contains(&item.summary.name));
        backlog.include(Backlog { oldest_ms, ..item.backlog() });
    }

    let mut quotas = context.admin.quotas(&survey.quotas, &context.access.visible("subscriptions"));
    quotas.sort_by_key(|status| (status.state, std::cmp::Reverse(status.usage * 100 / status.limit)));
    quotas.truncate(FULLEST_QUOTAS);

    let storage = storage::list_if_short(&context.admin, &context.connector, &context.access, &|_| true);
    let storage = tokio::time::timeout(FINDINGS_WAIT, storage).await.unwrap_or_default();

    Ok(Totals {
        quotas,
        storage,
        attention,
        nodes: survey.nodes.iter().map(NodeRow::new).collect(),
        node_alerts: survey.nodes.iter().filter_map(node_alert).collect(),
        topics: topics.len(),
        subscriptions: items.len(),
        uncounted: items.len() - stats().count(),
        backlog,
        size: format::size(stats().map(|stats| stats.backlog_bytes).sum()),
        delayed: stats().map(|stats| stats.delayed_messages).sum(),
        dead_letters: stats().map(|stats| stats.dead_letters).sum(),
        oldest: format::age(backlog.oldest_ms, context.connector.engine().now_ms()),
        published: format::rate(rate(Flow::Published)),
        acknowledged: format::rate(rate(Flow::Acknowledged)),
        largest,
    })
}

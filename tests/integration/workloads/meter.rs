//! Reads backlogs and the broker's calls from the nodes' metrics.

use std::time::{Duration, Instant};

use crate::fixture::{Fixture, rest};

#[derive(Debug, Clone, Copy)]
pub enum Broker {
    Embedded,
    Redis,
    Postgres,
}

impl Broker {
    fn of(fixture: &Fixture) -> Self {
        match (&fixture.redis, &fixture.postgres) {
            (Some(_), _) => Self::Redis,
            (_, Some(_)) => Self::Postgres,
            _ => Self::Embedded,
        }
    }

    /// The embedded broker is in the node's process, so the syncs of its log stand for calls.
    fn calls_metric(self) -> &'static str {
        match self {
            Self::Embedded => "landline_broker_sync_duration_seconds_count",
            Self::Redis => "landline_broker_request_duration_seconds_count",
            Self::Postgres => "landline_broker_postgres_queries_total",
        }
    }
}

#[derive(Default)]
pub struct Backlog {
    /// Includes the messages that wait to be forwarded as dead letters.
    pub messages: usize,
    pub outstanding: usize,
    pub in_backoff: usize,
}

/// The broker's calls in a period, and what else than the workload may have caused some.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    pub broker: Broker,
    pub calls: usize,
    /// Real time, in which the nodes' timers run.
    pub elapsed: Duration,
    /// How often the test read a node's metrics.
    pub scrapes: usize,
    /// The nodes that were running, whether or not the clients used them.
    pub nodes: usize,
}

pub struct Meter<'a> {
    fixture: &'a Fixture,
    project: &'a str,
    started: Instant,
    calls_before: usize,
    scrapes: usize,
}

impl<'a> Meter<'a> {
    pub async fn start(fixture: &'a Fixture, project: &'a str) -> Self {
        let mut meter = Self { fixture, project, started: Instant::now(), calls_before: 0, scrapes: 0 };
        meter.calls_before = meter.calls().await;
        meter
    }

    pub async fn usage(&mut self) -> Usage {
        let calls = self.calls().await - self.calls_before;
        Usage {
            broker: Broker::of(self.fixture),
            calls,
            elapsed: self.started.elapsed(),
            scrapes: self.scrapes,
            nodes: self.fixture.nodes.len(),
        }
    }

    /// The sum of these subscriptions' backlogs. `None` until the node has heard of them all.
    pub async fn backlog(&mut self, ids: impl IntoIterator<Item = &str>) -> Option<Backlog> {
        let metrics = self.scrape(0).await;

        let mut sum = Backlog::default();
        for id in ids {
            let labels = format!("{{project_id=\"{}\",subscription_id=\"{id}\"}}", self.project);
            let gauge = |name| sample(&metrics, &format!("landline_subscription_num_{name}{labels}"));
            sum.messages += gauge("undelivered_messages")? + gauge("dead_letters")?;
            sum.outstanding += gauge("outstanding_messages")?;
            sum.in_backoff += gauge("delayed_messages")?;
        }
        Some(sum)
    }

    async fn calls(&mut self) -> usize {
        let mut calls = 0;
        for node in 0..self.fixture.nodes.len() {
            let metrics = self.scrape(node).await;
            calls += sample(&metrics, Broker::of(self.fixture).calls_metric()).expect("a count of the broker's calls");
        }
        calls
    }

    async fn scrape(&mut self, node: usize) -> String {
        self.scrapes += 1;
        let response = rest::get(self.fixture.admins[node].parse().unwrap(), "/metrics").await;
        String::from_utf8(response.body.into()).unwrap()
    }
}

fn sample(metrics: &str, series: &str) -> Option<usize> {
    let (_, rest) = metrics.split_once(&format!("\n{series} "))?;
    Some(rest.lines().next()?.parse().expect("a count"))
}

//! `landline bench`: load for any Pub/Sub endpoint, measured and checked.
//!
//! Every run makes its own topic and subscriptions, prints one line of JSON and removes them again. Each payload begins
//! with its number and the time it was sent, so that loss, repeats, order and latency are seen by the receiver.

pub(crate) mod baseline;
mod client;
mod idle;
mod latency;
mod load;
mod report;
mod schedule;
mod seek;
mod transport;

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use client::Client;
pub use report::Report;

/// What to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Scenario {
    /// Publish into one subscription's backlog.
    Publish,
    /// Receive and acknowledge a backlog that was published before.
    Drain,
    /// Publish and receive at the same time, as fast as possible.
    EndToEnd,
    /// Publish at a steady rate, one message per request by default, and measure the time from publish to receipt.
    Latency,
    /// As `end-to-end`, over ordering keys; checks the order.
    Ordered,
    /// As `end-to-end`, through a filter that every message passes.
    Filtered,
    /// Every subscription gets every message.
    FanOut,
    /// Publish, then take a snapshot, seek to the future, the past and the snapshot, with another subscription in use.
    Seek,
    /// Receive ordered messages without acknowledging them, to measure the memory used by outstanding messages.
    Hold,
    /// Open the streams of all subscriptions and wait, with another subscription in use.
    Idle,
}

/// What the topic does to messages before they are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Shaping {
    None,
    /// An Avro schema in JSON.
    Schema,
    /// A function that adds an attribute.
    Transform,
}

/// Options of a run.
#[derive(Debug, Clone, Args, serde::Serialize)]
pub struct Options {
    /// What to measure.
    #[arg(value_enum)]
    pub scenario: Scenario,
    /// URL of the Pub/Sub endpoint.
    #[arg(long, default_value = "http://127.0.0.1:8085")]
    pub endpoint: String,
    /// CA certificates (PEM) for an `https://` endpoint; defaults to the system's.
    #[arg(long)]
    pub ca_file: Option<PathBuf>,
    /// Service account key from `landline keys create`. Its token is valid for one hour.
    #[arg(long)]
    pub key_file: Option<PathBuf>,
    /// Total number of messages.
    #[arg(long, default_value_t = 100_000)]
    pub messages: u64,
    /// Messages per Publish request; defaults to 100, or 1 for `latency`.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub batch: Option<u64>,
    /// Bytes per message, at least 16.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(16..=9_000_000))]
    pub bytes: u64,
    /// Concurrent Publish requests.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub publishers: u64,
    /// Number of connections.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub connections: u64,
    /// StreamingPull streams per subscription.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub streams: u64,
    /// Number of subscriptions for `fan-out` and `idle`.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub subscriptions: u64,
    /// Number of ordering keys for `ordered` and `hold`.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub keys: u64,
    /// Messages per second for `latency`.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub rate: u64,
    /// Add a schema or transform to the topic in `publish`; payloads are then JSON.
    #[arg(long, value_enum, default_value_t = Shaping::None)]
    pub shaping: Shaping,
    /// Existing topic for `publish`, as `projects/P/topics/T`. By default each run creates its own.
    #[arg(long)]
    pub topic: Option<String>,
    /// Project of the topic and the subscriptions.
    #[arg(long, default_value = "bench")]
    pub project: String,
    /// Process ID of a local node; adds its CPU time and memory use to the report.
    #[arg(long)]
    pub pid: Option<u32>,
    /// Idle timeout after which missing messages count as lost.
    #[arg(long, default_value_t = 30)]
    pub patience_seconds: u64,
    /// Enable exactly-once delivery, and wait until every ack is confirmed.
    #[arg(long)]
    #[serde(skip)]
    pub exactly_once: bool,
    /// For `drain` and `ordered`: enable ordering, and mix the --keys ordering keys within each Publish request.
    #[arg(long)]
    #[serde(skip)]
    pub interleave_keys: bool,
    /// Give every message a unique `id` attribute, for a --topic with duplicate detection.
    #[arg(long, requires = "topic")]
    #[serde(skip)]
    pub unique_ids: bool,
    /// For `end-to-end`: publish for this long, at most 10,000 messages ahead of the consumers.
    #[arg(long, conflicts_with = "messages", value_parser = clap::value_parser!(u64).range(1..=3600))]
    #[serde(skip)]
    pub seconds: Option<u64>,
    /// Flow control limit of each stream in the throughput scenarios; defaults to 1000 messages.
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    #[serde(skip)]
    pub max_outstanding: Option<i64>,
}

impl Options {
    /// Messages a Publish request.
    fn batch(&self) -> u64 {
        self.batch.unwrap_or(if self.scenario == Scenario::Latency { 1 } else { 100 })
    }
}

/// Runs one scenario.
///
/// # Errors
/// A text that says which call failed and why.
pub(crate) async fn run(options: &Options) -> Result<Report, String> {
    if options.interleave_keys && !matches!(options.scenario, Scenario::Drain | Scenario::Ordered) {
        return Err("--interleave-keys applies only to the drain and ordered scenarios".into());
    }
    if options.shaping != Shaping::None && options.scenario != Scenario::Publish {
        return Err("--shaping applies only to the publish scenario".into());
    }
    if options.topic.is_some() && options.scenario != Scenario::Publish {
        return Err("--topic applies only to the publish scenario".into());
    }
    if options.seconds.is_some() && options.scenario != Scenario::EndToEnd {
        return Err("--seconds applies only to the end-to-end scenario".into());
    }
    let client = Client::open(options).await?;
    let report = match options.scenario {
        Scenario::Publish => load::publish(options, &client).await,
        Scenario::Drain => load::drain(options, &client).await,
        Scenario::EndToEnd | Scenario::FanOut | Scenario::Filtered => load::end_to_end(options, &client, 0).await,
        Scenario::Ordered => load::end_to_end(options, &client, options.keys).await,
        Scenario::Seek => seek::seek(options, &client).await,
        Scenario::Hold => load::hold(options, &client).await,
        Scenario::Idle => idle::idle(options, &client).await,
        Scenario::Latency => latency::steady(options, &client).await,
    };
    client.remove().await;
    report
}

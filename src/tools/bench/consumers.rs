//! Flags for the messages, subscriptions and streams of a run.

use clap::Args;

/// The default flow control limit of Google's client libraries.
const OUTSTANDING: i64 = 1000;

// Separate from `Options`, which programs construct field by field.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Consumers {
    /// Enable exactly-once delivery, and wait until every ack is confirmed.
    #[arg(long)]
    pub exactly_once: bool,
    /// For `drain` and `ordered`: enable ordering, and mix the --keys ordering keys within each Publish request.
    #[arg(long)]
    pub interleave_keys: bool,
    /// Give every message a unique `id` attribute, for a --topic with duplicate detection.
    #[arg(long, requires = "topic")]
    pub unique_ids: bool,
    /// For `end-to-end`: publish for this long, at most 10,000 messages ahead of the consumers.
    #[arg(long, conflicts_with = "messages", value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub seconds: Option<u64>,
    /// Flow control limit of each stream in the throughput scenarios; defaults to 1000 messages.
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    max_outstanding: Option<i64>,
}

impl Consumers {
    pub fn max_outstanding(&self) -> i64 {
        self.max_outstanding.unwrap_or(OUTSTANDING)
    }
}

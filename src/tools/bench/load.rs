//! Publishing and receiving as fast as the server goes.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{
    Options, Scenario, Shaping,
    client::{AT_ONCE, Client, Stream, labelled_message, message, now_nanos, read, text_message, with_id},
    report::{Report, Seen, Watch},
    schedule::Schedule,
};
use crate::{
    api::proto::pubsub::{PublishRequest, StreamingPullRequest},
    util::task,
};

/// The default flow control limit of Google's client libraries.
const OUTSTANDING: i64 = 1000;

/// Publishes every message; answers how many the server confirmed.
pub async fn publish_all(options: &Options, client: &Client, keys: u64, schedule: &Arc<Schedule>) -> Result<u64, String> {
    let mut tasks = JoinSet::new();
    // One request carries one key, as with Google's clients, unless the keys are what is measured.
    let share = if options.scenario == Scenario::Hold || options.interleave_keys { 1 } else { options.batch() };
    // Only one request at a time keeps the order of every key. `hold` does not check it.
    let publishers = if keys > 0 && options.scenario != Scenario::Hold { 1 } else { options.publishers };
    let run = options.unique_ids.then(now_nanos);
    for n in 0..publishers {
        let (mut publisher, topic, schedule, options) =
            (client.publisher(n as usize), client.topic.clone(), schedule.clone(), options.clone());
        tasks.spawn(task::boxed(async move {
            let mut confirmed = 0;
            loop {
                let numbers = schedule.next_batch(options.batch()).await;
                if numbers.is_empty() {
                    return Ok::<u64, String>(confirmed);
                }
                let key = |number: u64| if keys == 0 { String::new() } else { format!("key-{}", number / share % keys) };
                let make = match (options.shaping, options.scenario) {
                    (Shaping::None, Scenario::Filtered) => labelled_message,
                    (Shaping::None, _) => message,
                    _ => text_message,
                };
                let message = |number| {
                    let message = make(number, options.bytes as usize, &key(number));
                    if let Some(run) = run { with_id(message, run, number) } else { message }
                };
                let messages = numbers.map(message).collect();
                let request = PublishRequest { topic: topic.clone(), messages };
                let response = publisher.publish(request).await.map_err(|e| format!("Publish: {e}"))?;
                confirmed += response.into_inner().message_ids.len() as u64;
            }
        }));
    }
    let mut confirmed = 0;
    while let Some(result) = tasks.join_next().await {
        confirmed += result.map_err(|e| e.to_string())??;
    }
    Ok(confirmed)
}

/// What the streams of one subscription have received.
struct Tally {
    bits: Vec<u64>,
    distinct: u64,
    last_of_key: HashMap<String, u64>,
    seen: Seen,
}

/// The streams of each subscription.
pub async fn open_streams(options: &Options, client: &Client) -> Result<Vec<Vec<Stream>>, String> {
    let limit = options.max_outstanding.unwrap_or(OUTSTANDING);
    let wanted = client.subscriptions.iter().flat_map(|subscription| (0..options.streams).map(move |n| (n, subscription)));
    let opening = stream::iter(wanted).map(|(n, subscription)| client.stream(n as usize, subscription, limit));
    let mut opened = opening.buffered(AT_ONCE).try_collect::<Vec<_>>().await?.into_iter();
    Ok(client.subscriptions.iter().map(|_| opened.by_ref().take(options.streams as usize).collect()).collect())
}

/// Receives until every message of every subscription was seen, or nothing comes any more.
pub async fn receive_all(
    options: &Options,
    streams: Vec<Vec<Stream>>,
    ordered: bool,
    schedule: &Arc<Schedule>,
) -> Result<Seen, String> {
    let mut tasks = JoinSet::new();
    let mut tallies = Vec::new();
    for streams in streams {
        let tally =
            Arc::new(Mutex::new(Tally { bits: Vec::new(), distinct: 0, last_of_key: HashMap::new(), seen: Seen::default() }));
        let done = CancellationToken::new();
        for stream in streams {
            let (tally, done) = (tally.clone(), done.clone());
            let patience = Duration::from_secs(options.patience_seconds);
            tasks.spawn(task::boxed(receive(stream, tally, done, ordered, schedule.clone(), patience)));
        }
        tallies.push(tally);
    }
    while let Some(result) = tasks.join_next().await {
        result.map_err(|e| e.to_string())??;
    }
    let mut total = Seen::default();
    for tally in tallies {
        let tally = tally.lock();
        total.delivered += tally.seen.delivered;
        total.duplicates += tally.seen.duplicates;
        total.out_of_order += tally.seen.out_of_order;
        total.lost += schedule.issued() - tally.distinct;
        total.latencies.extend_from_slice(&tally.seen.latencies);
    }
    Ok(total)
}

async fn receive(
    (requests, mut responses): Stream,
    tally: Arc<Mutex<Tally>>,
    done: CancellationToken,
    ordered: bool,
    schedule: Arc<Schedule>,
    patience: Duration,
) -> Result<(), String> {
    // Exactly-once acks that the server has not confirmed yet.
    let mut unconfirmed = 0usize;
    loop {
        if tally.lock().distinct >= schedule.total() {
            done.cancel();
        }
        let response = tokio::select! {
            () = done.cancelled(), if unconfirmed == 0 => return Ok(()),
            response = tokio::time::timeout(patience, responses.message()) => response,
        };
        let Ok(response) = response else {
            return if unconfirmed == 0 { Ok(()) } else { Err(format!("{unconfirmed} acks were not confirmed")) };
        };
        let Some(response) = response.map_err(|e| format!("StreamingPull: {e}"))? else { return Ok(()) };
        if response.subscription_properties.is_some_and(|properties| properties.exactly_once_delivery_enabled) {
            let confirmed = response.acknowledge_confirmation.map_or(0, |confirmation| confirmation.ack_ids.len());
            unconfirmed = (unconfirmed + response.received_messages.len()).saturating_sub(confirmed);
        }
        let ack_ids: Vec<String> = {
            let mut tally = tally.lock();
            tally.bits.resize(schedule.issued().div_ceil(64) as usize, 0);
            response
                .received_messages
                .into_iter()
                .map(|m| {
                    tally.count(&m.message, ordered);
                    m.ack_id
                })
                .collect()
        };
        schedule.count_received(ack_ids.len());
        if !ack_ids.is_empty() {
            let _ = requests.send(StreamingPullRequest { ack_ids, ..Default::default() }).await;
        }
    }
}

impl Tally {
    fn count(&mut self, message: &bytes::Bytes, ordered: bool) {
        let Some((number, sent, message)) = read(message) else { return };
        self.seen.delivered += 1;
        self.seen.latencies.push(now_nanos().saturating_sub(sent) / 1000);
        let (word, bit) = ((number / 64) as usize, 1u64 << (number % 64));
        if self.bits.get(word).is_none_or(|w| w & bit != 0) {
            self.seen.duplicates += 1;
            return;
        }
        self.bits[word] |= bit;
        self.distinct += 1;
        if ordered {
            match self.last_of_key.get_mut(message.ordering_key()) {
                Some(last) if *last > number => self.seen.out_of_order += 1,
                Some(last) => *last = number,
                None => drop(self.last_of_key.insert(message.ordering_key().to_owned(), number)),
            }
        }
    }
}

pub async fn publish(options: &Options, client: &Client) -> Result<Report, String> {
    let watch = Watch::start(options);
    let published = publish_all(options, client, 0, &Schedule::counted(options.messages)).await?;
    Ok(watch.stop(options, published, Seen { lost: options.messages - published, ..Seen::default() }))
}

pub async fn drain(options: &Options, client: &Client) -> Result<Report, String> {
    let ordered = options.interleave_keys;
    let schedule = Schedule::counted(options.messages);
    let published = publish_all(options, client, if ordered { options.keys } else { 0 }, &schedule).await?;
    let watch = Watch::start(options);
    let seen = receive_all(options, open_streams(options, client).await?, ordered, &schedule).await?;
    Ok(watch.stop(options, published, without_latencies(seen)))
}

/// Waiting in the backlog is no latency.
pub fn without_latencies(seen: Seen) -> Seen {
    Seen { latencies: Vec::new(), ..seen }
}

/// The server has to be set up to let so many messages be outstanding.
pub async fn hold(options: &Options, client: &Client) -> Result<Report, String> {
    let watch = Watch::start(options);
    let published = publish_all(options, client, options.keys, &Schedule::counted(options.messages)).await?;
    let (_requests, mut responses) = client.stream(0, &client.subscriptions[0], i64::MAX).await?;
    let patience = Duration::from_secs(options.patience_seconds);
    let mut seen = Seen::default();
    while seen.delivered < published {
        match tokio::time::timeout(patience, responses.message()).await {
            Ok(Ok(Some(response))) => seen.delivered += response.received_messages.len() as u64,
            Ok(Err(status)) => return Err(format!("StreamingPull: {status}")),
            _ => {
                return Err(format!(
                    "only {} of {published} messages became outstanding; lower --messages, or raise the server's \
                     MAX_INFLIGHT_PER_SUBSCRIPTION and MAX_OUTSTANDING_MESSAGES",
                    seen.delivered
                ));
            }
        }
    }
    Ok(watch.stop(options, published, seen))
}

pub async fn end_to_end(options: &Options, client: &Client, keys: u64) -> Result<Report, String> {
    let streams = open_streams(options, client).await?;
    let watch = Watch::start(options);
    let schedule = match options.seconds {
        Some(seconds) => Schedule::timed(Duration::from_secs(seconds)),
        None => Schedule::counted(options.messages),
    };
    let receiving = receive_all(options, streams, keys > 0, &schedule).inspect(|_| schedule.consumers_ended());
    let (published, seen) = tokio::join!(publish_all(options, client, keys, &schedule), receiving);
    Ok(watch.stop(options, published?, seen?))
}

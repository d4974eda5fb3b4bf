//! The source's end: streams that bring messages, and what is sent back about them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio_stream::{StreamExt, wrappers::IntervalStream};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::{
    echoes::Echoes,
    grpc::{BACKOFF, is_transient, routed, text, with_timeout},
    progress::Progress,
};
use crate::{
    api::proto::pubsub::{
        AcknowledgeRequest, ModifyAckDeadlineRequest, ReceivedMessage, StreamingPullRequest, subscriber_client::SubscriberClient,
    },
    model::{EncodedMessage, migration::MARKER},
    tools::client::Connection,
};

/// The encoded ack IDs of one request. Google rejects a request over 512 KiB, and does not promise a length for its IDs.
const ACK_ID_BYTES: usize = 256 << 10;
/// Sent over an idle stream, as official clients do, so that nothing on the way takes it for dead.
const HEARTBEAT: Duration = Duration::from_secs(30);
/// Bounds on how long a stream must last, without a response, before it counts as open.
const MIN_PROBATION: Duration = Duration::from_secs(1);
const MAX_PROBATION: Duration = Duration::from_secs(120);
/// Google closes idle streams with a retryable code. One that ends sooner than this was rejected.
const IDLE_LIFETIME: Duration = Duration::from_secs(45);
const NO_STREAM: &str = "no StreamingPull stream is open";
/// Bytes of one answer: 10 MB of messages and what is around them.
const MAX_RESPONSE: usize = 64 << 20;
/// Tries of what need not succeed: giving back, and asking for more time.
const SOME_TRIES: u32 = 3;
/// How long a stopping route waits for each of its last exchanges with an endpoint.
pub(super) const SHUTDOWN_STEP: Duration = Duration::from_secs(5);

/// A subscription of the source.
#[derive(Clone)]
pub(super) struct Source {
    pub client: SubscriberClient<Connection>,
    pub subscription: String,
    pub ack_deadline_seconds: i32,
    pub max_outstanding: (i64, i64),
    /// Landline sends the response headers as soon as it accepts a stream.
    pub is_landline: bool,
    /// The copies that a route of this process has published to the subscription's topic.
    pub echoes: Option<Arc<Echoes>>,
}

/// How far a stream has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The connection has no room for it yet.
    Queued,
    Sent,
    /// The response headers have arrived.
    Accepted,
    Responded,
}

fn advance(stage: &watch::Sender<Stage>, to: Stage) {
    stage.send_if_modified(|stage| std::mem::replace(stage, to.max(*stage)) < to);
}

/// Distinguishes the end of a working stream from a rejection.
fn was_open(stage: Stage, lifetime: Duration, ended: &Status) -> bool {
    let is_routine = ended.code() == Code::Ok || is_transient(ended);
    match stage {
        Stage::Queued => false,
        Stage::Sent => is_routine && lifetime >= IDLE_LIFETIME || lifetime >= MAX_PROBATION,
        Stage::Accepted => is_routine && lifetime >= MIN_PROBATION || lifetime >= MAX_PROBATION,
        Stage::Responded => true,
    }
}

/// True for a marked message that is not yet known as a copy.
fn is_unexplained(message: &Bytes, echoes: &Echoes) -> bool {
    EncodedMessage::attribute_of(message, MARKER).is_some()
        && EncodedMessage::sealed(message).is_some_and(|(id, _)| !echoes.contains(id))
}

/// Splits ack IDs into the lists of as few requests as their size allows.
fn requests_of(mut ids: &[String]) -> impl Iterator<Item = &[String]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = ids.iter().take_while(|id| {
            bytes += prost::encoding::string::encoded_len(1, id);
            bytes <= ACK_ID_BYTES
        });
        let count = fitting.count().max(1);
        ids.split_off(..count)
    })
}

/// What is sent back.
#[derive(Debug)]
pub enum Settle {
    Ack(Vec<String>),
    Nack(Vec<String>),
    Extend(Vec<String>),
}

impl Source {
    pub fn new(connection: Connection, subscription: String, ack_deadline_seconds: i32, max_outstanding: (i64, i64)) -> Self {
        let client = SubscriberClient::new(connection).max_decoding_message_size(MAX_RESPONSE);
        Self { client, subscription, ack_deadline_seconds, max_outstanding, is_landline: false, echoes: None }
    }

    /// Receives until `stop`, over one stream at a time.
    ///
    /// The last stream is half-closed and read to its end. Cancelling it would lose the responses in flight, whose messages would
    /// then be redelivered only after their ack deadline.
    pub async fn receive(mut self, out: mpsc::Sender<Vec<ReceivedMessage>>, stop: CancellationToken, progress: Arc<Progress>) {
        let client_id = format!("landline-mirror-{:x}", rand::random::<u64>());
        let (mut backoff, mut failing_since, mut probation) = (BACKOFF, Instant::now(), MIN_PROBATION);
        let is_accepted = if self.is_landline { Stage::Accepted } else { Stage::Sent };
        let mut connecting = Some(progress.begin(NO_STREAM));
        while !stop.is_cancelled() {
            let (started, (stage, mut stages)) = (Instant::now(), watch::channel(Stage::Queued));
            // Google need not respond on an idle stream, so one counts as open once it has outlasted the recent rejections.
            let watching = async {
                let _ = stages.wait_for(|stage| *stage >= is_accepted).await;
                let _ = tokio::time::timeout(probation, stages.wait_for(|stage| *stage == Stage::Responded)).await;
                connecting = None;
                std::future::pending().await
            };
            let giving_up = async {
                stop.cancelled().await;
                let was_sent = *stage.borrow() >= Stage::Sent;
                if was_sent {
                    tokio::time::sleep(SHUTDOWN_STEP).await;
                }
            };
            let ended = tokio::select! {
                ended = self.stream(&client_id, &out, &stage, &stop) => ended,
                () = watching => return,
                () = giving_up => return,
            };
            if stop.is_cancelled() {
                return;
            }

            let (stage, lifetime) = (*stage.borrow(), started.elapsed());
            if was_open(stage, lifetime, &ended) {
                (backoff, failing_since, probation, connecting) = (BACKOFF, Instant::now(), MIN_PROBATION, None);
            } else {
                probation = probation.max(2 * lifetime).min(MAX_PROBATION);
            }
            connecting.get_or_insert_with(|| progress.resume(failing_since, NO_STREAM));
            if ended.code() != Code::Ok {
                progress.error(&format!("StreamingPull: {}", text(&ended)));
            }
            if !backoff.wait_unless(&stop).await {
                return;
            }
        }
    }

    /// Runs one stream to its end. `stop` half-closes it.
    async fn stream(
        &mut self,
        client_id: &str,
        out: &mpsc::Sender<Vec<ReceivedMessage>>,
        stage: &watch::Sender<Stage>,
        stop: &CancellationToken,
    ) -> Status {
        let first = StreamingPullRequest {
            subscription: self.subscription.clone(),
            stream_ack_deadline_seconds: self.ack_deadline_seconds,
            max_outstanding_messages: self.max_outstanding.0,
            max_outstanding_bytes: self.max_outstanding.1,
            client_id: client_id.to_owned(),
            ..Default::default()
        };
        let mut beats = tokio::time::interval(HEARTBEAT);
        beats.reset();
        let beats = IntervalStream::new(beats).map(|_| StreamingPullRequest::default());
        let beats = futures::StreamExt::take_until(beats, stop.clone().cancelled_owned());
        let sent = stage.clone();
        let first = futures::StreamExt::inspect(tokio_stream::once(first), move |_| advance(&sent, Stage::Sent));
        let mut answers = match self.client.streaming_pull(routed(first.chain(beats), "subscription", &self.subscription)).await {
            Ok(answers) => answers.into_inner(),
            Err(status) => return status,
        };
        advance(stage, Stage::Accepted);
        loop {
            let received = match answers.message().await {
                Ok(Some(answer)) => answer.received_messages,
                Ok(None) => return Status::ok(""),
                Err(status) => return status,
            };
            advance(stage, Stage::Responded);
            if let Some(echoes) = &self.echoes
                && received.iter().any(|received| is_unexplained(&received.message, echoes))
            {
                echoes.settle().await;
            }
            if !received.is_empty() && out.send(received).await.is_err() {
                return Status::ok("");
            }
        }
    }

    /// Sends back what comes, until nothing more will.
    pub async fn settle(mut self, mut work: mpsc::UnboundedReceiver<Settle>, progress: Arc<Progress>) {
        let mut some = Vec::new();
        while work.recv_many(&mut some, usize::MAX).await > 0 {
            let (mut acks, mut nacks, mut extensions) = (Vec::new(), Vec::new(), Vec::new());
            for item in some.drain(..) {
                match item {
                    Settle::Ack(ids) => acks.extend(ids),
                    Settle::Nack(ids) => nacks.extend(ids),
                    Settle::Extend(ids) => extensions.extend(ids),
                }
            }
            for ack_ids in requests_of(&acks) {
                self.acknowledge(ack_ids, &progress).await;
            }
            for (ids, seconds) in [(extensions, self.ack_deadline_seconds), (nacks, 0)] {
                for ack_ids in requests_of(&ids) {
                    self.modify(ack_ids, seconds, &progress).await;
                }
            }
        }
    }

    /// Until it is done, or the source says that it can't be: then the messages come again.
    async fn acknowledge(&mut self, ack_ids: &[String], progress: &Progress) {
        let _pending = progress.begin("the source does not confirm an ack");
        let mut pause = BACKOFF;
        loop {
            let request = AcknowledgeRequest { subscription: self.subscription.clone(), ack_ids: ack_ids.to_vec() };
            let answer = self.client.acknowledge(routed(request, "subscription", &self.subscription));
            let Err(status) = with_timeout(answer).await else { return };
            progress.error(&format!("Acknowledge: {}", text(&status)));
            if matches!(status.code(), Code::InvalidArgument | Code::FailedPrecondition | Code::NotFound) {
                return;
            }
            pause.wait().await;
        }
    }

    async fn modify(&mut self, ack_ids: &[String], seconds: i32, progress: &Progress) {
        let _pending = progress.begin("the source does not confirm a ModifyAckDeadline request");
        let mut pause = BACKOFF;
        for _ in 0..SOME_TRIES {
            let request = ModifyAckDeadlineRequest {
                subscription: self.subscription.clone(),
                ack_ids: ack_ids.to_vec(),
                ack_deadline_seconds: seconds,
            };
            let answer = self.client.modify_ack_deadline(routed(request, "subscription", &self.subscription));
            let Err(status) = with_timeout(answer).await else { return };
            progress.error(&format!("ModifyAckDeadline: {}", text(&status)));
            pause.wait().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn a_request_stays_within_googles_limit_whatever_the_length_of_the_ids() {
        assert_eq!(requests_of(&[]).count(), 0);
        for (length, requests) in [(4, 1), (300, 12), (2000, 77)] {
            let ids: Vec<_> = (0..10_000).map(|number| format!("{number:0length$}")).collect();
            let lists: Vec<_> = requests_of(&ids).collect();
            assert_eq!((lists.len(), lists.concat()), (requests, ids.clone()));

            for list in lists {
                let request = AcknowledgeRequest { subscription: "s".repeat(400), ack_ids: list.to_vec() };
                assert!(request.encoded_len() <= 512 << 10);
            }
        }
    }
}

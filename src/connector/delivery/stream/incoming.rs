//! The incoming half of a stream: settles what the client sends and decides when the stream ends.

use std::{pin::Pin, sync::Arc, time::Duration};

use futures::{
    FutureExt, Stream, StreamExt,
    future::{OptionFuture, join},
    stream::{Fuse, Peekable},
};
use rand::Rng;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use super::{
    Confirmation, EmptyResponse, StreamRequest,
    keeper::{Ending, Keeper},
    shared::Shared,
};
use crate::{
    broker::Outcome,
    connector::{
        ConnectorError, SubscriptionEntry,
        delivery::{Delivery, pull::check_pullable, settle::undecided, subscription_state::SubscriptionState},
    },
};

/// Requests settled after the server decided to end a stream: what a client sent before it could know. More than a
/// connection's receive buffer holds of the usual requests.
const MAX_LAST_REQUESTS: usize = 10_000;

/// Longest time the client gets to close its side after the end of a stream: several round trips, and short beside a drain.
const LINGER: Duration = Duration::from_secs(2);

/// A proxy's timeout starts before the request reaches a busy node, so it can reset a stream shortly before the node would close it.
const MAX_PROXY_LEAD: Duration = Duration::from_secs(3);

/// A subscription that changes without pause is looked up this often.
const CHANGING_PAUSE: Duration = Duration::from_millis(50);

/// When the server stops, its streams end over this time, so that their clients don't all turn to other nodes at once.
const DRAIN_SPREAD: Duration = Duration::from_secs(1);

/// How often within the length of a lease unsent and unread messages are looked at.
const LOOKS_PER_LEASE: u32 = 4;
/// A message that waits behind a stalled response holds memory for up to two periods.
const MAX_LOOK_PERIOD: Duration = Duration::from_secs(1);

/// Ack requests are merged until they have this many IDs.
const MERGED_ACKS: usize = 1000;

/// What the client sends, one request ahead.
type Requests<S> = Pin<Box<Peekable<Fuse<Pin<Box<S>>>>>>;

pub(super) struct Incoming {
    pub delivery: Arc<Delivery>,
    pub state: Arc<SubscriptionState>,
    pub shared: Arc<Shared>,
    pub keeper: Arc<Keeper>,
    pub answers_pings: bool,
    pub closes_at: Instant,
    pub empty_response: EmptyResponse,
    pub empty_response_at: Instant,
}

impl Incoming {
    /// Runs until the stream has to end, and tells the outgoing half. `gone` resolves when that half is no more.
    #[tracing::instrument(name = "stream", skip_all, fields(subscription = %self.shared.entry().subscription.name))]
    pub async fn run<S>(self, first: StreamRequest, requests: Pin<Box<S>>, gone: oneshot::Receiver<()>)
    where
        S: Stream<Item = Result<StreamRequest, ConnectorError>>,
    {
        let mut requests = Box::pin(requests.fuse().peekable());
        self.look_ahead(&mut requests);
        let end = match self.settle(first, true).await {
            Ok(()) => self.follow(&mut requests, gone).await,
            Err(error) => Err(error),
        };
        tracing::debug!(result = ?end, "stream closed");

        let is_by_client = matches!(requests.as_mut().peek().now_or_never(), Some(None)) || self.shared.has_failed();
        let is_failure = self.shared.has_failed() || !matches!(end, Ok(()) | Err(ConnectorError::Closing));
        let is_closed_by_node = !is_by_client && !is_failure;
        if is_closed_by_node || Instant::now() + MAX_PROXY_LEAD >= self.closes_at {
            self.state.vacancies.add(&self.shared);
        }

        self.shared.end(end);
        let closing = OptionFuture::from(self.keeper.close(Ending { is_by_client, is_failure }));

        // A client that is gone has closed its side too.
        tokio::select! {
            () = self.linger(&mut requests) => self.keeper.client_left(),
            _ = join(sleep(LINGER), closing) => {}
        }
    }

    /// Reads on until the client has closed its side, which it does when it hears of the end. To let go of the requests before
    /// would reset the stream, and a proxy may pass the reset on before the status: clients then take the end for another.
    async fn linger<S>(&self, requests: &mut Requests<S>)
    where
        S: Stream<Item = Result<StreamRequest, ConnectorError>>,
    {
        while let Some(request) = requests.next().await {
            let settled = match request {
                Ok(request) => self.settle(request, false).await,
                Err(error) => Err(error),
            };
            if settled.is_err_and(|error| !is_invalid_request(&error)) {
                return;
            }
        }
    }

    async fn follow<S>(&self, requests: &mut Requests<S>, mut gone: oneshot::Receiver<()>) -> Result<(), ConnectorError>
    where
        S: Stream<Item = Result<StreamRequest, ConnectorError>>,
    {
        let mut entry = self.shared.entry();
        let closes = timeout_at(self.closes_at, self.shared.retirement.token.cancelled());
        let drained = self.drain_turn();
        tokio::pin!(closes, drained);
        let mut look_at = None;
        let mut respond_at = (self.empty_response != EmptyResponse::Never).then_some(self.empty_response_at);
        loop {
            if !self.shared.is_watched() {
                look_at = None;
            } else if look_at.is_none() {
                look_at = Some(Instant::now() + self.look_period());
            }
            tokio::select! {
                request = requests.next(), if !self.shared.is_full() => match request {
                    Some(request) => {
                        let request = self.merge_acks(request?, requests);
                        self.look_ahead(requests);
                        self.settle(request, false).await?;
                    }
                    None => return Ok(()),
                },
                () = entry.retired() => match self.look_up(&entry).await {
                    Ok(current) => entry = current,
                    Err(error) => return self.settle_rest(requests, error).await,
                },
                () = self.shared.taken.notified() => {}
                () = look(look_at) => {
                    look_at = None;
                    if self.keeper.is_recalled() {
                        return self.settle_rest(requests, ConnectorError::Closing).await;
                    }

                    self.keeper.look();
                    self.shared.release_overdue(Instant::now() + self.look_period());
                }
                () = look(respond_at) => {
                    respond_at = None;
                    if self.empty_response == EmptyResponse::Always || !entry.subscription.enable_exactly_once_delivery {
                        self.shared.ping();
                    }
                }
                _ = &mut closes, if respond_at.is_none() => return self.settle_rest(requests, ConnectorError::Closing).await,
                () = &mut drained => return self.settle_rest(requests, ConnectorError::Closing).await,
                _ = &mut gone => return self.settle_rest(requests, ConnectorError::Closing).await,
            }
        }
    }

    /// Adds the acks that have already arrived, so that they share a commit.
    fn merge_acks<S>(&self, mut request: StreamRequest, requests: &mut Requests<S>) -> StreamRequest
    where
        S: Stream<Item = Result<StreamRequest, ConnectorError>>,
    {
        while request.only_acks()
            && request.ack_ids.len() < MERGED_ACKS
            && let Some(Some(Ok(next))) =
                requests.as_mut().next_if(|next| next.as_ref().is_ok_and(StreamRequest::only_acks)).now_or_never()
        {
            request.ack_ids.extend(next.ack_ids);
        }
        request
    }

    /// A client that closed its side with its last request gets no messages for what that request acknowledges.
    fn look_ahead<S>(&self, requests: &mut Requests<S>)
    where
        S: Stream<Item = Result<StreamRequest, ConnectorError>>,
    {
        if let Some(None) = requests.as_mut().peek().now_or_never() {
            self.shared.close();
        }
    }

    /// Settles what the client had already sent, and answers `end`.
    async fn settle_rest<S>(&self, requests: &mut Requests<S>, end: ConnectorError) -> Result<(), ConnectorError>
    where
        S: Stream<Item = Result<StreamRequest, ConnectorError>>,
    {
        for _ in 0..MAX_LAST_REQUESTS {
            let Some(Some(Ok(request))) = requests.next().now_or_never() else { break };
            self.settle(request, false).await?;
        }
        Err(end)
    }

    /// The subscription as it is now.
    async fn look_up(&self, known: &SubscriptionEntry) -> Result<Arc<SubscriptionEntry>, ConnectorError> {
        let name = &known.subscription.name;
        let entry = self.delivery.resources.subscription(name).await?;
        if entry.queue != known.queue {
            // Deleted and created again: another subscription, although of the same name.
            return Err(ConnectorError::not_found(name));
        }
        check_pullable(&self.delivery.node.options, &entry)?;
        if entry.is_retired() {
            tokio::time::sleep(CHANGING_PAUSE).await;
        }
        self.shared.set_entry(entry.clone());
        self.keeper.publish_waiting();
        Ok(entry)
    }

    /// Resolves some time after the server began to stop, on every stream at another time.
    async fn drain_turn(&self) {
        self.delivery.draining.cancelled().await;
        let wait = rand::rng().random_range(Duration::ZERO..DRAIN_SPREAD);
        tokio::time::sleep(wait).await;
    }

    fn look_period(&self) -> Duration {
        (Duration::from_millis(self.shared.deadline_ms()) / LOOKS_PER_LEASE).min(MAX_LOOK_PERIOD)
    }

    /// Carries out one request: first the acknowledgements, so that an id in both lists is acknowledged, and so that they take
    /// effect even if the rest is invalid.
    async fn settle(&self, request: StreamRequest, first: bool) -> Result<(), ConnectorError> {
        self.shared.note_request();
        let is_ping = request.is_ping() && !first;
        let StreamRequest { ack_ids, modify_deadline_ack_ids: ids, modify_deadline_seconds: seconds, .. } = request;

        // The messages that these acks make room for get the new deadline.
        let stream_deadline = match request.stream_ack_deadline_seconds {
            0 => Ok(()),
            seconds => self.delivery.node.options.stream_deadline_ms(seconds).map(|ms| self.shared.set_deadline_ms(ms)),
        };
        let entry = self.shared.entry();
        self.acknowledge(&entry, ack_ids).await?;

        stream_deadline?;
        if ids.len() != seconds.len() {
            let why = format!("{} deadlines for {} ids of modify_deadline_ack_ids", seconds.len(), ids.len());
            return Err(ConnectorError::argument("modify_deadline_seconds", why));
        }
        let deadlines = seconds.iter().map(|seconds| self.delivery.extension_ms(*seconds)).collect::<Result<Vec<_>, _>>()?;
        if !ids.is_empty() {
            let deadline_ms = |index: usize| deadlines.get(index).copied().unwrap_or_default();
            let outcomes = self.delivery.modify_on(&entry, &self.state, &ids, deadline_ms).await;
            self.confirm(&entry, ids, outcomes, |_, modified| modified)?;
        }
        if is_ping && self.answers_pings {
            self.shared.ping();
        }
        Ok(())
    }

    async fn acknowledge(&self, entry: &SubscriptionEntry, ack_ids: Vec<String>) -> Result<(), ConnectorError> {
        if ack_ids.is_empty() {
            return Ok(());
        }

        match self.delivery.acknowledge_on(entry, &self.state, &ack_ids).await {
            Err(error) if is_invalid_request(&error) => {
                Box::pin(self.delivery.acknowledge_valid(&entry.subscription.name, ack_ids)).await;
                Err(error)
            }
            outcomes => self.confirm(entry, ack_ids, outcomes, |acknowledged, _| acknowledged),
        }
    }

    /// With exactly-once delivery, the client hears what became of every id. Without, only a fault of the broker matters:
    /// it ends the stream, and the client comes back.
    fn confirm(
        &self,
        entry: &SubscriptionEntry,
        ids: Vec<String>,
        outcomes: Result<Vec<Outcome>, ConnectorError>,
        which: impl for<'a> FnOnce(&'a mut Confirmation, &'a mut Confirmation) -> &'a mut Confirmation,
    ) -> Result<(), ConnectorError> {
        let exactly_once = entry.subscription.enable_exactly_once_delivery;
        let outcomes = match outcomes {
            Err(ConnectorError::Unavailable(_) | ConnectorError::Full(_)) if exactly_once => vec![Outcome::Retry; ids.len()],
            outcomes => outcomes?,
        };
        if exactly_once {
            self.shared.confirm(|acknowledged, modified| {
                let confirmation = which(acknowledged, modified);
                for (id, outcome) in ids.into_iter().zip(outcomes) {
                    match outcome {
                        Outcome::Done => confirmation.done.push(id),
                        Outcome::Invalid => confirmation.invalid.push(id),
                        Outcome::Retry => confirmation.failed.push(id),
                    }
                }
            });
        } else if outcomes.contains(&Outcome::Retry) {
            return Err(undecided());
        }
        Ok(())
    }
}

fn is_invalid_request(error: &ConnectorError) -> bool {
    use ConnectorError::{AckDeadline, AckId, Argument, ForeignAckId, ShortExtension};
    matches!(error, Argument(_) | AckDeadline { .. } | ShortExtension { .. } | AckId(_) | ForeignAckId(_))
}

/// Resolves at a time, or never.
async fn look(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}

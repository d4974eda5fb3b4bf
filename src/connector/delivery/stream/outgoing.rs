//! The outgoing half of a stream: leases messages when the transport asks for a response.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::{Stream, future::OptionFuture};
use opentelemetry::trace::SpanContext;
use tokio::{sync::oneshot, time::Instant};

use super::{
    Handover, LatestResponse, Liveness, Response, StreamResponse,
    retirement::Progress,
    shared::{Next, Shared},
    sharing::Sharing,
};
use crate::{
    broker::{ClientTag, EngineError, LeaseMode, common::fair_share::FairShare, engine::room::Cost, next_session_id},
    connector::{
        ConnectorError,
        delivery::{
            Delivery,
            batch::LeaseBatch,
            consumer::{Consumer, Found, Wanted},
            outage::OutageWatch,
            profile::Profile,
            screen::key_of,
            subscription_state::SubscriptionState,
        },
        observer::{
            activity::{Client, Registration},
            meters::{DeliveryType, StreamGauge, StreamState},
        },
    },
    model::meter::add,
    rules::{
        client_library::{ClientLibrary, Pause, Receipts, is_python_paused},
        flow_control::{self, Budget, MAX_RESPONSE_BYTES},
        lease,
    },
};

/// A message is briefly in memory as it was read and as it is encoded.
static STREAM: Profile = Profile::delivering(DeliveryType::StreamingPull, Cost { copies: 2, per_message: 512 });

/// How often a stream looks up a subscription whose queue is said to be gone, before it ends.
const MAX_GONE: u32 = 8;

pub(super) struct Outgoing {
    delivery: Arc<Delivery>,
    state: Arc<SubscriptionState>,
    shared: Arc<Shared>,
    consumer: Consumer,
    gauge: StreamGauge,
    _registration: Registration,
    sharing: Sharing,
    progress: Arc<Progress>,
    outage: OutageWatch,
    liveness: Liveness,
    /// When to lease again even if nothing wakes the stream.
    lease_at: Option<Instant>,
    gone: u32,
    /// The stream has not yet looked for one to replace.
    is_new: bool,
    is_python_paused: bool,
    /// The stream has been at its limit since its last messages.
    was_limited: bool,
    ended: bool,
    /// What the client said this stream is a part of.
    parent: Option<SpanContext>,
    /// Tells the incoming half by its end.
    _alive: oneshot::Sender<()>,
}

/// The session of a new stream.
pub(super) fn consumer(state: &Arc<SubscriptionState>, client: &Client) -> Consumer {
    let session_id = client.tag.map_or_else(next_session_id, ClientTag::next_session_id);
    let mut consumer = Consumer::with_session_id(state, &STREAM, session_id);
    consumer.mode = LeaseMode::Prefetching;
    consumer
}

impl Outgoing {
    pub fn new(
        delivery: Arc<Delivery>,
        state: Arc<SubscriptionState>,
        shared: Arc<Shared>,
        consumer: Consumer,
        liveness: Liveness,
        alive: oneshot::Sender<()>,
        parent: Option<SpanContext>,
    ) -> Self {
        let registration = state.activity.connect(Some(shared.stream.clone()), delivery.node.broker.now_ms());
        let gauge = StreamGauge::open(state.meter.clone());
        let outage = delivery.outages.subscribe(&state.queue);
        let progress = shared.retirement.register(consumer.session().clone());
        Self {
            delivery,
            state,
            shared,
            consumer,
            gauge,
            _registration: registration,
            sharing: Sharing::default(),
            progress,
            outage,
            liveness,
            lease_at: None,
            gone: 0,
            is_new: true,
            is_python_paused: false,
            was_limited: false,
            ended: false,
            parent,
            _alive: alive,
        }
    }

    /// The responses. Asking for one says that the response before it is on its way.
    pub fn into_stream(self) -> impl Stream<Item = Result<Response, ConnectorError>> + Send + 'static {
        futures::stream::unfold(self, |mut outgoing| async move {
            let response = outgoing.next().await?;
            outgoing.gauge.set(StreamState::Sending);
            add(&outgoing.state.meter.stream_responses, 1);
            // Until the next request for a response this session takes part in nothing: if the client stops reading, no
            // message may wait for it.
            outgoing.consumer.rest();
            Some((response, outgoing))
        })
    }

    async fn next(&mut self) -> Option<Result<Response, ConnectorError>> {
        if self.ended {
            return None;
        }
        self.shared.sent();
        loop {
            let mut may_lease = false;
            match self.shared.next() {
                Next::End(end) => return self.end(end),
                Next::Respond(response) => return Some(Ok((response, None))),
                Next::Lease { deadline_ms } => match self.lease(deadline_ms).await {
                    Ok(Some(Found::Messages(batch))) if self.is_live(&batch) => return Some(Ok(self.respond(batch))),
                    // The node was frozen, or the broker slow. Another consumer may have these messages and later ones by now.
                    Ok(Some(Found::Messages(_))) => continue,
                    Ok(found) => may_lease = found.is_some(),
                    Err(error) => return self.end(Err(error)),
                },
                Next::Wait => {}
            }
            let timer = OptionFuture::from(self.lease_at.take().map(tokio::time::sleep_until));
            let session = self.consumer.session().clone();
            if !may_lease {
                self.consumer.forgo_memory();
            }
            tokio::select! {
                Some(()) = timer => {}
                () = self.consumer.ready(), if may_lease => {}
                () = session.woken(), if !may_lease => {}
                () = self.liveness.resumed(), if !may_lease => {}
                () = self.shared.changed.notified() => {}
                error = self.outage.detected() => return self.end(Err(error)),
            }
        }
    }

    fn end(&mut self, end: Result<(), ConnectorError>) -> Option<Result<Response, ConnectorError>> {
        self.ended = true;
        self.shared.release_unsent();
        end.err().map(Err)
    }

    /// What may be leased now. On an ordered subscription, also tells the broker whether keys share the window.
    fn budget(&mut self, ordered: bool) -> Option<Budget> {
        let session = self.consumer.session();
        let (messages, bytes) = (session.outstanding_messages(), session.outstanding_bytes());
        let limits = &self.shared.stream.limits;
        let budget = limits.budget(messages, bytes);
        if !ordered {
            return budget;
        }
        let window = limits.window(messages, bytes).min(self.delivery.node.options.max_inflight_per_subscription);
        let unreserved = FairShare::new(window, messages).unreserved;
        let shared = self.sharing.update(window, unreserved == 0, Instant::now());
        self.consumer.shared_window = shared.then_some(window);
        if shared {
            budget
        } else if unreserved == 0 {
            self.lease_at = self.sharing.due();
            None
        } else {
            budget.map(|budget| Budget { messages: budget.messages.min(unreserved), ..budget })
        }
    }

    /// Whether the client is known not to read what it would be sent.
    fn is_paused(&mut self, reader: ClientLibrary, is_ordered: bool) -> bool {
        let is_suspended = self.is_suspended(reader);
        let stream = &self.shared.stream;
        let is_paused = match reader.habits().pause {
            _ if is_suspended || self.liveness.is_silent() => true,
            Pause::WholeConnection => stream.unread_messages.load(Relaxed) > 0 || self.is_sibling_unread(),
            // With ordering, the library does not count the messages that wait for their keys.
            Pause::AtLimit if !is_ordered => {
                let (messages, bytes) = (stream.session.outstanding_messages(), stream.session.outstanding_bytes());
                self.is_python_paused = is_python_paused(self.is_python_paused, &stream.limits, messages, bytes);
                self.is_python_paused && self.shared.unread(|unread| unread.receipts != Receipts::Missing)
            }
            _ => false,
        };

        stream.is_paused.store(is_paused, Relaxed);
        if is_paused {
            self.consumer.rest();
        }
        is_paused
    }

    /// Whether the client must wait until `lease_at`, so that other consumers get the messages that it has left unread.
    fn is_suspended(&mut self, reader: ClientLibrary) -> bool {
        if reader == ClientLibrary::Other {
            return false;
        }

        let (returns, client) = (&self.state.returns, &self.shared.stream.client);
        let hung_until = returns.hung.until(client).filter(|_| self.shared.is_silent());
        self.lease_at = returns.recalled.until(client).max(hung_until);
        self.lease_at.is_some()
    }

    /// Node.js pauses all streams of its connection together. An empty stream is exempt: nothing would wake it, and behind a proxy
    /// that does not identify itself it may be another worker's.
    fn is_sibling_unread(&self) -> bool {
        let stream = &self.shared.stream;
        self.state.meter.unread.load(Relaxed) > 0
            && !stream.client.is_proxied
            && stream.session.outstanding_messages() > 0
            && self.state.activity.has_unread(&stream.client.address)
    }

    /// `None` if the stream may not lease now.
    async fn lease(&mut self, deadline_ms: u64) -> Result<Option<Found>, ConnectorError> {
        if let Some(carried) = self.shared.take_carried() {
            return Ok(Some(Found::Messages(carried)));
        }
        if self.delivery.draining.is_cancelled() {
            // The stream is about to end; the messages go to other nodes at once.
            return Ok(None);
        }

        // Boxed, because it would enlarge the future of every stream.
        if std::mem::take(&mut self.is_new) {
            Box::pin(self.take_over()).await?;
        }

        let entry = self.shared.entry();
        let is_ordered = entry.subscription.enable_message_ordering;
        let budget = if self.is_paused(self.shared.reader(&entry), is_ordered) { None } else { self.budget(is_ordered) };
        let Some(Budget { messages, bytes }) = budget else {
            self.was_limited = true;
            self.gauge.set(StreamState::Limited);
            return Ok(None);
        };
        let deadline_ms = lease::first_deadline_ms(deadline_ms, self.delivery.max_lease_life_ms());
        let wanted =
            Wanted { messages, bytes, deadline_ms, max_inflight: self.delivery.node.options.max_inflight_per_subscription };
        let held_nothing = self.consumer.session().outstanding_messages() == 0;
        let began = Instant::now();
        let found = self.consumer.lease(&self.delivery, &entry, wanted).await?;
        self.gauge.set(StreamState::Waiting);
        match found {
            Found::Nothing if held_nothing => self.sharing = Sharing::default(),
            // The incoming half looks up a retired entry, and then wakes this half or ends the stream.
            Found::Changed if entry.is_retired() => {}
            Found::Changed | Found::Screened => self.consumer.session().wake(),
            Found::Gone if self.gone < MAX_GONE => self.gone += 1,
            Found::Gone => return Err(EngineError::Gone.into()),
            Found::Messages(ref batch) if is_ordered => {
                self.sharing.record_call(began.elapsed(), batch.messages.iter().map(|leased| key_of(&leased.message)));
            }
            Found::Nothing | Found::Messages(_) => {}
        }
        Ok(Some(found))
    }

    fn is_live(&self, batch: &LeaseBatch) -> bool {
        batch.deadline_at_ms() > Some(self.delivery.node.broker.now_ms())
    }

    async fn take_over(&mut self) -> Result<(), ConnectorError> {
        let session = self.consumer.session();
        self.state.returns.forgive(&self.shared.stream.client);

        match self.delivery.replacements.take_over(&self.state, &self.shared).await {
            Ok(true) => self.shared.unread(|unread| unread.extends = true),
            // The lease call finds out what has become of the subscription.
            Ok(false) | Err(EngineError::Gone) => {}
            Err(error) => return Err(error.into()),
        }

        self.progress.record_sent(session.outstanding_messages() as usize);
        Ok(())
    }

    fn respond(&mut self, mut batch: LeaseBatch) -> Response {
        let fitting = flow_control::fitting(batch.messages.iter().map(|l| l.message.len()), MAX_RESPONSE_BYTES);
        let carried = (fitting < batch.messages.len()).then(|| batch.split_off(fitting));
        let left_ms = batch.deadline_at_ms().unwrap_or_default().saturating_sub(self.delivery.node.broker.now_ms());
        let (leased, permit) = batch.send();
        self.consumer.cooldown.record_delivery(&leased);
        self.sharing.record(leased.len());
        self.progress.record_sent(leased.len());
        self.outage.record_delivery();

        self.shared.hand(batch, carried, Duration::from_millis(left_ms), &leased, std::mem::take(&mut self.was_limited));
        let messages: Vec<_> = leased.into_iter().map(|l| self.state.deliver(l)).collect();
        if self.delivery.node.tracer.is_some() {
            self.delivery.trace_receiving(&self.shared.entry().subscription.name, self.parent.clone(), None, &messages);
        }
        (
            StreamResponse { messages, ..self.shared.response() },
            Some(Handover { permit, response: LatestResponse(self.shared.clone()) }),
        )
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.shared.release_unsent();
    }
}

//! A model of a library that stops reading at its limit, and of the transport that buffers for it.

use std::sync::Arc;

use futures::{StreamExt, channel::mpsc};
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::{
    broker::ClientTag,
    connector::{
        ConnectorError,
        delivery::{Delivery, pull::Delivered},
        observer::activity::Client,
        rig::{ids, texts},
        session::{Opening, StreamRequest, Timing},
    },
};

const DEADLINE_SECONDS: i32 = 10;
const HEARTBEAT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
pub struct Library {
    pub reader: ClientLibrary,
    pub streams: usize,
    pub limit: usize,
    /// What it tells the node; 0 for no limit.
    pub announced_limit: i64,
    /// It resumes reading when it holds fewer messages than this.
    pub resumes_below: usize,
    /// `None` if it never extends.
    pub receipt_delay: Option<Duration>,
    /// Behind an HTTP proxy, the node knows Node.js by an address that all workers share.
    pub is_proxied: bool,
}

impl Library {
    pub fn new(reader: ClientLibrary, limit: usize) -> Self {
        let streams = if reader == ClientLibrary::NodeJs { limit.min(5) } else { 1 };
        let has_hysteresis = matches!(reader, ClientLibrary::Python | ClientLibrary::PythonOrGenerated | ClientLibrary::Ruby);
        let resumes_below = if has_hysteresis { (limit * 4).div_ceil(5) } else { limit };
        Self {
            reader,
            streams,
            limit,
            announced_limit: limit as i64,
            resumes_below,
            receipt_delay: Some(Duration::ZERO),
            is_proxied: false,
        }
    }
}

struct Stream {
    requests: mpsc::UnboundedSender<Result<StreamRequest, ConnectorError>>,
    buffer: mpsc::UnboundedReceiver<Vec<Delivered>>,
    transport: AbortOnDropHandle<()>,
}

struct Job {
    message: Delivered,
    extend_at: Option<Instant>,
    done_at: Instant,
}

pub struct Worker {
    delivery: Arc<Delivery>,
    subscription: SubscriptionName,
    name: String,
    library: Library,
    streams: Vec<Stream>,
    running: Vec<Job>,
    is_paused: bool,
    heartbeat_at: Instant,
    /// The text and the delivery attempt of each job that it has started.
    pub runs: Vec<(String, u32)>,
    pub opened_streams: usize,
}

impl Worker {
    pub async fn start(rig: &Rig, subscription: &SubscriptionName, name: &str, library: Library) -> Self {
        Self::start_on(&rig.connector.delivery, subscription, name, library).await
    }

    pub async fn start_on(delivery: &Arc<Delivery>, subscription: &SubscriptionName, name: &str, library: Library) -> Self {
        let mut worker = Self {
            delivery: delivery.clone(),
            subscription: subscription.clone(),
            name: name.to_owned(),
            library,
            streams: Vec::new(),
            running: Vec::new(),
            is_paused: false,
            heartbeat_at: Instant::now() + HEARTBEAT,
            runs: Vec::new(),
            opened_streams: 0,
        };
        worker.open_streams().await;
        worker
    }

    async fn open_streams(&mut self) {
        while self.streams.len() < self.library.streams && !self.delivery.draining.is_cancelled() {
            let name = self.name.clone();
            let Library { reader, is_proxied, .. } = self.library;
            let is_tag_shared = is_proxied && reader == ClientLibrary::NodeJs;
            let tag = ClientTag::new(if is_tag_shared { "forwarded" } else { &name });
            let client = Client { tag, is_tag_shared, is_proxied, address: name.clone(), id: name, reader, ..Client::default() };
            let opening = Opening {
                subscription: self.subscription.clone(),
                stream_ack_deadline_seconds: DEADLINE_SECONDS,
                max_outstanding_messages: self.library.announced_limit,
                max_outstanding_bytes: 0,
                protocol_version: 0,
                request: StreamRequest::default(),
            };

            let (requests, received) = mpsc::unbounded();
            let mut responses = Box::pin(self.delivery.stream(client, Timing::default(), opening, received).await.unwrap());
            let (buffered, buffer) = mpsc::unbounded();
            let transport = tokio::spawn(async move {
                while let Some(Ok((response, _))) = responses.next().await {
                    let _ = buffered.unbounded_send(response.messages);
                }
            });

            self.streams.push(Stream { requests, buffer, transport: AbortOnDropHandle::new(transport) });
            self.opened_streams += 1;
        }
    }

    /// Cancels its streams, and opens new ones at its next step.
    pub fn resubscribe(&mut self) {
        self.streams.clear();
    }

    /// The process dies, and the node sees its connection break.
    pub fn crash(self) {
        for stream in &self.streams {
            let _ = stream.requests.unbounded_send(Err(ConnectorError::Closing));
        }
    }

    pub fn has_open_stream(&self) -> bool {
        self.streams.iter().any(|stream| !stream.transport.is_finished())
    }

    pub fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// `duration` tells how long the next job takes.
    pub async fn step(&mut self, mut duration: impl FnMut() -> Duration) {
        let now = Instant::now();
        let done: Vec<_> = self.running.extract_if(.., |job| job.done_at <= now).map(|job| job.message).collect();
        if !done.is_empty() {
            self.delivery.acknowledge(&self.subscription, &ids(&done)).await.unwrap();
        }
        self.is_paused &= self.running.len() >= self.library.resumes_below;

        while let Some(messages) = self.read() {
            self.runs.extend(texts(&messages).into_iter().zip(messages.iter().map(|message| message.delivery_attempt)));
            let extend_at = self.library.receipt_delay.map(|delay| now + delay);
            self.running.extend(messages.into_iter().map(|message| Job { message, extend_at, done_at: now + duration() }));
            self.is_paused = self.running.len() >= self.library.limit;
        }

        self.extend(now).await;
        self.send_heartbeat(now);
        self.open_streams().await;
    }

    pub fn send_heartbeat(&mut self, now: Instant) {
        if now < self.heartbeat_at {
            return;
        }

        self.heartbeat_at = now + HEARTBEAT;
        if self.library.reader == ClientLibrary::Go {
            self.streams.retain(|stream| !stream.transport.is_finished());
        }
        for stream in &self.streams {
            let _ = stream.requests.unbounded_send(Ok(StreamRequest::default()));
        }
    }

    /// Closes its side of the streams that have ended, as a proxy does while the client has yet to read them.
    pub fn close_ended_requests(&self) {
        self.streams.iter().filter(|stream| stream.transport.is_finished()).for_each(|stream| stream.requests.close_channel());
    }

    fn read(&mut self) -> Option<Vec<Delivered>> {
        if self.library.reader == ClientLibrary::NodeJs {
            self.streams.retain(|stream| !stream.transport.is_finished());
        }
        if self.is_paused {
            return None;
        }

        // The others see the end of a stream only after its responses.
        let mut read = None;
        self.streams.retain_mut(|stream| {
            let next = if read.is_none() { stream.buffer.next().now_or_never() } else { None };
            let has_ended = matches!(next, Some(None));
            read = read.take().or(next.flatten());
            !has_ended
        });
        read
    }

    pub async fn extend(&mut self, now: Instant) {
        let mut due = Vec::new();
        for job in self.running.iter_mut().filter(|job| job.extend_at.is_some_and(|at| at <= now)) {
            job.extend_at = Some(now + Duration::from_secs(DEADLINE_SECONDS as u64 / 2));
            due.push(job.message.ack_id.clone());
        }
        if !due.is_empty() {
            self.delivery.modify_ack_deadline(&self.subscription, &due, DEADLINE_SECONDS).await.unwrap();
        }
    }
}

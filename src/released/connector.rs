//! The parts of [`Connector`] that use the public [`Broker`] trait or its error.

use std::{marker::PhantomData, sync::Arc};

use tokio_util::task::TaskTracker;

use super::broker::{self, Broker, BrokerError};
use crate::{
    broker::{EngineError, LeaseToken, Outcome, QueueRef},
    connector::{
        Connector, Error, Options, SubscriptionEntry,
        delivery::{screen, settle::lane},
    },
};

impl Connector {
    /// Starts the use cases: reads the cluster secret, creating it in a new store, and begins to follow the broker's events.
    /// Must be called on a tokio runtime.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the broker can't be reached, [`Error::Internal`] when its records can't be read.
    pub async fn open(broker: Arc<dyn Broker>, options: Options) -> Result<Arc<Self>, Error> {
        let connector = Self::start(broker::into_engine(broker.clone()), options).await?;
        connector.released_broker.get_or_init(|| broker);
        Ok(connector)
    }

    /// The broker behind the use cases.
    pub fn broker(&self) -> &Arc<dyn Broker> {
        self.released_broker.get_or_init(|| broker::from_engine(self.engine().clone()))
    }
}

impl From<BrokerError> for Error {
    fn from(error: BrokerError) -> Self {
        EngineError::from(error).into()
    }
}

/// A fault of the broker is as good as a lost answer: the leases run out.
pub fn note_settled<T>(entry: &SubscriptionEntry, settled: Result<T, BrokerError>) {
    screen::note_settled(entry, settled.map_err(EngineError::from));
}

/// Acknowledgements.
pub struct Acks;

/// One subscription's calls of one kind. Requests that arrive during a call go together in the next.
pub struct Lane<O> {
    acks: Arc<lane::Lane<lane::Acks>>,
    operation: PhantomData<O>,
}

impl Lane<Acks> {
    pub fn new(broker: Arc<dyn Broker>, queue: QueueRef, tasks: TaskTracker) -> Arc<Self> {
        Arc::new(Self {
            acks: lane::Lane::new(broker::into_engine(broker), queue, tasks, Arc::default()),
            operation: PhantomData,
        })
    }

    /// Acknowledges the tokens and returns one outcome for each, in order. If the future is dropped, they may or may not be
    /// acknowledged.
    pub async fn run(self: &Arc<Self>, items: Vec<LeaseToken>) -> Result<Vec<Outcome>, BrokerError> {
        Ok(self.acks.run(items).await?)
    }
}

//! Tools for operators: peek, tail and redrive.

pub(crate) mod backlog;
pub(crate) mod counters;
pub(crate) mod decode;
pub(crate) mod destruction;
pub(crate) mod finality;
pub(crate) mod key_ledger;
mod newest;
pub mod peek;
pub mod redrive;
pub(crate) mod relocate;
pub(crate) mod tail;

use std::sync::Arc;

use super::{ConnectorConfig, delivery::Delivery, observer::Observer, peers::Peers, publish::Publisher, resources::Resources};
use crate::broker::Engine;

pub(crate) struct Operations {
    broker: Arc<dyn Engine>,
    options: Arc<ConnectorConfig>,
    resources: Arc<Resources>,
    publisher: Arc<Publisher>,
    delivery: Arc<Delivery>,
    peers: Arc<Peers>,
    observer: Arc<Observer>,
}

impl Operations {
    pub(super) fn new(
        resources: Arc<Resources>,
        publisher: Arc<Publisher>,
        delivery: Arc<Delivery>,
        peers: Arc<Peers>,
        observer: Arc<Observer>,
    ) -> Self {
        Self {
            broker: resources.broker.clone(),
            options: resources.options.clone(),
            resources,
            publisher,
            delivery,
            peers,
            observer,
        }
    }
}

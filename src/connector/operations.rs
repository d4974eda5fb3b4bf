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

use super::{
    ConnectorConfig, NodeContext, delivery::Delivery, encryption::Encryption, observer::Observer, peers::Peers,
    publish::Publisher, resources::Resources,
};
use crate::{audit::AuditLog, broker::Engine, budget::Pools};

pub(crate) struct Operations {
    broker: Arc<dyn Engine>,
    options: Arc<ConnectorConfig>,
    pools: Arc<Pools>,
    encryption: Arc<Encryption>,
    audit_log: AuditLog,
    resources: Arc<Resources>,
    publisher: Arc<Publisher>,
    delivery: Arc<Delivery>,
    peers: Arc<Peers>,
    observer: Arc<Observer>,
}

impl Operations {
    pub(super) fn new(
        node: &NodeContext,
        resources: Arc<Resources>,
        publisher: Arc<Publisher>,
        delivery: Arc<Delivery>,
        peers: Arc<Peers>,
        observer: Arc<Observer>,
    ) -> Self {
        Self {
            broker: node.broker.clone(),
            options: node.options.clone(),
            pools: node.pools.clone(),
            encryption: node.encryption.clone(),
            audit_log: node.audit_log.clone(),
            resources,
            publisher,
            delivery,
            peers,
            observer,
        }
    }
}

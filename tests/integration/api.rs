//! The calls of the Pub/Sub API and of the other services on its port, and the connections that carry them.

mod closing_connections;
mod cloud_monitoring;
mod connection_age;
mod connections;
mod defaults;
mod deletion;
mod descriptors;
mod embedding;
mod iam;
mod keda;
mod long_texts;
mod naming;
mod paging;
mod publishing;
mod quotas;
mod rest_json;
mod schemas;
mod silent_connections;
mod transforms;
mod update_masks;

//! Landline is a server for the Google Cloud Pub/Sub API that stores messages on PostgreSQL, Redis or local disk.
//!
//! # Where to start
//!
//! To embed a node, call [`Node::start`] with the settings of `landline serve`, and connect a Pub/Sub client to its address. To
//! call a node without a port, open a [`connector::Connector`] on a broker instead. Both have an example below.
//!
//! | To | Use |
//! |---|---|
//! | Serve gRPC and REST from your program | [`Node`] |
//! | Call that node over gRPC | Any Pub/Sub client, or the generated ones in [`api::proto::pubsub`] |
//! | Run a node in your process and call it directly | [`connector::Connector`], with [`connector::Options`] and the requests in [`connector::draft`] |
//! | Keep its data in memory or in a directory | [`broker::embedded::Embedded`] |
//! | Keep its data in Redis | [`broker::redis::Redis`] |
//! | Build and read names and messages | [`model::TopicName`], [`model::SubscriptionName`], [`model::EncodedMessage`] |
//! | Name a type of another crate, such as tonic's `Status` | [`dependencies`] |
//! | Provide the whole `landline` command | [`run`] |
//! | Run message transforms in child processes, which can be stopped if they hang | [`use_worker_processes`], first in `main` |
//!
//! # A server in your program
//!
//! This node serves gRPC and REST, and accepts the same settings as `landline serve`.
//!
//! ```
//! use landline::{
//!     Node,
//!     api::proto::pubsub::{Topic, publisher_client::PublisherClient},
//! };
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let node = Node::start(["PORT=0", "ADMIN_ADDRESS=127.0.0.1:0", "BROKER_URL=memory:"]).await?;
//!
//! let mut publisher = PublisherClient::connect(format!("http://{}", node.address)).await?;
//! publisher.create_topic(Topic { name: "projects/shop/topics/orders".into(), ..Default::default() }).await?;
//!
//! node.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # A node for a test
//!
//! This node keeps its data in memory and opens no port, so each test can have its own.
//!
//! ```
//! use std::time::Duration;
//!
//! use landline::{
//!     broker::embedded::Embedded,
//!     connector::{
//!         Connector, Options,
//!         draft::{SubscriptionDraft, TopicDraft},
//!     },
//!     model::{EncodedMessage, SubscriptionName, TopicName},
//! };
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let node = Connector::open(Embedded::memory(), Options::default()).await?;
//!
//! let topic = TopicName::new("shop", "orders")?;
//! let subscription = SubscriptionName::new("shop", "billing")?;
//! node.create_topic(TopicDraft { name: topic.to_string(), ..Default::default() }).await?;
//! let draft = SubscriptionDraft { name: subscription.to_string(), topic: topic.to_string(), ..Default::default() };
//! node.create_subscription(draft).await?;
//!
//! let order = EncodedMessage::encode(b"order 1", [("region", "eu")], "");
//! node.publish(&topic, vec![order.wire().clone()]).await?;
//!
//! let pulled = node.pull(&subscription, 10, Duration::from_secs(5)).await?;
//! let delivered = &pulled.messages[0];
//! assert_eq!(EncodedMessage::scan(delivered.message.clone())?.data(), b"order 1");
//!
//! node.acknowledge(&subscription, &[delivered.ack_id.clone()]).await?;
//! assert_eq!(node.backlog(&subscription).await?.undelivered_messages, 0);
//!
//! node.drain().await;
//! # Ok(())
//! # }
//! ```

// The futures of exports and deliveries nest deeper than the default of 128.
#![recursion_limit = "256"]
#![warn(unnameable_types)]

mod admin;
pub mod api;
pub mod app;
mod audit;
mod auth;
pub mod broker;
pub(crate) mod budget;
mod cli;
pub mod connector;
pub mod dependencies;
pub mod model;
mod recovery;
mod rules;
mod server;
mod settings;
mod sinks;
mod telemetry;
#[cfg(test)]
mod tests;
mod tls;
mod tools;
mod util;

pub use app::{embedding::Node, error::StartError};
pub use cli::run;
pub use connector::transforms::use_worker_processes;

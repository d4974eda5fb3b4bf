//! Landline is a server for the Google Cloud Pub/Sub API that stores messages on PostgreSQL, Redis or local disk.
//!
//! # Where to start
//!
//! | To | Use |
//! |---|---|
//! | Run a node in your process and call it directly | [`connector::Connector`], with [`connector::Options`] and the requests in [`connector::draft`] |
//! | Keep its data in memory or in a directory | [`broker::embedded::Embedded`] |
//! | Build and read names and messages | [`model::TopicName`], [`model::SubscriptionName`], [`model::EncodedMessage`] |
//! | Serve gRPC and REST until the process is signalled | [`app::serve`], with the settings from [`settings::load`] |
//! | Provide the whole `landline` command | [`run`] |
//! | Run message transforms in child processes, which can be stopped if they hang | [`use_worker_processes`], first in `main` |
//!
//! The other public items are the server's own parts. They stay available and compatible, but few programs need them.
//!
//! # A server in your program
//!
//! This node serves gRPC and REST, and accepts the same settings as `landline serve`.
//!
//! ```
//! use landline::{
//!     api::proto::pubsub::{Topic, publisher_client::PublisherClient},
//!     app, settings,
//! };
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let free = [std::net::TcpListener::bind("127.0.0.1:0")?, std::net::TcpListener::bind("127.0.0.1:0")?];
//! # let [port, admin_port] = free.map(|listener| listener.local_addr().unwrap().port());
//! # let directory = tempfile::tempdir()?;
//! # let mut exports_file = std::path::PathBuf::new();
//! # if cfg!(feature = "exports") {
//! #     exports_file = directory.path().join("exports.yaml");
//! #     let bucket = format!("{{url: 'file://{}', projects: [shop]}}", directory.path().display());
//! #     std::fs::write(&exports_file, format!("buckets: {{archive: {bucket}}}"))?;
//! # }
//! let overrides = [
//!     format!("PORT={port}"),
//!     format!("ADMIN_ADDRESS=127.0.0.1:{admin_port}"),
//!     format!("EXPORTS_FILE={}", exports_file.display()),
//!     "BROKER_URL=memory:".to_owned(),
//!     "MEMORY_LIMIT_BYTES=256MiB".to_owned(),
//! ];
//! let loaded = settings::load(None, [], &overrides).map_err(|errors| errors[0].clone())?;
//!
//! // `serve` blocks until the process receives SIGTERM or SIGINT. In a debug build, it needs a stack as large as `main`'s.
//! let server = std::thread::Builder::new().stack_size(8 << 20).spawn(|| app::serve(loaded.settings))?;
//!
//! let mut publisher = loop {
//!     match PublisherClient::connect(format!("http://127.0.0.1:{port}")).await {
//!         Ok(client) => break client,
//!         Err(_) if server.is_finished() => panic!("the node did not start: {:?}", server.join()),
//!         Err(_) => tokio::time::sleep(std::time::Duration::from_millis(10)).await,
//!     }
//! };
//! publisher.create_topic(Topic { name: "projects/shop/topics/orders".into(), ..Default::default() }).await?;
//! #
//! # let http = reqwest::Client::builder().no_proxy().build()?;
//! # let metrics = http.get(format!("http://127.0.0.1:{admin_port}/metrics")).send().await?.text().await?;
//! # assert!(metrics.contains("landline_memory_limit_bytes 268435456"), "{metrics}");
//! # assert!(metrics.contains(r#"landline_workers_capacity{pool="export_encoders"} 4"#), "{metrics}");
//! #
//! # // A bucket is accepted only if the exports file maps it.
//! # let export = r#"{"topic": "projects/shop/topics/orders", "cloudStorageConfig": {"bucket": "archive"}}"#;
//! # let created = http.put(format!("http://127.0.0.1:{port}/v1/projects/shop/subscriptions/archive")).body(export).send().await?;
//! # assert_eq!(created.status().is_success(), cfg!(feature = "exports"), "{}", created.text().await?);
//! #
//! # rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM)?;
//! # tokio::task::spawn_blocking(|| server.join().unwrap()).await??;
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

pub mod admin;
pub mod api;
pub mod app;
mod audit;
pub mod auth;
mod backup;
pub mod bench;
pub mod broker;
mod cli;
pub mod client;
pub mod connector;
#[cfg(feature = "exports")]
mod exports;
pub mod mirror;
pub mod model;
mod platform;
#[cfg(feature = "push")]
pub mod push;
mod released;
pub mod resources;
mod retry;
pub mod rules;
mod server;
pub mod settings;
mod stderr;
mod supervision;
mod task;
pub mod telemetry;
mod text_file;
pub mod tls;

pub use cli::run;
pub use connector::transforms::use_worker_processes;

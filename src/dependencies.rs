//! The crates whose types and traits appear in Landline's API.
//!
//! A minor release of Landline can update one of them to an incompatible version. A program that names them through this module
//! always gets the version that Landline uses:
//!
//! ```
//! use landline::{
//!     api::proto::pubsub::{PubsubMessage, publisher_client::PublisherClient},
//!     dependencies::{prost::Message, tonic::transport::Channel},
//! };
//!
//! type Publisher = PublisherClient<Channel>;
//!
//! let message = PubsubMessage { ordering_key: "customer-7".into(), ..Default::default() };
//! assert_eq!(PubsubMessage::decode(&*message.encode_to_vec()), Ok(message));
//! ```

pub use bytes;
pub use futures;
pub use prost;
pub use prost_types;
pub use serde;
pub use tonic;

//! The public methods of [`Connector`](super::Connector). Each passes its call to the part that does the work.

mod messages;
mod resources;
#[cfg(feature = "schemas")]
mod schemas;
#[cfg(feature = "transforms")]
mod transforms;

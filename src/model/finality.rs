//! How a command learns through the Pub/Sub API that a deletion, a detach or a purge could not be undone.

/// In a GetSubscription request, asks about the removal of the messages that were published before this time, in milliseconds. The
/// response has the header, with a sentence, if the node has an undo window and the removal would be final nevertheless.
pub const FINALITY_HEADER: &str = "x-landline-finality";

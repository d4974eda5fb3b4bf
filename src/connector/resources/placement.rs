//! The topic label that decides where a sharded store puts the topic's new subscriptions.

use crate::{
    broker::Placement,
    connector::ConnectorError,
    model::{Topic, labels::PLACEMENT_LABEL as LABEL, resource::Labels, text::clipped},
};

fn parse(labels: &Labels) -> Result<Placement, ConnectorError> {
    match labels.get(LABEL).map(String::as_str) {
        None | Some("colocated") => Ok(Placement::Colocated),
        Some("spread") => Ok(Placement::Spread),
        Some(other) => Err(ConnectorError::argument(
            "Invalid labels",
            format!("{LABEL} is '{}', but must be colocated or spread", clipped(other)),
        )),
    }
}

/// An invalid label, which an earlier release accepted, has no effect.
pub(crate) fn placement_of(topic: &Topic) -> Placement {
    parse(&topic.labels).unwrap_or_default()
}

/// Checks the label that a request sets. The value that a topic has already is accepted as it is.
pub(super) fn check_placement(before: &Labels, after: &Labels) -> Result<(), ConnectorError> {
    if before.get(LABEL) == after.get(LABEL) { Ok(()) } else { parse(after).map(drop) }
}

//! The kinds of consumer.

use crate::broker::room::Cost;

/// What distinguishes the kinds of consumer.
pub(crate) struct Profile {
    /// The `delivery_type` in metrics. `None` takes messages as they are stored, whatever the subscription's settings.
    pub label: Option<&'static str>,
    pub cost: Cost,
}

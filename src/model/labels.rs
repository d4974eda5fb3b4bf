//! Every label that has a meaning to Landline. `docs/reference/labels.md` is generated from this list.

#[cfg(test)]
mod tests;

/// The start of every label's name.
pub const PREFIX: &str = "landline-";

/// The kind of resource on which a label has its effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    Topic,
    Subscription,
    Any,
}

#[derive(Debug, Clone, Copy)]
pub struct Label {
    pub name: &'static str,
    pub holder: Holder,
    #[cfg(test)]
    value: &'static str,
    #[cfg(test)]
    effect: &'static str,
}

/// Defines a constant for each label's name, and a list for each group. Only the manual shows `value` and `effect`.
macro_rules! labels {
    ($($(#[$about:meta])* $group:ident {
        $($constant:ident {
            name: $name:literal,
            holder: $holder:ident,
            value: $value:literal,
            effect: $effect:literal,
        })*
    })*) => {$(
        $(pub const $constant: &str = $name;)*

        $(#[$about])*
        pub const $group: &[Label] = &[$(Label {
            name: $name,
            holder: Holder::$holder,
            #[cfg(test)]
            value: $value,
            #[cfg(test)]
            effect: $effect,
        }),*];
    )*};
}

labels! {
    /// The labels with which users turn a feature on.
    FEATURES {
        DELIVER_AT_LABEL {
            name: "landline-deliver-at",
            holder: Subscription,
            value: "The name of an attribute",
            effect: "[Delivers each message](../using/delayed-delivery.md) at the time in that attribute.",
        }
        PAUSED_LABEL {
            name: "landline-paused",
            holder: Subscription,
            value: "`true` or `false`",
            effect: "[Pauses delivery](../using/pausing.md).",
        }
        MAX_OUTSTANDING_LABEL {
            name: "landline-max-outstanding",
            holder: Subscription,
            value: "A number from 1",
            effect: "[Limits](../using/pausing.md) the outstanding messages of all subscribers together.",
        }
        MAX_OUTSTANDING_PER_KEY_LABEL {
            name: "landline-max-outstanding-per-key",
            holder: Subscription,
            value: "A number from 1",
            effect: "[Limits](../using/ordering.md#one-message-at-a-time) the outstanding messages of each ordering key.",
        }
        PUSH_RATE_LABEL {
            name: "landline-push-rate",
            holder: Subscription,
            value: "`N`, `N-per-minute`, `N-per-hour` or `N-per-day`",
            effect: "[Limits](../using/pausing.md) push requests. `N` alone is per second.",
        }
        UNREAD_LABEL {
            name: "landline-unread",
            holder: Subscription,
            value: "`expire`",
            effect: "Lets [unread messages](streams.md#unread-messages) expire at their ack deadlines.",
        }
        DEDUPLICATE_LABEL {
            name: "landline-deduplicate-by",
            holder: Topic,
            value: "The name of an attribute",
            effect: "[Drops a message](../using/duplicate-detection.md) if an earlier message had the same value of that \
                     attribute.",
        }
        DEDUPLICATE_FOR_LABEL {
            name: "landline-deduplicate-for",
            holder: Topic,
            value: "A duration from `1s` to `24h`",
            effect: "Sets the window of duplicate detection. The default is `10m`.",
        }
        EXPIRE_AFTER_LABEL {
            name: "landline-expire-after",
            holder: Topic,
            value: "A duration from `1m`",
            effect: "[Deletes subscriptions](../using/leftovers.md) that are unused for that long. Requires \
                     `landline-expire-prefix`.",
        }
        EXPIRE_PREFIX_LABEL {
            name: "landline-expire-prefix",
            holder: Topic,
            value: "The start of subscription IDs",
            effect: "Selects the subscriptions that `landline-expire-after` can delete.",
        }
        PLACEMENT_LABEL {
            name: "landline-placement",
            holder: Topic,
            value: "`colocated` or `spread`",
            effect: "Decides which shards of a [Redis Cluster](../operating/redis.md) store new subscriptions. The default is \
                     `colocated`.",
        }
    }

    /// The labels in which commands record their state.
    STATES {
        INCOMPLETE_LABEL {
            name: "landline-incomplete",
            holder: Topic,
            value: "`apply`, `restore` or `undo`",
            effect: "The topic [rejects publishes](../operating/runbooks.md#landlinetopicincomplete) until that command has \
                     finished.",
        }
        HELPER_LABEL {
            name: "landline-migration",
            holder: Any,
            value: "A purpose",
            effect: "A [migration](../using/migration.md) created the resource for its own use.",
        }
        PAUSE_LABEL {
            name: "landline-mirror-paused",
            holder: Topic,
            value: "A digest of a name",
            effect: "Mirrored publishes wait for the cutover of that subscription.",
        }
        FINISHING_LABEL {
            name: "landline-finishing",
            holder: Topic,
            value: "`true`",
            effect: "The end of a migration has begun to delete its resources.",
        }
        BACKLOG_LABEL {
            name: "landline-backlog-of",
            holder: Subscription,
            value: "A digest of a name",
            effect: "A cutover reads the backlog of that subscription through this subscription.",
        }
        DESTINATION_LABEL {
            name: "landline-destination",
            holder: Subscription,
            value: "A digest of a destination",
            effect: "Keeps two mirrors from sharing the subscription.",
        }
        SIDE_LABEL {
            name: "landline-side",
            holder: Subscription,
            value: "`source` or `destination`",
            effect: "Tells the two sides of a two-way mirror apart.",
        }
        GENERATION_LABEL {
            name: "landline-generation",
            holder: Subscription,
            value: "A random number",
            effect: "Reveals that the subscription of a mirror was deleted and created again.",
        }
        SINCE_LABEL {
            name: "landline-since",
            holder: Subscription,
            value: "Unix milliseconds",
            effect: "The subscription of a mirror existed at that time.",
        }
    }
}

/// The names of the labels that turn a feature on for one kind of resource.
pub fn features_of(holder: Holder) -> impl Iterator<Item = &'static str> {
    FEATURES.iter().filter(move |label| label.holder == holder).map(|label| label.name)
}

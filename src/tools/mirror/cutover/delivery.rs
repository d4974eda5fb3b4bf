//! A subscription's push or export configuration, which a cutover moves from one side to the other.

use super::unknown_fields::UnknownFields;
use crate::{
    api::proto::pubsub::{
        BigQueryConfig, CloudStorageConfig, ModifyPushConfigRequest, PushConfig, Subscription, UpdateSubscriptionRequest,
    },
    tools::mirror::{error::Result, resource::update_mask, side::Side},
};

/// The numbers of `ModifyPushConfigRequest.push_config` and `UpdateSubscriptionRequest.subscription`.
const MODIFIED_PUSH_CONFIG: u32 = 2;
const UPDATED_SUBSCRIPTION: u32 = 1;

/// The field of a subscription that holds the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::tools::mirror) enum Kind {
    Push,
    BigQuery,
    CloudStorage,
}

impl Kind {
    pub fn field_number(self) -> u32 {
        match self {
            Self::Push => 4,
            Self::BigQuery => 18,
            Self::CloudStorage => 22,
        }
    }

    fn field_name(self) -> &'static str {
        match self {
            Self::Push => "push_config",
            Self::BigQuery => "bigquery_config",
            Self::CloudStorage => "cloud_storage_config",
        }
    }

    /// As in resource files.
    pub fn json_name(self) -> &'static str {
        match self {
            Self::Push => "pushConfig",
            Self::BigQuery => "bigqueryConfig",
            Self::CloudStorage => "cloudStorageConfig",
        }
    }

    pub fn noun(self) -> &'static str {
        if self == Self::Push { "push" } else { "the export" }
    }

    /// Makes the subscription a pull subscription.
    pub(super) async fn stop(self, side: &Side, subscription: &str) -> Result<()> {
        let cleared = Subscription { name: subscription.to_owned(), ..Subscription::default() };
        self.write(side, cleared, &UnknownFields::default()).await
    }

    /// Replaces this field of a subscription, and leaves all others as they are.
    async fn write(self, side: &Side, subscription: Subscription, unknown: &UnknownFields) -> Result<()> {
        let name = subscription.name.clone();
        if self == Self::Push {
            let push_config = Some(subscription.push_config.unwrap_or_default());
            let request = ModifyPushConfigRequest { subscription: name.clone(), push_config };
            let unknown = unknown.nested_in(MODIFIED_PUSH_CONFIG);

            let written = side.api.call_encoded(request, unknown.as_bytes()).await;
            written.map(drop).map_err(|failure| side.failed(&format!("{name}:modifyPushConfig"), failure))
        } else {
            let update_mask = update_mask(&[self.field_name()]);
            let request = UpdateSubscriptionRequest { subscription: Some(subscription), update_mask };
            let unknown = unknown.nested_in(self.field_number()).nested_in(UPDATED_SUBSCRIPTION);

            let written = side.api.call_encoded(request, unknown.as_bytes()).await;
            written.map(drop).map_err(|failure| side.failed(&name, failure))
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
enum Config {
    Push(PushConfig),
    BigQuery(BigQueryConfig),
    CloudStorage(CloudStorageConfig),
}

#[derive(Debug, Clone, PartialEq)]
pub(in crate::tools::mirror) struct Delivery {
    config: Config,
    pub unknown_fields: UnknownFields,
}

impl Delivery {
    /// The known fields of a subscription's configuration. `None` for a pull subscription.
    pub fn of(subscription: &Subscription) -> Option<Self> {
        // An export's state is output only.
        let table = subscription.bigquery_config.clone().map(|config| BigQueryConfig { state: 0, ..config });
        let bucket = subscription.cloud_storage_config.clone().map(|config| CloudStorageConfig { state: 0, ..config });
        let push = subscription.push_config.clone();

        let config = if let Some(push) = push.filter(|push| !push.push_endpoint.is_empty()) {
            Config::Push(push)
        } else if let Some(table) = table.filter(|table| *table != BigQueryConfig::default()) {
            Config::BigQuery(table)
        } else {
            Config::CloudStorage(bucket.filter(|bucket| *bucket != CloudStorageConfig::default())?)
        };
        Some(Self { config, unknown_fields: UnknownFields::default() })
    }

    pub fn kind(&self) -> Kind {
        match self.config {
            Config::Push(_) => Kind::Push,
            Config::BigQuery(_) => Kind::BigQuery,
            Config::CloudStorage(_) => Kind::CloudStorage,
        }
    }

    pub fn is_export(&self) -> bool {
        self.kind() != Kind::Push
    }

    pub fn push_endpoint(&self) -> Option<&str> {
        match &self.config {
            Config::Push(push) => Some(&push.push_endpoint),
            Config::BigQuery(_) | Config::CloudStorage(_) => None,
        }
    }

    pub fn with_push_endpoint(&self, endpoint: String) -> Self {
        let mut changed = self.clone();
        if let Config::Push(push) = &mut changed.config {
            push.push_endpoint = endpoint;
        }
        changed
    }

    pub fn set_known_fields(&self, subscription: &mut Subscription) {
        match self.config.clone() {
            Config::Push(push) => subscription.push_config = Some(push),
            Config::BigQuery(table) => subscription.bigquery_config = Some(table),
            Config::CloudStorage(bucket) => subscription.cloud_storage_config = Some(bucket),
        }
    }

    /// Gives a subscription this configuration, with its unknown fields.
    pub(super) async fn start(&self, side: &Side, subscription: &str) -> Result<()> {
        let mut changed = Subscription { name: subscription.to_owned(), ..Subscription::default() };
        self.set_known_fields(&mut changed);
        self.kind().write(side, changed, &self.unknown_fields).await
    }
}

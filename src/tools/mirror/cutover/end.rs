//! The subscription on one side of a cutover.

use std::cell::Cell;

use super::{delivery::Delivery, unknown_fields::UnknownFields};
use crate::{
    api::proto::{
        pubsub::{GetSubscriptionRequest, Subscription},
        rpc::Code,
    },
    model::{
        labels::{Holder, features_of},
        migration::Audit,
    },
    rules::controls::Controls,
    tools::{
        mirror::{
            api::{decode, undecodable},
            error::{Error, Result, tolerate},
            resource::is_name,
            side::Side,
            subscription::{MirrorSubscription, check_direction, mirror_subscription},
        },
        resource_file::Failure,
    },
};

pub(super) struct End {
    pub side: Side,
    pub name: String,
    pub topic: String,
    /// As it was when the command started.
    pub subscription: Subscription,
    /// Its push or export configuration at that time.
    pub delivery: Option<Delivery>,
    /// It pushes or exports now. A dry run changes this as the real run would.
    pub is_delivering: Cell<bool>,
    /// The subscription from which this side's topic is mirrored to the other side.
    pub mirror: Option<MirrorSubscription>,
    /// What the labels for delay and pause do on this side.
    pub controls: Controls,
}

impl End {
    pub async fn read(side: Side, name: String, prefix: &str) -> Result<Self> {
        let read = read_with_delivery(&side, &name).await.map_err(|failure| side.failed(&name, failure));
        let (subscription, delivery) = tolerate(Code::NotFound, read)?.ok_or_else(|| Error::NotFound(side.locate(&name)))?;
        let topic = subscription.topic.clone();
        if subscription.detached || !is_name(&topic, "topics") {
            return Err(Error::Detached(side.locate(&name)));
        }

        let mirror = side.find_subscription(&mirror_subscription(prefix, &topic)).await?.filter(|found| found.topic == topic);
        if let Some(mirror) = &mirror {
            check_direction(&side, mirror)?;
        }

        // Another service stores the labels and does nothing.
        let has_labels = features_of(Holder::Subscription).any(|label| subscription.labels.contains_key(label));
        let is_effective = has_labels && side.schedule_of(&topic, &name).await?.is_some();
        let controls = if is_effective { Controls::of(&subscription.labels) } else { Controls::default() };

        let is_delivering = Cell::new(delivery.is_some());
        let mirror = mirror.as_ref().map(MirrorSubscription::of);
        Ok(Self { side, name, topic, subscription, delivery, is_delivering, mirror, controls })
    }

    /// The subscription and its side, for messages.
    pub fn locate(&self) -> String {
        self.side.locate(&self.name)
    }

    pub fn generation(&self) -> String {
        self.mirror.as_ref().map(|mirror| mirror.generation.clone()).unwrap_or_default()
    }

    pub fn is_ordered(&self) -> bool {
        self.subscription.enable_message_ordering
    }

    pub fn exports(&self) -> bool {
        self.delivery.as_ref().is_some_and(Delivery::is_export)
    }

    /// Reads the known fields of the configuration again.
    pub async fn current_delivery(&self) -> Result<Option<Delivery>> {
        Ok(Delivery::of(&self.side.subscription(&self.name).await?))
    }

    /// `None` for another service than Landline.
    pub async fn audit(&self, audit: Audit) -> Result<Option<u64>> {
        self.side.audit(&self.topic, &self.name, audit).await
    }
}

async fn read_with_delivery(side: &Side, name: &str) -> Result<(Subscription, Option<Delivery>), Failure> {
    let encoded = side.api.call_encoded(GetSubscriptionRequest { subscription: name.to_owned() }, &[]).await?;
    let subscription: Subscription = decode(encoded.clone())?;

    let mut delivery = Delivery::of(&subscription);
    if let Some(delivery) = &mut delivery {
        let number = delivery.kind().field_number();
        delivery.unknown_fields = UnknownFields::of_subscription_field(encoded, number).map_err(undecodable)?;
    }
    Ok((subscription, delivery))
}

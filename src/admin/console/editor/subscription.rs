//! The form of a subscription.

use super::{Action, Context, Current, Editable, Failure, Field, Form, Problem, Role, export};
use crate::{
    audit::{Record, method},
    auth::{AccessError, AdmissionError, Requirements},
    broker::Kind,
    connector::{
        Connector, ConnectorError, Stored,
        draft::{DeadLetterDraft, RetryDraft, Span, SubscriptionDraft},
    },
    model::{ExpirationPolicy, OidcToken, PushConfig, PushWrapper, Subscription, SubscriptionName, TopicName},
};

const NEVER: &str = "never";

impl Editable for Stored {
    const KIND: Kind = Kind::Subscription;
    const NOUN: &'static str = "subscription";
    const COLLECTION: &'static str = "subscriptions";
    const CREATE: Action = (method::CREATE_SUBSCRIPTION, "create subscription");
    const UPDATE: Action = (method::UPDATE_SUBSCRIPTION, "update subscription");
    const DELETE: Action = (method::DELETE_SUBSCRIPTION, "delete subscription");

    fn fields(stored: Option<&Self>) -> Vec<Field> {
        let current = stored.map(|stored| &stored.subscription);
        let mut fields = Vec::new();
        if current.is_none() {
            fields.extend([
                Field::text("topic", "Topic", None)
                    .required()
                    .hint("An ID or a full name.")
                    .section("Source (cannot be changed later)"),
                Field::text("filter", "Filter", None).hint("For example: attributes.region = \"eu\""),
                Field::checkbox("enable_message_ordering", "Message ordering", false),
            ]);
        }
        fields.extend([
            Field::text("ack_deadline_seconds", "Ack deadline in seconds", current.map(|s| s.ack_deadline_seconds.to_string()))
                .hint("10 to 600. Empty uses the default.")
                .section("Delivery"),
            Field::checkbox(
                "enable_exactly_once_delivery",
                "Exactly-once delivery",
                current.is_some_and(|s| s.enable_exactly_once_delivery),
            ),
        ]);
        fields.extend(push_fields(current.map(|s| &s.push_config)));
        fields.extend(export::fields(stored.map(|stored| &stored.export)));
        fields.extend(retry_fields(current));
        fields.extend(retention_fields(current));
        fields.push(Field::labels(current.map(|s| &s.labels)));
        fields.extend(Field::transforms(current.map(|s| s.message_transforms.as_slice()).unwrap_or_default()));
        fields
    }

    fn creation(context: &Context, name: &str, form: &Form) -> Record {
        let topic: Option<TopicName> = form.resource("topic", form.text("project")).unwrap_or_default();
        context.record(Self::CREATE, name).with_topic(topic.as_ref().map_or("", TopicName::as_str))
    }

    async fn read(connector: &Connector, name: &str) -> Result<Self, Failure> {
        Ok(connector.resources.records.read_stored_subscription(&SubscriptionName::parse(name)?).await?.0)
    }

    async fn save(context: &Context, name: &str, form: &Form, current: Option<&Current<Self>>) -> Result<(), Problem> {
        let (name, stored) = (SubscriptionName::parse(name)?, current.map(|current| &current.resource));
        let mut draft = draft(&name, form, stored.map(|stored| &stored.subscription))?;
        draft.export = export::parse(form, stored.map(|stored| &stored.export))?;

        let (resources, requester) = (&context.connector.resources, context.requester()?);
        let saved = if let Some(current) = current {
            let mask = form.update_mask();
            requester.check(&Requirements::update_subscription(&draft, &mask)).await?;
            requester.update_subscription(resources, draft, &mask, Some(current.version)).await
        } else {
            let _creating = requester.admit(&Requirements::create_subscription(&draft)).await?;
            resources.subscriptions.create(draft).await.map_err(AdmissionError::from)
        };

        match saved {
            Ok(_) => Ok(()),
            Err(AdmissionError::Access(AccessError::Failed(error))) => Err(match error {
                ConnectorError::Destination(unusable) => export::rejected(form, &unusable, context.access.sees_installation()),
                error => explain_missing(context, form, name.project(), error).await,
            }),
            Err(denied) => Err(denied.into()),
        }
    }

    async fn delete(connector: &Connector, name: &str) -> Result<(), Failure> {
        Ok(connector.resources.subscriptions.delete(&SubscriptionName::parse(name)?).await?)
    }
}

/// The error names only an ID, which both topics of the form can have.
async fn explain_missing(context: &Context, form: &Form, project: &str, error: ConnectorError) -> Problem {
    for field in ["topic", "dead_letter_topic"] {
        let topic: Option<TopicName> = form.resource(field, project).unwrap_or_default();
        if let Some(topic) = topic
            && error == ConnectorError::not_found(&topic)
            && context.connector.resources.records.read_stored_topic(&topic).await.is_err()
        {
            return Problem::from(error).reworded(field, form.label(field), &format!("{topic} does not exist"));
        }
    }
    error.into()
}

fn push_fields(push: Option<&PushConfig>) -> [Field; 4] {
    let token = push.and_then(|push| push.oidc_token.as_ref());
    let wrapper = match push.and_then(|push| push.wrapper) {
        Some(PushWrapper::None { write_metadata }) => 1 + usize::from(write_metadata),
        _ => 0,
    };
    [
        Field::text("push_endpoint", "Push endpoint", push.map(|push| push.endpoint.clone()))
            .hint("An HTTP or HTTPS URL. Without an endpoint, a table or a bucket, this is a pull subscription.")
            .role(Role::Destination)
            .section("Push"),
        Field::select("wrapper", "Payload", &["Wrapped", "Unwrapped", "Unwrapped with metadata"], wrapper),
        Field::text("service_account", "Service account", token.map(|token| token.service_account_email.clone()))
            .hint("Adds a signed token to each request."),
        Field::text("audience", "Token audience", token.map(|token| token.audience.clone())),
    ]
    .map(|field| field.updates("push_config"))
}

fn retry_fields(current: Option<&Subscription>) -> [Field; 4] {
    let retry = current.and_then(|s| s.retry_policy);
    let dead_letter = current.and_then(|s| s.dead_letter_policy.as_ref());
    let topic = dead_letter.and_then(|policy| policy.dead_letter_topic.as_ref());
    [
        Field::duration("minimum_backoff", "Minimum backoff", retry.map(|policy| policy.minimum_backoff_ms))
            .hint("For example: 10s. Leave both empty to retry immediately.")
            .updates("retry_policy")
            .section("Retries"),
        Field::duration("maximum_backoff", "Maximum backoff", retry.map(|policy| policy.maximum_backoff_ms))
            .hint("Up to 10m.")
            .updates("retry_policy"),
        Field::text("dead_letter_topic", "Dead-letter topic", topic.map(ToString::to_string))
            .hint("An ID or a full name. Empty retries until the message expires.")
            .role(Role::Switch)
            .updates("dead_letter_policy"),
        Field::text(
            "max_delivery_attempts",
            "Maximum delivery attempts",
            dead_letter.map(|policy| policy.max_delivery_attempts.to_string()),
        )
        .hint("5 to 100. The default is 5.")
        .updates("dead_letter_policy"),
    ]
}

fn retention_fields(current: Option<&Subscription>) -> [Field; 3] {
    let (name, label) = ("expiration_policy", "Expire after inactivity");
    let expiration = match current.map(|s| s.expiration_policy) {
        Some(ExpirationPolicy::After { seconds, nanos }) => {
            Field::duration(name, label, Some(Span { seconds, nanos }.whole_ms()))
        }
        policy => Field { is_duration: true, ..Field::text(name, label, policy.map(|_| NEVER.into())) },
    };
    [
        Field::duration("message_retention_duration", "Message retention", current.map(|s| s.message_retention_ms))
            .hint("10m to 31d. The default is 7d.")
            .section("Retention"),
        expiration.hint("At least 1d, or never. The default is 31d."),
        Field::checkbox(
            "retain_acked_messages",
            "Retain acknowledged messages",
            current.is_some_and(|s| s.retain_acked_messages),
        ),
    ]
}

fn draft(name: &SubscriptionName, form: &Form, current: Option<&Subscription>) -> Result<SubscriptionDraft, Problem> {
    form.check_requires(&["max_delivery_attempts"], "dead_letter_topic")?;
    let max_delivery_attempts = form.number("max_delivery_attempts")?;
    let retry =
        RetryDraft { minimum_backoff: form.duration("minimum_backoff")?, maximum_backoff: form.duration("maximum_backoff")? };
    let never_expires = form.text("expiration_policy").eq_ignore_ascii_case(NEVER);
    let topic: Option<TopicName> = form.resource("topic", name.project())?;
    if topic.is_none() && current.is_none() {
        return Err(form.invalid("topic", "must not be empty"));
    }
    let dead_letter_topic: Option<TopicName> = form.resource("dead_letter_topic", name.project())?;

    Ok(SubscriptionDraft {
        name: name.to_string(),
        topic: topic.map(|topic| topic.to_string()).unwrap_or_default(),
        filter: form.text("filter").into(),
        enable_message_ordering: form.flag("enable_message_ordering")?,
        ack_deadline_seconds: form.number("ack_deadline_seconds")?,
        enable_exactly_once_delivery: form.flag("enable_exactly_once_delivery")?,
        push_config: push_config(form, current)?,
        retry_policy: (retry != RetryDraft::default()).then_some(retry),
        dead_letter_policy: dead_letter_topic.map(|topic| DeadLetterDraft {
            dead_letter_topic: topic.to_string(),
            max_delivery_attempts,
            topic_cleared: false,
        }),
        message_retention: form.duration("message_retention_duration")?,
        expiration_policy: if never_expires { Some(None) } else { form.duration("expiration_policy")?.map(Some) },
        retain_acked_messages: form.flag("retain_acked_messages")?,
        labels: form.labels()?,
        message_transforms: form.transforms()?,
        ..SubscriptionDraft::default()
    })
}

fn push_config(form: &Form, current: Option<&Subscription>) -> Result<PushConfig, Problem> {
    form.check_requires(&["audience"], "service_account")?;
    form.check_requires(&["wrapper", "service_account", "audience"], "push_endpoint")?;
    let (endpoint, account) = (form.text("push_endpoint"), form.text("service_account"));
    if endpoint.is_empty() {
        return Ok(PushConfig::default());
    }
    let stored = current.map(|s| s.push_config.clone()).unwrap_or_default();
    Ok(PushConfig {
        endpoint: endpoint.into(),
        oidc_token: (!account.is_empty())
            .then(|| OidcToken { service_account_email: account.into(), audience: form.text("audience").into() }),
        wrapper: match form.choice("wrapper")? {
            0 => stored.wrapper.filter(|wrapper| *wrapper == PushWrapper::Pubsub),
            choice => Some(PushWrapper::None { write_metadata: choice == 2 }),
        },
        ..stored
    })
}

//! The form that publishes a test message.

use axum::extract::Path;

use super::{
    actions::{self, Target},
    changes::try_change,
    context::{Context, ResourcePath},
    exchange::{Failure, Response},
    problem::Problem,
    typed::parse_pairs,
};
use crate::{
    audit::method,
    auth::Cost,
    connector::{ConnectorError, publish::PublishRequest},
    model::{
        EncodedMessage, MessageError, TopicName,
        limits::{MAX_ATTRIBUTE_KEY_BYTES, MAX_ATTRIBUTE_VALUE_BYTES, MAX_ATTRIBUTES, MAX_ORDERING_KEY_BYTES},
    },
};

/// The names and labels of the fields.
const DATA: (&str, &str) = ("data", "Data");
const ATTRIBUTES: (&str, &str) = ("attributes", "Attributes");
const ORDERING_KEY: (&str, &str) = ("ordering_key", "Ordering key");

pub async fn submit(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    let name = TopicName::new(&project, &id)?;
    let target = Target { collection: "topics", project: &project, id: &id, form: "publish" };
    let (record, request) = (context.record((method::PUBLISH, "publish"), name.as_str()), &context.request);

    let publish = async {
        // Browsers send every line break as CRLF.
        let data =
            if context.is_browser() { request.field(DATA.0).replace("\r\n", "\n") } else { request.field(DATA.0).to_owned() };
        let attributes = parse_pairs(request.field(ATTRIBUTES.0)).map_err(|why| Problem::at(ATTRIBUTES.0, ATTRIBUTES.1, &why))?;
        let pairs = attributes.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let message = EncodedMessage::encode(data.as_bytes(), pairs, request.field(ORDERING_KEY.0).trim());
        context.access.charge(name.project(), Cost::Publish(message.wire().len())).await?;
        context.access.check_storage(&name, None)?;

        let published = context.connector.publisher.publish(PublishRequest::new(&name, &[message.wire().clone()])).await;
        let ids = published.map_err(|error| explain(&context, error))?;
        Ok(format!("Published message {}.", ids.first().copied().unwrap_or_default()))
    };
    actions::submit(&context, &target, try_change(&context, record, target.path(), publish)).await
}

fn explain(context: &Context, error: ConnectorError) -> Problem {
    let ((field, label), why) = match &error {
        ConnectorError::Message(error) => explain_message(error),
        ConnectorError::SchemaViolation(violation) => (DATA, format!("failed schema validation. {}", violation.revision_info)),
        ConnectorError::Transform(why) => (DATA, why.clone()),
        ConnectorError::Argument(why) | ConnectorError::Text(why) if why.contains("attribute") => (ATTRIBUTES, why.clone()),
        ConnectorError::SchemaDeleted => {
            return Failure::bad("The topic's schema was deleted. Edit the topic to attach a schema, or to remove it.").into();
        }
        _ => {
            // An administrator also sees the cause that API clients do not.
            let cause = error.internal().filter(|_| context.access.sees_installation()).map(|cause| format!(" Cause: {cause}"));
            let mut problem = Problem::from(error);
            problem.failure.text.extend(cause);
            return problem;
        }
    };
    Problem::from(error).reworded(field, label, &why)
}

fn explain_message(error: &MessageError) -> ((&'static str, &'static str), String) {
    match error {
        MessageError::Empty => (DATA, "enter data or at least one attribute".into()),
        MessageError::Malformed(_) => (DATA, error.to_string()),
        MessageError::OrderingKeyTooLong(_) => (ORDERING_KEY, format!("must have at most {MAX_ORDERING_KEY_BYTES} bytes")),
        MessageError::TooManyAttributes(_) => (ATTRIBUTES, format!("there must be at most {MAX_ATTRIBUTES}")),
        MessageError::AttributeKeyTooLong { key, .. } => {
            (ATTRIBUTES, format!("the key {key} must have at most {MAX_ATTRIBUTE_KEY_BYTES} bytes"))
        }
        MessageError::AttributeValueTooLong { key, .. } => {
            (ATTRIBUTES, format!("the value of {key} must have at most {MAX_ATTRIBUTE_VALUE_BYTES} bytes"))
        }
        MessageError::EmptyAttributeKey | MessageError::ReservedAttributeKey(_) => (ATTRIBUTES, error.to_string()),
    }
}

//! The form of a topic.

use super::{Action, Context, Current, Editable, Failure, Field, Form, Problem, Role};
use crate::{
    audit::method,
    auth::Requirements,
    broker::Kind,
    connector::{
        Connector, ConnectorError,
        draft::{SchemaDraft, TopicDraft},
        resources::topics::TopicView,
        schemas::Detail,
    },
    model::{Encoding, SchemaName, TopicName, access::Permission},
};

impl Editable for TopicView {
    const KIND: Kind = Kind::Topic;
    const NOUN: &'static str = "topic";
    const COLLECTION: &'static str = "topics";
    const CREATE: Action = (method::CREATE_TOPIC, "create topic");
    const UPDATE: Action = (method::UPDATE_TOPIC, "update topic");
    const DELETE: Action = (method::DELETE_TOPIC, "delete topic");

    fn fields(view: Option<&Self>) -> Vec<Field> {
        let current = view.map(|view| &view.topic);
        let schema = current.and_then(|topic| topic.schema_settings.as_ref());
        let is_binary = schema.is_some_and(|settings| settings.encoding == Encoding::Binary);
        let mut fields =
            vec![
            Field::duration(
                "message_retention_duration",
                "Message retention",
                current.and_then(|topic| topic.message_retention_ms),
            )
            .hint("Keeps messages for seeking, even after they are acknowledged. 10m to 31d, or empty.")
            .section("Retention"),
            Field::text("kms_key_name", "Encryption key", current.map(|topic| topic.kms_key_name.clone()))
                .hint("The full name of a key in ENCRYPTION_KEYS_FILE. Empty uses the default key, or else the topic's last key. \
                       With neither, messages are stored in plain text.")
                .section("Encryption"),
        ];
        let schema_fields = [
            Field::text("schema", "Schema", schema.map(|settings| settings.schema.to_string()))
                .hint("An ID or a full name. Empty accepts any message.")
                .role(Role::Switch)
                .section("Validation"),
            Field::select("encoding", "Encoding", &["JSON", "Binary"], usize::from(is_binary)),
            Field::text("first_revision_id", "First allowed revision", schema.map(|settings| settings.first_revision_id.clone())),
            Field::text("last_revision_id", "Last allowed revision", schema.map(|settings| settings.last_revision_id.clone())),
        ];
        fields.extend(schema_fields.map(|field| field.updates("schema_settings")));
        fields.push(Field::labels(current.map(|topic| &topic.labels)));
        fields.extend(Field::transforms(current.map(|topic| topic.message_transforms.as_slice()).unwrap_or_default()));
        fields
    }

    /// A topic does not follow a schema that was created again, until its settings are set again.
    async fn prepare(&self, context: &Context, form: &mut Form) {
        let Some(settings) = self.topic.schema_settings.as_ref().filter(|_| self.schema_deleted) else { return };

        // Other changes must remain possible while the schema cannot be attached.
        let schema = settings.schema.as_str();
        let is_renewed = form.update_mask().is_empty()
            || context.is_browser()
                && context.access.held(schema).await.contains(Permission::SchemasAttach)
                && context.connector.resources.schemas.get(schema, Detail::Basic).await.is_ok();

        if let Some(field) = form.fields.iter_mut().find(|field| field.name == "schema") {
            field.is_renewed = is_renewed;
            field.warning = "The topic's schema was deleted, so every publish fails. If a schema has this name again, saving \
                             attaches it. Otherwise, enter another schema or clear the field.";
        }
    }

    async fn read(connector: &Connector, name: &str) -> Result<Self, Failure> {
        Ok(connector.resources.topics.get(&TopicName::parse(name)?).await?)
    }

    async fn save(context: &Context, name: &str, form: &Form, current: Option<&Current<Self>>) -> Result<(), Problem> {
        form.check_requires(&["encoding", "first_revision_id", "last_revision_id"], "schema")?;
        let encoding = if form.choice("encoding")? == 0 { Encoding::Json } else { Encoding::Binary };
        let schema: Option<SchemaName> = form.resource("schema", TopicName::parse(name)?.project())?;
        let draft = TopicDraft {
            name: name.to_owned(),
            labels: form.labels()?,
            kms_key_name: form.text("kms_key_name").into(),
            message_retention: form.duration("message_retention_duration")?,
            schema_settings: schema.as_ref().map(|schema| SchemaDraft {
                schema: schema.to_string(),
                encoding: Some(encoding),
                first_revision_id: form.text("first_revision_id").into(),
                last_revision_id: form.text("last_revision_id").into(),
            }),
            message_transforms: form.transforms()?,
            ..TopicDraft::default()
        };

        let (resources, requester) = (&context.connector.resources, context.requester()?);
        let saved = if let Some(current) = current {
            let mask = form.update_mask();
            requester.check(&Requirements::update_topic(&draft, &mask)).await?;
            requester.update_topic(resources, draft, &mask, Some(current.version)).await.map_err(Problem::from)
        } else {
            let _creating = requester.admit(&Requirements::create_topic(&draft)).await?;
            resources.topics.create(draft).await.map_err(Problem::from)
        };
        saved.map(drop).map_err(|problem| explain_missing(form, schema.as_ref(), problem))
    }

    async fn delete(connector: &Connector, name: &str) -> Result<(), Failure> {
        Ok(connector.resources.topics.delete(&TopicName::parse(name)?).await?)
    }
}

fn explain_missing(form: &Form, schema: Option<&SchemaName>, problem: Problem) -> Problem {
    let (Some(ConnectorError::NotFound(id)), Some(schema)) = (problem.cause.as_deref(), schema) else { return problem };
    let (field, why) = match id.split_once('@') {
        Some((_, revision)) => {
            let field = if form.text("first_revision_id") == revision { "first_revision_id" } else { "last_revision_id" };
            (field, format!("{schema} has no revision {revision}"))
        }
        None if id == schema.id() => ("schema", format!("{schema} does not exist")),
        None => return problem,
    };
    problem.reworded(field, form.label(field), &why)
}

//! The form of a schema. Editing commits a new revision.

use super::{Action, Context, Current, Editable, Failure, Field, Form, Problem};
use crate::{
    audit::method,
    auth::Requirements,
    broker::Kind,
    connector::{
        Connector,
        draft::DefinitionDraft,
        schemas::{Detail, SchemaView},
    },
    model::{Definition, SchemaName, SchemaType},
};

impl Editable for SchemaView {
    const KIND: Kind = Kind::Schema;
    const NOUN: &'static str = "schema";
    const COLLECTION: &'static str = "schemas";
    const CREATE: Action = (method::CREATE_SCHEMA, "create schema");
    const UPDATE: Action = (method::COMMIT_SCHEMA, "update schema");
    const DELETE: Action = (method::DELETE_SCHEMA, "delete schema");

    fn fields(current: Option<&Self>) -> Vec<Field> {
        let text = match current.and_then(|schema| schema.definition.as_ref()) {
            Some(Definition::Avro(text) | Definition::Proto(text)) => Some(text.clone()),
            _ => None,
        };
        let definition = Field::lines("definition", "Definition", text).required();
        match current {
            Some(_) => vec![definition.hint("It must be compatible with the latest revision.").section("New revision")],
            None => vec![Field::select("type", "Type", &["Avro", "Protocol Buffers"], 0).section("First revision"), definition],
        }
    }

    async fn read(connector: &Connector, name: &str) -> Result<Self, Failure> {
        Ok(connector.resources.schemas.get(name, Detail::Full).await?)
    }

    async fn save(context: &Context, name: &str, form: &Form, current: Option<&Current<Self>>) -> Result<(), Problem> {
        let connector = &context.connector;
        let name = SchemaName::parse(name)?;
        let chosen = if form.choice("type")? == 0 { SchemaType::Avro } else { SchemaType::ProtocolBuffer };
        let kind = Some(current.map_or(chosen, |current| current.resource.kind));
        let draft = DefinitionDraft { kind, text: form.verbatim("definition").into(), compiled: None };
        match current {
            Some(current) => connector.resources.schemas.commit_at(&name, draft, Some(current.version)).await?,
            None => {
                let _creating = context.requester()?.admit(&Requirements::create(Kind::Schema, name.as_str())).await?;
                connector.resources.schemas.create(&format!("projects/{}", name.project()), name.id(), draft).await?
            }
        };
        Ok(())
    }

    async fn delete(connector: &Connector, name: &str) -> Result<(), Failure> {
        Ok(connector.resources.schemas.delete(&SchemaName::parse(name)?).await?)
    }
}

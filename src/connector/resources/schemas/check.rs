//! Trying definitions and messages without storing anything.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    CompiledSchema, Schemas, check_definition, compiling, definition, entry::reason, invalid_schema, position,
    split_revision_name,
};
use crate::{
    connector::{ConnectorError, SchemaViolation, draft::DefinitionDraft, resources::listing::check_project},
    model::{Definition, Encoding},
};

/// What a message is to be tried against.
#[derive(Debug, Clone)]
pub enum SchemaSpec {
    /// A stored schema by its full name, perhaps with a revision.
    Name(String),
    Definition(DefinitionDraft),
}

impl Schemas {
    /// Checks a definition.
    pub async fn validate(&self, project: &str, draft: DefinitionDraft) -> Result<(), ConnectorError> {
        check_project(project)?;
        check_definition(&self.pools, project, &Arc::new(definition(draft)?)).await
    }

    /// Checks a message.
    pub async fn validate_message(
        &self,
        project: &str,
        spec: Option<SchemaSpec>,
        message: Bytes,
        encoding: Option<Encoding>,
    ) -> Result<(), ConnectorError> {
        check_project(project)?;
        let encoding = encoding.ok_or(ConnectorError::SchemaEncoding)?;
        let compile =
            if matches!(spec, Some(SchemaSpec::Name(_))) { CompiledSchema::compile_stored } else { CompiledSchema::compile };
        let definition = match spec {
            None => return Err(ConnectorError::argument("schema", "a name or a schema must be given")),
            Some(SchemaSpec::Definition(draft)) => definition(draft)?,
            Some(SchemaSpec::Name(name)) => self.definition_of(&name).await?,
        };
        let kind = definition.kind();
        compiling(&self.pools, project, move || {
            compile(&definition).map_err(invalid_schema)?.validate(&message, encoding).map_err(|why| {
                let revision_info = format!("Could not validate message: {why}");
                ConnectorError::SchemaViolation(Box::new(SchemaViolation { reason: reason(kind, encoding), revision_info }))
            })
        })
        .await
    }

    /// The definition behind a name: of its revision, or of the newest.
    async fn definition_of(&self, name: &str) -> Result<Definition, ConnectorError> {
        let (name, revision) = split_revision_name(name)?;
        let (mut schema, _) = self.records.read_schema(&name).await?;
        let at = match revision {
            None => schema.revisions.len().saturating_sub(1),
            Some(revision) => position(&schema, &revision)?,
        };
        Ok(schema.revisions.swap_remove(at).definition)
    }
}

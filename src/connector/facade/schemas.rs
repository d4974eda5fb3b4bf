//! Schemas and their revisions.

use bytes::Bytes;

use crate::{
    connector::{
        Connector, Error, Page, PageRequest,
        draft::DefinitionDraft,
        schemas::{Detail, SchemaSpec, SchemaView},
    },
    model::{Encoding, SchemaName},
};

impl Connector {
    /// Creates a schema with its first revision.
    ///
    /// # Errors
    /// [`Error::Exists`], or a definition that is not legal.
    pub async fn create_schema(&self, project: &str, id: &str, draft: DefinitionDraft) -> Result<SchemaView, Error> {
        self.resources.schemas.create(project, id, draft).await
    }

    /// Reads a schema: the revision that the name carries, or the newest.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn get_schema(&self, name: &str, detail: Detail) -> Result<SchemaView, Error> {
        self.resources.schemas.get(name, detail).await
    }

    /// Lists the schemas of a project, `projects/{id}`, by name, each with its newest revision.
    ///
    /// # Errors
    /// A bad project, page size or page token.
    pub async fn list_schemas(&self, project: &str, page: &PageRequest, detail: Detail) -> Result<Page<SchemaView>, Error> {
        self.resources.schemas.list(project, page, detail).await
    }

    /// Lists the revisions of a schema, the newest first.
    ///
    /// # Errors
    /// [`Error::NotFound`], a bad page size or page token.
    pub async fn list_revisions(&self, name: &SchemaName, page: &PageRequest, detail: Detail) -> Result<Page<SchemaView>, Error> {
        self.resources.schemas.list_revisions(name, page, detail).await
    }

    /// Adds a revision that must be compatible with all others.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::TooManyRevisions`], a definition that is not legal or not compatible.
    pub async fn commit_schema(&self, name: &SchemaName, draft: DefinitionDraft) -> Result<SchemaView, Error> {
        self.resources.schemas.commit(name, draft).await
    }

    /// Makes an older revision the newest by adding a copy of it.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::TooManyRevisions`].
    pub async fn rollback_schema(&self, name: &SchemaName, revision_id: &str) -> Result<SchemaView, Error> {
        self.resources.schemas.rollback(name, revision_id).await
    }

    /// Deletes one revision and answers the schema's newest one after that.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::LastRevision`].
    pub async fn delete_revision(&self, name: &SchemaName, revision_id: &str) -> Result<SchemaView, Error> {
        self.resources.schemas.delete_revision(name, revision_id).await
    }

    /// Deletes a schema with all of its revisions. Topics that use it refuse messages until their settings change.
    ///
    /// # Errors
    /// [`Error::NotFound`].
    pub async fn delete_schema(&self, name: &SchemaName) -> Result<(), Error> {
        self.resources.schemas.delete(name).await
    }

    /// Checks a definition.
    ///
    /// # Errors
    /// A bad project, or what is wrong with the definition.
    pub async fn validate_schema(&self, project: &str, draft: DefinitionDraft) -> Result<(), Error> {
        self.resources.schemas.validate(project, draft).await
    }

    /// Checks a message.
    ///
    /// # Errors
    /// [`Error::SchemaViolation`] when the message does not follow the schema, [`Error::SchemaEncoding`] without an encoding.
    pub async fn validate_message(
        &self,
        project: &str,
        spec: Option<SchemaSpec>,
        message: Bytes,
        encoding: Option<Encoding>,
    ) -> Result<(), Error> {
        self.resources.schemas.validate_message(project, spec, message, encoding).await
    }
}

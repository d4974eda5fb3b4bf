//! `google.pubsub.v1.SchemaService`.

use std::sync::Arc;

use tonic::{Request, Response, Status, async_trait};

use super::gate::{Gate, caller};
use crate::{
    api::{
        convert,
        proto::pubsub::{self as pb, schema_service_server},
        status::status_of,
    },
    auth::Requirements,
    broker::Kind,
    connector::{
        Connector, ConnectorError,
        schemas::{Detail, SchemaSpec, SchemaView, split_revision_name},
    },
};

/// The service.
pub struct SchemaService {
    connector: Arc<Connector>,
    gate: Gate,
}

impl SchemaService {
    pub fn new(connector: Arc<Connector>, gate: Gate) -> Self {
        Self { connector, gate }
    }
}

type Answer<T> = Result<Response<T>, Status>;

fn respond(schema: Result<SchemaView, ConnectorError>, convert: fn(SchemaView) -> pb::Schema) -> Answer<pb::Schema> {
    schema.map(|view| Response::new(convert(view))).map_err(status_of)
}

#[async_trait]
impl schema_service_server::SchemaService for SchemaService {
    async fn create_schema(&self, request: Request<pb::CreateSchemaRequest>) -> Answer<pb::Schema> {
        let (caller, record) = (caller(&request), self.gate.record_of(&request));
        let pb::CreateSchemaRequest { parent, schema, schema_id } = request.into_inner();

        let required = Requirements::create(Kind::Schema, &parent);
        let work = async {
            let draft = convert::definition_draft(schema.unwrap_or_default());
            respond(self.connector.resources.schemas.create(&parent, &schema_id, draft).await, convert::schema)
        };
        self.gate.change_requiring(required, &caller, record, work).await
    }

    async fn get_schema(&self, request: Request<pb::GetSchemaRequest>) -> Answer<pb::Schema> {
        let request = self.gate.admit(request).await?.0;
        let pb::GetSchemaRequest { name, view } = request.into_inner();
        let found = self.connector.resources.schemas.get(&name, convert::detail(view, Detail::Full)).await;
        let names_revision = matches!(split_revision_name(&name), Ok((_, Some(_))));
        respond(found, if names_revision { convert::schema_revision } else { convert::schema })
    }

    async fn list_schemas(&self, request: Request<pb::ListSchemasRequest>) -> Answer<pb::ListSchemasResponse> {
        let request = self.gate.admit(request).await?.0;
        let pb::ListSchemasRequest { parent, view, page_size, page_token } = request.into_inner();
        let (page, detail) = (convert::page(page_size, page_token), convert::detail(view, Detail::Basic));
        let page = self.connector.resources.schemas.list(&parent, &page, detail).await.map_err(status_of)?;
        let schemas = page.items.into_iter().map(convert::schema).collect();
        Ok(Response::new(pb::ListSchemasResponse { schemas, next_page_token: page.next_token }))
    }

    async fn list_schema_revisions(
        &self,
        request: Request<pb::ListSchemaRevisionsRequest>,
    ) -> Answer<pb::ListSchemaRevisionsResponse> {
        let request = self.gate.admit(request).await?.0;
        let pb::ListSchemaRevisionsRequest { name, view, page_size, page_token } = request.into_inner();
        let (page, detail) = (convert::page(page_size, page_token), convert::detail(view, Detail::Basic));
        let page =
            self.connector.resources.schemas.list_revisions(&convert::name(&name)?, &page, detail).await.map_err(status_of)?;
        let schemas = page.items.into_iter().map(convert::schema_revision).collect();
        Ok(Response::new(pb::ListSchemaRevisionsResponse { schemas, next_page_token: page.next_token }))
    }

    async fn commit_schema(&self, request: Request<pb::CommitSchemaRequest>) -> Answer<pb::Schema> {
        let work = |request: Request<pb::CommitSchemaRequest>| async move {
            let pb::CommitSchemaRequest { name, schema } = request.into_inner();
            let draft = convert::definition_draft(schema.unwrap_or_default());
            respond(self.connector.resources.schemas.commit(&convert::name(&name)?, draft).await, convert::schema_revision)
        };
        self.gate.change(request, work).await
    }

    async fn rollback_schema(&self, request: Request<pb::RollbackSchemaRequest>) -> Answer<pb::Schema> {
        let work = |request: Request<pb::RollbackSchemaRequest>| async move {
            let pb::RollbackSchemaRequest { name, revision_id } = request.into_inner();
            if revision_id.is_empty() {
                return Err(status_of(ConnectorError::argument("revision_id", "it must be set")));
            }
            respond(
                self.connector.resources.schemas.rollback(&convert::name(&name)?, &revision_id).await,
                convert::schema_revision,
            )
        };
        self.gate.change(request, work).await
    }

    /// The revision is part of the name; older clients send it on its own.
    #[expect(deprecated, reason = "the field of older clients")]
    async fn delete_schema_revision(&self, request: Request<pb::DeleteSchemaRevisionRequest>) -> Answer<pb::Schema> {
        let work = |request: Request<pb::DeleteSchemaRevisionRequest>| async move {
            let pb::DeleteSchemaRevisionRequest { name, revision_id } = request.into_inner();
            let (schema, named) = split_revision_name(&name).map_err(status_of)?;
            let revision = named.or_else(|| Some(revision_id).filter(|id| !id.is_empty()));
            let revision =
                revision.ok_or_else(|| status_of(ConnectorError::argument("name", "it must carry a revision id after '@'")))?;
            respond(self.connector.resources.schemas.delete_revision(&schema, &revision).await, convert::schema)
        };
        self.gate.change(request, work).await
    }

    async fn delete_schema(&self, request: Request<pb::DeleteSchemaRequest>) -> Answer<()> {
        let work = |request: Request<pb::DeleteSchemaRequest>| async move {
            let name = convert::name(&request.get_ref().name)?;
            self.connector.resources.schemas.delete(&name).await.map(Response::new).map_err(status_of)
        };
        self.gate.change(request, work).await
    }

    async fn validate_schema(&self, request: Request<pb::ValidateSchemaRequest>) -> Answer<pb::ValidateSchemaResponse> {
        let request = self.gate.admit(request).await?.0;
        let pb::ValidateSchemaRequest { parent, schema } = request.into_inner();
        let draft = convert::definition_draft(schema.unwrap_or_default());
        self.connector.resources.schemas.validate(&parent, draft).await.map_err(status_of)?;
        Ok(Response::new(pb::ValidateSchemaResponse {}))
    }

    async fn validate_message(&self, request: Request<pb::ValidateMessageRequest>) -> Answer<pb::ValidateMessageResponse> {
        let request = self.gate.admit(request).await?.0;
        use pb::validate_message_request::SchemaSpec as Given;
        let pb::ValidateMessageRequest { parent, schema_spec, message, encoding } = request.into_inner();
        let spec = schema_spec.map(|given| match given {
            Given::Name(name) => SchemaSpec::Name(name),
            Given::Schema(schema) => SchemaSpec::Definition(convert::definition_draft(schema)),
        });
        let encoding = convert::encoding(encoding);
        self.connector.resources.schemas.validate_message(&parent, spec, message, encoding).await.map_err(status_of)?;
        Ok(Response::new(pb::ValidateMessageResponse {}))
    }
}

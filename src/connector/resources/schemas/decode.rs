//! Decodes a message with a stored revision.

use super::{TopicSchemas, compiling, position};
use crate::{
    connector::ConnectorError,
    model::{EncodedMessage, SchemaName, SchemaType},
};

impl TopicSchemas {
    /// Returns the name of the format and the outcome of decoding.
    pub(in crate::connector) async fn decode_with(
        &self,
        schema: &str,
        revision: &str,
        message: &EncodedMessage,
    ) -> Result<(&'static str, Result<String, String>), ConnectorError> {
        let name = SchemaName::parse(schema)?;
        let entry = self.catalog.schema(&name).await?.ok_or_else(|| ConnectorError::not_found(&name))?;
        let index = position(&entry.schema, revision)?;
        let format = match entry.schema.revisions[index].definition.kind() {
            SchemaType::Avro => "avro",
            SchemaType::ProtocolBuffer => "protobuf",
        };
        let message = message.clone();
        compiling(&self.pools, schema, move || Ok((format, entry.decode(index, message.data())))).await
    }
}

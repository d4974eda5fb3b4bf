//! Encrypts the messages of a publish, after the transforms and the schema and just before the broker gets them.

use std::sync::Arc;

use super::{Publisher, deduplication::UniqueMessages};
use crate::{
    budget::Reservation,
    connector::{
        ConnectorError,
        encryption::{Choice, Encryptor},
        memory::reserve,
        resources::resolved::ResolvedTopic,
    },
    model::EncodedMessage,
};

impl Publisher {
    /// The messages as they are to be stored. Those that are already encrypted need no key. `None` if the topic must be resolved
    /// again.
    pub(super) async fn encrypt(
        &self,
        topic: &ResolvedTopic,
        unique: &UniqueMessages<'_>,
        reservation: Option<&Arc<Reservation>>,
    ) -> Result<Option<UniqueMessages<'static>>, ConnectorError> {
        let (encryption, entry) = (&self.encryption, &topic.entry);
        let messages = &unique.messages[..];

        let encrypted = messages.iter().filter(|message| message.is_encrypted()).count();
        if encrypted > 0 {
            Box::pin(encryption.admit_ciphertext()).await?;
        }

        let choice = if encrypted < messages.len() { encryption.choose(entry.key()).await } else { Ok(Choice::Plain) };
        match choice {
            Ok(Choice::Plain) => Ok(Some(unique.with_messages(messages.to_vec()))),
            Ok(Choice::Encrypt(version)) => {
                reserve(reservation, entry.topic.name.as_str(), messages.iter().map(|message| message.wire().len()).sum())?;
                let mut encryptor = Encryptor::new(&version)?;
                let messages = messages.iter().map(|message| encryptor.encrypt(message)).collect::<Result<_, _>>()?;
                Ok(Some(unique.with_messages(messages)))
            }
            Ok(Choice::Record(history)) => {
                Box::pin(self.resources.topics.record_key_history(entry, history)).await.map(|()| None)
            }
            // Another node may have changed the topic's key.
            Err(ConnectorError::Key(_)) if !Box::pin(self.resources.topic_schemas.is_current(topic)).await? => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Encrypts each message like the stored one that it was decrypted from. `kept` tells which of those the transforms have kept.
    pub(super) fn encrypt_like(
        &self,
        originals: &[EncodedMessage],
        kept: Option<&[bool]>,
        messages: Vec<EncodedMessage>,
    ) -> Result<Vec<EncodedMessage>, ConnectorError> {
        if originals.is_empty() {
            return Ok(messages);
        }

        let originals = originals.iter().enumerate().filter(|(index, _)| kept.is_none_or(|kept| kept[*index]));
        originals.zip(&messages).map(|((_, original), message)| self.encryption.encrypt_like(original, message)).collect()
    }
}

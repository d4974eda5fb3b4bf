//! AES-256-GCM under a subkey that is used for one publish request only.
//!
//! ```text
//! header      format u8, key ID 8, version u32, salt 16, name length u16, name
//! ciphertext  header, index u32, encrypted data, tag 16
//! ```
//!
//! The subkey is the HMAC-SHA-256 of the header under the version's secret, which also authenticates the header. The nonce is the
//! message's index in its request. Nodes therefore keep no counter and need no coordination: a nonce repeats only if two random
//! salts are equal, which has a probability of 2^-49 in a trillion requests.

use std::{fmt, sync::Arc};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    error::Unspecified,
    hmac,
};
use bytes::Bytes;

use super::keys::Keys;
use crate::{
    connector::ConnectorError,
    model::{EncodedMessage, encryption::KeyId},
};

const FORMAT: u8 = 1;
const SALT_BYTES: usize = 16;
const INDEX_BYTES: usize = 4;
const TAG_BYTES: usize = 16;
/// A header has only the segments of the key's name that follow these.
const COLLECTIONS: [&str; 4] = ["projects", "locations", "keyRings", "cryptoKeys"];

/// A version of a key, as its messages name it. Only the ID selects the secret, so a key can be renamed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyLabel {
    pub name: String,
    pub version: u32,
    pub id: KeyId,
}

impl fmt::Display for KeyLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "version {} of {}", self.version, self.name)
    }
}

/// A version whose secret this node has.
pub(in crate::connector) struct Version {
    pub(super) label: KeyLabel,
    short_name: String,
    secret: hmac::Key,
}

impl Version {
    pub(super) fn new(label: KeyLabel, secret: &[u8; 32]) -> Self {
        let short_name = label.name.split('/').skip(1).step_by(2).collect::<Vec<_>>().join("/");
        Self { label, short_name, secret: hmac::Key::new(hmac::HMAC_SHA256, secret) }
    }

    fn subkey(&self, header: &[u8]) -> Result<LessSafeKey, Unspecified> {
        UnboundKey::new(&AES_256_GCM, hmac::sign(&self.secret, header).as_ref()).map(LessSafeKey::new)
    }
}

/// The parts of a stored ciphertext.
struct Parts<'a> {
    header: &'a [u8],
    id: KeyId,
    version: u32,
    short_name: &'a [u8],
    index: u32,
    data: &'a [u8],
    tag: &'a [u8; TAG_BYTES],
}

impl<'a> Parts<'a> {
    fn of(wire: &'a [u8]) -> Option<Self> {
        let ciphertext = EncodedMessage::ciphertext_of(wire)?;
        let (id, rest) = ciphertext.strip_prefix(&[FORMAT])?.split_first_chunk::<8>()?;
        let (version, rest) = rest.split_first_chunk::<4>()?;
        let (name_bytes, rest) = rest.get(SALT_BYTES..)?.split_first_chunk::<2>()?;
        let (short_name, rest) = rest.split_at_checked(u16::from_le_bytes(*name_bytes).into())?;
        let header = &ciphertext[..ciphertext.len() - rest.len()];

        let (index, rest) = rest.split_first_chunk::<INDEX_BYTES>()?;
        let (data, tag) = rest.split_last_chunk::<TAG_BYTES>()?;
        Some(Self {
            header,
            id: *id,
            version: u32::from_le_bytes(*version),
            short_name,
            index: u32::from_le_bytes(*index),
            data,
            tag,
        })
    }
}

/// The version that encrypted a stored message. `None` for plain text.
pub(crate) fn key_of(wire: &[u8]) -> Option<KeyLabel> {
    let Parts { id, version, short_name, .. } = Parts::of(wire)?;
    let short_name = String::from_utf8_lossy(short_name);
    let segments: Vec<&str> = COLLECTIONS.into_iter().zip(short_name.split('/')).flat_map(|(kind, id)| [kind, id]).collect();
    Some(KeyLabel { name: segments.join("/"), version, id })
}

/// The same without an allocation.
pub(crate) fn key_id_of(wire: &[u8]) -> Option<KeyId> {
    Parts::of(wire).map(|parts| parts.id)
}

fn nonce(index: u32) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..INDEX_BYTES].copy_from_slice(&index.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

fn failed(_: Unspecified) -> ConnectorError {
    ConnectorError::Internal("a message cannot be encrypted".into())
}

/// Encrypts the messages of one request.
pub(in crate::connector) struct Encryptor {
    header: Vec<u8>,
    subkey: LessSafeKey,
    next_index: u32,
}

impl Encryptor {
    pub fn new(version: &Version) -> Result<Self, ConnectorError> {
        let mut salt = [0; SALT_BYTES];
        aws_lc_rs::rand::fill(&mut salt).map_err(failed)?;

        let (label, name) = (&version.label, version.short_name.as_bytes());
        let parts: [&[u8]; 6] =
            [&[FORMAT], &label.id, &label.version.to_le_bytes(), &salt, &(name.len() as u16).to_le_bytes(), name];
        let header = parts.concat();
        Ok(Self { subkey: version.subkey(&header).map_err(failed)?, header, next_index: 0 })
    }

    /// A message that is already encrypted stays as it is.
    pub fn encrypt(&mut self, message: &EncodedMessage) -> Result<EncodedMessage, ConnectorError> {
        if message.is_encrypted() {
            return Ok(message.clone());
        }
        let index = self.next_index;
        self.next_index = index.checked_add(1).ok_or(Unspecified).map_err(failed)?;

        let data = message.data();
        let length = self.header.len() + INDEX_BYTES + data.len() + TAG_BYTES;
        message.with_ciphertext(length, |out| {
            out.extend_from_slice(&self.header);
            out.extend_from_slice(&index.to_le_bytes());

            let start = out.len();
            out.extend_from_slice(data);
            let tag = self.subkey.seal_in_place_separate_tag(nonce(index), Aad::empty(), &mut out[start..]).map_err(failed)?;
            out.extend_from_slice(tag.as_ref());
            Ok(())
        })
    }
}

/// Decrypts stored messages with the keys that the node had when this was created.
pub(in crate::connector) struct Decryptor {
    keys: Arc<Keys>,
    /// The last header and its subkey, which the messages of one request share.
    last: Option<(Vec<u8>, LessSafeKey)>,
}

impl Decryptor {
    pub(super) fn new(keys: Arc<Keys>) -> Self {
        Self { keys, last: None }
    }

    /// The same encoding with the data in plain text. `None` if the version is missing, or the ciphertext is not authentic.
    pub fn decrypt(&mut self, wire: &[u8]) -> Option<Bytes> {
        let Parts { header, id, index, data, tag, .. } = Parts::of(wire)?;
        if self.last.as_ref().is_none_or(|(last, _)| last != header) {
            self.last = Some((header.to_vec(), self.keys.held.get(&id)?.subkey(header).ok()?));
        }

        let (_, subkey) = self.last.as_ref()?;
        EncodedMessage::with_plaintext(wire, data.len(), |out| {
            subkey.open_separate_gather(nonce(index), Aad::empty(), data, tag, out).is_ok()
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::model::{
        MessageError,
        encryption::{EncryptionKey, EncryptionKeys, KeyVersion},
        migration::{is_tagged, tagged},
        projects::Projects,
    };

    const NAME: &str = "projects/shop/locations/eu/keyRings/ring/cryptoKeys/cards";

    fn keys(secret: u8) -> Arc<Keys> {
        let key = EncryptionKey { versions: vec![KeyVersion::new(3, [secret; 32])], projects: Projects(BTreeSet::new()) };
        Arc::new(Keys::new(EncryptionKeys { keys: [(NAME.to_owned(), key)].into(), ..Default::default() }))
    }

    fn encryptor() -> Encryptor {
        Encryptor::new(keys(7).held.values().next().unwrap()).unwrap()
    }

    fn card() -> EncodedMessage {
        EncodedMessage::encode(b"card-4111", [("region", "eu")], "customer")
    }

    #[test]
    fn decryption_returns_the_published_bytes() {
        let copy = EncodedMessage::scan(tagged(&card())).unwrap();
        let without_data = EncodedMessage::encode(b"", [("a", "1")], "");

        for message in [card(), copy, without_data, card().addressed_to("projects/shop/subscriptions/billing")] {
            let encrypted = encryptor().encrypt(&message).unwrap();
            assert_eq!(Decryptor::new(keys(7)).decrypt(encrypted.wire()).as_ref(), Some(message.wire()));

            assert_eq!((encrypted.attribute_map(), encrypted.ordering_key()), (message.attribute_map(), message.ordering_key()));
            assert_eq!(is_tagged(&encrypted), is_tagged(&message));
            let scanned = EncodedMessage::scan_stored(encrypted.wire().clone()).unwrap();
            assert_eq!((scanned.wire(), scanned.ordering_key()), (encrypted.wire(), encrypted.ordering_key()));
            assert!(scanned.data().is_empty());
        }
    }

    #[test]
    fn data_that_a_later_field_overrides_is_not_stored() {
        let wire = [&EncodedMessage::encode(b"overridden", [], "").wire()[..], &card().wire()[..]].concat();
        let encrypted = encryptor().encrypt(&EncodedMessage::scan(wire.into()).unwrap()).unwrap();

        assert_eq!(Decryptor::new(keys(7)).decrypt(encrypted.wire()).as_ref(), Some(card().wire()));
    }

    #[test]
    fn no_two_messages_share_a_key_stream() {
        let mut encryptors = [encryptor(), encryptor()];
        let mut encrypt = |at: usize| Parts::of(encryptors[at].encrypt(&card()).unwrap().wire()).unwrap().data.to_vec();

        assert_eq!(BTreeSet::from([encrypt(0), encrypt(0), encrypt(1), encrypt(1)]).len(), 4);
    }

    #[test]
    fn a_changed_byte_or_another_secret_fails() {
        let wire = encryptor().encrypt(&EncodedMessage::encode(b"card-4111", [], "")).unwrap().wire().clone();
        assert_eq!(Decryptor::new(keys(8)).decrypt(&wire), None);

        for at in 0..wire.len() {
            let mut changed = wire.to_vec();
            changed[at] ^= 1;
            assert_eq!(Decryptor::new(keys(7)).decrypt(&changed), None, "byte {at}");
        }
    }

    #[test]
    fn a_ciphertext_names_its_key_and_cannot_be_published() {
        let wire = encryptor().encrypt(&card()).unwrap().wire().clone();

        assert_eq!(key_of(&wire).unwrap().to_string(), format!("version 3 of {NAME}"));
        assert_eq!(key_of(card().wire()), None);
        assert!(matches!(EncodedMessage::scan(wire), Err(MessageError::Malformed(_))));
    }

    #[test]
    fn the_stored_form_of_format_1_can_be_read() {
        let stored = hex::decode(std::fs::read_to_string("tests/formats/encrypted-message-1.hex").unwrap().trim_end()).unwrap();

        assert_eq!(key_of(&stored).unwrap().name, NAME);
        assert_eq!(Decryptor::new(keys(7)).decrypt(&stored).as_ref(), Some(card().wire()));
    }
}

//! An encrypted archive is an ordinary one inside an age file. Errors never quote a key.

use std::{
    io::{self, Cursor, ErrorKind, Read},
    path::{Path, PathBuf},
};

use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient, armor::ArmoredReader};

use super::input::Stream;
use crate::{recovery::Error, util::text_file};

/// How a binary file and an armored one begin.
const MAGIC: [&[u8; MAGIC_BYTES]; 2] = [b"age-encryption.org/", b"-----BEGIN AGE ENCR"];
const MAGIC_BYTES: usize = 19;

/// `None` without recipients.
pub(super) fn encryptor(recipients: &[String]) -> Result<Option<Encryptor>, Error> {
    if recipients.is_empty() {
        return Ok(None);
    }

    let parsed: Option<Vec<_>> = recipients.iter().map(|text| recipient(text.trim())).collect();
    let parsed =
        parsed.ok_or_else(|| Error::Rejected("--recipient must be a public key as age-keygen prints it: age1...".into()))?;

    let encryptor = Encryptor::with_recipients(parsed.iter().map(|recipient| &**recipient));
    encryptor.map(Some).map_err(|error| Error::Rejected(format!("--recipient: {error}")))
}

#[allow(deprecated, reason = "age-keygen creates X25519 keys by default")]
fn recipient(text: &str) -> Option<Box<dyn Recipient>> {
    match text.parse::<age::x25519::Recipient>() {
        Ok(classic) => Some(Box::new(classic)),
        Err(_) => Some(Box::new(text.parse::<age::pq::Recipient>().ok()?)),
    }
}

/// The private keys of every `--identity-file`.
pub(super) struct Identities(Vec<Box<dyn Identity + Send + Sync>>);

impl Identities {
    pub fn read(paths: &[PathBuf]) -> Result<Self, Error> {
        let files = paths.iter().map(|path| Self::read_file(path)).collect::<Result<Vec<_>, _>>()?;
        Ok(Self(files.into_iter().flat_map(|file| file.0).collect()))
    }

    fn read_file(path: &Path) -> Result<Self, Error> {
        let read = || -> io::Result<Self> {
            let text = text_file::read(path)?.lines().map(str::trim).collect::<Vec<_>>().join("\n");
            let keys = IdentityFile::from_buffer(text.as_bytes())?.into_identities().map_err(io::Error::other)?;
            if keys.is_empty() { Err(io::Error::other("the file has no private key")) } else { Ok(Self(keys)) }
        };
        read().map_err(|error| Error::Rejected(format!("--identity-file {}: {error}", text_file::path::shown(path))))
    }

    /// Passes on an archive that is not encrypted.
    pub fn decrypt(&self, mut input: Stream) -> Result<Stream, Error> {
        let mut start = Vec::new();
        input.by_ref().take(MAGIC_BYTES as u64).read_to_end(&mut start)?;
        let is_encrypted = MAGIC.iter().any(|magic| start == **magic);
        let input = Cursor::new(start).chain(input);

        if !is_encrypted {
            return Ok(Box::new(input));
        }
        if self.0.is_empty() {
            return Err(Error::Rejected("the archive is encrypted; name its private key with --identity-file".into()));
        }

        match Decryptor::new_buffered(ArmoredReader::new(input))
            .and_then(|file| file.decrypt(self.0.iter().map(|key| &**key as &dyn Identity)))
        {
            Ok(plain) => Ok(Box::new(Decrypted(plain))),
            Err(DecryptError::NoMatchingKeys) => Err(Error::Rejected("no key in --identity-file decrypts the archive".into())),
            Err(DecryptError::Io(error)) => Err(explained(error).into()),
            Err(_) => Err(Error::Corrupt("its encryption header is invalid".into())),
        }
    }
}

fn explained(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => io::Error::other("the encrypted archive is corrupt or truncated"),
        _ => error,
    }
}

struct Decrypted<R>(R);

impl<R: Read> Read for Decrypted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(explained)
    }
}

//! Reads the public keys of a service account that was created elsewhere, in the forms in which Google publishes them.

use std::path::Path;

use aws_lc_rs::{
    encoding::AsDer,
    rsa::{PublicEncryptingKey, PublicKeyComponents},
};
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, pem::PemObject};
use serde_json::{Map, Value};
use x509_cert::{
    Certificate,
    der::{Decode, Encode},
    time::Time,
};

use super::{IssuedKey, KeysError, pem};
use crate::{auth::jwt, util::text_file};

const EXPECTED: &str = "expected a PEM certificate or public key, a JSON Web Key Set, or a JSON object of certificates by key ID";
const PRIVATE: &str = "the file contains a private key; import the service account's certificate or public key set instead";
const NOT_RSA: &str = "not an RSA key of 2,048 to 8,192 bits";

/// Returns the keys in a file as keys of `email`. `id` selects one key of a set, or names a key that has no ID.
pub(crate) fn read(path: &Path, email: &str, id: Option<&str>, warn: impl Fn(String)) -> Result<Vec<IssuedKey>, KeysError> {
    let text = text_file::read_data(path).map_err(|error| KeysError::File(path.to_owned(), error))?;
    parse(&text, email, id, warn).map_err(|problem| KeysError::Content(path.to_owned(), problem))
}

fn parse(text: &str, email: &str, wanted: Option<&str>, warn: impl Fn(String)) -> Result<Vec<IssuedKey>, String> {
    let mut keys = Vec::new();
    for (id, entry) in entries(text)? {
        let id = id.as_deref().or(wanted).ok_or("the key has no ID; set --id to the private_key_id of its key file")?;
        if wanted.is_some_and(|wanted| wanted != id) {
            continue;
        }
        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!("{id:?} is not a valid key ID"));
        }

        let (der, expiry) = public_key(&entry).map_err(|problem| format!("key {id}: {problem}"))?;
        // The year 9999 means that a certificate does not expire.
        if let Some(expiry) = expiry.filter(|expiry| expiry.to_date_time().year() < 9999) {
            if expiry.to_unix_duration().as_secs() < jwt::now() {
                warn(format!("skipped key {id}: the certificate expired at {expiry}"));
                continue;
            }
            warn(format!("key {id}: the certificate expires at {expiry}, but the key is accepted until you delete it"));
        }

        keys.push(IssuedKey {
            id: id.into(),
            email: email.into(),
            created: jwt::now(),
            expires: None,
            public_key: pem("PUBLIC KEY", &der),
        });
    }

    if keys.is_empty() {
        return Err(wanted
            .map_or("the file has no keys to import".into(), |id| format!("the file has no key with the ID {id} to import")));
    }
    Ok(keys)
}

/// Each key's ID, if it has one, and its PEM text or JWK.
fn entries(text: &str) -> Result<Vec<(Option<String>, Value)>, String> {
    if text.contains("PRIVATE KEY-----") {
        return Err(PRIVATE.into());
    }
    if text.lines().any(|line| line.trim_start().starts_with("-----BEGIN ")) {
        return Ok(vec![(None, text.into())]);
    }

    let object: Map<String, Value> =
        serde_json::from_str(text).map_err(|error| format!("{EXPECTED} ({})", text_file::explain(text, &error.to_string())))?;
    let with_id = |jwk: Value| (jwk["kid"].as_str().map(str::to_owned), jwk);
    match object.get("keys") {
        Some(Value::Array(jwks)) => Ok(jwks.iter().cloned().map(with_id).collect()),
        None if object.contains_key("kty") => Ok(vec![with_id(object.into())]),
        None if object.values().all(Value::is_string) => Ok(object.into_iter().map(|(id, text)| (Some(id), text)).collect()),
        _ => Err(EXPECTED.into()),
    }
}

/// Returns a `SubjectPublicKeyInfo`, and the expiry of its certificate.
fn public_key(entry: &Value) -> Result<(Vec<u8>, Option<Time>), String> {
    let (der, expiry) = entry.as_str().map_or_else(|| from_jwk(entry).map(|der| (der, None)), from_pem)?;
    // Of the library's RSA types, this is the one whose constructor checks the size.
    PublicEncryptingKey::from_der(&der).map_err(|_| NOT_RSA)?;
    Ok((der, expiry))
}

/// Of a chain, only the first certificate belongs to the service account.
fn from_pem(text: &str) -> Result<(Vec<u8>, Option<Time>), String> {
    let text = text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let Ok(der) = CertificateDer::from_pem_slice(text.as_bytes()) else {
        return Ok((SubjectPublicKeyInfoDer::from_pem_slice(text.as_bytes()).map_err(|_| EXPECTED)?.to_vec(), None));
    };

    let invalid = |error| format!("the certificate is invalid: {error}");
    let certificate = Certificate::from_der(&der).map_err(invalid)?.tbs_certificate;
    Ok((certificate.subject_public_key_info.to_der().map_err(invalid)?, Some(certificate.validity.not_after)))
}

fn from_jwk(jwk: &Value) -> Result<Vec<u8>, String> {
    if !jwk["d"].is_null() {
        return Err(PRIVATE.into());
    }
    if jwk["use"] == "enc" {
        return Err("the key is for encryption, not for signatures".into());
    }

    // Java puts a zero byte before a modulus.
    let number = |name: &str| {
        let bytes = jwk[name].as_str().and_then(jwt::base64url).ok_or(NOT_RSA);
        bytes.map(|bytes| bytes.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<_>>())
    };
    let der = PublicKeyComponents { n: number("n")?, e: number("e")? }.as_der().map_err(|_| NOT_RSA)?;
    Ok(der.as_ref().to_vec())
}

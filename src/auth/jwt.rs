//! JSON Web Tokens (RFC 7519): read, checked and, for our own clients, signed.

use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, EncodingKey,
    jwk::{AlgorithmParameters, Jwk, PublicKeyUse},
};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::TokenError;

/// Bytes of a token. Identity providers put groups into theirs, and still stay under the usual 8 KiB of a header.
pub const MAX_TOKEN_BYTES: usize = 16 * 1024;
/// Clocks of two machines may differ by this much.
pub const SKEW_SECONDS: u64 = 60;

/// A token whose signature has not been checked yet.
pub struct Unverified<'t> {
    pub header: Header,
    pub claims: Claims,
    signed: &'t str,
    signature: &'t str,
}

/// What the token says about its signature.
#[derive(Debug, Default, Deserialize)]
pub struct Header {
    pub alg: String,
    #[serde(default)]
    pub kid: Option<String>,
}

/// What the token says of its holder. Times are seconds since the epoch.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Claims {
    pub iss: String,
    #[serde(deserialize_with = "nullable")]
    pub sub: String,
    pub aud: Audience,
    pub exp: Option<f64>,
    pub iat: Option<f64>,
    pub nbf: Option<f64>,
    /// Scopes separated by spaces.
    #[serde(deserialize_with = "scope")]
    pub scope: String,
    #[serde(deserialize_with = "optional_string")]
    pub email: String,
    #[serde(deserialize_with = "flag")]
    pub email_verified: bool,
    #[serde(deserialize_with = "strings")]
    pub groups: Vec<String>,
}

/// Reads null as the default value.
pub(super) fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(field: D) -> Result<T, D::Error> {
    Option::deserialize(field).map(Option::unwrap_or_default)
}

/// Removes the null members of an object and of the objects in it, because null counts as absent.
pub(super) fn without_nulls(value: Value) -> Value {
    let Value::Object(members) = value else { return value };
    members.into_iter().filter(|(_, member)| !member.is_null()).map(|(name, member)| (name, without_nulls(member))).collect()
}

// Providers disagree on the JSON types of the optional claims. A value of an unknown shape grants nothing, but does not
// invalidate the token.

pub(super) fn strings<'de, D: Deserializer<'de>>(claim: D) -> Result<Vec<String>, D::Error> {
    let value = Value::deserialize(claim)?;
    let items = value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice);
    Ok(items.iter().filter_map(Value::as_str).filter(|item| !item.is_empty()).map(str::to_owned).collect())
}

fn scope<'de, D: Deserializer<'de>>(claim: D) -> Result<String, D::Error> {
    Ok(strings(claim)?.join(" "))
}

fn optional_string<'de, D: Deserializer<'de>>(claim: D) -> Result<String, D::Error> {
    Ok(Value::deserialize(claim)?.as_str().unwrap_or_default().to_owned())
}

pub(super) fn flag<'de, D: Deserializer<'de>>(claim: D) -> Result<bool, D::Error> {
    let value = Value::deserialize(claim)?;
    Ok(value.as_bool().unwrap_or_else(|| value.as_str().is_some_and(|text| text.eq_ignore_ascii_case("true"))))
}

/// Whom the token is for: one, several or nobody in particular.
#[derive(Debug, Default, Deserialize)]
#[serde(untagged)]
pub enum Audience {
    One(String),
    Several(Vec<String>),
    #[default]
    Nobody,
}

impl Audience {
    /// An empty one, as Go's client sends beside a scope, is nobody.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        let several = match self {
            Self::One(one) => std::slice::from_ref(one),
            Self::Several(several) => several,
            Self::Nobody => &[],
        };
        several.iter().map(String::as_str).filter(|audience| !audience.is_empty())
    }
}

impl<'t> Unverified<'t> {
    /// Takes a token apart.
    pub(crate) fn decode(token: &'t str) -> Result<Self, TokenError> {
        if token.len() > MAX_TOKEN_BYTES {
            return Err(TokenError::Malformed);
        }
        Self::decode_of_any_size(token)
    }

    /// For a token that this node has fetched from a provider itself.
    pub(super) fn decode_of_any_size(token: &'t str) -> Result<Self, TokenError> {
        let (signed, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(TokenError::Malformed)?;
        // Not `jsonwebtoken::decode`, which rejects padded base64 and ES512.
        let bytes = |text: &str| base64url(text).ok_or(TokenError::Malformed);
        bytes(signature)?;
        Ok(Self {
            header: serde_json::from_slice(&bytes(header)?).map_err(|_| TokenError::Malformed)?,
            claims: serde_json::from_slice(&bytes(claims)?).map_err(|_| TokenError::Malformed)?,
            signed,
            signature: signature.trim_end_matches('='),
        })
    }

    /// All claims, including those that [`Claims`] has no field for.
    pub(super) fn payload(&self) -> Option<Value> {
        serde_json::from_slice(&base64url(self.signed.split_once('.')?.1)?).ok().map(without_nulls)
    }

    /// Checks the signature; false also when the key is of another kind than the token says. Only then do the claims count.
    pub fn is_signed_by(&self, key: &PublicKey) -> bool {
        self.verify(&DecodingKey::from_rsa_der(&key.0))
    }

    /// Checks the signature. The key's type limits the algorithm, so a public key is never used as an HMAC secret.
    pub(super) fn verify(&self, key: &DecodingKey) -> bool {
        let message = self.signed.as_bytes();
        // jsonwebtoken has no ES512.
        if self.header.alg == "ES512" && key.family() == AlgorithmFamily::Ec {
            let (Ok(point), Some(signature)) = (key.try_get_as_bytes(), base64url(self.signature)) else { return false };
            return UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point).verify(message, &signature).is_ok();
        }
        self.header.alg.parse::<Algorithm>().is_ok_and(|algorithm| {
            algorithm.family() == key.family()
                && jsonwebtoken::crypto::verify(self.signature, message, key, algorithm).unwrap_or(false)
        })
    }
}

impl Claims {
    /// Checks the times, and returns when the token expires. A token without an expiry is malformed.
    pub(crate) fn valid_until(&self, now: u64) -> Result<u64, TokenError> {
        let seconds = |time: f64| if time.is_finite() { Ok(time as u64) } else { Err(TokenError::Malformed) };
        let end = seconds(self.exp.ok_or(TokenError::Malformed)?)?;
        if end.saturating_add(SKEW_SECONDS) <= now {
            return Err(TokenError::Expired);
        }
        for begin in self.iat.into_iter().chain(self.nbf) {
            if seconds(begin)? > now + SKEW_SECONDS {
                return Err(TokenError::NotYet);
            }
        }
        Ok(end)
    }
}

/// Seconds since the epoch.
pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

/// A `SubjectPublicKeyInfo` with an RSA key.
#[derive(PartialEq, Eq)]
pub struct PublicKey(pub(super) Vec<u8>);

pub(super) fn base64url(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

/// The public key of a JWK; `None` for encryption keys, shared secrets and unknown key types.
pub(super) fn verification_key(jwk: &Jwk) -> Option<DecodingKey> {
    // A SPIFFE trust bundle marks the keys of its tokens as `jwt-svid`.
    let signing = [PublicKeyUse::Signature, PublicKeyUse::Other("jwt-svid".into())];
    if jwk.common.public_key_use.as_ref().is_some_and(|usage| !signing.contains(usage)) {
        return None;
    }
    // Unlike `DecodingKey::from_jwk`, this accepts base64 padding and the sign byte that Java puts before a modulus.
    match &jwk.algorithm {
        AlgorithmParameters::RSA(key) => {
            let modulus = base64url(&key.n)?;
            Some(DecodingKey::from_rsa_raw_components(modulus.strip_prefix(&[0]).unwrap_or(&modulus), &base64url(&key.e)?))
        }
        AlgorithmParameters::EllipticCurve(key) => {
            DecodingKey::from_ec_components(key.x.trim_end_matches('='), key.y.trim_end_matches('=')).ok()
        }
        AlgorithmParameters::OctetKeyPair(key) => DecodingKey::from_ed_components(key.x.trim_end_matches('=')).ok(),
        _ => None,
    }
}

/// An RSA private key that signs RS256 tokens.
pub(crate) struct SigningKey {
    id: Option<String>,
    key: EncodingKey,
}

impl SigningKey {
    /// With an empty `id`, tokens have no `kid` header.
    pub(crate) fn from_pkcs8(id: &str, der: &[u8]) -> Option<Self> {
        let key = EncodingKey::from_rsa_der(pkcs8::PrivateKeyInfo::try_from(der).ok()?.private_key);
        Some(Self { id: (!id.is_empty()).then(|| id.to_owned()), key })
    }

    pub(crate) fn sign(&self, claims: &impl Serialize) -> jsonwebtoken::errors::Result<String> {
        let mut header = jsonwebtoken::Header::new(Algorithm::RS256);
        header.kid.clone_from(&self.id);
        jsonwebtoken::encode(&header, claims, &self.key)
    }

    pub(crate) fn public_jwk(&self) -> Option<Jwk> {
        let mut jwk = Jwk::from_encoding_key(&self.key, Algorithm::RS256).ok()?;
        jwk.common.key_id.clone_from(&self.id);
        jwk.common.public_key_use = Some(PublicKeyUse::Signature);
        Some(jwk)
    }
}

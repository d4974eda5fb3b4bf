//! The name in a client's certificate.

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use x509_cert::{
    der::{Decode, Reader, SliceReader, Tag, Tagged, oid::db::rfc4519::COMMON_NAME},
    name::RelativeDistinguishedName,
};

/// What a verified client certificate calls its holder: its first URI (as in SPIFFE), otherwise the common name of its
/// subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerName(pub String);

impl PeerName {
    /// Reads the name of a certificate; none when it has none that is text.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        let uri = certificate.valid_uri_names().next().map(str::to_owned);
        let name = uri.or_else(|| common_name(certificate.subject()))?;
        (!name.is_empty() && !name.contains(char::is_control)).then_some(Self(name))
    }
}

/// The last common name of a subject, without the subject's own frame.
fn common_name(subject: &[u8]) -> Option<String> {
    let (mut reader, mut found) = (SliceReader::new(subject).ok()?, None);
    while !reader.is_finished() {
        let part = RelativeDistinguishedName::decode(&mut reader).ok()?;
        found = part.0.into_vec().into_iter().rfind(|attribute| attribute.oid == COMMON_NAME).or(found);
    }
    let name = found.filter(|name| matches!(name.value.tag(), Tag::Utf8String | Tag::PrintableString | Tag::Ia5String))?;
    String::from_utf8(name.value.value().to_vec()).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    use super::*;

    const SEQUENCE: u8 = 0x30;
    const SET: u8 = 0x31;

    fn name(common_name: Option<&str>, uri: Option<&str>) -> Option<String> {
        let mut params = CertificateParams::new(vec!["host.example".to_owned()]).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "Shop");
        if let Some(name) = common_name {
            params.distinguished_name.push(DnType::CommonName, name);
        }
        if let Some(uri) = uri {
            params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
        }
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        PeerName::of(certificate.der()).map(|name| name.0)
    }

    #[test]
    fn a_uri_names_the_holder_and_otherwise_the_common_name() {
        assert_eq!(name(Some("orders"), None).as_deref(), Some("orders"));
        assert_eq!(name(Some("Bücher"), None).as_deref(), Some("Bücher"));
        assert_eq!(name(Some(&"x".repeat(200)), None).unwrap().len(), 200);
        let uri = "spiffe://shop/ns/a/sa/orders";
        assert_eq!(name(Some("orders"), Some(uri)).as_deref(), Some(uri));
        assert_eq!(name(None, None), None);
    }

    #[test]
    fn a_damaged_subject_has_no_name() {
        for subject in [&[SET][..], &[SET, 5, 0], &[SET, 0x84, 1, 1, 1, 1], &[SEQUENCE, 0], &[SET, 2, SEQUENCE, 9]] {
            assert_eq!(common_name(subject), None, "{subject:?}");
        }
    }
}

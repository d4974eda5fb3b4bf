//! Which servers an outbound connection trusts: those of a CA file, which is read for each handshake, and those of the system.

use std::{
    path::Path,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use rustls::{CertificateError, Error, client::WebPkiServerVerifier};
use rustls_platform_verifier::Verifier as PlatformVerifier;

use super::{
    TlsError,
    authorities::{Authorities, Presented, Verifier},
    certificates, provider, read, roots,
};
use crate::util::text_file::{reload_status::FileKind, reloaded::Reloaded};

/// The certificates of a CA file at which a chain may end.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Anchors {
    /// Valid, self-signed ones, as in libpq.
    Roots,
    /// Any, as in webpki, including an intermediate CA without its root and the server's own.
    All,
}

/// Trusts only a CA file.
pub(super) fn file(path: &Path) -> Result<Verifier, TlsError> {
    let file = CaFile::follow(path, Anchors::All)?;
    Ok(Verifier::with(move |presented| file.current().verify(presented)))
}

/// Trusts the system's CAs, and a CA file unless its path is empty.
pub(super) fn system_and_file(path: &Path, anchors: Anchors) -> Result<Verifier, TlsError> {
    let system = System::default();
    if path.as_os_str().is_empty() {
        return Ok(Verifier::with(move |presented| system.verify(presented)));
    }

    let file = CaFile::follow(path, anchors)?;
    Ok(Verifier::with(move |presented| {
        let Err(error) = file.current().verify(presented) else { return Ok(()) };
        let is_unknown = error == CertificateError::UnknownIssuer.into();
        system
            .verify(presented)
            .map_err(|other| if is_unknown && matches!(other, Error::InvalidCertificate(_)) { other } else { error })
    }))
}

/// One version of a CA file.
struct CaFile {
    pem: Vec<u8>,
    authorities: Authorities,
    /// Set for [`Anchors::All`].
    webpki: Option<Arc<WebPkiServerVerifier>>,
}

impl CaFile {
    fn follow(path: &Path, anchors: Anchors) -> Result<Reloaded<Arc<Self>>, TlsError> {
        let initial = Arc::new(Self::parse(path, read(path)?, anchors)?);
        // A pipe can be read only once.
        if !path.is_file() {
            return Ok(Reloaded::new(FileKind::Ca, initial.clone(), move || Ok(initial.clone())));
        }

        let path = path.to_owned();
        let parsed = Mutex::new(initial.clone());
        Ok(Reloaded::new(FileKind::Ca, initial, move || {
            let pem = read(&path).map_err(|error| error.to_string())?;
            let mut parsed = parsed.lock();
            // A bundle can have hundreds of certificates.
            if parsed.pem != pem {
                *parsed = Arc::new(Self::parse(&path, pem, anchors).map_err(|error| error.to_string())?);
            }
            Ok(parsed.clone())
        }))
    }

    fn parse(path: &Path, pem: Vec<u8>, anchors: Anchors) -> Result<Self, TlsError> {
        let authorities = Authorities { certificates: certificates(path, &pem)?, revocations: None, checks_name: true };

        let mut webpki = None;
        if anchors == Anchors::All {
            let builder = WebPkiServerVerifier::builder_with_provider(roots(path, &pem)?.into(), provider());
            webpki = Some(builder.build().map_err(|error| TlsError::Refused(path.to_owned(), error.to_string()))?);
        }
        Ok(Self { pem, authorities, webpki })
    }

    fn verify(&self, presented: &Presented<'_>) -> Result<(), Error> {
        let Some(webpki) = &self.webpki else { return Ok(self.authorities.verify(presented)?) };

        // libpq's rules accept a host in the common name, which must not extend to everything that a CA has issued.
        let is_listed = || self.authorities.certificates.iter().any(|listed| listed == presented.certificate);
        match presented.verify_with(&**webpki) {
            Err(_) if is_listed() => Ok(self.authorities.verify(presented)?),
            result => result,
        }
    }
}

/// The system's CAs. The first handshake that needs them reads them, because many nodes never make one.
#[derive(Default)]
struct System(OnceLock<PlatformVerifier>);

impl System {
    fn verify(&self, presented: &Presented<'_>) -> Result<(), Error> {
        if let Some(verifier) = self.0.get() {
            return presented.verify_with(verifier);
        }

        let verifier = PlatformVerifier::new(provider())?;
        presented.verify_with(self.0.get_or_init(|| verifier))
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, Issuer, KeyPair};
    use rustls::{client::danger::ServerCertVerifier, pki_types::UnixTime};

    use super::*;

    /// Marked as a CA, as `openssl req -x509` does.
    fn authority(name: &str) -> CertificateParams {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    fn self_signed(params: &CertificateParams) -> Certificate {
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    fn accepts(verifier: &Verifier, certificate: &Certificate, host: &str) -> bool {
        verifier.verify_server_cert(certificate.der(), &[], &host.try_into().unwrap(), &[], UnixTime::now()).is_ok()
    }

    #[test]
    fn every_kind_of_trust_follows_its_file_and_accepts_a_valid_self_signed_certificate() {
        let old = self_signed(&authority("localhost"));
        let new = self_signed(&authority("localhost"));
        let mut params = authority("localhost");
        params.not_after = rcgen::date_time_ymd(2001, 1, 1);
        let expired = self_signed(&params);

        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&path, old.pem()).unwrap();
        let verifiers = [
            file(&path).unwrap(),
            system_and_file(&path, Anchors::All).unwrap(),
            system_and_file(&path, Anchors::Roots).unwrap(),
        ];

        for (contents, expected) in [
            (old.pem(), [true, false, false]),
            (new.pem() + &expired.pem(), [false, true, false]),
            (old.pem()[..100].to_owned(), [false, true, false]),
            (format!("\u{feff}{}{}", old.pem(), new.pem()).replace('\n', "\r\n"), [true, true, false]),
        ] {
            std::fs::write(&path, &contents).unwrap();
            for verifier in &verifiers {
                assert_eq!([&old, &new, &expired].map(|one| accepts(verifier, one, "localhost")), expected, "{contents}");
                assert!(!accepts(verifier, &new, "other.test"));
            }
        }
    }

    #[test]
    fn the_common_name_of_an_issued_certificate_is_not_a_host() {
        let key = KeyPair::generate().unwrap();
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&path, authority("root").self_signed(&key).unwrap().pem()).unwrap();

        let mut client = CertificateParams::default();
        client.distinguished_name.push(DnType::CommonName, "localhost");
        let issued = client.signed_by(&KeyPair::generate().unwrap(), &Issuer::new(authority("root"), key)).unwrap();
        assert!(!accepts(&file(&path).unwrap(), &issued, "localhost"));
    }

    #[test]
    fn an_intermediate_ca_is_trusted_without_its_root() {
        let root = Issuer::new(authority("root"), KeyPair::generate().unwrap());
        let key = KeyPair::generate().unwrap();
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&path, authority("team").signed_by(&key, &root).unwrap().pem()).unwrap();

        let server = CertificateParams::new(["localhost".to_owned()]).unwrap();
        let issued_by = |issuer| server.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();
        let verifier = file(&path).unwrap();
        assert!(accepts(&verifier, &issued_by(Issuer::new(authority("team"), key)), "localhost"));
        assert!(!accepts(&verifier, &issued_by(root), "localhost"));
    }
}

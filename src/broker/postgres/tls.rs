//! libpq's `sslmode` levels on rustls.

use std::sync::Arc;

use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use rustls_platform_verifier::BuilderVerifierExt;
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::url::{Host, Parameters, take};
use crate::text_file;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Disable,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl Mode {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "disable" => Some(Self::Disable),
            "allow" | "prefer" => Some(Self::Prefer),
            "require" => Some(Self::Require),
            "verify-ca" => Some(Self::VerifyCa),
            "verify-full" => Some(Self::VerifyFull),
            _ => None,
        }
    }
}

/// The TLS parameters of a URL.
pub struct TlsOptions {
    mode: Mode,
    ca_file: Option<String>,
    /// The client's certificate file and key file.
    identity: Option<(String, String)>,
}

impl TlsOptions {
    pub fn take(given: &mut Parameters) -> Result<Self, String> {
        let mode = take(given, "sslmode", "disable, allow, prefer, require, verify-ca or verify-full", Mode::parse)?;
        let mut ca_file = given.remove("sslrootcert");
        let system = ca_file.take_if(|file| file == "system").is_some();
        let mode = mode.unwrap_or(if system { Mode::VerifyFull } else { Mode::Prefer });
        if system && mode != Mode::VerifyFull {
            return Err("sslrootcert=system requires sslmode=verify-full".into());
        }
        if mode == Mode::VerifyCa && ca_file.is_none() {
            return Err("sslmode=verify-ca requires sslrootcert".into());
        }
        let (certificate, key) = (given.remove("sslcert"), given.remove("sslkey"));
        if certificate.is_some() != key.is_some() {
            return Err("sslcert and sslkey must be given together".into());
        }
        Ok(Self { mode, ca_file, identity: certificate.zip(key) })
    }

    pub fn driver_mode(&self, host: &Host) -> SslMode {
        match self.mode {
            _ if host.is_socket() => SslMode::Disable,
            Mode::Disable => SslMode::Disable,
            Mode::Prefer => SslMode::Prefer,
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => SslMode::Require,
        }
    }

    /// Reads the certificate and key files.
    pub fn connector(&self) -> Result<MakeRustlsConnect, String> {
        let failed = |error: rustls::Error| format!("TLS setup failed: {error}");
        let provider = Arc::new(aws_lc_rs::default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().map_err(failed)?;
        let builder = match (self.mode, self.ca_file.as_deref().map(authorities).transpose()?) {
            (Mode::VerifyFull, Some(roots)) => builder.with_root_certificates(roots),
            (Mode::VerifyFull, None) => builder.with_platform_verifier().map_err(failed)?,
            (_, roots) => builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyName { roots, algorithms })),
        };
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let key = PrivateKeyDer::from_pem_slice(read("sslkey", key)?.as_bytes())
                    .map_err(|_| format!("sslkey {key}: no unencrypted private key in PEM form"))?;
                builder.with_client_auth_cert(certificates("sslcert", certificate)?, key).map_err(failed)?
            }
        };
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(MakeRustlsConnect::new(config))
    }
}

fn read(parameter: &str, path: &str) -> Result<String, String> {
    text_file::read(path).map_err(|error| format!("{parameter} {path}: {error}"))
}

fn certificates(parameter: &str, path: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(parameter, path)?.as_bytes()).collect();
    found.ok().filter(|found| !found.is_empty()).ok_or_else(|| format!("{parameter} {path}: no certificate in PEM form"))
}

fn authorities(path: &str) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates("sslrootcert", path)? {
        roots.add(certificate).map_err(|error| format!("sslrootcert {path}: {error}"))?;
    }
    Ok(roots)
}

/// The modes below `verify-full`: the host name is not checked, and the chain only if CA certificates were given.
#[derive(Debug)]
struct AnyName {
    roots: Option<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Some(roots) = &self.roots {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, self.algorithms.all)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

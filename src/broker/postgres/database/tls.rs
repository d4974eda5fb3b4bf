//! libpq's TLS parameters on rustls.

use std::{
    error::Error,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, SupportedProtocolVersion,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use rustls_platform_verifier::BuilderVerifierExt;
use tokio_postgres::{config::SslMode, error::SqlState};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::url::{Host, Parameters, take};
use crate::{
    tls::authorities::{Authorities, RevocationList, Verifier, public_key},
    util::text_file,
};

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
    crl_file: Option<String>,
    crl_directory: Option<String>,
    /// The client's certificate file and key file.
    identity: Option<(String, String)>,
    versions: Vec<&'static SupportedProtocolVersion>,
    sends_name: bool,
}

impl TlsOptions {
    /// TLS is not used on Unix sockets, so without `uses_tcp` only the form of the parameters is checked.
    pub fn take(given: &mut Parameters, uses_tcp: bool) -> Result<Self, String> {
        let mode = take(given, "sslmode", "disable, allow, prefer, require, verify-ca or verify-full", Mode::parse)?;
        let [mut ca_file, crl_file, crl_directory] = ["sslrootcert", "sslcrl", "sslcrldir"].map(|name| given.remove(name));
        let system = ca_file.take_if(|file| file == "system").is_some();
        let mode = mode.unwrap_or(if system { Mode::VerifyFull } else { Mode::Prefer });
        if system && mode != Mode::VerifyFull {
            return Err("sslrootcert=system requires sslmode=verify-full".into());
        }
        let mode = if uses_tcp { mode } else { Mode::Disable };
        if mode == Mode::VerifyCa && ca_file.is_none() {
            return Err("sslmode=verify-ca requires sslrootcert".into());
        }
        if mode == Mode::VerifyFull && ca_file.is_none() && (crl_file.is_some() || crl_directory.is_some()) {
            return Err("sslcrl and sslcrldir require a file as sslrootcert".into());
        }
        let is_used = mode != Mode::Disable;
        Ok(Self {
            mode,
            ca_file: ca_file.filter(|_| is_used),
            crl_file,
            crl_directory,
            identity: take_identity(given)?.filter(|_| is_used),
            versions: take_versions(given)?,
            sends_name: given.remove("sslsni").is_none_or(|value| value.starts_with('1')),
        })
    }

    /// Whether to try again without TLS, as libpq does for `prefer` when the handshake fails or `pg_hba.conf` rejects the
    /// connection. Unlike libpq, never if there are CA certificates to verify the server with.
    pub fn falls_back(&self, error: &tokio_postgres::Error) -> bool {
        let tls_failed = is_tls_error(error) || error.to_string().contains("TLS handshake");
        let rejected = error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION);
        self.mode == Mode::Prefer && self.ca_file.is_none() && (tls_failed || rejected)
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
        let builder =
            ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&self.versions).map_err(failed)?;
        let builder = match (self.mode, self.ca_file.as_deref().map(|path| self.authorities(path)).transpose()?) {
            (Mode::VerifyFull, None) => builder.with_platform_verifier().map_err(failed)?,
            (_, authorities) => builder.dangerous().with_custom_certificate_verifier(Arc::new(Verifier::new(authorities))),
        };
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => builder.with_client_cert_resolver(Arc::new(identity(certificate, key, &provider)?)),
        };
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        config.enable_sni = self.sends_name;
        Ok(MakeRustlsConnect::new(config))
    }

    fn authorities(&self, path: &str) -> Result<Authorities, String> {
        let mut files: Vec<_> = self.crl_file.iter().map(|file| ("sslcrl", PathBuf::from(file))).collect();
        if let Some(directory) = &self.crl_directory {
            let entries = std::fs::read_dir(directory).map_err(|error| format!("sslcrldir {directory}: {error}"))?;
            // `openssl rehash` gives them the extensions r0, r1 and so on.
            let is_list =
                |path: &Path| path.extension().and_then(|end| end.to_str()?.strip_prefix('r')?.parse::<u8>().ok()).is_some();
            files.extend(entries.flatten().map(|entry| ("sslcrldir", entry.path())).filter(|(_, path)| is_list(path)));
        }
        let mut lists = Vec::new();
        for (parameter, file) in files {
            for list in objects::<CertificateRevocationListDer<'static>>(parameter, &file, "revocation list")? {
                let invalid = || format!("{parameter} {}: a revocation list is malformed or partial", file.display());
                lists.push(RevocationList::parse(&list).ok_or_else(invalid)?);
            }
        }
        Ok(Authorities {
            certificates: objects("sslrootcert", path.as_ref(), "certificate")?,
            revocations: (self.crl_file.is_some() || self.crl_directory.is_some()).then_some(lists),
            checks_name: self.mode == Mode::VerifyFull,
        })
    }
}

fn take_identity(given: &mut Parameters) -> Result<Option<(String, String)>, String> {
    match (given.remove("sslcertmode").as_deref().unwrap_or("allow"), given.remove("sslcert"), given.remove("sslkey")) {
        ("disable", ..) | ("allow", None, None) => Ok(None),
        ("allow", Some(certificate), Some(key)) => Ok(Some((certificate, key))),
        ("allow", ..) => Err("sslcert and sslkey must be given together".into()),
        _ => Err("sslcertmode must be disable or allow".into()),
    }
}

fn take_versions(given: &mut Parameters) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
    let minor = |text: &str| ["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"].iter().position(|known| known.eq_ignore_ascii_case(text));
    let mut bound = |name: &str| take(given, name, "TLSv1, TLSv1.1, TLSv1.2 or TLSv1.3", minor);
    let range = bound("ssl_min_protocol_version")?.unwrap_or(0)..=bound("ssl_max_protocol_version")?.unwrap_or(3);
    let versions: Vec<_> =
        [(3, &TLS13), (2, &TLS12)].into_iter().filter_map(|(minor, version)| range.contains(&minor).then_some(version)).collect();
    if versions.is_empty() {
        return Err("ssl_min_protocol_version and ssl_max_protocol_version must allow TLSv1.2 or TLSv1.3".into());
    }
    Ok(versions)
}

/// With TLS 1.3, a rejected client certificate is reported after the handshake.
pub fn is_tls_error(error: &tokio_postgres::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<std::io::Error>()?.get_ref());
    cause.is_some_and(|cause| cause.is::<rustls::Error>())
}

fn objects<T: PemObject>(parameter: &str, path: &Path, what: &str) -> Result<Vec<T>, String> {
    let text = text_file::read(path).map_err(|error| format!("{parameter} {}: {error}", text_file::path::shown(path)))?;
    let found: Result<Vec<_>, _> = T::pem_slice_iter(text.as_bytes()).collect();
    found.ok().filter(|found| !found.is_empty()).ok_or_else(|| format!("{parameter} {}: no {what} in PEM form", path.display()))
}

/// rustls's own constructor rejects X.509 version 1 certificates, which the commands in PostgreSQL's manual produce.
fn identity(certificate_file: &str, key_file: &str, provider: &CryptoProvider) -> Result<SingleCertAndKey, String> {
    let chain: Vec<CertificateDer<'static>> = objects("sslcert", certificate_file.as_ref(), "certificate")?;
    let in_der_form = || {
        // A device may never end.
        let bytes = Path::new(key_file).is_file().then(|| std::fs::read(key_file))?.ok()?;
        PrivateKeyDer::try_from(bytes).ok()
    };
    let key = match objects::<PrivateKeyDer<'static>>("sslkey", key_file.as_ref(), "unencrypted private key") {
        Ok(mut keys) => keys.swap_remove(0),
        Err(error) => in_der_form().ok_or(error)?,
    };
    let key = provider.key_provider.load_private_key(key).map_err(|error| format!("sslkey {key_file}: {error}"))?;
    if key.public_key().is_some_and(|public| Some(public) != public_key(&chain[0])) {
        return Err(format!("sslkey {key_file} is not the key of sslcert {certificate_file}"));
    }
    Ok(CertifiedKey::new(chain, key).into())
}

//! TLS on both ends: the server's port, and the program's own clients (`healthcheck`, `bench`).
//!
//! TLS 1.2 and 1.3 with the library's default suites; HTTP/2 and HTTP/1.1 are offered by ALPN.

pub(crate) mod authorities;
mod chain;
mod client;
mod handshakes;
pub(crate) mod identity;
mod peer;
mod read_ahead;
mod server;
mod trust;

pub use client::{Client, PROBES, Trust};
pub(crate) use client::{client_config, pinned_config};
pub use peer::PeerName;
pub(crate) use read_ahead::ReadAhead;
pub(crate) use server::RejectedChain;
pub use server::{Acceptor, ClientAuth, ServerFiles};

use std::{io, path::Path, path::PathBuf, sync::Arc};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

/// Why TLS can't be set up. Names files, never what they hold.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{path}: {source}", path = .0.display(), source = .1)]
    Read(PathBuf, #[source] io::Error),
    #[error("{path}: holds no {what} in PEM form", path = .0.display(), what = .1)]
    Content(PathBuf, &'static str),
    #[error("{path}: {text}", path = .0.display(), text = .1)]
    Refused(PathBuf, String),
    #[error("TLS can't be set up: {0}")]
    Setup(String),
}

/// The cryptography every TLS configuration of the program uses.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    /// The largest file that is read although it is not valid text.
    const MAX_RAW_BYTES: u64 = 4 << 20;
    let is_small = || path.metadata().is_ok_and(|file| file.is_file() && file.len() <= MAX_RAW_BYTES);
    let pem = match crate::util::text_file::read(path) {
        // Comments between PEM blocks may be in any 8-bit encoding.
        Err(error) if error.kind() == io::ErrorKind::InvalidData && is_small() => std::fs::read(path),
        text => text.map(|text| text.lines().flat_map(|line| [line.trim(), "\n"]).collect::<String>().into_bytes()),
    };
    pem.map_err(|e| TlsError::Read(path.to_owned(), e))
}

/// For HTTP/2 and HTTP/1.1, trusting the system's CAs and those in `ca_file`, which may be empty.
pub(crate) fn http_config(ca_file: &Path) -> Result<rustls::ClientConfig, TlsError> {
    let mut config = client::system_config(ca_file, trust::Anchors::All)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// An HTTP client with that configuration that follows no redirects.
pub(crate) fn http_client(ca_file: &Path) -> Result<reqwest::ClientBuilder, TlsError> {
    http_config(ca_file).map(http_client_with)
}

/// The same for an object store: HTTP/1.1 only, and `ca_file` follows the rules of [`authorities`] alone.
pub(crate) fn store_client(ca_file: &Path) -> Result<reqwest::ClientBuilder, TlsError> {
    client::system_config(ca_file, trust::Anchors::Roots).map(http_client_with)
}

fn http_client_with(config: rustls::ClientConfig) -> reqwest::ClientBuilder {
    reqwest::Client::builder()
        .tls_backend_preconfigured(config)
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("landline/", env!("CARGO_PKG_VERSION")))
}

/// The certificates of a PEM text, in order; at least one.
fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        _ => Err(TlsError::Content(path.to_owned(), "certificate")),
    }
}

/// The first private key of a PEM text.
fn private_key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| {
        let text = String::from_utf8_lossy(pem);
        if text.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----") || text.contains("Proc-Type: 4,ENCRYPTED") {
            TlsError::Refused(path.to_owned(), "the private key is encrypted; decrypt it with `openssl pkey`".into())
        } else {
            TlsError::Content(path.to_owned(), "private key")
        }
    })
}

/// The certificates of a PEM text as what a peer's certificate must lead to.
fn roots(path: &Path, pem: &[u8]) -> Result<rustls::RootCertStore, TlsError> {
    let mut store = rustls::RootCertStore::empty();
    for certificate in certificates(path, pem)? {
        store.add(certificate).map_err(|e| TlsError::Refused(path.to_owned(), e.to_string()))?;
    }
    Ok(store)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_key_is_reported_as_such() {
        let error = |label: &str, headers: &str| {
            let pem = format!("-----BEGIN {label}-----\n{headers}AAAA\n-----END {label}-----\n");
            private_key(Path::new("tls.key"), pem.as_bytes()).err().map(|error| error.to_string()).unwrap_or_default()
        };

        assert!(error("ENCRYPTED PRIVATE KEY", "").contains("is encrypted"));
        assert!(error("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\n").contains("is encrypted"));
        assert!(error("CERTIFICATE", "").contains("no private key"));
    }
}

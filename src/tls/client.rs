//! The client's end of TLS, for the program's own calls to a server.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig,
    client::{Resumption, WantsClientCert},
    pki_types::{CertificateDer, ServerName},
};
use rustls_platform_verifier::BuilderVerifierExt;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    TlsError,
    authorities::Verifier,
    certificates,
    chain::Chain,
    private_key, provider, read,
    trust::{self, Anchors},
};

/// When an idle connection is first probed, how often then, and how many probes go unanswered before it counts as broken.
pub const PROBES: (Duration, Duration, u32) = (Duration::from_secs(30), Duration::from_secs(10), 3);
/// The same for what was sent and not confirmed.
#[cfg(target_os = "linux")]
const LONGEST_UNCONFIRMED: Duration = Duration::from_secs(60);

/// Which servers are trusted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trust {
    /// Those the machine's own roots vouch for.
    System,
    /// Those the roots in this file vouch for.
    Roots(PathBuf),
    /// The one that has the first certificate of this file, whatever name it is called by.
    Exactly(PathBuf),
}

/// Opens connections over TLS that speak HTTP/2; cheap to clone.
#[derive(Clone)]
pub struct Client {
    connector: TlsConnector,
}

impl Client {
    /// `identity` is the client's own certificate and key, if the server asks for one.
    ///
    /// # Errors
    /// Which file is missing or wrong.
    pub fn new(trust: &Trust, identity: Option<(&Path, &Path)>) -> Result<Self, TlsError> {
        client_config(trust, identity).map(Self::http2)
    }

    fn http2(mut config: ClientConfig) -> Self {
        config.alpn_protocols = vec![b"h2".to_vec()];
        Self { connector: Arc::new(config).into() }
    }

    /// For status probes, which send no secret, of the node that uses this certificate file.
    ///
    /// Pins the file's certificate, unless the node would not load it in place of the one that it presents. That one is no longer
    /// on disk, and a failing readiness probe would take a working node out of service.
    pub(crate) fn for_probe(file: &Path, identity: Option<(&Path, &Path)>) -> Result<Self, TlsError> {
        let certificates = certificates(file, &read(file)?)?;
        let on_disk = Chain::new(&certificates[0], &certificates[1..]);

        let verifier = Arc::new(Verifier::with(move |presented| {
            let in_use = Chain::new(presented.certificate, presented.intermediates);
            if on_disk.leaf == in_use.leaf || on_disk.may_replace(&in_use).is_err() { Ok(()) } else { Err(not_pinned()) }
        }));
        with_identity(builder()?.dangerous().with_custom_certificate_verifier(verifier), identity).map(Self::http2)
    }

    /// Trusts the system's CAs and those in `ca_file`, which may be empty.
    pub(crate) fn with_extra_roots(ca_file: &Path) -> Result<Self, TlsError> {
        system_config(ca_file, Anchors::All).map(Self::http2)
    }

    /// An HTTP/1.1 client with the same trust and identity.
    pub(crate) fn http1(&self) -> Result<reqwest::Client, TlsError> {
        let mut config = ClientConfig::clone(self.connector.config());
        config.alpn_protocols.clear();
        reqwest::Client::builder().tls_backend_preconfigured(config).build().map_err(|e| TlsError::Setup(e.to_string()))
    }

    /// Connects to the host and port of an address; the port is 443 where it names none.
    ///
    /// # Errors
    /// When there is no server, or none that is trusted.
    pub async fn connect(&self, address: Uri) -> io::Result<TokioIo<TlsStream<TcpStream>>> {
        self.handshake(&address, Self::dial(&address, 443).await?).await
    }

    /// Says when the chain that the server presented has expired, if it has.
    pub(crate) fn expiration(stream: &TlsStream<TcpStream>) -> Option<String> {
        let (leaf, others) = stream.get_ref().1.peer_certificates()?.split_first()?;
        Chain::new(leaf, others).expiration().map(|defect| defect.to_string())
    }

    /// Starts TLS on a connection that leads to `address`.
    pub(crate) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        address: &Uri,
        stream: S,
    ) -> io::Result<TokioIo<TlsStream<S>>> {
        let name = ServerName::try_from(host(address).to_owned()).map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))?;
        Ok(TokioIo::new(self.connector.connect(name, stream).await?))
    }

    /// Opens a TCP connection that detects a dead peer.
    pub(crate) async fn dial(address: &Uri, default_port: u16) -> io::Result<TcpStream> {
        let stream = TcpStream::connect((host(address), address.port_u16().unwrap_or(default_port))).await?;
        stream.set_nodelay(true)?;
        let probes = TcpKeepalive::new().with_time(PROBES.0).with_interval(PROBES.1).with_retries(PROBES.2);
        SockRef::from(&stream).set_tcp_keepalive(&probes)?;
        #[cfg(target_os = "linux")]
        SockRef::from(&stream).set_tcp_user_timeout(Some(LONGEST_UNCONFIRMED))?;
        Ok(stream)
    }
}

fn host(address: &Uri) -> &str {
    address.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// A client configuration for any protocol. `identity` is the client's certificate and private key.
pub(crate) fn client_config(trust: &Trust, identity: Option<(&Path, &Path)>) -> Result<ClientConfig, TlsError> {
    let builder = match trust {
        Trust::System => builder()?.with_platform_verifier().map_err(|e| TlsError::Setup(e.to_string()))?,
        Trust::Roots(path) => builder()?.dangerous().with_custom_certificate_verifier(Arc::new(trust::file(path)?)),
        Trust::Exactly(path) => pinned(vec![certificates(path, &read(path)?)?.swap_remove(0)])?,
    };
    with_identity(builder, identity)
}

/// A configuration that trusts the system's CAs and those in `ca_file`, which may be empty.
pub(super) fn system_config(ca_file: &Path, anchors: Anchors) -> Result<ClientConfig, TlsError> {
    let verifier = Arc::new(trust::system_and_file(ca_file, anchors)?);
    let mut config = builder()?.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();

    // A resumed session is not verified, so a CA would stay trusted after its removal from the file.
    if !ca_file.as_os_str().is_empty() {
        config.resumption = Resumption::disabled();
    }
    Ok(config)
}

/// A configuration that trusts any of the certificates in a file, regardless of name, issuer and expiry.
pub(crate) fn pinned_config(path: &Path, identity: Option<(&Path, &Path)>) -> Result<ClientConfig, TlsError> {
    with_identity(pinned(certificates(path, &read(path)?)?)?, identity)
}

type Builder<State> = rustls::ConfigBuilder<ClientConfig, State>;

fn builder() -> Result<Builder<rustls::WantsVerifier>, TlsError> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| TlsError::Setup(e.to_string()))
}

fn pinned(expected: Vec<CertificateDer<'static>>) -> Result<Builder<WantsClientCert>, TlsError> {
    let verifier =
        Verifier::with(
            move |presented| {
                if expected.iter().any(|pin| pin == presented.certificate) { Ok(()) } else { Err(not_pinned()) }
            },
        );
    Ok(builder()?.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}

fn with_identity(builder: Builder<WantsClientCert>, identity: Option<(&Path, &Path)>) -> Result<ClientConfig, TlsError> {
    let Some((certificate, key)) = identity else { return Ok(builder.with_no_client_auth()) };
    let chain = certificates(certificate, &read(certificate)?)?;
    let key = private_key(key, &read(key)?)?;
    builder.with_client_auth_cert(chain, key).map_err(|e| TlsError::Refused(certificate.to_owned(), e.to_string()))
}

fn not_pinned() -> rustls::Error {
    rustls::Error::General("the server's certificate does not match the certificate file".into())
}

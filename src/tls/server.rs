//! The server's end of TLS.

use std::{path::PathBuf, sync::Arc, time::Duration};

use aws_lc_rs::digest;
use base64::{Engine, engine::general_purpose::STANDARD};
use parking_lot::RwLock;
use rustls::{ServerConfig, pki_types::CertificateDer, server::WebPkiClientVerifier};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
};
use tokio_rustls::{Accept, TlsAcceptor};

use super::{
    TlsError, certificates,
    chain::{Chain, Defect},
    handshakes::Handshakes,
    private_key, provider, read, roots,
};
use crate::util::text_file::{reload_status::FileKind, watched::Watched};

/// Protocols a client may choose by ALPN, ours first.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];
/// How often a defect of the certificate in use is logged.
const RECHECK: Duration = Duration::from_secs(60);

/// Whether clients are asked for certificates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClientAuth {
    #[default]
    Off,
    /// A certificate is checked where one is sent.
    Optional,
    /// Without a certificate there is no connection.
    Required,
}

/// The files of the server's end; paths are empty where there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerFiles {
    /// The certificate and those between it and its root, PEM. Empty: the port does not speak TLS.
    pub certificate: PathBuf,
    /// The certificate's private key, PEM.
    pub key: PathBuf,
    /// Roots of the clients' certificates, PEM.
    pub client_roots: PathBuf,
    pub client_auth: ClientAuth,
}

impl ServerFiles {
    /// True when the port speaks TLS.
    pub fn is_set(&self) -> bool {
        !self.certificate.as_os_str().is_empty()
    }

    fn paths(&self) -> Vec<PathBuf> {
        let all = [&self.certificate, &self.key, &self.client_roots];
        all.into_iter().filter(|path| !path.as_os_str().is_empty()).cloned().collect()
    }

    fn load(&self, protocols: &[&[u8]]) -> Result<Loaded, TlsError> {
        let certificates = certificates(&self.certificate, &read(&self.certificate)?)?;
        let chain = Chain::new(&certificates[0], &certificates[1..]);
        let fingerprint = fingerprint(&certificates);
        let key = private_key(&self.key, &read(&self.key)?)?;
        let setup = |e: rustls::Error| TlsError::Setup(e.to_string());
        let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().map_err(setup)?;
        let builder = match self.client_auth {
            ClientAuth::Off => builder.with_no_client_auth(),
            asked => {
                let roots = roots(&self.client_roots, &read(&self.client_roots)?)?;
                let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
                let verifier = if asked == ClientAuth::Optional { verifier.allow_unauthenticated() } else { verifier };
                let refused =
                    |e: rustls::server::VerifierBuilderError| TlsError::Refused(self.client_roots.clone(), e.to_string());
                builder.with_client_cert_verifier(verifier.build().map_err(refused)?)
            }
        };
        let mut config = builder
            .with_single_cert(certificates, key)
            .map_err(|e| TlsError::Refused(self.certificate.clone(), e.to_string()))?;
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Loaded { config: Arc::new(config), chain, fingerprint })
    }
}

fn fingerprint(certificates: &[CertificateDer<'_>]) -> String {
    let mut context = digest::Context::new(&digest::SHA256);
    certificates.iter().for_each(|der| context.update(der));
    STANDARD.encode(context.finish())
}

struct Loaded {
    config: Arc<ServerConfig>,
    chain: Chain,
    fingerprint: String,
}

/// A certificate file that an acceptor does not use, because its clients would reject it.
#[derive(Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct RejectedChain {
    /// As in [`Acceptor::fingerprint`].
    pub fingerprint: String,
    pub reason: String,
}

/// Begins TLS on accepted connections, with the files as they are now; cheap to clone.
#[derive(Clone)]
pub struct Acceptor {
    files: ServerFiles,
    protocols: &'static [&'static [u8]],
    current: Arc<RwLock<Loaded>>,
    rejected: Arc<watch::Sender<Option<RejectedChain>>>,
    pub(crate) handshakes: Arc<Handshakes>,
}

impl Acceptor {
    /// Reads the files.
    ///
    /// # Errors
    /// Which file is missing or wrong.
    pub fn open(files: &ServerFiles) -> Result<Self, TlsError> {
        Self::with_protocols(files, &PROTOCOLS)
    }

    /// The same for a listener that only speaks HTTP/1.1.
    pub(crate) fn open_http1(files: &ServerFiles) -> Result<Self, TlsError> {
        Self::with_protocols(files, &[b"http/1.1"])
    }

    fn with_protocols(files: &ServerFiles, protocols: &'static [&'static [u8]]) -> Result<Self, TlsError> {
        let current = Arc::new(RwLock::new(files.load(protocols)?));
        Ok(Self {
            files: files.clone(),
            protocols,
            current,
            rejected: Arc::new(watch::channel(None).0),
            handshakes: Arc::default(),
        })
    }

    /// When the chain in use expires, as time since the epoch.
    pub(crate) fn expiry(&self) -> Option<Duration> {
        self.current.read().chain.expiry()
    }

    /// Why clients may reject the chain in use.
    pub(crate) fn defect(&self) -> Option<String> {
        self.current.read().chain.verify().err().map(|defect| defect.to_string())
    }

    /// Identifies the certificates in use.
    pub(crate) fn fingerprint(&self) -> String {
        self.current.read().fingerprint.clone()
    }

    /// The last chain that [`follow`](Self::follow) has read, if it was rejected for a defect.
    pub(crate) fn rejections(&self) -> watch::Receiver<Option<RejectedChain>> {
        self.rejected.subscribe()
    }

    /// Begins TLS on a connection.
    pub fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> Accept<S> {
        let config = self.current.read().config.clone();
        TlsAcceptor::from(config).accept(stream)
    }

    /// Reads the files again whenever they change, for ever. While they don't fit together, as between the writing of a
    /// certificate and that of its key, the last good ones stay in use. Open connections go on with what they began with.
    /// A chain that clients would reject never replaces a working one.
    #[tracing::instrument(name = "tls_reload", skip_all, fields(file = %self.files.certificate.display()))]
    pub async fn follow(self) {
        let warn_of_defect = || {
            if let Some(defect) = self.defect() {
                tracing::warn!("clients may reject the certificate in use: {defect}");
            }
        };
        let reload = || {
            self.reload().map_err(|error| error.to_string())?;
            tracing::info!("reloaded the TLS files");
            warn_of_defect();
            Ok(())
        };
        let recheck = async {
            loop {
                warn_of_defect();
                tokio::time::sleep(RECHECK).await;
            }
        };

        let warning = "the new TLS files can't be used; keeping the previous ones";
        tokio::select! {
            () = Watched::new(self.files.paths()).follow(FileKind::Tls, warning, reload) => {}
            () = recheck => {}
        }
    }

    fn reload(&self) -> Result<(), TlsError> {
        let next = self.files.load(self.protocols)?;
        let mut current = self.current.write();
        let refused = |defect: Defect| TlsError::Refused(self.files.certificate.clone(), defect.to_string());
        let verdict = next.chain.may_replace(&current.chain);

        // Other names are no defect of the chain: a restart is the way to change them.
        let defect = verdict.as_ref().err().filter(|defect| **defect != Defect::OtherNames);
        self.rejected.send_replace(
            defect.map(|defect| RejectedChain { fingerprint: next.fingerprint.clone(), reason: defect.to_string() }),
        );

        verdict.map_err(refused)?;
        *current = next;
        Ok(())
    }
}

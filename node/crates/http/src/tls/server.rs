//! TLS for client connections: loads a certificate and its key, reloads them on change, and performs handshakes.

use ringway_os::file_watch::WatchedFiles;
use ringway_text::decode_lossy;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem};
use rustls::server::{ParsedCertificate, ServerSessionMemoryCache};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, Error, InconsistentKeys, RootCertStore, ServerConfig};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

pub use tokio_rustls::server::TlsStream;

/// ALPN protocols in order of preference. Without ALPN, the protocol is detected from the client's first bytes.
const ALPN_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];
/// Size of this node's cache of resumable TLS sessions, at about 1 KiB each.
const SESSION_CACHE_SIZE: usize = 1_024;
/// The first byte of a TLS connection (RFC 8446, 5.1: a record of the type `handshake`).
pub const HANDSHAKE_FIRST_BYTE: u8 = 22;

/// The files of a certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// PEM file with the node's certificate, followed by intermediates.
    pub cert: PathBuf,
    /// PEM file with an unencrypted PKCS#8, PKCS#1 or SEC1 key.
    pub key: PathBuf,
}

/// An error in a certificate or its key.
#[derive(Debug, thiserror::Error)]
pub enum KeyPairError {
    #[error("{0}: {1}")]
    Cert(PathBuf, PemFileError),
    #[error("{0}: {1}")]
    Key(PathBuf, PemFileError),
}

/// Why the file of a certificate or a key can't be used.
#[derive(Debug, thiserror::Error)]
pub enum PemFileError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Pem(#[from] pem::Error),
    #[error(transparent)]
    Tls(#[from] Error),
    #[error("holds no certificate (-----BEGIN CERTIFICATE-----)")]
    NoCertificate,
    #[error("holds no private key, or an encrypted one (PEM)")]
    NoKey,
    #[error("is not the key of the certificate in {cert}")]
    KeyMismatch { cert: PathBuf },
}

impl TlsFiles {
    /// Reads both files and checks that they can be used.
    pub fn check(&self) -> Result<(), KeyPairError> {
        let cert = std::fs::read(&self.cert).map_err(|error| self.cert_error(error))?;
        let key = std::fs::read(&self.key).map_err(|error| self.key_error(error))?;
        self.server_config(&cert, &key).map(drop)
    }

    /// Returns the time that has ended the certificate's validity, or that will begin it, as seen `ahead` of now.
    pub fn violated_date(&self, ahead: Duration) -> Option<SystemTime> {
        let cert =
            CertificateDer::from_pem_slice(decode_lossy(&std::fs::read(&self.cert).ok()?).as_bytes()).ok()?;
        // The dates are checked before the issuer, so no authority is needed.
        let (cert, roots) = (ParsedCertificate::try_from(&cert).ok()?, RootCertStore::empty());
        let time = UnixTime::since_unix_epoch(UNIX_EPOCH.elapsed().ok()? + ahead);
        let verified = verify_server_cert_signed_by_trust_anchor(&cert, &roots, &[], time, &[]);
        let Err(Error::InvalidCertificate(
            CertificateError::ExpiredContext { not_after: date, .. }
            | CertificateError::NotValidYetContext { not_before: date, .. },
        )) = verified
        else {
            return None;
        };
        Some(UNIX_EPOCH + Duration::from_secs(date.as_secs()))
    }

    pub(super) fn cert_error(&self, cause: impl Into<PemFileError>) -> KeyPairError {
        KeyPairError::Cert(self.cert.clone(), cause.into())
    }

    pub(super) fn key_error(&self, cause: impl Into<PemFileError>) -> KeyPairError {
        KeyPairError::Key(self.key.clone(), cause.into())
    }

    fn server_config(&self, cert: &[u8], key: &[u8]) -> Result<Arc<ServerConfig>, KeyPairError> {
        let chain: Result<Vec<_>, _> =
            CertificateDer::pem_slice_iter(decode_lossy(cert).as_bytes()).collect();
        let chain = chain.map_err(|error| self.cert_error(error))?;
        if chain.is_empty() {
            return Err(self.cert_error(PemFileError::NoCertificate));
        }

        let key = match PrivateKeyDer::from_pem_slice(decode_lossy(key).as_bytes()) {
            Ok(key) => key,
            Err(pem::Error::NoItemsFound) => return Err(self.key_error(PemFileError::NoKey)),
            Err(error) => return Err(self.key_error(error)),
        };

        let provider = super::provider();
        let pair = match CertifiedKey::from_der(chain, key, &provider) {
            Ok(pair) => pair,
            Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
                return Err(self.key_error(PemFileError::KeyMismatch { cert: self.cert.clone() }));
            }
            Err(error @ Error::InvalidCertificate(_)) => return Err(self.cert_error(error)),
            Err(error) => return Err(self.key_error(error)),
        };

        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13, &TLS12])
            .map_err(|error| self.cert_error(error))?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
        config.alpn_protocols = ALPN_PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        config.session_storage = ServerSessionMemoryCache::new(SESSION_CACHE_SIZE);

        // No early data: it can be replayed (RFC 8446, 8).
        config.max_early_data_size = 0;
        Ok(Arc::new(config))
    }
}

/// Accepts TLS connections with the current certificate and key.
#[derive(Clone, Debug)]
pub struct ServerTls(watch::Receiver<Arc<ServerConfig>>);

/// Updates a [`ServerTls`] when its files change.
#[derive(Debug)]
pub struct CertReloader {
    files: TlsFiles,
    /// The certificate's file, then the key's.
    watched: WatchedFiles,
    current: watch::Sender<Arc<ServerConfig>>,
}

impl ServerTls {
    pub fn open(files: TlsFiles) -> io::Result<(Self, CertReloader)> {
        let (watched, contents) = WatchedFiles::read(vec![files.cert.clone(), files.key.clone()])?;
        let config = files.server_config(&contents[0], &contents[1]).map_err(io::Error::other)?;
        let (current, receiver) = watch::channel(config);
        Ok((Self(receiver), CertReloader { files, watched, current }))
    }

    /// Performs the server handshake on a new connection.
    pub async fn accept<S>(&self, connection: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let config = self.0.borrow().clone();
        TlsAcceptor::from(config).accept(connection).await
    }
}

impl CertReloader {
    /// Installs each new valid certificate and key. Open connections keep the old ones.
    pub async fn run(mut self) -> anyhow::Result<()> {
        loop {
            let contents = self.watched.changed("tls").await;
            match self.files.server_config(&contents[0], &contents[1]) {
                Ok(config) => {
                    self.current.send_replace(config);
                    let files = ringway_text::join_list(self.watched.paths().map(|path| path.display()));
                    tracing::info!(files, "the TLS certificate was reloaded");
                }
                Err(error) => self.watched.reject(
                    "tls",
                    format!("the new certificate can't be used; keeping the previous one: {error}"),
                ),
            }
        }
    }
}

/// Returns whether a handshake has failed because the client has rejected this server.
pub fn is_rejection(error: &std::io::Error) -> bool {
    matches!(error.get_ref().and_then(|cause| cause.downcast_ref()), Some(Error::AlertReceived(_)))
}

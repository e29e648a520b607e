//! TLS to upstreams and token issuers: trusted CAs, client certificates and handshakes.

use super::pinned::PinnedVerifier;
use super::server::{KeyPairError, TlsFiles};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, UNIX_EPOCH};
use tokio::net::TcpStream;

pub use super::pinned::CaFileError;
pub use rustls::Error as TlsError;
pub use tokio_rustls::client::TlsStream;

const HTTP_2: &[u8] = b"h2";
const HTTP_1: &[u8] = b"http/1.1";

/// Trusted certificate authorities.
#[derive(Clone, derive_more::Debug)]
#[debug("Authorities")]
pub struct Authorities(TrustSource);

#[derive(Clone)]
enum TrustSource {
    Machine(Arc<RootCertStore>),
    File(Arc<PinnedVerifier>),
}

impl Authorities {
    /// Trusts only the certificates in a PEM file.
    pub fn read(path: &Path) -> Result<Self, CaFileError> {
        let certificates = read_pem(path).and_then(|pem| CertificateDer::pem_slice_iter(&pem).collect());
        let verifier = PinnedVerifier::new(certificates?)?;
        Ok(Self(TrustSource::File(Arc::new(verifier))))
    }

    /// Returns the system's CAs, or those in `SSL_CERT_FILE`. Loaded once, since there are about 150.
    pub fn system_roots() -> Self {
        static SYSTEM_ROOTS: LazyLock<Authorities> = LazyLock::new(|| {
            let mut roots = RootCertStore::empty();
            let found = rustls_native_certs::load_native_certs();
            roots.add_parsable_certificates(found.certs);
            Authorities(TrustSource::Machine(Arc::new(roots)))
        });
        SYSTEM_ROOTS.clone()
    }
}

/// A client certificate chain and its key.
pub struct ClientIdentity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl ClientIdentity {
    /// Reads both files, and checks that the key matches the certificate.
    pub fn read(files: &TlsFiles) -> Result<Self, KeyPairError> {
        files.check()?;

        let chain = read_pem(&files.cert).and_then(|pem| CertificateDer::pem_slice_iter(&pem).collect());
        let chain = chain.map_err(|error| files.cert_error(error))?;
        let key = read_pem(&files.key).and_then(|pem| PrivateKeyDer::from_pem_slice(&pem));
        let key = key.map_err(|error| files.key_error(error))?;
        Ok(Self { chain, key })
    }
}

/// Text between the sections of a PEM file may have any encoding.
fn read_pem(file: &Path) -> Result<Vec<u8>, pem::Error> {
    let bytes = std::fs::read(file).map_err(pem::Error::Io)?;
    Ok(ringway_text::decode_lossy(&bytes).into_owned().into_bytes())
}

/// Opens TLS connections that share one configuration and session cache.
#[derive(Clone, derive_more::Debug)]
#[debug("Connector")]
pub struct Connector {
    http_1: Arc<ClientConfig>,
    /// The configuration that also offers HTTP/2.
    with_http_2: Arc<ClientConfig>,
    has_ca_file: bool,
}

impl Connector {
    pub fn new(authorities: &Authorities, identity: Option<ClientIdentity>) -> Result<Self, TlsError> {
        let builder =
            ClientConfig::builder_with_provider(super::provider()).with_safe_default_protocol_versions()?;
        let builder = match authorities.0.clone() {
            TrustSource::Machine(roots) => builder.with_root_certificates(roots),
            TrustSource::File(verifier) => builder.dangerous().with_custom_certificate_verifier(verifier),
        };
        let mut config = match identity {
            None => builder.with_no_client_auth(),
            Some(ClientIdentity { chain, key }) => builder.with_client_auth_cert(chain, key)?,
        };
        let mut with_http_2 = config.clone();
        config.alpn_protocols = vec![HTTP_1.to_vec()];
        with_http_2.alpn_protocols = vec![HTTP_2.to_vec(), HTTP_1.to_vec()];
        let has_ca_file = matches!(authorities.0, TrustSource::File(_));
        Ok(Self { http_1: Arc::new(config), with_http_2: Arc::new(with_http_2), has_ca_file })
    }

    /// Appends a remedy to an error of [`Self::connect`] about an untrusted certificate.
    pub(crate) fn add_trust_remedy(&self, error: io::Error) -> io::Error {
        if !is_untrusted(&error) {
            return error;
        }
        let remedy = if self.has_ca_file {
            "add the authority's certificate to the CA file that is configured for this server"
        } else {
            "add the authority's certificate to the system's CAs or to a PEM file that SSL_CERT_FILE names, and start \
             ringway again"
        };
        io::Error::new(
            error.kind(),
            format!("{error}; the server's certificate authority is not trusted: {remedy}"),
        )
    }

    /// Performs the handshake, verifying the server as `host`, a name or an IP address.
    pub async fn connect(
        &self,
        host: &str,
        stream: TcpStream,
        offer_http_2: bool,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let config = if offer_http_2 { &self.with_http_2 } else { &self.http_1 };
        tokio_rustls::TlsConnector::from(config.clone()).connect(name, stream).await.map_err(with_date)
    }
}

/// Replaces an error in which rustls gives a certificate's dates in Unix seconds.
fn with_date(error: io::Error) -> io::Error {
    let (fault, time) = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(TlsError::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            ("expired on", not_after)
        }
        Some(TlsError::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. })) => {
            ("not valid before", not_before)
        }
        _ => return error,
    };
    let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(time.as_secs()));
    io::Error::new(error.kind(), format!("invalid peer certificate: certificate {fault} {date}"))
}

/// Returns whether a handshake has failed because no trusted authority has signed the server's certificate.
pub fn is_untrusted(error: &io::Error) -> bool {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(TlsError::InvalidCertificate(CertificateError::UnknownIssuer)) => true,
        Some(TlsError::InvalidCertificate(CertificateError::Other(cause))) => {
            matches!(cause.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity))
        }
        _ => false,
    }
}

/// Returns whether ALPN selected HTTP/2.
pub fn is_http_2(stream: &TlsStream<TcpStream>) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(HTTP_2)
}

#[test]
fn expired_certificate_has_a_date() {
    let not_after = rustls::pki_types::UnixTime::since_unix_epoch(Duration::from_secs(1_583_020_800));
    let expired = CertificateError::ExpiredContext { time: not_after, not_after };
    let text = with_date(io::Error::other(TlsError::InvalidCertificate(expired))).to_string();
    assert!(text.contains("expired on Sun, 01 Mar 2020"), "{text}");
}

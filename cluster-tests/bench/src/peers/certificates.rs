//! Generates a CA and the certificate that the benchmarked proxies present.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use cluster_tests::real::Authority;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore};

use crate::client::TlsOptions;

/// The name in the certificate, which both ends verify.
pub(super) const NAME: &str = "localhost";

/// The paths of the generated PEM files.
#[derive(Debug)]
pub(in super::super) struct Certificates {
    pub(super) authority: PathBuf,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
    /// The certificate and key in one file, for HAProxy.
    pub(super) both: PathBuf,
}

impl Certificates {
    /// Returns the entries of a route's `upstream_tls` table.
    pub(super) fn upstream_tls(&self) -> [(&'static str, &str); 4] {
        [
            ("ca", path_text(&self.authority)),
            ("cert", path_text(&self.certificate)),
            ("key", path_text(&self.key)),
            ("name", NAME),
        ]
    }

    /// Returns the `tls` line of a node config.
    pub(super) fn listener_config(&self) -> String {
        let [certificate, key] = [&self.certificate, &self.key].map(|path| path_text(path));
        format!("tls = {{ cert = {certificate:?}, key = {key:?} }}\n")
    }

    /// Returns TLS 1.3 client options that trust the CA.
    pub(super) fn trust(&self) -> anyhow::Result<TlsOptions> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(&self.authority)?)?;
        let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(TlsOptions { config: Arc::new(config), name: ServerName::try_from(NAME)? })
    }

    pub(in super::super) fn generate(dir: &Path) -> anyhow::Result<Certificates> {
        let authority = Authority::new();
        let (certificate, key) = authority.issue();

        let write = |name: &str, text: &str| {
            let path = dir.join(name);
            std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
            anyhow::Ok(path)
        };
        Ok(Certificates {
            authority: authority.file(),
            certificate: write("proxy.pem", &certificate)?,
            key: write("proxy.key", &key)?,
            both: write("proxy-and-key.pem", &(certificate + &key))?,
        })
    }
}

fn path_text(path: &Path) -> &str {
    path.to_str().expect("a path of our own")
}

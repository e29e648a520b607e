//! Generates the certificate that the benchmarked proxies present.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use cluster_tests::real::Authority;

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
    pub(in super::super) fn generate(authority: &Authority, dir: &Path) -> anyhow::Result<Certificates> {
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

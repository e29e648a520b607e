//! Keeps an issuer's latest keys on disk, for a node that restarts while the issuer is down.

use crate::key_set::KeySet;
use crate::timers::SAVED_KEYS_AGE_MAX;
use data_encoding::HEXLOWER;
use hyper::Uri;
use ring::digest::{SHA256, digest};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tokio::fs;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[derive(Clone, Debug)]
pub(crate) struct SavedKeys(PathBuf);

impl SavedKeys {
    pub(crate) fn new(state_dir: &Path, source: &Uri) -> Self {
        let name = HEXLOWER.encode(&digest(&SHA256, source.to_string().as_bytes()).as_ref()[..16]);
        Self(state_dir.join(format!("issuer-keys-{name}.json")))
    }

    /// Replaces the file atomically, since several nodes may share the directory.
    pub(crate) async fn store(&self, json: &[u8]) -> anyhow::Result<()> {
        let partial = self.0.with_extension(HEXLOWER.encode(&ringway_os::random::<8>()?));
        let writing = async {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(self.0.with_file_name("")).await?;
            let mut file =
                fs::File::options().write(true).create_new(true).mode(0o600).open(&partial).await?;
            file.write_all(json).await?;
            file.flush().await?;
            fs::rename(&partial, &self.0).await
        };
        let written: io::Result<()> = writing.await;
        if written.is_err() {
            let _ = fs::remove_file(&partial).await;
        }
        Ok(written?)
    }

    pub(crate) async fn load(&self) -> anyhow::Result<KeySet> {
        let mut file = fs::File::open(&self.0).await?;
        let metadata = file.metadata().await?;
        // Whoever writes this file can sign in as any caller, and the fallback `state_dir` has a predictable name.
        anyhow::ensure!(
            metadata.uid() == nix::unistd::geteuid().as_raw(),
            "the file belongs to another user"
        );
        anyhow::ensure!(
            metadata.modified()?.elapsed().is_ok_and(|age| age <= SAVED_KEYS_AGE_MAX),
            "the file is more than a day old, or is dated in the future"
        );
        let mut json = Vec::new();
        file.read_to_end(&mut json).await?;
        Ok(KeySet::parse(&json)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::tests::key_set;

    #[tokio::test]
    async fn saved_keys_belong_to_one_url_and_expire() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let [own, other] = ["https://id.test/a", "https://id.test/b"]
            .map(|url| SavedKeys::new(&dir.path().join("new"), &Uri::from_static(url)));
        own.store(key_set("1").as_bytes()).await?;
        assert!(own.load().await.is_ok() && other.load().await.is_err());
        std::fs::File::open(&own.0)?.set_modified(std::time::SystemTime::now() - 2 * SAVED_KEYS_AGE_MAX)?;
        assert!(own.load().await.is_err());
        std::fs::File::open(&own.0)?.set_modified(std::time::SystemTime::now() + SAVED_KEYS_AGE_MAX)?;
        assert!(own.load().await.is_err(), "the age is unknown after the clock was set back");
        Ok(())
    }
}

//! The secret of a [`SharedOAuthClient`](crate::login::SharedOAuthClient). While its file is empty or unreadable,
//! the previous secret stays in use.

use anyhow::Context;
use ringway_os::file_watch::watch_file;
use ringway_runtime::MutexExt;
use ringway_text::{DecodeError, decode_text};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

pub struct ClientSecret {
    file: PathBuf,
    last: Mutex<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("client_secret_file {file}: {cause}")]
pub struct ClientSecretError {
    file: PathBuf,
    cause: ContentError,
}

#[derive(Debug, thiserror::Error)]
enum ContentError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("the file is empty; a client without a secret needs no client_secret_file")]
    Empty,
}

impl ClientSecret {
    /// # Errors
    /// If the file can't be read or holds no secret.
    pub fn read(file: &Path) -> Result<Self, ClientSecretError> {
        let secret = std::fs::read(file).map_err(ContentError::from).and_then(|bytes| parse(&bytes));
        let secret = secret.map_err(|cause| ClientSecretError { file: file.to_owned(), cause })?;
        Ok(Self { file: file.to_owned(), last: Mutex::new(secret) })
    }

    pub fn into_text(self) -> String {
        std::mem::take(&mut self.last.locked())
    }

    /// Reads the file again, so that a new secret applies to the next login.
    pub(super) async fn current(&self) -> String {
        if let Ok(bytes) = tokio::fs::read(&self.file).await {
            let _ = self.update(&bytes); // `watch` reports the error once
        }
        self.last.locked().clone()
    }

    /// Reloads the file whenever it changes. Never returns.
    pub async fn watch(&self) {
        let apply = |content: std::io::Result<Vec<u8>>| self.update(&content?);
        watch_file("client_secret_file", &self.file, |content| {
            apply(content).context("keeping the previous client secret")
        })
        .await;
    }

    fn update(&self, bytes: &[u8]) -> Result<(), ContentError> {
        *self.last.locked() = parse(bytes)?;
        Ok(())
    }
}

/// Omits the secret.
impl fmt::Debug for ClientSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

fn parse(bytes: &[u8]) -> Result<String, ContentError> {
    match decode_text(bytes)?.trim() {
        "" => Err(ContentError::Empty),
        secret => Ok(secret.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keeps_the_last_usable_secret() {
        let file = std::env::temp_dir().join(format!("ringway-client-secret-{}", std::process::id()));
        let write = |bytes: &[u8]| std::fs::write(&file, bytes).expect("a temporary file");
        write(b"old");
        let secret = ClientSecret::read(&file).expect("a secret");
        write(b"\xef\xbb\xbfnew\r\n");
        assert_eq!(secret.current().await, "new");
        for unusable in [&b""[..], b" \n", b"\xef\xbb\xbf\r\n", b"\xe4x"] {
            write(unusable);
            assert_eq!(secret.current().await, "new");
            assert!(ClientSecret::read(&file).is_err());
        }
        std::fs::remove_file(&file).expect("it exists");
        assert_eq!(secret.current().await, "new");
    }
}

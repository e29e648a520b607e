//! A bucket in S3, in Azure Blob or in a folder.

use super::crypto::Sha256Provider;
use super::http::Transport;
use super::{Bucket, Visitor};
use crate::error::{BackupError, Result};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectStore, PutMode, RetryConfig};
use ringway_config::{BackupSettings, BackupTarget};
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// A mistake in the options that the library does not report itself.
#[derive(Debug, thiserror::Error)]
enum InvalidOption {
    #[error("the endpoint must be a URL that begins with https:// or http://")]
    Endpoint,
    #[error("the region, account, key id or token contains a space or a line break")]
    Characters,
    #[error("a folder has no options")]
    SetForFolder,
}

pub(crate) struct RemoteBucket {
    store: Box<dyn ObjectStore>,
    target: BackupTarget,
}

impl RemoteBucket {
    /// Validates the options, without any request.
    pub(crate) fn new(settings: &BackupSettings) -> Result<Self> {
        let store = build(settings).map_err(|error| BackupError::Options(error.to_string()))?;
        Ok(Self { store, target: settings.target.clone() })
    }

    async fn root(&self) -> Result<Path> {
        match &self.target {
            BackupTarget::S3 { prefix, .. } | BackupTarget::Azure { prefix, .. } => {
                Ok(prefix.as_str().into())
            }
            // A missing folder is not created, because its volume may just not be mounted.
            BackupTarget::Folder(folder) => match tokio::fs::canonicalize(folder).await {
                Ok(folder) => Path::from_absolute_path(folder).map_err(|error| convert(error.into())),
                Err(error) if error.kind() == ErrorKind::NotFound => Err(BackupError::NoBucket),
                Err(error) => Err(BackupError::Store(error.to_string())),
            },
        }
    }

    async fn write(&self, name: &str, data: Bytes, mode: PutMode) -> Result<()> {
        let path = join(&self.root().await?, name);
        self.store.put_opts(&path, data.into(), mode.into()).await.map(drop).map_err(convert)
    }
}

#[async_trait]
impl Bucket for RemoteBucket {
    async fn create(&self, name: &str, data: Bytes) -> Result<()> {
        self.write(name, data, PutMode::Create).await
    }

    async fn put(&self, name: &str, data: Bytes) -> Result<()> {
        self.write(name, data, PutMode::Overwrite).await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
        match self.store.get_opts(&join(&self.root().await?, name), options).await {
            Err(Error::NotFound { .. }) => Err(BackupError::Missing(name.to_owned())),
            found => found.map_err(convert)?.bytes().await.map_err(convert),
        }
    }

    async fn list(&self, folder: &str, visit: Visitor<'_>) -> Result<()> {
        let folder = join(&self.root().await?, folder);
        let prefix = format!("{folder}/");
        let mut objects = self.store.list(Some(&folder));
        while let Some(object) = objects.next().await.transpose().map_err(convert)? {
            if let Some(name) = object.location.as_ref().strip_prefix(&prefix) {
                visit(name, object.last_modified.timestamp().try_into().unwrap_or(0));
            }
        }
        Ok(())
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        let root = self.root().await?;
        let paths = stream::iter(names).map(move |name| Ok(join(&root, &name)));
        let mut outcomes = self.store.delete_stream(paths.boxed());
        while let Some(outcome) = outcomes.next().await {
            if !matches!(outcome, Err(Error::NotFound { .. })) {
                outcome.map_err(convert)?;
            }
        }
        Ok(())
    }
}

fn build(settings: &BackupSettings) -> std::result::Result<Box<dyn ObjectStore>, Box<dyn std::error::Error>> {
    // Retry only briefly: the uploader has its own retries, and operators want a quick error.
    let retry =
        RetryConfig { max_retries: 3, retry_timeout: Duration::from_secs(5), ..RetryConfig::default() };
    match &settings.target {
        BackupTarget::S3 { bucket, .. } => {
            use AmazonS3ConfigKey::{AccessKeyId, Endpoint, Region, S3Endpoint, Token};
            let mut builder = AmazonS3Builder::from_env();
            for (key, value) in &settings.options {
                builder = builder.with_config(key.parse()?, value);
            }
            let get = |key| builder.get_config_value(&key);
            check_syntax(get(S3Endpoint).or(get(Endpoint)), [AccessKeyId, Region, Token].map(get))?;

            let builder =
                builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(Transport::default());
            Ok(Box::new(builder.with_crypto_provider(Arc::new(Sha256Provider)).build()?))
        }
        BackupTarget::Azure { container, .. } => {
            use AzureConfigKey::{AccountName, Endpoint, Token};
            let mut builder = MicrosoftAzureBuilder::from_env();
            for (key, value) in &settings.options {
                builder = builder.with_config(key.parse()?, value);
            }
            let get = |key| builder.get_config_value(&key);
            check_syntax(get(Endpoint), [AccountName, Token].map(get))?;

            let builder = builder
                .with_container_name(container)
                .with_retry(retry)
                .with_http_connector(Transport::default());
            Ok(Box::new(builder.with_crypto_provider(Arc::new(Sha256Provider)).build()?))
        }
        BackupTarget::Folder(_) if !settings.options.is_empty() => Err(InvalidOption::SetForFolder.into()),
        BackupTarget::Folder(_) => Ok(Box::new(LocalFileSystem::new().with_fsync(true))),
    }
}

/// Rejects values that can't be part of a request. The library would panic when it signs one.
fn check_syntax<const N: usize>(
    endpoint: Option<String>,
    words: [Option<String>; N],
) -> std::result::Result<(), InvalidOption> {
    let is_http = |uri: hyper::Uri| matches!(uri.scheme_str(), Some("http" | "https"));
    if endpoint.is_some_and(|url| !url.parse().is_ok_and(is_http)) {
        return Err(InvalidOption::Endpoint);
    }
    if !words.iter().flatten().all(|word| word.bytes().all(|byte| byte.is_ascii_graphic())) {
        return Err(InvalidOption::Characters);
    }
    Ok(())
}

fn join(root: &Path, name: &str) -> Path {
    root.parts().chain(name.split('/').map(Into::into)).collect()
}

/// Classifies a library error by its text, because the library has no error variants for failed lists. The result omits
/// the URL and most of the response, which may contain credentials.
fn convert(error: Error) -> BackupError {
    if matches!(error, Error::AlreadyExists { .. } | Error::Precondition { .. }) {
        return BackupError::Conflict;
    }
    let text = error.to_string();
    let between = |start, end| Some(text.split_once(start)?.1.split_once(end)?.0);
    let Some(status) = between("status code: ", ":") else {
        return BackupError::Store(text.split_once(" - ").map_or(&*text, |(_, cause)| cause).to_owned());
    };

    let code = between("<Code>", "<");
    let reason = code.map_or_else(|| status.to_owned(), |code| format!("{status} ({code})"));
    match code {
        Some("NoSuchBucket" | "ContainerNotFound") => BackupError::NoBucket,
        _ if status.starts_with("401") || status.starts_with("403") => BackupError::Denied(reason),
        _ => BackupError::Store(reason),
    }
}

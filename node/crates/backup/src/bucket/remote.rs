//! A bucket in S3, in Google Cloud Storage, in Azure Blob or in a folder.

use super::options::{Environment, Stores};
use super::refusal::{ReadOf, Refusal, redact};
use super::{Bucket, Visitor};
use crate::error::{BackupError, Result};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::client::HttpError;
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectStore, ObjectStoreExt, PutMode};
use ringway_config::{BackupSettings, BackupTarget};
use std::error::Error as _;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) struct RemoteBucket {
    stores: Stores,
    /// Set once the store has taken a write without the checksum that it had refused.
    refuses_checksum: AtomicBool,
    target: BackupTarget,
}

impl RemoteBucket {
    /// Validates the options, without any request.
    pub(crate) fn new(settings: &BackupSettings, environment: &Environment) -> Result<Self> {
        let stores = Stores::new(settings, environment)?;
        Ok(Self { stores, refuses_checksum: AtomicBool::new(false), target: settings.target.clone() })
    }

    fn store(&self) -> &dyn ObjectStore {
        match &self.stores.without_checksum {
            Some(store) if self.refuses_checksum.load(Ordering::Relaxed) => store,
            Some(_) | None => &self.stores.preferred,
        }
    }

    async fn root(&self) -> Result<Path> {
        match &self.target {
            BackupTarget::S3 { prefix, .. }
            | BackupTarget::Google { prefix, .. }
            | BackupTarget::Azure { prefix, .. } => Ok(prefix.as_str().into()),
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
        let written = write_to(self.store(), &path, data.clone(), mode.clone()).await;
        let (Err(BackupError::Unsupported(_)), Some(store)) = (&written, &self.stores.without_checksum)
        else {
            return written;
        };

        // Servers name a refused header in many ways, or not at all, so only a second attempt tells.
        let written = write_to(store, &path, data, mode).await;
        if matches!(written, Ok(()) | Err(BackupError::Conflict)) {
            self.refuses_checksum.store(true, Ordering::Relaxed);
        }
        written
    }

    /// Returns whether a read has failed because the object ends before `offset`. A folder and Azurite send no 416, and
    /// the library has no public error for that case.
    async fn is_truncated(&self, error: &Error, path: &Path, offset: Option<u64>) -> bool {
        let (None, Some(offset)) = (find_cause::<HttpError>(error), offset) else { return false };
        self.store().head(path).await.is_ok_and(|object| object.size <= offset)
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
        let path = join(&self.root().await?, name);
        let offset = range.as_ref().map(|range| range.start);
        let mut options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
        options.extensions.insert(ReadOf(name.to_owned()));

        match self.store().get_opts(&path, options).await {
            Ok(object) => object.bytes().await.map_err(convert),
            Err(Error::NotFound { .. }) => Err(BackupError::Missing(name.to_owned())),
            Err(error) if self.is_truncated(&error, &path, offset).await => {
                Err(BackupError::Damaged(name.to_owned()))
            }
            Err(error) => Err(convert(error)),
        }
    }

    async fn list(&self, folder: &str, visit: Visitor<'_>) -> Result<()> {
        let folder = join(&self.root().await?, folder);
        let prefix = format!("{folder}/");
        let mut objects = self.store().list(Some(&folder));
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
        let mut outcomes = self.store().delete_stream(paths.boxed());
        while let Some(outcome) = outcomes.next().await {
            match outcome {
                Ok(_) | Err(Error::NotFound { .. }) => {}
                Err(error) if find_cause(&error).is_some_and(Refusal::is_already_deleted) => {}
                Err(error) => return Err(convert(error)),
            }
        }
        Ok(())
    }
}

async fn write_to(store: &dyn ObjectStore, path: &Path, data: Bytes, mode: PutMode) -> Result<()> {
    store.put_opts(path, data.into(), mode.into()).await.map(drop).map_err(convert)
}

fn join(root: &Path, name: &str) -> Path {
    root.parts().chain(name.split('/').map(Into::into)).collect()
}

/// Classifies a library error by its causes. The result omits the request's URL, which may contain credentials.
fn convert(error: Error) -> BackupError {
    if let Some(refusal) = find_cause::<Refusal>(&error) {
        return refusal.to_error();
    }
    if let Some(cause) = find_cause::<HttpError>(&error).and_then(HttpError::source) {
        return BackupError::Store(cause.to_string());
    }

    let text = redact(&error.to_string(), &[]);
    let lacks_links = find_cause::<io::Error>(&error).is_some_and(|io| io.kind() == ErrorKind::Unsupported);
    if matches!(error, Error::AlreadyExists { .. }) {
        BackupError::Conflict
    } else if lacks_links || matches!(error, Error::NotImplemented { .. }) {
        BackupError::Unsupported(text)
    } else {
        BackupError::Store(text)
    }
}

fn find_cause<Cause: std::error::Error + 'static>(error: &Error) -> Option<&Cause> {
    std::iter::successors(error.source(), |&cause| cause.source()).find_map(|cause| cause.downcast_ref())
}

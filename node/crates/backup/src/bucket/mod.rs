//! The operations that a repository needs of its store. Only this folder uses the `object_store` crate.
//!
//! | module | job |
//! |---|---|
//! | [`remote`] | performs the operations with the library |
//! | [`options`] | configures the library for each kind of store |
//! | [`http`], [`pool`], [`retry`] | send the library's requests |
//! | [`refusal`] | reads a store's error response |

mod http;
mod options;
mod pool;
mod refusal;
mod remote;
mod retry;
#[cfg(test)]
mod tests;

pub(crate) use options::Environment;
pub(crate) use remote::RemoteBucket;

use crate::error::Result;
use async_trait::async_trait;
use bytes::Bytes;
use std::ops::Range;

/// Receives an object's name below the listed folder, and the Unix time of its creation by the store's clock.
pub(crate) type Visitor<'a> = &'a mut (dyn FnMut(&str, u64) + Send);

#[async_trait]
pub(crate) trait Bucket: Send + Sync {
    /// Creates an object, or fails with [`Conflict`](crate::BackupError::Conflict) if it exists. Requests are
    /// retried, so the existing object may be the result of this call.
    async fn create(&self, name: &str, data: Bytes) -> Result<()>;

    async fn put(&self, name: &str, data: Bytes) -> Result<()>;

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes>;

    /// Visits at least those objects that exist throughout the call, at any depth.
    async fn list(&self, folder: &str, visit: Visitor<'_>) -> Result<()>;

    /// Deletes those of the objects that exist.
    async fn delete(&self, names: Vec<String>) -> Result<()>;
}

//! Runs [`RemoteBucket`] against a [server](mock) that imitates the documented behaviour of each store.

mod google;
mod mock;
mod refusals;
mod transport;

use super::{Bucket, Environment, RemoteBucket};
use crate::error::{BackupError, Result};
use bytes::Bytes;
use proto::id::ClusterSecret;
use ringway_config::Flags;
use std::path::Path;

const DATA: Bytes = Bytes::from_static(b"0123456789");

/// Opens the bucket of a `[backup]` table with these further lines, and without any variables.
fn open(url: &str, lines: &str) -> Result<RemoteBucket> {
    open_in(&Environment::default(), url, lines)
}

fn open_in(environment: &Environment, url: &str, lines: &str) -> Result<RemoteBucket> {
    let key = ClusterSecret::from_entropy([1; 32]).to_text();
    let text = format!("[backup]\nurl = {url:?}\nkey = {key:?}\n{lines}");
    let config = ringway_config::load(Some((Path::new("node.toml"), &text)), Flags::default());
    RemoteBucket::new(&config.expect("a valid table").backup.expect("a backup"), environment)
}

async fn list(bucket: &RemoteBucket) -> Result<Vec<String>> {
    let mut names = Vec::new();
    bucket.list("folder", &mut |name, _| names.push(name.to_owned())).await?;
    names.sort();
    Ok(names)
}

/// Checks each operation of [`Bucket`], in an empty bucket.
async fn check_operations(bucket: &RemoteBucket) {
    bucket.create("folder/a", DATA).await.expect("a new name");
    assert!(matches!(bucket.create("folder/a", Bytes::new()).await, Err(BackupError::Conflict)));
    bucket.put("folder/b", Bytes::new()).await.expect("a new name");
    bucket.put("folder/b", DATA).await.expect("an overwrite");
    assert_eq!(list(bucket).await.expect("a list"), ["a", "b"]);

    assert_eq!(bucket.get("folder/a", None).await.expect("the object"), DATA);
    assert_eq!(bucket.get("folder/b", Some(2..5)).await.expect("a range"), "234");
    let past_end = bucket.get("folder/a", Some(10..20)).await;
    assert!(matches!(&past_end, Err(BackupError::Damaged(name)) if name == "folder/a"), "{past_end:?}");

    bucket.delete(vec!["folder/absent".to_owned(), "folder/a".to_owned()]).await.expect("a deletion");
    let deleted = bucket.get("folder/a", None).await;
    assert!(matches!(&deleted, Err(BackupError::Missing(name)) if name == "folder/a"), "{deleted:?}");
    assert_eq!(list(bucket).await.expect("a list"), ["b"]);
}

#[tokio::test]
async fn folder_serves_each_operation() {
    let folder = tempfile::tempdir().expect("a folder");
    check_operations(&open(&folder.path().to_string_lossy(), "").expect("valid")).await;
}

#[tokio::test]
async fn s3_serves_each_operation() {
    check_operations(&mock::Store::start(|_| None).await.s3("")).await;
}

#[test]
fn variables_apply_unless_an_option_overrides_them() {
    for (url, variable, options) in [
        ("s3://bucket", "AWS_ENDPOINT", "endpoint = 'http://127.0.0.1:1'"),
        ("gs://bucket", "GOOGLE_BASE_URL", "base_url = 'http://127.0.0.1:1', bearer_token = 'a'"),
        ("az://bucket", "AZURE_ENDPOINT", "endpoint = 'http://127.0.0.1:1', account_name = 'a'"),
    ] {
        let environment = Environment(vec![(variable.to_owned(), "no-url".to_owned())]);
        let error = open_in(&environment, url, "").err().expect(variable);
        assert!(matches!(&error, BackupError::Options(text) if text.contains("must be a URL")), "{error}");

        open_in(&environment, url, &format!("options = {{ {options} }}")).expect(variable);
    }
}

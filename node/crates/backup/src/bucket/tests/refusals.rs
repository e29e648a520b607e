//! The errors and demands of S3, R2, B2 and Azure.

use super::mock::{Fault, KEY_ID, Store, TOKEN, header, refuse, response};
use super::{BackupError, Bucket, DATA, check_operations, list, open};
use hyper::Method;
use ring::digest::{SHA256, digest};
use std::sync::Arc;

const CHECKSUM: &str = "x-amz-checksum-sha256";

async fn start_refusing(status: u16, code: &'static str) -> Arc<Store> {
    Store::start(move |_| Some(refuse(status, code, "Because."))).await
}

#[tokio::test]
async fn lasting_errors_take_one_request() {
    for (status, code, expected) in [
        (404, "NoSuchBucket", "does not exist"),
        (403, "SignatureDoesNotMatch", "credentials: 403 Forbidden (SignatureDoesNotMatch) Because."),
        (400, "ExpiredToken", "rejects the credentials"),
        (400, "InvalidRequest", "fails: 400 Bad Request (InvalidRequest) Because."),
        (301, "PermanentRedirect", "(PermanentRedirect) Because."),
    ] {
        let store = start_refusing(status, code).await;
        let bucket = store.s3("");
        let errors = [
            bucket.get("a", None).await.err(),
            bucket.create("a", DATA).await.err(),
            bucket.delete(vec!["a".to_owned()]).await.err(),
            list(&bucket).await.err(),
        ];
        for error in errors.map(|error| error.expect(code).to_string()) {
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(store.requests(), 4);
    }
}

#[tokio::test]
async fn archived_object_is_named() {
    let buckets = [
        start_refusing(403, "InvalidObjectState").await.s3(""),
        start_refusing(409, "BlobArchived").await.azure(),
        start_refusing(409, "BlobBeingRehydrated").await.azure(),
    ];
    for bucket in buckets {
        let read = bucket.get("folder/a", None).await;
        assert!(matches!(&read, Err(BackupError::Archived(name)) if name == "folder/a"), "{read:?}");
    }
}

#[tokio::test]
async fn azure_409_is_a_conflict_only_for_create() {
    let bucket = start_refusing(409, "BlobAlreadyExists").await.azure();
    assert!(matches!(bucket.create("a", DATA).await, Err(BackupError::Conflict)));
    let bucket = start_refusing(409, "BlobImmutableDueToPolicy").await.azure();
    assert!(matches!(bucket.put("a", DATA).await, Err(BackupError::Store(_))));
}

#[tokio::test]
async fn object_lock_gets_its_checksum() {
    let store = Store::start(|request| {
        let checksum = data_encoding::BASE64.encode(digest(&SHA256, request.body()).as_ref());
        let is_refused = request.method() == Method::PUT && header(request, CHECKSUM) != Some(&checksum);
        is_refused.then(|| refuse(400, "InvalidRequest", "Object Lock needs Content-MD5 or a checksum."))
    });
    let store = store.await;
    check_operations(&store.s3("")).await;

    let written = store.s3("checksum_algorithm = 'none'").put("a", DATA).await;
    assert!(matches!(&written, Err(BackupError::Unsupported(text)) if text.contains("Object Lock")));
}

#[tokio::test]
async fn refused_default_checksum_is_dropped() {
    for (status, code) in [(400, "InvalidArgument"), (501, "NotImplemented")] {
        let refusal = move || refuse(status, code, &format!("Unsupported header {CHECKSUM}"));
        let store = Store::start(move |request| header(request, CHECKSUM).map(|_| refusal())).await;
        let bucket = store.s3("");
        bucket.create("a", DATA).await.expect("a second attempt");
        bucket.create("b", DATA).await.expect("a first attempt");
        assert_eq!(store.requests(), 3);

        let demanded = store.s3("checksum_algorithm = 'sha256'").put("a", DATA).await;
        assert!(matches!(demanded, Err(BackupError::Unsupported(_))));
    }
}

#[tokio::test]
async fn b2_is_unsupported() {
    let refusal = || refuse(501, "NotImplemented", "A header is not implemented");
    let store = Store::start(move |request| header(request, "if-none-match").map(|_| refusal())).await;
    let error = store.s3("").create("a", DATA).await.expect_err("no conditional writes");
    let expected = "501 Not Implemented (NotImplemented) A header is not implemented";
    assert!(matches!(&error, BackupError::Unsupported(text) if text == expected), "{error}");
}

#[tokio::test]
async fn refused_deletion_in_a_batch_is_denied() {
    let result =
        "<DeleteResult><Error><Code>AccessDenied</Code><Message>Locked.</Message></Error></DeleteResult>";
    let store = Store::start(move |_| Some(Fault::Respond(response(200, result)))).await;
    let deleted = store.s3("").delete(vec!["a".to_owned()]).await;
    assert!(matches!(&deleted, Err(BackupError::Denied(text)) if text.ends_with("Locked.")), "{deleted:?}");
}

#[tokio::test]
async fn failing_metadata_server_is_no_missing_object() {
    let store = start_refusing(404, "").await;
    let url = format!("http://{}", store.address);
    let bucket =
        open("s3://bucket", &format!("options = {{ endpoint = '{url}', metadata_endpoint = '{url}' }}"));
    let error = bucket.expect("valid").get("a", None).await.expect_err("no credentials");
    assert!(matches!(&error, BackupError::Store(text) if text.contains("from 127.0.0.1")), "{error}");
}

#[tokio::test]
async fn errors_quote_no_secret() {
    let store = Store::start(|request| {
        let authorization = header(request, "authorization").unwrap_or(TOKEN);
        let message =
            format!("Key &apos;x&apos; of https://store/a fails: {authorization} {TOKEN}\nTime: now");
        let body =
            format!("<Error><Message>{message}</Message><AWSAccessKeyId>{KEY_ID}</AWSAccessKeyId></Error>");
        Some(Fault::Respond(response(403, body)))
    });
    let store = store.await;
    for bucket in [store.s3(""), store.azure()] {
        let error = bucket.get("a", None).await.expect_err("a refusal").to_string();
        assert!(error.contains("Key 'x' of [hidden] fails"), "{error}");
        assert!(!["SECRET", "Signature=", "://", "Time"].iter().any(|part| error.contains(part)), "{error}");
    }
}

//! Connections and retries.

use super::mock::{Fault, Store, open_s3, refuse, response};
use super::{BackupError, Bucket, DATA, RemoteBucket, check_operations, list};
use futures_util::future::join_all;
use hyper::Method;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const CONCURRENCY: usize = 100;

/// Starts a store that applies `fault` to the requests with certain numbers, counted from 0.
async fn start_numbered(fault: impl Fn(usize) -> Option<Fault> + Send + Sync + 'static) -> Arc<Store> {
    let count = AtomicUsize::new(0);
    Store::start(move |_| fault(count.fetch_add(1, Ordering::Relaxed))).await
}

/// Creates and reads `rounds` objects in each of [`CONCURRENCY`] tasks.
async fn write_and_read(bucket: &RemoteBucket, folder: &str, rounds: usize) {
    let tasks = (0..CONCURRENCY).map(async |task| {
        for round in 0..rounds {
            let name = format!("{folder}/{task}-{round}");
            bucket.create(&name, DATA).await.expect("a write");
            assert_eq!(bucket.get(&name, None).await.expect("a read"), DATA);
        }
    });
    join_all(tasks).await;
}

#[tokio::test]
async fn sequential_requests_share_one_connection() {
    let store = Store::start(|_| None).await;
    check_operations(&store.s3("")).await;
    assert_eq!(store.connections(), 1);
}

#[tokio::test]
async fn each_runtime_reuses_its_own_connections() {
    let store = Store::start(|_| None).await;
    let bucket = Arc::new(store.s3(""));
    let threads = ["a", "b"].map(|folder| {
        let bucket = bucket.clone();
        tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("a runtime");
            runtime.block_on(write_and_read(&bucket, folder, 2));
            runtime
        })
    });
    let runtimes = join_all(threads).await;
    assert!(store.connections() <= 2 * CONCURRENCY, "{}", store.connections());

    // The other runtimes have open connections, but don't drive them any more.
    let read = tokio::time::timeout(Duration::from_secs(9), bucket.get("a/0-0", None)).await;
    for runtime in runtimes {
        runtime.expect("no panic").shutdown_background();
    }
    read.expect("no wait for another runtime").expect("a read");
}

#[tokio::test]
async fn stale_connections_fail_no_request() {
    // Each connection serves one request, and closes when the next one arrives.
    let store = start_numbered(|number| (number % 2 == 1).then_some(Fault::Close)).await;
    check_operations(&store.s3("")).await;
}

#[tokio::test]
async fn lost_response_to_create_gives_conflict() {
    let store = start_numbered(|number| (number == 0).then_some(Fault::LoseResponse)).await;
    let bucket = store.s3("");
    assert!(matches!(bucket.create("a", DATA).await, Err(BackupError::Conflict)));
    assert_eq!(bucket.get("a", None).await.expect("the object"), DATA);
}

#[tokio::test]
async fn throttled_requests_all_succeed() {
    let is_throttled = |number: usize| blake3::hash(&number.to_le_bytes()).as_bytes()[0] < 52; // 20 % of 256
    let store = start_numbered(move |number| is_throttled(number).then(|| refuse(503, "SlowDown", ""))).await;
    write_and_read(&store.s3(""), "folder", 5).await;
    assert!(store.requests() > 1_100 && store.connections() <= CONCURRENCY);
}

#[tokio::test]
async fn retries_each_transient_error() {
    let errors = [
        (500, "InternalError"),
        (503, "ServerBusy"),
        (502, ""),
        (429, "TooManyRequests"), // R2, for a second write to one name within a second
        (409, "ConditionalRequestConflict"),
        (400, "RequestTimeout"),
    ];
    let cases = errors.map(async |(status, code)| {
        let store = start_numbered(move |number| (number < 5).then(|| refuse(status, code, ""))).await;
        store.s3("").create("a", DATA).await.expect(code);
    });
    join_all(cases).await;
}

#[tokio::test]
async fn retries_a_throttled_deletion_in_a_batch() {
    let batches = AtomicUsize::new(0);
    let store = Store::start(move |request| {
        let is_first = request.method() == Method::POST && batches.fetch_add(1, Ordering::Relaxed) == 0;
        let result = "<DeleteResult><Error><Key>a</Key><Code>SlowDown</Code></Error></DeleteResult>";
        is_first.then(|| Fault::Respond(response(200, result)))
    });
    check_operations(&store.await.s3("")).await;
}

#[tokio::test]
async fn refused_connection_fails_soon() {
    // The socket keeps its port, but does not listen.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = socket.local_addr().expect("an address");

    let start = Instant::now();
    let error = list(&open_s3(&format!("http://{address}"), "")).await.expect_err("no server");
    assert!(matches!(&error, BackupError::Store(text) if text.starts_with(&address.to_string())), "{error}");
    assert!(start.elapsed() < Duration::from_secs(15));
}

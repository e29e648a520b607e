//! Tests that memory stays bounded with large bodies, and that a stalled client delays no other.

use cluster_tests::real::mcp::{call, result_text};
use cluster_tests::real::{Cluster, Cost, Session, http, run_ringway};
use serde_json::json;

use super::frozen_owner::other_than;
use super::prepare::{HttpSetup, StdioSetup, counting_children, counting_cluster};

const MIB: usize = 1024 * 1024;

/// Allowed memory growth while a large body passes. Buffers take 256 KiB each way per hop and under 1 MiB per
/// connection; the rest is allocator overhead. Measured growth is 14 to 22 MiB for both 16 and 76 MiB responses.
const GROWTH_MAX: u64 = 32 * MIB as u64;
/// A node keeps the last 24 MiB of a response for a client that resumes (docs/internals/requests.md#kept-calls). Their
/// measured cost is up to half as much again, since a chunk keeps its whole read buffer alive.
const KEPT_MAX: u64 = 36 * MIB as u64;

#[tokio::test]
#[ignore = "sends 128 MiB through unoptimized nodes"]
async fn response_of_64_mib_uses_bounded_memory() {
    const LEN: usize = 64 * MIB;
    let _cpu = Cost::Core.reserve().await;
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let owner = cluster.owner("a", &session.id).await.unwrap();
    for entry in [owner.clone(), other_than(&cluster, &owner)] {
        let before = reset_peaks(&cluster);
        let response =
            session.post(&cluster.url(&entry), &call(2, "long", json!({"len": LEN}))).await.unwrap();
        assert_eq!(response.status, 200);
        let start = response.body.windows(2).position(|pair| pair == b"xx").unwrap();
        let (text, rest) = response.body[start..].split_at(LEN);
        assert!(text == vec![b'x'; LEN] && rest.starts_with(b"\""), "the text has changed");
        assert_bounded(&cluster, &before, GROWTH_MAX + KEPT_MAX);
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn request_of_4_mib_uses_bounded_memory() {
    let _cpu = Cost::Core.reserve().await;
    for stdio in [false, true] {
        let (cluster, _upstreams) = if stdio {
            (counting_children(2).await.cluster, Vec::new())
        } else {
            let HttpSetup { cluster, upstreams } = counting_cluster(2, 1).await;
            (cluster, upstreams)
        };
        let session = Session::open(&cluster.url("a")).await.unwrap();
        // Only root can reset the peak of a node with stdio servers. These nodes are new, so their peak is their size.
        let before: Vec<_> =
            cluster.names().iter().map(|name| cluster.node(name).process.peak_memory().unwrap()).collect();
        let wrap = |text: &str| call(3, "json_schema_2020_12_tool", json!({"name": text, "email": "e"}));
        // Exactly the body size limit.
        let text = "y".repeat(4 * MIB - wrap("").to_string().len());
        for url in cluster.urls() {
            let reply = session.post(&url, &wrap(&text)).await.unwrap().reply().unwrap();
            assert!(
                result_text(&reply).is_some_and(|output| output.contains(&text)),
                "the echoed body differs"
            );
        }
        // Also allow for the body buffered at the entry node and at the owner, and for the child's response line: 4 MiB
        // each, or 8 in a buffer that doubles.
        assert_bounded(&cluster, &before, GROWTH_MAX + 24 * MIB as u64);
        for url in cluster.urls() {
            assert_eq!(session.post(&url, &wrap(&format!("{text}y"))).await.unwrap().status, 413);
        }
    }
}

#[tokio::test]
#[ignore = "sends 128 MiB through unoptimized nodes"]
async fn stalled_reader_blocks_no_other_call() {
    let _cpu = Cost::Core.reserve().await;
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let before = reset_peaks(&cluster);
    assert_stalled_reader_blocks_no_call(&cluster, 64 * MIB).await;
    // Both responses pass the session's owner.
    assert_bounded(&cluster, &before, GROWTH_MAX + 2 * KEPT_MAX);
}

#[tokio::test]
async fn stalled_reader_of_stdio_blocks_no_other_call() {
    let _cpu = Cost::Core.reserve().await;
    let StdioSetup { cluster, .. } = counting_children(2).await;
    // More than the buffers of three connections hold.
    assert_stalled_reader_blocks_no_call(&cluster, 12 * MIB).await;
}

/// Leaves a large response unread at every node, then checks that the same session and another one still work.
async fn assert_stalled_reader_blocks_no_call(cluster: &Cluster, len: usize) {
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let other = Session::open(&cluster.url("b")).await.unwrap();
    let mut unread = Vec::new();
    for (id, url) in (100u64..).zip(cluster.urls()) {
        let stream = session.post_stream(&url, &call(id, "long", json!({"len": len}))).await.unwrap();
        assert_eq!(stream.status, 200);
        unread.push((id, stream));
    }
    for (number, url) in (1..=20).zip(cluster.urls().iter().cycle()) {
        for session in [&session, &other] {
            assert_eq!(session.count(url, number).await.unwrap(), number);
        }
    }
    // The stalled responses are complete once read.
    for (id, mut stream) in unread {
        let reply = stream.message(http::RESPONSE_TIMEOUT).await.unwrap().expect("the stream ends");
        assert_eq!((&reply["id"], result_text(&reply).map(str::len)), (&json!(id), Some(len)));
    }
}

/// Resets each node's peak memory and returns the current values, sorted by node name.
fn reset_peaks(cluster: &Cluster) -> Vec<u64> {
    cluster.names().iter().map(|name| cluster.node(name).process.reset_peak_memory().unwrap()).collect()
}

fn assert_bounded(cluster: &Cluster, before: &[u64], growth_max: u64) {
    for (name, before) in cluster.names().iter().zip(before) {
        let peak = cluster.node(name).process.peak_memory().unwrap();
        let mib = |bytes: u64| bytes as f64 / MIB as f64;
        println!("{name}: {:.1} MiB before, {:.1} MiB at most", mib(*before), mib(peak));
        assert!(peak < before + growth_max, "{name} grew from {:.1} to {:.1} MiB", mib(*before), mib(peak));
    }
}

#[tokio::test]
async fn oversized_stdio_message_names_the_limit() {
    let _cpu = Cost::Core.reserve().await;
    let script = format!("read -r request; head -c {} /dev/zero; cat", 65 * MIB);
    let output = run_ringway(&["tools", "--", "sh", "-c", &script]).await.unwrap().assert_code(1);
    let text = output.stdout + &output.stderr;
    assert!(text.contains("above the limit of 64 MiB"), "{text}");
}

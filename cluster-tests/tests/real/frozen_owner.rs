//! Freezes a session's owner until it is declared dead, then resumes it. Streams at other nodes must stay open and
//! neither miss nor repeat an event.

use std::time::Duration;

use cluster_tests::real::mcp::{call, result_text};
use cluster_tests::real::{Cluster, Gate, Session, Stream, wait_for};
use serde_json::{Value, json};

use super::prepare::{HttpSetup, cluster_for_silence};

/// Gossip confirms a death in about 6 s, and a request waits up to 10 s. The rest is margin for a busy machine.
pub(crate) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn stream_survives_frozen_owner_without_gaps() {
    let HttpSetup { cluster, upstreams: _upstreams } = cluster_for_silence(3, 1).await;
    let (session, owner, entry) = open_with_entry(&cluster).await;
    let mut stream = session.listen(&cluster.url(&entry)).await.unwrap();
    assert_eq!((stream.status, stream.header("ringway-hops")), (200, Some("1")));
    for n in 1..=2 {
        announce(&cluster.url(&owner), &session, n).await;
    }
    assert_eq!(announced(&mut stream, 2).await, [1, 2]);

    freeze_until_dead(&cluster, &owner, &entry).await;
    for n in 3..=4 {
        announce(&cluster.url(&entry), &session, n).await;
    }
    assert_eq!(announced(&mut stream, 2).await, [3, 4], "an event was lost, reordered or repeated");
    let resumed = [("outcome", "resumed")];
    assert_eq!(cluster.metric(&entry, "ringway_reattached_total", &resumed).await.unwrap(), 1.0);
    // No earlier event is still pending.
    announce(&cluster.url(&owner), &session, 5).await;
    assert_eq!(announced(&mut stream, 1).await, [5]);
}

#[tokio::test]
async fn call_completes_after_frozen_owner_is_replaced() {
    let HttpSetup { cluster, upstreams: _upstreams } = cluster_for_silence(3, 1).await;
    let (session, owner, entry) = open_with_entry(&cluster).await;
    let gate = Gate::closed().await;
    let mut answer = session.post_stream(&cluster.url(&entry), &gate.call(7)).await.unwrap();
    assert!(answer.event(FAILOVER_TIMEOUT).await.unwrap().is_some_and(|primed| primed.id.is_some()));

    freeze_until_dead(&cluster, &owner, &entry).await;
    gate.open();
    let reply = answer.message(FAILOVER_TIMEOUT).await.unwrap().expect("the stream ends without an answer");
    Gate::assert_result(&reply, 7);
    assert!(answer.event(FAILOVER_TIMEOUT).await.unwrap().is_none(), "something follows the answer");
    let resumed = [("outcome", "resumed")];
    assert_eq!(cluster.metric(&entry, "ringway_reattached_total", &resumed).await.unwrap(), 1.0);
}

/// Freezes `lost` until `entry` declares it dead and closes its connections, then resumes it.
async fn freeze_until_dead(cluster: &Cluster, lost: &str, entry: &str) {
    cluster.freeze(lost).unwrap();
    cluster.wait_for_phase(entry, "dead", &[lost]).await;
    cluster.thaw(lost).unwrap();
}

/// Makes the server announce `n`. Retries while the call is rejected without having run.
pub(crate) async fn announce(url: &str, session: &Session, n: u64) {
    wait_for("a node serves the session", FAILOVER_TIMEOUT, async || {
        let reply = session.post(url, &call(n, "announce", json!({"n": n}))).await?.reply()?;
        let may_have_run = &reply["error"]["data"]["mayHaveRun"];
        assert_ne!(may_have_run, &json!(true), "whether it was announced is not known: {reply}");
        anyhow::ensure!(result_text(&reply) == Some("Announced"), "{reply}");
        Ok(())
    })
    .await;
}

/// Reads the next `count` announced numbers, and asserts that each event has an id.
pub(crate) async fn announced(stream: &mut Stream, count: usize) -> Vec<u64> {
    let mut announced = Vec::new();
    while announced.len() < count {
        let event = stream.event(FAILOVER_TIMEOUT).await.unwrap().expect("the stream ends");
        if event.data.is_empty() {
            continue; // priming event
        }
        let message: Value = serde_json::from_str(&event.data).unwrap();
        if let Some(number) = message["params"]["data"]["announced"].as_u64() {
            assert!(event.id.is_some(), "nothing to resume after: {event:?}");
            announced.push(number);
        }
    }
    announced
}

/// Opens a session, and returns it with its owner and another node.
pub(crate) async fn open_with_entry(cluster: &Cluster) -> (Session, String, String) {
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let owner = cluster.owner("a", &session.id).await.unwrap();
    let entry = other_than(cluster, &owner);
    (session, owner, entry)
}

pub(crate) fn other_than(cluster: &Cluster, name: &str) -> String {
    cluster.names().into_iter().find(|other| other != name).unwrap()
}

//! Limits on the memory and the work of buffered messages.

use std::time::Duration;

use cluster_tests::real::cluster::Plan;
use cluster_tests::real::mcp::{Session, call};
use cluster_tests::real::route::Route;
use cluster_tests::real::wait::wait_for;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use super::upstreams::{mcp_answer, refusing, server};

#[tokio::test]
async fn full_budget_refuses_only_large_calls() {
    let (arrivals, mut arrived) = mpsc::unbounded_channel();
    let upstream = server(move |request| {
        let (release, released) = oneshot::channel::<()>();
        if String::from_utf8_lossy(request.body()).contains("hold") {
            arrivals.send(release).unwrap();
        }
        async move {
            let _ = released.await;
            mcp_answer(&request)
        }
    });
    let route = Route::upstreams(&[upstream.await]).number("max_body_bytes", 500_000);
    let cluster =
        Plan::nodes(2).config(format!("max_buffered_bytes = 1000000\n{route}")).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let owner = cluster.url(&cluster.owner("a", &session.id).await.unwrap());
    let large = json!({"data": "x".repeat(450_000)});

    let (held, ()) = tokio::join!(session.call(&owner, 2, "hold", large.clone()), async {
        let _release = arrived.recv().await.unwrap();
        // The owner refuses both its own client's request and the forwarded request.
        for url in cluster.urls() {
            let answer = session.post(&url, &call(3, "count", large.clone())).await.unwrap();
            let reply = answer.reply().unwrap();
            let data = &reply["error"]["data"];
            let found = json!([answer.status, reply["id"], data["reason"], data["mayHaveRun"]]);
            assert_eq!(found, json!([200, 3, "overloaded", false]), "{reply}");
            session.count(&url, 4).await.unwrap();
        }
    });
    held.unwrap();

    for url in cluster.urls().iter().cycle().take(4) {
        let is_served = async || session.call(url, 5, "count", large.clone()).await.map(drop);
        wait_for("finished calls release the budget", Duration::from_secs(20), is_served).await;
    }
}

#[tokio::test]
async fn too_many_chunks_are_refused() {
    let cluster = Plan::nodes(1).upstreams(&[refusing().await]).start().await.unwrap();
    let head =
        "POST /mcp HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n";
    let request = format!("{head}{}0\r\n\r\n", "1\r\n \r\n".repeat(131_073));
    let mut client = TcpStream::connect(cluster.listen("a")).await.unwrap();
    client.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 413") && response.contains("131072 chunks"), "{response}");
}

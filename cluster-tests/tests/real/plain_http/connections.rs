//! Tests the behavior that belongs to a connection rather than to one message.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::wait_until;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Semaphore;

use super::wire::{End, listen};
use super::{Site, ok, request};

/// Like NTLM: after two steps, the server takes every request on the connection for that user's.
async fn serve_with_login(mut end: End) -> Option<()> {
    let mut is_challenged = false;
    let mut user = "nobody".to_owned();
    loop {
        let request = end.request().await?;
        match request.field("authorization").and_then(|value| value.split_once(' ')) {
            Some((_, "hello")) => is_challenged = true,
            Some((_, name)) if is_challenged => name.clone_into(&mut user),
            Some(_) | None => {}
        }
        end.send(&ok(&user)).await;
    }
}

#[tokio::test]
async fn login_serves_only_its_own_client() {
    let site = Site::start(listen(serve_with_login).await, "").await;
    for (way, entry) in site.ways() {
        let mut clients = Vec::new();
        for (scheme, name) in [("NTLM", "Ann"), ("Negotiate", "Bob")] {
            let mut client = End::connect(entry).await;
            for step in ["hello", name] {
                client
                    .ask(&request("GET /", &format!("Authorization: {scheme} {step}\n"), ""))
                    .await
                    .unwrap();
            }
            clients.push((name, client));
        }
        clients.push(("nobody", End::connect(entry).await));

        let upload = request("PUT /", "Transfer-Encoding: chunked\n", "1\na\n0\n\n");
        for text in [request("GET /", "", ""), upload] {
            for (name, client) in &mut clients {
                assert_eq!(client.ask(&text).await.unwrap().body, *name, "{way}: {text}");
            }
        }
    }
}

#[tokio::test]
async fn login_connection_closes_with_its_client() {
    let closed = Arc::new(AtomicUsize::new(0));
    let count = closed.clone();
    let server = listen(move |mut end| {
        let count = count.clone();
        async move {
            end.request().await?;
            end.send(&ok("")).await;
            assert!(end.request().await.is_none());
            count.fetch_add(1, Ordering::Relaxed);
            None
        }
    });
    let site = Site::start(server.await, "").await;
    End::connect(site.local).await.ask(&request("GET /", "Authorization: NTLM hello\n", "")).await.unwrap();
    wait_until("the server's connection closes", SETTLE_DEADLINE, async || {
        closed.load(Ordering::Relaxed) == 1
    })
    .await;
}

#[tokio::test]
async fn closed_idle_connection_causes_no_error() {
    // Every connection closes just as its second request arrives.
    let server = listen(async |mut end: End| {
        end.request().await?;
        end.send(&ok("")).await;
        end.request().await.map(drop)
    });
    let site = Site::start(server.await, "").await;
    for (way, entry) in site.ways() {
        let mut client = End::connect(entry).await;
        for _ in 0..5 {
            assert_eq!(client.ask(&request("GET /", "", "")).await.unwrap().start, "200", "{way}");
        }

        // Like a browser, the client repeats a request once if its reused connection closes.
        let post = request("POST /", "Content-Length: 1\n", "a");
        for _ in 0..5 {
            let mut response = client.ask(&post).await;
            if response.is_none() {
                client = End::connect(entry).await;
                response = client.ask(&post).await;
            }
            assert_eq!(response.unwrap().start, "200", "{way}");
        }
    }
}

#[tokio::test]
async fn server_decides_on_expect() {
    let server = listen(async |mut end: End| {
        let mut request = end.head().await?;
        if request.start == "PUT /refused" {
            end.send("HTTP/1.1 401 Unauthorized\nConnection: close\nContent-Length: 0\n\n").await;
        } else {
            end.send("HTTP/1.1 100 Continue\n\n").await;
            request.read_body(&mut end.0).await;
            end.send(&ok(&request.body)).await;
        }
        end.request().await.map(drop)
    });
    let site = Site::start(server.await, "").await;
    for (way, entry) in site.ways() {
        for (start, first_status) in [("PUT /refused", "401"), ("PUT /accepted", "100")] {
            let mut client = End::connect(entry).await;
            client.send(&request(start, "Expect: 100-continue\nContent-Length: 2\n", "")).await;
            assert_eq!(client.head().await.unwrap().start, first_status, "{way}");
            if first_status == "100" {
                assert_eq!(client.ask("ab").await.unwrap().body, "ab", "{way}");
            }
        }
    }
}

#[tokio::test]
async fn half_closed_client_gets_its_response() {
    let may_respond = Arc::new(Semaphore::new(0));
    let permits = may_respond.clone();
    let server = listen(move |mut end| {
        let permits = permits.clone();
        async move {
            loop {
                end.request().await?;
                end.send("HTTP/1.1 102 Processing\n\n").await;
                permits.acquire().await.unwrap().forget();
                end.send(&ok("late")).await;
            }
        }
    });
    let site = Site::start(server.await, "").await;
    for (way, entry) in site.ways() {
        // The node has one parser for each of these methods.
        for start in ["GET /", "PUT /"] {
            let mut client = End::connect(entry).await;
            client.send(&request(start, "", "")).await;
            client.0.shutdown().await.unwrap();
            assert_eq!(client.head().await.unwrap().start, "102", "{way}: {start}");
            may_respond.add_permits(1);
            assert_eq!(client.response().await.unwrap().body, "late", "{way}: {start}");
            assert!(client.head().await.is_none(), "the node closes its half too");
        }
    }
}

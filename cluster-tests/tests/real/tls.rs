//! Tests TLS for clients: SDKs, HTTP/2, upgrades, streams and certificate reloads.

use std::time::Duration;

use cluster_tests::real::https::der;
use cluster_tests::real::mcp::{call, initialize};
use cluster_tests::real::{
    Authority, Cluster, Cost, DriverConfig, Plan, Route, Sdk, Session, Tool, Upstream, http, run_ringway,
    wait_until,
};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::upgrades::start_reversing_server;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A cluster that serves TLS in front of the fixture server.
struct TlsSetup {
    authority: Authority,
    cluster: Cluster,
    upstream: Upstream,
}

async fn tls_cluster(nodes: usize) -> TlsSetup {
    let authority = Authority::new();
    let upstream = Upstream::fixture().await.unwrap();
    let config = format!("{}{}", authority.renew(), Route::upstream(&upstream.url));
    let cluster = Plan::nodes(nodes).config(config).start().await.unwrap();
    TlsSetup { authority, cluster, upstream }
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn sdk_clients_use_sessions_over_tls_at_any_node() {
    let _cpu = Cost::HalfCore.reserve().await;
    let TlsSetup { authority, cluster, upstream: _upstream } = tls_cluster(2).await;
    let urls: Vec<_> = cluster.urls().iter().map(|url| url.replace("http://", "https://")).collect();
    for sdk in Sdk::ALL {
        let driver = DriverConfig::new(urls.clone(), Tool::Count);
        let report = driver.run_trusting(sdk, &authority.file()).await.unwrap();
        report.assert_all_passed(&driver);
        assert!(report.forwarded_share() > 0.1, "{report:#?}");
        println!("{}: {} calls over TLS, hops {:?}", report.client, report.calls, report.hops);
    }
}

#[tokio::test]
async fn http_version_is_negotiated_by_alpn() {
    let TlsSetup { authority, cluster, upstream: _upstream } = tls_cluster(1).await;
    let to = cluster.listen("a");
    // The offered ALPN protocols, the TLS versions and the expected protocol.
    type Case<'a> = (&'a [&'a str], &'a [&'static rustls::SupportedProtocolVersion], Option<&'a [u8]>);
    let cases: [Case; 5] = [
        (&["h2", "http/1.1"], rustls::ALL_VERSIONS, Some(b"h2")),
        (&["http/1.1"], rustls::ALL_VERSIONS, Some(b"http/1.1")),
        (&[], rustls::ALL_VERSIONS, None),
        (&["h2"], &[&rustls::version::TLS12], Some(b"h2")),
        (&[], &[&rustls::version::TLS13], None),
    ];
    for (offered, versions, agreed) in cases {
        let client = authority.client_with_versions(offered, versions);
        let stream = client.connect(to).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), agreed, "{offered:?}");
        let url = cluster.url("a");
        let session = Session::open_as(http::Client::with_tls(client.clone()), &url).await.unwrap();
        for number in 1..=3 {
            assert_eq!(session.count(&url, number).await.unwrap(), number, "{offered:?}");
        }
    }
    let strange = authority.client(&["smtp"]).connect(to).await;
    assert!(strange.is_err(), "an unknown protocol is rejected");
}

#[tokio::test]
#[ignore = "needs curl"]
async fn curl_connects_only_when_it_trusts_the_ca() {
    let TlsSetup { authority, cluster, upstream: _upstream } = tls_cluster(1).await;
    let url = format!("https://{}/mcp", cluster.listen("a"));
    let curl = async |more: &[&str]| {
        let mut command = tokio::process::Command::new("curl");
        command.args(["-sS", "--max-time", "10", "-o", "/dev/null", "-w", "%{http_code} %{http_version}"]);
        command.args(more).args(["-H", "accept: application/json, text/event-stream", "--json"]);
        command.arg(initialize(1).to_string()).arg(&url).kill_on_drop(true).output().await
    };
    let ca = authority.file().display().to_string();
    let output = curl(&["--cacert", &ca]).await.expect("curl is installed");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.starts_with("200 "), "{stdout} {error}");
    println!("curl: {stdout}");
    assert_eq!(curl(&[]).await.unwrap().status.code(), Some(60), "curl does not trust the test CA");
}

#[tokio::test]
async fn plain_http_on_tls_port_gets_400_with_hint() {
    let TlsSetup { cluster, upstream: _upstream, .. } = tls_cluster(1).await;
    let response = http::get(&cluster.url("a")).await.unwrap();
    assert_eq!(response.status, 400);
    assert!(response.text().contains("speaks TLS"), "{}", response.text());
    assert_eq!(cluster.admin("a", "/livez").await.unwrap().status, 200, "operators speak plain HTTP");
}

#[tokio::test]
async fn connection_upgrade_works_over_tls() {
    let authority = Authority::new();
    let server = start_reversing_server().await;
    let route = Route::plain("/ws", &format!("http://{server}")).to_string();
    let cluster = Plan::nodes(1).config(authority.renew() + &route).start().await.unwrap();
    let mut stream = authority.client(&["http/1.1"]).connect(cluster.listen("a")).await.unwrap();
    let request = "POST /ws HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: reverse/1\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut greeted = Vec::new();
    while !greeted.ends_with(b"welcome ") {
        assert_ne!(timeout(TIMEOUT, stream.read_buf(&mut greeted)).await.unwrap().unwrap(), 0);
    }
    assert!(greeted.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&greeted));
    stream.write_all(b"drawer reviled").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut rest)).await.unwrap().unwrap();
    assert_eq!(rest, "deliver reward");
}

#[tokio::test]
async fn x_forwarded_proto_reflects_client_scheme() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let authority = Authority::new();
    let route = Route::plain("/x", &format!("http://{}", listener.local_addr().unwrap())).to_string();
    let secure = Plan::nodes(1).config(authority.renew() + &route).start().await.unwrap();
    let plain = Plan::nodes(1).config(route).start().await.unwrap();
    let head = async || {
        let (mut stream, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await.unwrap();
        String::from_utf8(head).unwrap()
    };
    let lie = [("x-forwarded-proto", "http")];
    let client = http::Client::with_tls(authority.client(&["h2"]));
    let url = secure.node("a").url("/x");
    let (result, received) = tokio::join!(client.request("GET", &url, &lie, ""), head());
    assert_eq!(result.unwrap().status, 204);
    assert!(received.contains("x-forwarded-proto: https\r\n"), "{received}");
    assert!(received.contains(&format!("x-forwarded-host: {}\r\n", secure.listen("a"))), "{received}");
    let url = plain.node("a").url("/x");
    let (_, received) = tokio::join!(http::get(&url), head());
    assert!(received.contains("x-forwarded-proto: http\r\n"), "{received}");
    // A proxy in front may have terminated TLS.
    let front = [("x-forwarded-proto", "https")];
    let (_, received) = tokio::join!(http::request("GET", &url, &front, ""), head());
    assert!(received.contains("x-forwarded-proto: https\r\n"), "{received}");
}

#[tokio::test]
async fn certificate_reload_keeps_streams_and_calls() {
    let TlsSetup { authority, cluster, upstream: _upstream } = tls_cluster(1).await;
    let to = cluster.listen("a");
    let client = authority.client(&["http/1.1"]);
    let url = cluster.url("a");
    let session = Session::open_as(http::Client::with_tls(client.clone()), &url).await.unwrap();
    let mut stream = session.listen(&url).await.unwrap();
    assert_eq!(stream.status, 200);
    let before = client.server_certificate(to).await;
    assert_eq!(before, der(&authority.dir.join("cert.pem")));

    authority.renew();
    let after = der(&authority.dir.join("cert.pem"));
    let mut calls = 0;
    assert_ne!(before, after);
    wait_until("the new certificate is shown", TIMEOUT, async || {
        calls += 1;
        assert_eq!(session.count(&url, calls).await.unwrap(), calls, "a call while certificates change");
        client.server_certificate(to).await == after
    })
    .await;
    // The stream that was opened with the old certificate still works.
    let announce = call(90, "announce", json!({"n": 7}));
    assert_eq!(session.post(&url, &announce).await.unwrap().status, 200);
    let notification = stream.message(TIMEOUT).await.unwrap().expect("the stream stays open");
    assert_eq!(notification["params"]["data"]["announced"], 7);
    println!("{calls} calls while the certificate changed");
}

#[tokio::test]
async fn certificate_with_wrong_key_is_ignored_and_logged_once() {
    let TlsSetup { authority, cluster, upstream: _upstream } = tls_cluster(1).await;
    let to = cluster.listen("a");
    let client = authority.client(&["h2"]);
    let before = client.server_certificate(to).await;
    authority.write_pem("cert.pem", &authority.issue().0);
    let complaint = "the new certificate can't be used";
    let complaints = || cluster.node("a").process.log().matches(complaint).count();
    wait_until("the node says what is wrong", TIMEOUT, async || complaints() > 0).await;
    assert!(cluster.node("a").process.log().contains("is not the key of the certificate"));
    assert_eq!(client.server_certificate(to).await, before, "the old certificate stays in use");

    std::fs::remove_file(authority.dir.join("key.pem")).unwrap();
    cluster.wait_for_problem("a", "file_refused", "can't be read").await;
    cluster.wait_for_problem("a", "file_refused", "a restart would fail").await;
    cluster.wait_for_log("a", "can't be read").await;
    assert_eq!(client.server_certificate(to).await, before, "the old certificate stays in use");

    authority.renew();
    let after = der(&authority.dir.join("cert.pem"));
    wait_until("the good pair is used", TIMEOUT, async || client.server_certificate(to).await == after).await;
    assert_eq!(cluster.metric("a", "ringway_config_refused_total", &[]).await.unwrap(), 2.0);
    cluster.wait_until_healthy("a").await.unwrap();
    assert_eq!(complaints(), 1, "{}", cluster.node("a").process.log());
}

#[tokio::test]
async fn invalid_tls_files_are_config_errors_with_line() {
    let authority = Authority::new();
    authority.renew();
    authority.write_pem("other.pem", &authority.issue().1);
    authority.write_pem("nonsense.pem", "-----BEGIN NONSENSE-----\nAAAA\n-----END NONSENSE-----\n");
    for (cert, key, line, part) in [
        ("cert.pem", "other.pem", 4, "is not the key of the certificate in"),
        ("cert.pem", "cert.pem", 4, "holds no private key"),
        ("nonsense.pem", "key.pem", 3, "holds no certificate"),
        ("cert.pem", "absent.pem", 4, "absent.pem: No such file"),
        ("absent.pem", "key.pem", 3, "absent.pem: No such file"),
    ] {
        let file = authority.dir.join("node.toml");
        // The paths are relative to the config file.
        std::fs::write(&file, format!("name = \"a\"\n[tls]\ncert = {cert:?}\nkey = {key:?}\n")).unwrap();
        let output = run_ringway(&["check", &file.display().to_string()]).await.unwrap();
        let stderr = output.assert_code(2).stderr;
        assert!(
            stderr.contains(&format!("line {line}: tls")) && stderr.contains(part),
            "{cert} {key}: {stderr}"
        );
    }
    let file = authority.dir.join("node.toml");
    std::fs::write(&file, "name = \"a\"\n[tls]\ncert = \"cert.pem\"\nkey = \"key.pem\"\n").unwrap();
    run_ringway(&["check", &file.display().to_string()]).await.unwrap().assert_code(0);
}

#[tokio::test]
async fn untrusted_certificate_names_a_remedy() {
    let setup = tls_cluster(1).await;
    let url = setup.cluster.url("a").replace("http://", "https://");
    let output = run_ringway(&["tools", &url]).await.unwrap().assert_code(1);
    let text = output.stdout + &output.stderr;
    assert!(text.contains("UnknownIssuer") && text.contains("SSL_CERT_FILE"), "{text}");
}

#[tokio::test]
async fn tls_is_turned_on_without_cutting_off_clients() {
    let (authority, upstream) = (Authority::new(), Upstream::fixture().await.unwrap());
    let (tls, route) = (authority.renew(), Route::upstream(&upstream.url));
    let mut cluster = Plan::nodes(2).config(route.to_string()).start().await.unwrap();
    let plain = Session::open(&cluster.url("a")).await.unwrap();
    let restart_with = async |cluster: &mut Cluster, tls: &str| {
        cluster.write_config(&format!("{tls}{route}")).unwrap();
        for node in ["a", "b"] {
            cluster.drain(node, TIMEOUT).await.unwrap();
            cluster.join(node).await.unwrap();
        }
    };

    restart_with(&mut cluster, &tls.replace(" }", ", allow_plain = true }")).await;
    let secure =
        Session::open_as(http::Client::with_tls(authority.client(&["h2"])), &cluster.url("b")).await.unwrap();
    for session in [&plain, &secure] {
        session.assert_counts(&cluster.urls(), 1).await;
    }
    let stream = plain.listen(&cluster.url("b")).await.unwrap();
    let summary = async || cluster.admin_json("a", "/v1/status").await.unwrap()["summary"].to_string();
    wait_until("the stream counts", TIMEOUT, async || summary().await.contains("open connections: 1.")).await;
    drop(stream);
    wait_until("no client is left", TIMEOUT, async || summary().await.contains("open connections: 0.")).await;

    restart_with(&mut cluster, &tls).await;
    secure.assert_counts(&cluster.urls(), 3).await;
    assert!(plain.count(&cluster.url("a"), 3).await.is_err());
}

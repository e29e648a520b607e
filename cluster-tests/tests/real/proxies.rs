//! Tests client addresses behind trusted proxies, and pass-through to non-MCP services.

use std::time::Duration;

use cluster_tests::real::mcp::initialize;
use cluster_tests::real::{Authority, Plan, Recorder, Route, Upstream, http};

use super::modern::raw_upstream::RawUpstream;
use super::principals::request_from;

const TIMEOUT: Duration = Duration::from_secs(15);
const PROXY: &str = "trusted_proxies = [\"127.0.0.2\"]\n";

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the loopback address 127.0.0.2")]
async fn forwarded_headers_are_trusted_only_from_proxies() {
    let recorder = Recorder::start().await.unwrap();
    let cluster = Plan::nodes(1)
        .config(format!("{PROXY}{}", Route::plain("/x", &recorder.url())))
        .start()
        .await
        .unwrap();
    let client_headers = [
        ("x-forwarded-for", "6.6.6.6"),
        ("forwarded", "for=6.6.6.6"),
        ("x-real-ip", "6.6.6.6"),
        ("x-forwarded-host", "gw.example"),
        ("x-forwarded-proto", "https, http"),
    ];
    let seen = async |from: &str| {
        request_from(from, cluster.listen("a"), "GET /x", &client_headers, "").await;
        let headers = recorder.requests().pop().unwrap().headers;
        client_headers.map(|(name, _)| headers.get(name).map(|value| value.to_str().unwrap().to_owned()))
    };
    let text = |text: &str| Some(text.to_owned());
    assert_eq!(seen("127.0.0.1").await, [text("127.0.0.1"), None, None, text("x"), text("http")]);
    let trusted_values =
        [text("6.6.6.6, 127.0.0.2"), text("for=6.6.6.6"), text("6.6.6.6"), text("gw.example"), text("https")];
    assert_eq!(seen("127.0.0.2").await, trusted_values);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the loopback address 127.0.0.2")]
async fn per_client_limit_uses_forwarded_address() {
    let upstream = Upstream::fixture().await.unwrap();
    let route = Route::upstream(&upstream.url).number("max_sessions_per_client", 1);
    let cluster = Plan::nodes(1).config(format!("{PROXY}{route}")).start().await.unwrap();
    let at = cluster.listen("a");
    let hello = initialize(1).to_string();
    for (from, received, may_open) in [
        ("127.0.0.2", "1.1.1.1", true),
        ("127.0.0.2", "2.2.2.2", true),
        ("127.0.0.2", "1.1.1.1", false),
        ("127.0.0.2", "made-up, 3.3.3.3, 1.1.1.1", false),
        ("127.0.0.2", "2001:db8::1", true),
        ("127.0.0.2", "2001:db8::2", false),
        ("127.0.0.1", "4.4.4.4", true),
        ("127.0.0.1", "5.5.5.5", false),
    ] {
        let answer = request_from(from, at, "POST /mcp", &[("x-forwarded-for", received)], &hello).await;
        assert_eq!(answer.contains("max_sessions_per_client"), !may_open, "{from} {received}: {answer}");
    }
}

#[tokio::test]
async fn plain_route_leaves_origin_checks_to_upstream() {
    let recorder = Recorder::start().await.unwrap();
    let routes = [Route::plain("/x", &recorder.url()), Route::upstreams(&[recorder.url()])];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    for origin in ["https://shop.example", "null"] {
        for (path, status) in [("/x", 200), ("/mcp", 403)] {
            let url = cluster.node("a").url(path);
            let response = http::request("POST", &url, &[("origin", origin)], "{}").await.unwrap();
            assert_eq!(response.status, status, "{origin} {path}: {}", response.text());
            assert_eq!(response.header("access-control-allow-origin"), None);
        }
    }
}

#[tokio::test]
async fn path_traversal_out_of_upstream_prefix_is_rejected() {
    let recorder = Recorder::start().await.unwrap();
    let cluster = Plan::nodes(1)
        .routes(&[Route::plain("/x", &format!("{}/public", recorder.url()))])
        .start()
        .await
        .unwrap();
    for (below, status) in [("/../secret", 400), ("/%2e%2e/secret", 400), ("/a/.hidden", 200)] {
        let response = http::get(&cluster.node("a").url(&format!("/x{below}"))).await.unwrap();
        assert_eq!(response.status, status, "{below}: {}", response.text());
    }
    let paths: Vec<_> = recorder.requests().into_iter().map(|request| request.path).collect();
    assert_eq!(paths, ["/public/a/.hidden"]);
}

#[tokio::test]
async fn http_2_cookie_headers_are_joined() {
    let recorder = Recorder::start().await.unwrap();
    let authority = Authority::new();
    let config = format!("{}{}", authority.renew(), Route::plain("/x", &recorder.url()));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let cookies = [("cookie", "session=abc"), ("cookie", "theme=dark")];
    let client = http::Client::with_tls(authority.client(&["h2"]));
    client.request("GET", &cluster.node("a").url("/x"), &cookies, "").await.unwrap();
    let request = recorder.requests().pop().unwrap();
    let lines: Vec<_> = request.headers.get_all("cookie").iter().collect();
    assert_eq!(lines, ["session=abc; theme=dark"]);
}

#[tokio::test]
async fn http_2_error_response_to_head_has_no_body() {
    let recorder = Recorder::start().await.unwrap();
    let authority = Authority::new();
    let config = format!("{}{}", authority.renew(), Route::plain("/x", &recorder.url()));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let client = http::Client::with_tls(authority.client(&["h2"]));
    let response = client.request("HEAD", &cluster.node("a").url("/nothing"), &[], "").await.unwrap();
    assert_eq!(response.status, 404);
    assert_eq!(response.text(), "");
}

#[tokio::test]
async fn plain_route_passes_event_stream_unchanged() {
    let upstream = RawUpstream::bind().await;
    let cluster = Plan::nodes(1).routes(&[Route::plain("/x", &upstream.url(""))]).start().await.unwrap();
    let url = cluster.node("a").url("/x");
    let opening = tokio::spawn(async move { http::open_stream("GET", &url, &[], "").await.unwrap() });
    let mut request = upstream.accept().await;
    request.start_response("text/event-stream", "retry: 30000\n\ndata: 1\n\ndata: 2").await;
    let mut stream = opening.await.unwrap();
    assert_eq!(stream.event(TIMEOUT).await.unwrap().unwrap().retry, Some(30_000));
    assert_eq!(stream.event(TIMEOUT).await.unwrap().unwrap().data, "1");
    drop(request);
    assert!(
        stream.event(TIMEOUT).await.is_err(),
        "the upstream's broken stream reaches the client as an error"
    );
}

#[tokio::test]
async fn http_1_1_request_needs_exactly_one_host() {
    let recorder = Recorder::start().await.unwrap();
    let cluster = Plan::nodes(1).routes(&[Route::plain("/x", &recorder.url())]).start().await.unwrap();
    for (hosts, status) in [("", "400"), ("host: a\r\nhost: b\r\n", "400"), ("host: a\r\n", "200")] {
        let request = format!("GET /x HTTP/1.1\r\n{hosts}connection: close\r\n\r\n");
        let received = http::raw(cluster.listen("a"), request.as_bytes(), TIMEOUT).await.unwrap();
        let received = String::from_utf8_lossy(&received).into_owned();
        assert!(received.starts_with(&format!("HTTP/1.1 {status}")), "{hosts:?}: {received}");
    }
}

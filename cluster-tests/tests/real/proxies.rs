//! Proxies in front of the nodes, and services behind them that are not MCP: who the client is, and what passes as it is.

use std::time::Duration;

use cluster_tests::real::cluster::Plan;
use cluster_tests::real::http;
use cluster_tests::real::https::Authority;
use cluster_tests::real::mcp::initialize;
use cluster_tests::real::recorder::Recorder;
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::Upstream;

use super::modern::bare::Bare;
use super::principals::via;

const SOON: Duration = Duration::from_secs(15);
const PROXY: &str = "trusted_proxies = [\"127.0.0.2\"]\n";

fn plain(url: &str) -> Route {
    Route::upstreams(&[url.to_owned()]).at("/x").text("affinity", "none")
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the loopback address 127.0.0.2")]
async fn a_service_learns_the_clients_address_from_proxies_only() {
    let recorder = Recorder::start().await.unwrap();
    let cluster = Plan::nodes(1).config(format!("{PROXY}{}", plain(&recorder.url()))).start().await.unwrap();
    let said = [
        ("x-forwarded-for", "6.6.6.6"),
        ("forwarded", "for=6.6.6.6"),
        ("x-real-ip", "6.6.6.6"),
        ("x-forwarded-host", "gw.example"),
        ("x-forwarded-proto", "https, http"),
    ];
    let seen = async |from: &str| {
        via(from, cluster.listen("a"), "GET /x", &said, "").await;
        let headers = recorder.asked().pop().unwrap().headers;
        said.map(|(name, _)| headers.get(name).map(|value| value.to_str().unwrap().to_owned()))
    };
    let text = |text: &str| Some(text.to_owned());
    assert_eq!(seen("127.0.0.1").await, [text("127.0.0.1"), None, None, text("x"), text("http")]);
    let told =
        [text("6.6.6.6, 127.0.0.2"), text("for=6.6.6.6"), text("6.6.6.6"), text("gw.example"), text("https")];
    assert_eq!(seen("127.0.0.2").await, told);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the loopback address 127.0.0.2")]
async fn clients_behind_a_proxy_are_counted_one_by_one() {
    let upstream = Upstream::fixture().await.unwrap();
    let route = Route::upstreams(std::slice::from_ref(&upstream.url)).number("max_sessions_per_client", 1);
    let cluster = Plan::nodes(1).config(format!("{PROXY}{route}")).start().await.unwrap();
    let (at, hello) = (cluster.listen("a"), initialize(1).to_string());
    for (from, said, may_open) in [
        ("127.0.0.2", "1.1.1.1", true),
        ("127.0.0.2", "2.2.2.2", true),
        ("127.0.0.2", "1.1.1.1", false),
        ("127.0.0.2", "made-up, 3.3.3.3, 1.1.1.1", false),
        ("127.0.0.2", "2001:db8::1", true),
        ("127.0.0.2", "2001:db8::2", false),
        ("127.0.0.1", "4.4.4.4", true),
        ("127.0.0.1", "5.5.5.5", false),
    ] {
        let answer = via(from, at, "POST /mcp", &[("x-forwarded-for", said)], &hello).await;
        assert_eq!(answer.contains("max_sessions_per_client"), !may_open, "{from} {said}: {answer}");
    }
}

#[tokio::test]
async fn another_service_decides_itself_which_pages_may_call() {
    let recorder = Recorder::start().await.unwrap();
    let routes = [plain(&recorder.url()), Route::upstreams(&[recorder.url()])];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    for origin in ["https://shop.example", "null"] {
        for (path, status) in [("/x", 200), ("/mcp", 403)] {
            let url = cluster.node("a").url(path);
            let answer = http::request("POST", &url, &[("origin", origin)], "{}").await.unwrap();
            assert_eq!(answer.status, status, "{origin} {path}: {}", answer.text());
            assert_eq!(answer.header("access-control-allow-origin"), None);
        }
    }
}

#[tokio::test]
async fn no_path_leads_out_of_the_folder_that_the_upstream_names() {
    let recorder = Recorder::start().await.unwrap();
    let cluster =
        Plan::nodes(1).routes(&[plain(&format!("{}/public", recorder.url()))]).start().await.unwrap();
    for (below, status) in [("/../secret", 400), ("/%2e%2e/secret", 400), ("/a/.hidden", 200)] {
        let answer = http::get(&cluster.node("a").url(&format!("/x{below}"))).await.unwrap();
        assert_eq!(answer.status, status, "{below}: {}", answer.text());
    }
    let paths: Vec<_> = recorder.asked().into_iter().map(|asked| asked.path).collect();
    assert_eq!(paths, ["/public/a/.hidden"]);
}

#[tokio::test]
async fn the_cookies_of_http_2_come_in_one_line() {
    let (recorder, authority) = (Recorder::start().await.unwrap(), Authority::new());
    let config = format!("{}{}", authority.renew(), plain(&recorder.url()));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let cookies = [("cookie", "session=abc"), ("cookie", "theme=dark")];
    authority.client(&["h2"]).request("GET", cluster.listen("a"), "/x", &cookies, "").await.unwrap();
    let asked = recorder.asked().pop().unwrap();
    let lines: Vec<_> = asked.headers.get_all("cookie").iter().collect();
    assert_eq!(lines, ["session=abc; theme=dark"]);
}

#[tokio::test]
async fn the_events_of_another_service_pass_as_they_are() {
    let upstream = Bare::bind().await;
    let cluster = Plan::nodes(1).routes(&[plain(&upstream.url(""))]).start().await.unwrap();
    let url = cluster.node("a").url("/x");
    let opening = tokio::spawn(async move { http::open_stream("GET", &url, &[], "").await.unwrap() });
    let mut asked = upstream.accept().await;
    asked.begin("text/event-stream", "retry: 30000\n\ndata: 1\n\ndata: 2").await;
    let mut stream = opening.await.unwrap();
    assert_eq!(stream.event(SOON).await.unwrap().unwrap().retry, Some(30_000));
    assert_eq!(stream.event(SOON).await.unwrap().unwrap().data, "1");
    drop(asked);
    assert!(stream.event(SOON).await.is_err(), "it breaks off, as the service did");
}

#[tokio::test]
async fn a_request_of_http_1_1_names_one_host() {
    let recorder = Recorder::start().await.unwrap();
    let cluster = Plan::nodes(1).routes(&[plain(&recorder.url())]).start().await.unwrap();
    for (hosts, status) in [("", "400"), ("host: a\r\nhost: b\r\n", "400"), ("host: a\r\n", "200")] {
        let request = format!("GET /x HTTP/1.1\r\n{hosts}connection: close\r\n\r\n");
        let said = http::raw(cluster.listen("a"), request.as_bytes(), SOON).await.unwrap();
        let said = String::from_utf8_lossy(&said).into_owned();
        assert!(said.starts_with(&format!("HTTP/1.1 {status}")), "{hosts:?}: {said}");
    }
}

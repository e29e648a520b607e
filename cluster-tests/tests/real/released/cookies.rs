//! Tests that browsers keep their replicas with the cookies that another version has set.

use bytes::Bytes;
use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::{Plan, Route, binaries, http, prepared, server};
use http_body_util::Full;
use hyper::Response;

/// Starts a web server that answers with its number.
async fn start_replica(number: usize) -> String {
    let answer = move |_| async move { Response::new(Full::<Bytes>::from(number.to_string())) };
    format!("http://{}", server::start(answer).await)
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn cookies_survive_upgrade_from_0_8_0_and_rollback() {
    let replicas = [start_replica(0).await, start_replica(1).await, start_replica(2).await];
    let route = Route::upstreams(&replicas).at("/web").text("protocol", "http");
    let release = prepared::ringway("0.8.0").unwrap();
    let mut cluster = Plan::nodes(0).routes(&[route]).name_edition().start().await.unwrap();

    let mut visitors: Vec<(String, String)> = Vec::new();
    for program in [release.clone(), binaries::ringway().await.unwrap(), release] {
        cluster.set_program(program);
        cluster.join("a").await.unwrap();
        let url = cluster.node("a").url("/web");
        for (cookie, replica) in &visitors {
            let page = http::request("GET", &url, &[("cookie", cookie)], "").await.unwrap();
            assert_eq!((page.text().as_str(), page.header("set-cookie")), (replica.as_str(), None));
        }

        for _ in 0..6 {
            let page = http::get(&url).await.unwrap();
            let (cookie, _) = page.header("set-cookie").unwrap().split_once(';').unwrap();
            visitors.push((cookie.to_owned(), page.text()));
        }
        cluster.terminate("a", SETTLE_DEADLINE).await.unwrap();
    }
}

//! Tests that the page answers an operator's questions, and shows neither a guess nor an old value as a fact. Each test
//! opens the page through a proxy, below a path.

use cluster_tests::real::browser::{Browser, Viewport};
use cluster_tests::real::mcp::call;
use cluster_tests::real::nginx::Nginx;
use cluster_tests::real::{Cluster, Cost, Plan, Route, http, wait_for};
use serde_json::{Value, json};

use super::service::texts;
use super::{
    PAGE_TIMEOUT, assert_fits_and_is_accessible, assert_no_page_errors, unfold_details, wait_for_text,
    wait_for_title,
};
use crate::operators::story::{FAILED_CALLS, Story};
use crate::prepare::{HttpSetup, counting_cluster, open_owned_by};
use crate::upstreams::{json_response, server, unreachable_url};

async fn open_through_proxy(
    cluster: &Cluster,
    node: &str,
    view: &str,
    viewport: Viewport,
) -> (Browser, Nginx) {
    let node = cluster.node(node);
    let (proxy, url) = Nginx::below_prefix(node.admin).await.unwrap();
    let token = http::generated_token(&node.admin_url("")).await.unwrap();
    let mut browser = Browser::start().await.unwrap();
    browser.open_with_token(&format!("{url}/#{view}"), viewport, Some(&token)).await.unwrap();
    (browser, proxy)
}

async fn wait_for_texts(browser: &mut Browser, selector: &str, expected: Value) {
    wait_for(&format!("{selector} has {expected}"), PAGE_TIMEOUT, async || {
        let shown = texts(browser, selector).await;
        anyhow::ensure!(shown == expected, "{shown}");
        Ok(())
    })
    .await;
}

async fn look_up(browser: &mut Browser, text: &str) {
    browser.fill("#look", text).await.unwrap();
    browser.evaluate("document.getElementById('look').dispatchEvent(new Event('paste'))").await.unwrap();
    browser.press("Enter").await.unwrap();
}

#[tokio::test]
#[ignore = "needs Chromium and nginx"]
async fn shows_the_bad_canary_the_slow_tool_and_the_busy_user() {
    let _cpu = Cost::Core.reserve().await;
    let story = Story::start().await;
    let (mut browser, _proxy) = open_through_proxy(&story.cluster, "c", "service", Viewport::DESKTOP).await;
    let failed = FAILED_CALLS.to_string();

    wait_for_texts(&mut browser, "#calls [data-figure=errors]", json!([failed, "0", "0"])).await;
    wait_for_text(&mut browser, "#calls tr:first-child", "add").await;
    wait_for_text(&mut browser, "#calls", "report").await;
    browser.click("#calls-by [value=caller]").await.unwrap();
    wait_for_text(&mut browser, "#calls tr:first-child", "carol").await;
    browser.click("#calls-by [value=replica]").await.unwrap();
    wait_for_texts(&mut browser, "#calls th", json!([story.canary, story.old])).await;
    assert_fits_and_is_accessible(&mut browser, Viewport::DESKTOP).await;

    story.ask(&["retire", &story.canary, "--yes"]).await;
    browser.click("#calls tr:first-child .replica").await.unwrap();
    unfold_details(&mut browser).await;
    wait_for_texts(&mut browser, "#sessions .caller", json!(["bob"])).await;
    wait_for_texts(&mut browser, "#retired .caller", json!(["bob"])).await;

    browser.click("#sessions .caller").await.unwrap();
    browser.click("#calls-by [value='']").await.unwrap();
    wait_for_texts(&mut browser, "#calls .bad", json!(["tool_error"; FAILED_CALLS as usize].to_vec())).await;
    let command = format!("ringway block bob --admin {}", story.cluster.node("c").admin);
    wait_for_text(&mut browser, "#user", &command).await;
    assert_fits_and_is_accessible(&mut browser, Viewport::DESKTOP).await;

    for id in 0..150 {
        story.bob.post(&story.cluster.url("a"), &call(id, "add", json!({}))).await.unwrap();
    }
    wait_for_texts(&mut browser, "#failures .times", json!([format!("{} times", 150 + FAILED_CALLS)])).await;
    assert!(!browser.text("#problems").await.unwrap().unwrap_or_default().contains("or more"));
    assert_no_page_errors(&mut browser).await;
}

#[tokio::test]
#[ignore = "needs Chromium and nginx"]
async fn lookup_names_only_the_true_owner() {
    let _cpu = Cost::Core.reserve().await;
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let (of_b, of_c) =
        (open_owned_by(&cluster, "b", "/mcp").await, open_owned_by(&cluster, "c", "/mcp").await);
    let (mut browser, _proxy) = open_through_proxy(&cluster, "a", "cluster", Viewport::DESKTOP).await;
    let owner = "#found [data-figure=owner]";

    look_up(&mut browser, "0b9e3f0c-6a3e-4a57-9f0e-1d2c3b4a5f60").await;
    wait_for_text(&mut browser, "#why", "not a session id").await;
    wait_for_texts(&mut browser, owner, json!(["\u{2013}"])).await;
    look_up(&mut browser, &format!("\"{}\"", of_c.id)).await;
    wait_for_texts(&mut browser, owner, json!(["c"])).await;
    look_up(&mut browser, &format!("mcp-session-id: {}", of_b.id)).await;
    wait_for_texts(&mut browser, owner, json!(["b"])).await;
    assert!(!texts(&mut browser, "#found [data-figure=successors]").await.to_string().contains('b'));

    browser.evaluate("document.querySelector('.skip').click(), location.reload()").await.unwrap();
    wait_for_text(&mut browser, owner, "b").await;
    cluster.kill("b").await.unwrap();
    wait_for_text(&mut browser, ".history", "took the session over").await;

    cluster.kill("a").await.unwrap();
    look_up(&mut browser, &of_c.id).await;
    wait_for_text(&mut browser, "#found", "this node does not answer").await;
    assert_eq!(texts(&mut browser, owner).await, json!([]));
}

#[tokio::test]
#[ignore = "needs Chromium and nginx"]
async fn shows_the_death_of_its_own_node() {
    let _cpu = Cost::Core.reserve().await;
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let _session = open_owned_by(&cluster, "a", "/mcp").await;
    let [admin, other] = ["a", "b"].map(|node| cluster.node(node).admin.to_string());
    let (mut browser, _proxy) = open_through_proxy(&cluster, "a", "cluster", Viewport::DESKTOP_DARK).await;
    wait_for_text(&mut browser, "#drain-card", "Drain a node").await;
    assert_eq!(
        texts(&mut browser, "#drain [data-key=b] code").await,
        json!([format!("ringway drain --admin {other}")])
    );

    cluster.kill_and_detect("a").await.unwrap();
    wait_for_text(&mut browser, "[data-node=a] .phase", "silent").await;
    wait_for_text(&mut browser, "[data-node=b] .phase", "unknown").await;
    wait_for_text(&mut browser, &format!("#other-pages [href='http://{other}/']"), "b").await;
    assert_eq!(browser.text("#drain-card").await.unwrap(), None);
    assert_fits_and_is_accessible(&mut browser, Viewport::DESKTOP_DARK).await;

    cluster.add("a", &["--admin", &admin]).await.unwrap();
    wait_for_text(&mut browser, "#events [data-kind=died]", "a has died").await;
    wait_for_text(&mut browser, "#events [data-kind=takeover]", "1 session from a").await;
    wait_for_title(&mut browser, "No problems").await;

    for node in ["b", "c"] {
        cluster.kill(node).await.unwrap();
    }
    wait_for_title(&mut browser, "Nodes b and c are dead").await;
}

#[tokio::test]
#[ignore = "needs Chromium and nginx"]
async fn shows_errors_of_a_web_route_and_a_stopped_server() {
    let _cpu = Cost::Core.reserve().await;
    let site = server(async |_| json_response(500, "{}")).await;
    let routes = [Route::plain("/", &site), Route::upstream(&unreachable_url().await)];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    for _ in 0..20 {
        http::get(&cluster.node("a").url("/jobs/1")).await.unwrap();
    }
    let (mut browser, _proxy) = open_through_proxy(&cluster, "a", "service", Viewport::DESKTOP).await;
    wait_for_texts(&mut browser, "#activity [data-key='/'] strong.bad", json!(["20"])).await;
    wait_for_text(&mut browser, "#failures", "GET /jobs").await;

    unfold_details(&mut browser).await;
    wait_for_text(&mut browser, "#upstreams .unreachable", "unreachable").await;
    let colours = "new Set(Array.from(document.querySelectorAll('#upstreams .phase'), (it) => getComputedStyle(it).color)).size";
    assert_eq!(browser.evaluate(colours).await.unwrap(), 2);
}

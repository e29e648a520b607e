//! Tests the service view, and the warning about nodes that differ.

use cluster_tests::real::browser::{Browser, Viewport};
use cluster_tests::real::{Cost, places, wait_for};
use serde_json::{Value, json};

use super::{
    CLUSTER_LINK, PAGE_TIMEOUT, SERVICE_LINK, assert_fits_and_is_accessible, assert_no_page_errors, figures,
    number, unfold_details, wait_for_page, wait_for_text,
};
use crate::service::{BOB, Team};

const VISIBLE_SESSIONS: &str = "document.querySelectorAll('#sessions tr:not([hidden])').length";

#[tokio::test]
#[ignore = "needs Chromium"]
async fn shows_service_view_and_config_drift() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let team = Team::start().await;
    team.revoke_bob("a");
    team.revoke_bob("b");
    for (name, viewport) in
        [("light", Viewport::DESKTOP), ("phone", Viewport { dark: true, ..Viewport::PHONE })]
    {
        let viewport = Viewport { height: 1_600, scale: 1, ..viewport };
        open_page(&mut browser, &team, "/#cluster", viewport).await;
        wait_for_text(&mut browser, "#banner[data-health=warning]", "keys differ").await;
        wait_for_text(&mut browser, "#problems", "[a, b] and [c]").await;
        assert_eq!(browser.text("#routes-title").await.unwrap(), None);

        browser.click(SERVICE_LINK).await.unwrap();
        assert_service_view(&mut browser).await;
        assert_fits_and_is_accessible(&mut browser, viewport).await;
        browser.screenshot(&places::target().join(format!("service-{name}.png"))).await.unwrap();

        browser.click(CLUSTER_LINK).await.unwrap();
        wait_for_text(&mut browser, "[data-node=c]", "keys differ").await;
        wait_for_text(&mut browser, ".overview", "further sessions at the route's members").await;
        let sessions = |page: &Value| number(&page["totals"]["sessions"]) + number(&page["totals"]["idle"]);
        wait_for_page(&mut browser, "two sessions and their four members", |page| sessions(page) == 6).await;
        assert_no_page_errors(&mut browser).await;
    }
}

async fn open_page(browser: &mut Browser, team: &Team, path: &str, viewport: Viewport) {
    browser.open_dashboard(team.cluster.node("c"), path, viewport).await.unwrap();
}

async fn assert_service_view(browser: &mut Browser) {
    assert_eq!(browser.text("#sessions").await.unwrap(), None);
    unfold_details(browser).await;
    for (selector, text) in [
        ("#routes", "API keys (2)"),
        ("#routes", "deny whoami for ann"),
        ("#sessions", BOB),
        ("#sessions", "2 members"),
        ("#memory", "MiB"),
        ("#servers", BOB),
        ("#states", BOB),
        ("#states [data-figure=copies]", ", "),
        ("#stderr", "<i>ready</i>"),
    ] {
        wait_for_text(browser, selector, text).await;
    }
    assert_eq!(browser.text("#members").await.unwrap(), None);
    assert_eq!(
        browser.evaluate("document.querySelectorAll('#service-view :is(b, i)').length").await.unwrap(),
        0
    );
    figures::check_rendered(&browser.figures().await.unwrap()).unwrap();

    assert_eq!(browser.evaluate(VISIBLE_SESSIONS).await.unwrap(), 2);
    browser.click("#sessions .fold").await.unwrap();
    assert_eq!(browser.evaluate(VISIBLE_SESSIONS).await.unwrap(), 4);
}

/// Returns the text of each element that matches `selector`.
pub(super) async fn texts(browser: &mut Browser, selector: &str) -> Value {
    let script = format!("Array.from(document.querySelectorAll({selector:?}), (it) => it.textContent)");
    browser.evaluate(&script).await.unwrap()
}

/// A call enters a route's history only with its node's next sample.
async fn wait_for_sampled_calls(team: &Team) {
    wait_for("the history has all calls", PAGE_TIMEOUT, async || {
        let answer = team.cluster.admin_json("c", "/v1/routes?history=1").await?;
        for route in answer["routes"].as_array().unwrap() {
            for key in ["calls", "errors", "refused"] {
                let minutes = route["history"].as_array().unwrap();
                let sampled: u64 = minutes.iter().filter_map(|minute| minute[key].as_u64()).sum();
                anyhow::ensure!(route["last_minute"][key] == sampled, "{key} of {}", route["path"]);
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn charts_show_each_routes_calls_errors_and_latency() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let team = Team::start().await;
    wait_for_sampled_calls(&team).await;
    open_page(&mut browser, &team, "/#service", Viewport::DESKTOP).await;
    wait_for_text(&mut browser, "#activity", "/web").await;
    // The calls may span two minutes, so this adds the bars up. A full bar is five calls.
    let measure = "(row) => ({
        bars: ['.calls', '.errors'].map((kind) => Array.from(row.querySelectorAll(kind))
            .reduce((sum, bar) => sum + Math.round(5 * bar.getBBox().height / bar.ownerSVGElement.viewBox.baseVal.height), 0)),
        line: row.querySelector('.p50_ms').getTotalLength() > 0,
    })";
    for (path, calls, errors) in [("/web", 4, 2), ("/notes", 2, 0), ("/sso", 0, 0)] {
        let script = format!("({measure})(document.querySelector('#activity [data-key={path:?}]'))");
        let drawn = browser.evaluate(&script).await.unwrap();
        assert_eq!(drawn, json!({"bars": [calls, errors], "line": calls > 0}), "{path}");
    }
    let figures = texts(&mut browser, "#activity [data-key='/web'] td:not(:last-child) strong").await;
    assert_eq!(figures, json!(["4", "2"]));
    assert_eq!(texts(&mut browser, "#activity .refused").await.as_array().unwrap().len(), 1);
    let order = texts(&mut browser, "#activity tr:nth-child(-n+3) th div").await;
    assert_eq!(order, json!(["/mcp", "/web", "/notes"]));
    assert_no_page_errors(&mut browser).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn filter_narrows_the_view_to_one_caller() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let team = Team::start().await;
    open_page(&mut browser, &team, "/#service", Viewport::DESKTOP).await;
    wait_for_text(&mut browser, "#users-total", "2 users").await;
    wait_for_text(&mut browser, "#activity", "/sso").await;
    wait_for_text(&mut browser, "#failures", "unauthorized").await;

    browser.click("#users a[title=ann]").await.unwrap();
    assert_narrowed_to(&mut browser, "ann").await;
    browser.fill("#caller", BOB).await.unwrap();
    browser.press("Enter").await.unwrap();
    assert_narrowed_to(&mut browser, BOB).await;
    assert_fits_and_is_accessible(&mut browser, Viewport::DESKTOP).await;
    assert_no_page_errors(&mut browser).await;

    browser.fill("#caller", "who? a/b & c").await.unwrap();
    browser.press("Enter").await.unwrap();
    wait_for_text(&mut browser, "#user-note", "nothing of a user named \"who? a/b & c\"").await;
    wait_for_text(&mut browser, "#failures-note", "none recorded").await;
    assert_eq!(texts(&mut browser, "#user dd, #failures li, #activity tr").await, json!([]));
    browser.evaluate("history.back()").await.unwrap();
    assert_narrowed_to(&mut browser, BOB).await;

    browser.click("#filter [name=clear]").await.unwrap();
    wait_for_text(&mut browser, "#failures", "unauthorized").await;
    wait_for_text(&mut browser, "#users", "ann").await;
}

async fn assert_narrowed_to(browser: &mut Browser, name: &str) {
    wait_for_text(browser, "#user-title", name).await;
    wait_for_text(browser, "#user", "API key, valid at a, b and c").await;
    wait_for_text(browser, "#failures", name).await;
    let failures = texts(browser, "#failures .call > *").await;
    assert_eq!(failures, json!([name, "/web via /mcp", "web_test_error_handling", "tool_error"]));
    assert_eq!(texts(browser, "#activity th div").await, json!(["/mcp", "/web", "/notes"]));
    assert_eq!(browser.evaluate("document.getElementById('caller').value").await.unwrap(), name);
}

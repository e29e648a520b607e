//! Tests that the dashboard shows what is wrong: the banner, failed requests and the backup.

use anyhow::ensure;
use cluster_tests::real::browser::{Browser, Viewport};
use cluster_tests::real::upstream::fixture_stdio;
use cluster_tests::real::{Cluster, Cost, Plan, Route, Session, places, run_ringway, wait_for};
use serde_json::{Value, json};

use super::super::prepare::{HttpSetup, counting_cluster};
use super::{PAGE_TIMEOUT, assert_fits_and_is_accessible, assert_no_page_errors, wait_for_text};

const VISIBLE_BANNER: &str = "[
    document.getElementById('banner').dataset.health,
    Array.from(document.querySelectorAll('#banner[data-health=ok] #headline, #health'), (it) => it.textContent)
        .join('. '),
    Array.from(document.querySelectorAll('#problems li:not([hidden])'), (item) =>
        Array.from(item.querySelectorAll('.severity, .kind, .subject, .cause, .remedy'), (it) => it.textContent)),
]";

/// Waits until node a reports `health`, and the banner equals that report.
async fn wait_for_banner(browser: &mut Browser, cluster: &Cluster, health: &str) {
    let words = |problem: &Value| {
        let [severity, kind, subject, cause, remedy] = ["severity", "kind", "subject", "cause", "remedy"]
            .map(|key| problem[key].as_str().unwrap_or_default().to_owned());
        [severity, kind, subject, cause, remedy.replace('`', "")]
    };
    wait_for("the banner equals the status", PAGE_TIMEOUT, async || {
        let status = cluster.admin_json("a", "/v1/status").await?;
        let problems: Vec<_> = status["problems"].as_array().unwrap().iter().map(words).collect();
        // The page completes each command with its node's address.
        let shown = browser.evaluate(VISIBLE_BANNER).await?.to_string();
        let shown: Value = shown.replace(&format!(" --admin {}", cluster.node("a").admin), "").parse()?;
        ensure!(
            status["health"] == health && shown == json!([health, status["summary"], problems]),
            "{shown}\n{status}"
        );
        Ok(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn banner_equals_the_status_and_clears() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    browser.open_dashboard(cluster.node("a"), "/#cluster", Viewport::DESKTOP).await.unwrap();
    wait_for_banner(&mut browser, &cluster, "ok").await;
    cluster.kill("c").await.unwrap();
    wait_for_banner(&mut browser, &cluster, "warning").await;
    cluster.join("c").await.unwrap();
    wait_for_banner(&mut browser, &cluster, "ok").await;

    let costly =
        "performance.getEntriesByType('resource').filter((it) => /v1.(routes|users)/.test(it.name)).length";
    assert_eq!(browser.evaluate(costly).await.unwrap(), 0, "only the service view needs these");
    assert_no_page_errors(&mut browser).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn shows_many_problems_and_a_failures_stderr() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let command = ["sh", "-c", "read -r line; echo '<i>no database</i>' >&2; exit 3"].map(str::to_owned);
    let paths = ["/mcp", "/notes", "/tracker", "/wiki"];
    let cluster =
        Plan::nodes(1).routes(&paths.map(|path| Route::command(&command).at(path))).start().await.unwrap();
    browser.open_dashboard(cluster.node("a"), "/#service", Viewport::PHONE).await.unwrap();
    wait_for_text(&mut browser, "#backup-note", "No [backup] is configured").await;
    for path in paths {
        assert!(Session::open(&cluster.node("a").url(path)).await.is_err());
    }
    browser.click("#problems-more").await.unwrap();
    wait_for_banner(&mut browser, &cluster, "critical").await;
    wait_for_text(&mut browser, "#activity [data-key='/wiki']", "critical").await;

    wait_for_text(&mut browser, "#failures li", "/wiki").await;
    assert_eq!(browser.text("#failures pre").await.unwrap(), None);
    browser.click("#failures summary").await.unwrap();
    wait_for_text(&mut browser, "#failures [open] pre", "<i>no database</i>").await;
    assert_fits_and_is_accessible(&mut browser, Viewport::PHONE).await;

    // Closing the stderr ends the list's pause.
    assert!(Session::open(&cluster.node("a").url("/notes")).await.is_err());
    browser.click("#failures [open] summary").await.unwrap();
    wait_for_text(&mut browser, "#failures li", "/notes").await;

    // Equal failures share an entry.
    let repeated = "import('/page/failures.js').then(({ showFailures }) => {
        const [body, more, note] = ['ol', 'button', 'p'].map((tag) => document.createElement(tag));
        const [latest] = window.ringway.last.failures.failures;
        const failures = [latest, { ...latest, route: '/other' }, { ...latest, at: 0 }];
        showFailures({ body, more, note }, { failures });
        return Array.from(body.querySelectorAll('.times'), (it) => it.textContent);
    })";
    assert_eq!(browser.evaluate(repeated).await.unwrap(), json!(["2 times", ""]));
    assert_no_page_errors(&mut browser).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn shows_a_working_backup_and_a_wrong_key() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let store = places::scratch("store").unwrap();
    let program = fixture_stdio().await.unwrap().remove(0);
    let command = ["sh", "-c", "exec \"$0\"", &program, "{state}"].map(str::to_owned);
    let route = Route::command(&command).text("state", "shared");
    // The second cluster finds the first one's backup, but has another key.
    for (state, banner) in [("Working", "No problems"), ("Failing", "made with another key")] {
        let key = run_ringway(&["secret"]).await.unwrap().stdout;
        let config = format!("backup = {{ url = {store:?}, key = {:?} }}\n{route}", key.trim());
        let cluster = Plan::nodes(1).config(config).start().await.unwrap();
        browser.open_dashboard(cluster.node("a"), "/#service", Viewport::DESKTOP).await.unwrap();
        wait_for_text(&mut browser, "#backup", state).await;
        wait_for_text(&mut browser, "#banner", banner).await;
    }
}

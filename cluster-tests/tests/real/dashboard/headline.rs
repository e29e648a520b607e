//! Tests that the banner and the tab's title lead with what users feel.

use cluster_tests::real::browser::{Browser, Viewport};
use cluster_tests::real::{Cost, Session};
use ringway_admin_api::{CRITICAL, ProblemKind};
use serde_json::{Value, json};

use super::super::prepare::{HttpSetup, cluster_with_local_upstreams, counting_cluster};
use super::{assert_fits_and_is_accessible, assert_no_page_errors, wait_for_text, wait_for_title};

/// A headless browser never hides a tab by itself.
const HIDE_TAB: &str = "Object.defineProperty(document, 'hidden', { value: true }), true";

/// Returns the visible texts that are at least as large and as bold as the headline.
const BOLDEST: &str = "{
    const measure = (it, key) => parseFloat(getComputedStyle(it)[key]);
    const headline = document.getElementById('headline');
    Array.from(document.querySelectorAll('body *'))
        .filter((it) => it.checkVisibility() && ['fontSize', 'fontWeight'].every((key) => measure(it, key) >= measure(headline, key)))
        .map((it) => it.textContent)
}";

#[tokio::test]
#[ignore = "needs Chromium"]
async fn outage_is_the_headline_and_a_hidden_tabs_title() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let (cluster, mut servers) = cluster_with_local_upstreams().await;
    browser.open_dashboard(cluster.node("a"), "/", Viewport::PHONE).await.unwrap();
    wait_for_text(&mut browser, "#activity", "/mcp").await;
    wait_for_title(&mut browser, "No problems").await;

    for server in servers.values_mut() {
        server.process.kill().await.unwrap();
    }
    for url in cluster.urls() {
        assert!(Session::open(&url).await.is_err());
    }
    wait_for_title(&mut browser, "/mcp is down").await;
    assert_eq!(browser.evaluate(BOLDEST).await.unwrap(), json!(["/mcp is down"]));
    wait_for_text(&mut browser, "#health", "3 nodes are active").await;
    assert_fits_and_is_accessible(&mut browser, Viewport::PHONE).await;
    assert_no_page_errors(&mut browser).await;

    browser.evaluate(HIDE_TAB).await.unwrap();
    let suspend = "document.dispatchEvent(new Event('freeze')), document.title";
    assert_eq!(browser.evaluate(suspend).await.unwrap(), "The status is unknown · Ringway: a");
    wait_for_title(&mut browser, "/mcp is down").await;
    drop(cluster);
    wait_for_title(&mut browser, "The status is unknown").await;
}

/// `nodes` has one letter for each node.
fn critical(kind: &str, subject: Option<&str>, nodes: &str) -> Value {
    let nodes = Vec::from_iter(nodes.chars());
    json!({"kind": kind, "severity": CRITICAL, "subject": subject, "nodes": nodes, "cause": "", "remedy": ""})
}

/// Returns the status of the active nodes a, b and c.
fn status_with(problems: &[Value]) -> Value {
    let survival = json!({"may_drain": ["a", "b"], "drain_risks": {"c": "a risk"}});
    json!({"health": problems[0]["severity"], "summary": "", "problems": problems, "survival": survival})
}

async fn headline_of(browser: &mut Browser, problems: &[Value]) -> String {
    let script = format!("import('/page/headline.js').then((it) => it.headline({}))", status_with(problems));
    browser.evaluate(&script).await.unwrap().as_str().unwrap().to_owned()
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn headline_names_what_fails_and_where() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    browser.open_dashboard(cluster.node("a"), "/", Viewport::DESKTOP).await.unwrap();

    let down = |route: &str, nodes: &str| critical("route_down", Some(route), nodes);
    let warning = json!({"kind": "server_failing", "severity": "warning", "subject": "/x", "nodes": ["a"]});
    for (problems, expected) in [
        (vec![warning.clone()], "Warning: server failing (/x) at node a"),
        (vec![down("/x", "abc"), warning], "/x is down"),
        (vec![down("/x", "ab")], "/x is down at nodes a and b"),
        (vec![down("/x", "ab"), down("/x", "c")], "/x is down"),
        (vec![down("/x", "abc"), down("/y", "abc")], "/x and /y are down"),
        (vec![down("/x", "abc"), down("/y", "c")], "/x is down. /y is down at node c"),
        (["/w", "/x", "/y", "/z"].map(|route| down(route, "abc")).to_vec(), "4 routes are down"),
        (
            vec![critical("node_silent", None, "c"), critical("disk_down", None, "a"), down("/x", "a")],
            "/x is down at node a. Node c is not answering (and 1 more)",
        ),
        (vec![critical("requests_failing", None, "abc")], "Requests are failing"),
        (vec![critical("newer_kind", Some("/x"), "b")], "Critical: newer kind (/x) at node b"),
    ] {
        assert_eq!(headline_of(&mut browser, &problems).await, expected);
    }

    for kind in ProblemKind::ALL.iter().filter(|kind| kind.severity() == CRITICAL) {
        let headline = headline_of(&mut browser, &[critical(kind.word(), Some("/x"), "b")]).await;
        assert!(!headline.starts_with("Critical"), "{kind:?} needs a wording in headline.js");
        assert!(headline.contains("ode b"), "{headline}");
    }
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn only_a_remedys_commands_are_code() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    browser.open_dashboard(cluster.node("a"), "/", Viewport::DESKTOP).await.unwrap();

    let mut problem = critical("route_down", Some("/<b>x</b>"), "abc");
    problem["cause"] = "the server says \"run `this`\"".into();
    problem["remedy"] = "run `ringway stderr /<b>x</b>`".into();
    let script = format!(
        "import('/page/status.js').then(({{ showStatus }}) => {{
            const [banner, headline, summary, problems, more] = Array.from({{ length: 5 }}, () => document.createElement('div'));
            showStatus({{ banner, headline, summary, problems, more }}, {});
            return [headline, ...problems.querySelectorAll('.cause, code, b')].map((it) => it.textContent);
        }})",
        status_with(std::slice::from_ref(&problem))
    );
    let expected = json!([
        "/<b>x</b> is down",
        problem["cause"],
        format!("ringway stderr /<b>x</b> --admin {}", cluster.node("a").admin)
    ]);
    assert_eq!(browser.evaluate(&script).await.unwrap(), expected);
}

//! Tests in a real browser that the dashboard matches the admin API while nodes die and restart.

mod answers;
mod figures;
mod headline;
mod pictures;
mod service;
mod status;

use std::time::Duration;

use cluster_tests::real::browser::{Browser, Viewport};
use cluster_tests::real::{
    Cluster, Cost, Node, Plan, Route, Session, Stream, Upstream, http, places, upstream, wait_for,
};
use serde_json::Value;

use super::first_minute::start_demo;
use super::prepare::{HttpSetup, counting_cluster};

/// The page polls every 2 to 10 s, and a request may take 8 s. The rest is margin for a busy
/// machine.
const PAGE_TIMEOUT: Duration = Duration::from_secs(40);

const CLUSTER_LINK: &str = "#views [href='#cluster']";
const SERVICE_LINK: &str = "#views [href='#service']";

/// A client name that would run a script if the page rendered it as HTML.
const HOSTILE: &str = "<img src=x onerror=alert(1)>";

/// Opens `count` sessions across the nodes and calls each through every node. Half of them get a GET stream.
async fn open_active_sessions(cluster: &Cluster, count: usize) -> (Vec<Session>, Vec<Stream>) {
    let urls = cluster.urls();
    let (mut sessions, mut streams) = (Vec::new(), Vec::new());
    for at in 0..count {
        let name = if at == 0 { HOSTILE } else { "a client" };
        let session = Session::open_named(&urls[at % urls.len()], name).await.unwrap();
        session.assert_counts(&urls, 1).await;
        if at % 2 == 0 {
            streams.push(session.listen(&urls[(at + 1) % urls.len()]).await.unwrap());
        }
        sessions.push(session);
    }
    (sessions, streams)
}

/// Opens the service view's tables, which the page polls only while they are open.
async fn unfold_details(browser: &mut Browser) {
    let unfold = "document.querySelectorAll('#details details').forEach((it) => { it.open = true; })";
    browser.evaluate(unfold).await.unwrap();
}

/// Waits until the page matches the current admin API responses of the node `name`. The service view must be open.
async fn wait_until_current(browser: &mut Browser, cluster: &Cluster, name: &str) -> Value {
    unfold_details(browser).await;
    wait_for("the page shows what the admin JSON says", PAGE_TIMEOUT, async || {
        let answers = figures::api_data(cluster, name).await?;
        let page = browser.figures().await?;
        figures::check_rendered(&page)?;
        figures::check_current(&page, &answers)?;
        Ok(page)
    })
    .await
}

async fn wait_for_text(browser: &mut Browser, selector: &str, words: &str) -> String {
    wait_for(&format!("{selector} says {words:?}"), PAGE_TIMEOUT, async || {
        let text = browser.text(selector).await?.unwrap_or_default();
        anyhow::ensure!(text.contains(words), "it says {text:?}");
        Ok(text)
    })
    .await
}

/// Waits until the tab's title begins with `lead`.
async fn wait_for_title(browser: &mut Browser, lead: &str) {
    wait_for(&format!("the title says {lead:?}"), PAGE_TIMEOUT, async || {
        let title = browser.evaluate("document.title").await?;
        let found = title.as_str().and_then(|title| title.split_once(" · Ringway"));
        anyhow::ensure!(found.is_some_and(|(found, _)| found == lead), "it says {title}");
        Ok(())
    })
    .await;
}

/// Asserts that the page had no errors, cross-origin requests or CSP violations.
async fn assert_no_page_errors(browser: &mut Browser) {
    assert_eq!(browser.page_errors().await.unwrap(), Vec::<String>::new());
}

async fn assert_fits_and_is_accessible(browser: &mut Browser, viewport: Viewport) {
    let width = browser.evaluate("document.documentElement.scrollWidth - innerWidth").await.unwrap();
    assert!(width.as_i64().is_some_and(|over| over <= 0), "{viewport:?}: {width} too wide");
    let clipped = "[...document.querySelectorAll('.wide:not(.large .forwards *)')]
        .filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.querySelector('tbody').id)";
    wait_for("every column is in sight", PAGE_TIMEOUT, async || {
        let tables = browser.evaluate(clipped).await?;
        anyhow::ensure!(tables == serde_json::json!([]), "{viewport:?}: {tables} are clipped");
        Ok(())
    })
    .await;
    let (broken, passed) = browser.check_accessibility().await.unwrap();
    assert!(broken.is_empty(), "{viewport:?}: {broken:#?}");
    assert!(passed > 20, "axe checked only {passed} rules");
}

fn events_of<'a>(page: &'a Value, kind: &str) -> Vec<&'a str> {
    let events = page["events"].as_array().unwrap().iter();
    events.filter(|event| event["kind"] == kind).filter_map(|event| event["of"].as_str()).collect()
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn shows_nodes_sessions_and_forwards_from_api() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    browser.open_dashboard(cluster.node("b"), "/#service", Viewport::DESKTOP).await.unwrap();
    let (sessions, streams) = open_active_sessions(&cluster, 6).await;
    let page = wait_until_current(&mut browser, &cluster, "b").await;
    assert_eq!(page["members"].as_object().unwrap().len(), 3);
    assert_eq!(page["totals"]["sessions"]["value"], sessions.len().to_string());
    assert_eq!(page["totals"]["streams"]["value"], streams.len().to_string());
    let forwarded: u64 =
        page["forwards"].as_array().unwrap().iter().map(|cell| number(&cell["answered"])).sum();
    // Each session makes one call through each of the two nodes that do not own it.
    assert!(forwarded >= 12, "{forwarded} forwards");
    let mut clients = page["sessions"].as_array().unwrap().iter().map(|row| row["client"]["text"].as_str());
    assert!(clients.any(|name| name.is_some_and(|name| name.contains(HOSTILE))), "{}", page["sessions"]);
    assert_eq!(browser.evaluate("document.querySelectorAll('img[onerror]').length").await.unwrap(), 0);
    assert_eq!(page["others"], 0);
    assert!(browser.text("#seen-by").await.unwrap().is_some_and(|name| name == "b"));
    assert_no_page_errors(&mut browser).await;
}

fn number(figure: &Value) -> u64 {
    figure["value"].as_str().and_then(|value| value.parse().ok()).unwrap_or(0)
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn shows_node_death_and_rejoin() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let (sessions, streams) = open_active_sessions(&cluster, 8).await;
    browser.open_dashboard(cluster.node("b"), "/#service", Viewport::DESKTOP).await.unwrap();
    let before = wait_until_current(&mut browser, &cluster, "b").await;
    assert!(owners(&before).contains(&"a".to_owned()), "nothing is a's: {:?}", owners(&before));
    drop(streams);

    cluster.kill("a").await.unwrap();
    let page = wait_for_phase(&mut browser, "a", "dead").await;
    assert!(page["members"]["a"]["sessions"]["value"].is_null(), "{page}");
    wait_for_page(&mut browser, "the death is shown", |page| events_of(page, "died").contains(&"a")).await;
    wait_for_text(&mut browser, "#problems", "node_dead at a").await;
    for (at, session) in sessions.iter().enumerate() {
        let url = &cluster.urls()[at % 2];
        wait_for("the session goes on", PAGE_TIMEOUT, async || session.count(url, 4).await).await;
    }
    let page = wait_until_current(&mut browser, &cluster, "b").await;
    assert_eq!(owners(&page).len(), sessions.len());
    assert!(!owners(&page).contains(&"a".to_owned()), "{:?}", owners(&page));
    assert!(!page["arcs"].as_array().unwrap().contains(&"a".into()), "dead nodes are not on the ring");
    assert!(!events_of(&page, "takeover").is_empty(), "{}", page["events"]);

    cluster.join("a").await.unwrap();
    wait_for_phase(&mut browser, "a", "active").await;
    let page = wait_until_current(&mut browser, &cluster, "b").await;
    assert!(page["arcs"].as_array().unwrap().contains(&"a".into()));
    wait_for_text(&mut browser, "#health", "3 nodes are active").await;
    assert_no_page_errors(&mut browser).await;
}

fn owners(page: &Value) -> Vec<String> {
    let rows = page["sessions"].as_array().unwrap().iter();
    rows.filter_map(|row| row["owner"]["value"].as_str().map(str::to_owned)).collect()
}

async fn wait_for_phase(browser: &mut Browser, name: &str, phase: &str) -> Value {
    let is_shown = |page: &Value| page["members"][name]["phase"]["value"] == phase;
    wait_for_page(browser, &format!("{name} is {phase}"), is_shown).await
}

/// Polls the page until `condition` holds. Panics if it ever disagrees with the responses that it received.
async fn wait_for_page(browser: &mut Browser, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let page = wait_for(what, PAGE_TIMEOUT, async || {
        let page = browser.figures().await?;
        // Return a mismatch as `Ok`, since an error would be retried.
        let wrong = figures::check_rendered(&page).err();
        anyhow::ensure!(wrong.is_some() || condition(&page), "it is not shown");
        Ok((page, wrong))
    })
    .await;
    match page {
        (page, None) => page,
        (page, Some(wrong)) => panic!("{wrong:#}\n{page:#}"),
    }
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn matches_api_during_repeated_node_restarts() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(4, 2).await;
    let (sessions, _streams) = open_active_sessions(&cluster, 6).await;
    browser.open_dashboard(cluster.node("d"), "/#service", Viewport::DESKTOP).await.unwrap();
    // Wait for the first response: an empty page would count as a mismatch.
    wait_until_current(&mut browser, &cluster, "d").await;
    let mut call = cluster.urls().len() as u64;
    for name in ["a", "b", "c"] {
        cluster.kill(name).await.unwrap();
        wait_for_phase(&mut browser, name, "dead").await;
        call += 1;
        let url = cluster.url("d");
        for session in &sessions {
            let counting = async || session.count(&url, call).await;
            assert_eq!(wait_for("the session goes on", PAGE_TIMEOUT, counting).await, call);
            figures::check_rendered(&browser.figures().await.unwrap()).unwrap();
        }
        wait_until_current(&mut browser, &cluster, "d").await;
        cluster.join(name).await.unwrap();
        wait_for_phase(&mut browser, name, "active").await;
        wait_until_current(&mut browser, &cluster, "d").await;
    }
    assert_no_page_errors(&mut browser).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn keyboard_lookup_marks_session_on_ring() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let server = Upstream::fixture().await.unwrap();
    let routes = [Route::merge(&[("/notes", "")]), Route::upstream(&server.url).at("/notes")];
    let cluster = Plan::nodes(3).routes(&routes).start().await.unwrap();
    let session = Session::open(&cluster.url("c")).await.unwrap();
    browser.open_dashboard(cluster.node("a"), "/#service", Viewport::DESKTOP).await.unwrap();
    wait_until_current(&mut browser, &cluster, "a").await;
    browser.click(CLUSTER_LINK).await.unwrap();
    // Tab order: the views, one button per node, then the lookup field.
    let mut steps = 0;
    while browser.evaluate("document.activeElement.id").await.unwrap() != "look" {
        browser.press("Tab").await.unwrap();
        let outline =
            browser.evaluate("getComputedStyle(document.activeElement).outlineStyle").await.unwrap();
        assert_ne!(outline, "none", "the focus can't be seen");
        steps += 1;
        assert!(steps < 12, "the box is not reached");
    }
    browser.type_text(&session.id).await.unwrap();
    browser.press("Enter").await.unwrap();
    let found = cluster.lookup("a", &session.id).await.unwrap();
    let why = found["why"].as_str().unwrap();
    assert_eq!(wait_for_text(&mut browser, "#why", why).await, why);
    let page = browser.figures().await.unwrap();
    figures::check_rendered(&page).unwrap();
    assert_eq!(page["found"]["owner"]["value"], found["owner"]);
    let marked =
        browser.evaluate("Number(document.querySelector('[data-position]').dataset.position)").await.unwrap();
    assert_eq!(marked.as_f64(), found["position"].as_f64());
    assert!((0.0..1.0).contains(&found["position"].as_f64().unwrap()), "{found}");
    wait_for_text(&mut browser, ".history", "session opened").await;
    let node = format!("live on {}", found["members"][0]["owner"].as_str().unwrap());
    assert!(wait_for_text(&mut browser, "#found dl.facts", &node).await.contains("Member /notes"));
    let words = browser.evaluate("document.getElementById('ring-words').textContent").await.unwrap();
    assert!(words.as_str().unwrap().contains("shared by 3 nodes: a "), "{words}");

    browser.fill("#look", "rw1.nonsense").await.unwrap();
    browser.press("Enter").await.unwrap();
    wait_for_text(&mut browser, "#why", "not a session id").await;
    browser.click("input[value=key]").await.unwrap();
    browser.fill("#look", "job/1 & more").await.unwrap();
    browser.press("Enter").await.unwrap();
    let found = cluster.admin_json("a", "/v1/ring/lookup?key=job%2F1%20%26%20more").await.unwrap();
    wait_for_text(&mut browser, "#why", found["why"].as_str().unwrap()).await;
    // The session list shows shortened ids, which are enough for a lookup.
    browser.click(SERVICE_LINK).await.unwrap();
    browser.click("#sessions button").await.unwrap();
    wait_for_text(&mut browser, "#why", why).await;
    assert_no_page_errors(&mut browser).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn paginates_session_list() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let url = cluster.url("a");
    for _ in 0..30 {
        Session::open(&url).await.unwrap();
    }
    browser.open_dashboard(cluster.node("a"), "/#service", Viewport::DESKTOP).await.unwrap();
    let first = wait_until_current(&mut browser, &cluster, "a").await;
    browser.click("#sessions-next").await.unwrap();
    wait_for_text(&mut browser, "#sessions-page", "page 2").await;
    let rows = |page: &Value| page["sessions"].as_array().map(Vec::len);
    let second = wait_for_page(&mut browser, "the rest", |page| rows(page) == Some(5)).await;
    let ids = |page: &Value| -> Vec<String> {
        page["sessions"].as_array().unwrap().iter().map(|row| row["id"]["value"].to_string()).collect()
    };
    assert!(ids(&second).iter().all(|id| !ids(&first).contains(id)));
    assert_eq!(browser.evaluate("document.getElementById('sessions-next').disabled").await.unwrap(), true);
    browser.click("#sessions-back").await.unwrap();
    let again = wait_for_page(&mut browser, "the first page", |page| rows(page) == Some(25)).await;
    assert_eq!(ids(&again), ids(&first));
    assert_no_page_errors(&mut browser).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn reports_unreachable_node_and_recovers() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let admin = cluster.node("a").admin.to_string();
    browser.open_dashboard(cluster.node("a"), "/#service", Viewport::DESKTOP).await.unwrap();
    wait_until_current(&mut browser, &cluster, "a").await;
    cluster.kill("a").await.unwrap();
    let warning = wait_for_text(&mut browser, "#silence", "This node has not answered since ").await;
    assert!(warning.contains("; trying again"), "{warning}");
    wait_for_text(&mut browser, "#banner[data-health=unknown]", "The status is unknown").await;
    wait_for_title(&mut browser, "The status is unknown").await;
    wait_for_text(&mut browser, "#backup", "Unknown").await;
    cluster.add("a", &["--admin", &admin]).await.unwrap();
    cluster.settled().await.unwrap();
    wait_until_current(&mut browser, &cluster, "a").await;
    assert_eq!(browser.text("#silence").await.unwrap(), None, "the warning disappears");
    wait_for_text(&mut browser, "#banner[data-health=ok]", "No problems").await;
    wait_for_title(&mut browser, "No problems").await;
    browser.click(CLUSTER_LINK).await.unwrap();
    wait_for("the events go on", PAGE_TIMEOUT, async || {
        let text = browser.text("#events-state").await?;
        anyhow::ensure!(text.as_deref() == Some(""), "{text:?}");
        Ok(())
    })
    .await;
    // The browser logs each failed request. No other errors are allowed.
    let mut others = browser.page_errors().await.unwrap();
    others.retain(|text| !text.starts_with("console: Failed to load resource: net::ERR_"));
    assert!(others.is_empty(), "{others:?}");
}

/// Starts a single node that requires an admin token.
async fn start_with_token(token: &str) -> (Cluster, Node) {
    let config = format!("admin_token_file = {:?}\n", places::scratch_file("admin.token", token).unwrap());
    let cluster = Plan::nodes(0).config(config).start().await.unwrap();
    let node = cluster.start_unseeded("a", &["--upstream", "http://127.0.0.1:9/mcp"]).await.unwrap();
    (cluster, node)
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn prompts_for_admin_token_once_per_tab() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let token = "a-token-of-twenty-four-c";
    let (_cluster, node) = start_with_token(token).await;
    assert_eq!(http::get(&node.admin_url("/v1/members")).await.unwrap().status, 401);
    browser.open(&node.admin_url("/#cluster"), Viewport::DESKTOP).await.unwrap();
    wait_for_text(&mut browser, "#token-form", "asks for its admin token").await;
    wait_for_title(&mut browser, "Admin token needed").await;
    wait_for_text(&mut browser, "#token-configured", "admin_token_file").await;
    assert_eq!(browser.text("#token-generated").await.unwrap(), None);
    assert_eq!(browser.evaluate("document.getElementById('token-file').textContent").await.unwrap(), "");
    assert_eq!(browser.text("#members").await.unwrap(), None, "nothing is shown without it");
    // No header can carry these.
    for typed in
        [format!("\u{200b}{token}"), format!("\u{201c}{token}\u{201d}"), "\u{442}\u{43e}\u{43a}".to_owned()]
    {
        browser.fill("#token", &typed).await.unwrap();
        browser.press("Enter").await.unwrap();
        wait_for_text(&mut browser, "#token-form", "not this node's admin token").await;
        assert_eq!(browser.text("#silence").await.unwrap(), None);
    }
    browser.type_text("not the token at all").await.unwrap();
    browser.press("Enter").await.unwrap();
    wait_for_text(&mut browser, "#token-form", "not this node's admin token").await;
    browser.type_text(token).await.unwrap();
    browser.press("Enter").await.unwrap();
    wait_for_text(&mut browser, "#members", "active").await;
    assert_eq!(browser.text("#token-form").await.unwrap(), None);
    wait_for("the page receives events", PAGE_TIMEOUT, async || {
        let page = browser.figures().await?;
        anyhow::ensure!(!page["events"].as_array().is_some_and(Vec::is_empty), "none");
        Ok(())
    })
    .await;
    assert_eq!(browser.evaluate("localStorage.length + document.cookie.length").await.unwrap(), 0);
    let is_in_page = "document.documentElement.outerHTML.includes('a-token-of')";
    assert_eq!(browser.evaluate(is_in_page).await.unwrap(), false);
    // The tab keeps the token across a reload.
    browser.evaluate("location.reload()").await.unwrap();
    wait_for_text(&mut browser, "#members", "active").await;
    let others = browser.page_errors().await.unwrap();
    let others: Vec<_> = others.iter().filter(|text| !text.contains("status of 401")).collect();
    assert!(others.is_empty(), "{others:?}");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn demo_and_prompt_name_the_generated_token() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let route = Route::command(&upstream::fixture_stdio().await.unwrap());
    let config = format!("auth = {{ header = 'x-user' }}\n{route}");
    let config = places::scratch_file("ringway.toml", config).unwrap();
    let mut demo = start_demo(&["--nodes", "1", "--config", config.to_str().unwrap()], &[]).await;
    let stdout = demo.stdout();
    let printed = |start: &str| {
        let line = stdout.iter().find(|line| line.starts_with(start));
        line.and_then(|line| line.rsplit(' ').next()).unwrap_or_else(|| panic!("no {start:?} in {stdout:#?}"))
    };
    let file = printed("  cat ");

    browser.open(printed("Open the dashboard"), Viewport::PHONE).await.unwrap();
    wait_for_text(&mut browser, "#token-generated", file).await;
    assert_eq!(browser.text("#token-configured").await.unwrap(), None);
    browser.fill("#token", std::fs::read_to_string(file).unwrap().trim()).await.unwrap();
    browser.press("Enter").await.unwrap();
    wait_for_text(&mut browser, "#activity", "/mcp").await;
    assert!(demo.terminate(PAGE_TIMEOUT).await.unwrap().success());
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn is_responsive_and_accessible_in_both_themes() {
    let _cpu = Cost::Core.reserve().await;
    let mut browser = Browser::start().await.unwrap();
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let (sessions, _streams) = open_active_sessions(&cluster, 4).await;
    cluster.kill("c").await.unwrap();
    let phone_dark = Viewport { dark: true, ..Viewport::PHONE };
    for viewport in [Viewport::DESKTOP, Viewport::DESKTOP_DARK, Viewport::PHONE, phone_dark] {
        browser.open_dashboard(cluster.node("a"), "/#cluster", viewport).await.unwrap();
        wait_for_text(&mut browser, "#problems", "node_dead at c").await;
        browser.fill("#look", &sessions[0].id).await.unwrap();
        browser.press("Enter").await.unwrap();
        wait_for_text(&mut browser, "#why", ".").await;
        assert_fits_and_is_accessible(&mut browser, viewport).await;
        let background = browser.evaluate("getComputedStyle(document.body).backgroundColor").await.unwrap();
        assert_eq!(background == "rgb(14, 17, 22)", viewport.dark, "{viewport:?}: {background}");
    }
    assert_no_page_errors(&mut browser).await;
}

#[tokio::test]
async fn page_has_strict_security_headers() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    for (path, kind) in
        [("/", "text/html"), ("/page/main.js", "text/javascript"), ("/page/page.css", "text/css")]
    {
        let response = cluster.admin("a", path).await.unwrap();
        assert_eq!(response.status, 200, "{path}");
        assert!(response.header("content-type").is_some_and(|found| found.starts_with(kind)), "{path}");
        let policy = response.header("content-security-policy").unwrap();
        assert!(policy.contains("default-src 'none'"), "{policy}");
        assert!(policy.contains("frame-ancestors 'none'"), "{policy}");
        assert!(!policy.contains("unsafe"), "{policy}");
        let headers = [
            ("x-content-type-options", "nosniff"),
            ("cache-control", "no-cache"),
            ("x-frame-options", "DENY"),
        ];
        for (name, value) in headers {
            assert_eq!(response.header(name), Some(value), "{path}");
        }
    }
    assert_eq!(cluster.admin("a", "/page/other.js").await.unwrap().status, 404);
}

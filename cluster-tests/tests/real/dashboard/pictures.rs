//! Regenerates the screenshots of docs/operations.md#dashboard: `cargo test --workspace --test real -- --ignored pictures::`.

use cluster_tests::real::browser::{Browser, Viewport};
use cluster_tests::real::{Session, places, wait_for};

use super::super::prepare::{HttpSetup, counting_cluster};
use super::{CLUSTER_LINK, PAGE_TIMEOUT, wait_for_text, wait_until_current};
use crate::operators::story::Story;

const CLIENTS: [&str; 6] =
    ["claude-code", "cursor-vscode", "Visual Studio Code", "librechat", "mcp-inspector", "goose"];
/// Keeps the screenshots small, since they are committed.
const PICTURE_LEN_MAX: u64 = 250 * 1_000;

/// Shows five nodes, one of them just killed, and a lookup of one of its sessions.
#[tokio::test]
#[ignore = "writes docs/*.png"]
async fn cluster_view() {
    let mut browser = Browser::start().await.unwrap();
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(5, 2).await;
    let urls = cluster.urls();
    let mut sessions = Vec::new();
    let mut streams = Vec::new();
    for at in 0..30 {
        let session = Session::open_named(&urls[at % 5], CLIENTS[at % CLIENTS.len()]).await.unwrap();
        for call in 1..=(1 + at as u64 % 5) {
            session.count(&urls[(at + call as usize) % 5], call).await.unwrap();
        }
        if at % 3 == 0 {
            streams.push(session.listen(&urls[at % 5]).await.unwrap());
        }
        sessions.push(session);
    }
    let mut sessions_of_c = Vec::new();
    for session in &sessions {
        if cluster.owner("a", &session.id).await.unwrap() == "c" {
            sessions_of_c.push(session);
        }
    }
    cluster.kill("c").await.unwrap();
    let url = cluster.url("a");
    for session in &sessions_of_c {
        wait_for("the session goes on", PAGE_TIMEOUT, async || session.count(&url, 99).await).await;
    }
    let docs = places::workspace().join("docs");
    std::fs::create_dir_all(&docs).unwrap();
    let mut lens = Vec::new();
    let desktop = Viewport { height: 900, ..Viewport::DESKTOP };
    let phone = Viewport { height: 1400, scale: 1, ..Viewport::PHONE };
    for (name, viewport) in
        [("light", desktop), ("dark", Viewport { dark: true, ..desktop }), ("phone", phone)]
    {
        browser.open_dashboard(cluster.node("a"), "/#service", viewport).await.unwrap();
        wait_until_current(&mut browser, &cluster, "a").await;
        browser.click(CLUSTER_LINK).await.unwrap();
        browser.fill("#look", &sessions_of_c[0].id).await.unwrap();
        browser.press("Enter").await.unwrap();
        wait_for_text(&mut browser, "#why", "c").await;
        browser.evaluate("document.activeElement.blur(), scrollTo(0, 0)").await.unwrap();
        let path = docs.join(format!("dashboard-{name}.png"));
        browser.screenshot(&path).await.unwrap();
        lens.push((name, std::fs::metadata(&path).unwrap().len()));
    }
    assert!(lens.iter().all(|(_, len)| *len < PICTURE_LEN_MAX), "{lens:?}");
}

/// Shows a bad canary, a slow tool and a busy user.
#[tokio::test]
#[ignore = "writes docs/*.png"]
async fn service_view() {
    let (mut browser, story) = (Browser::start().await.unwrap(), Story::start().await);
    browser.open_dashboard(story.cluster.node("a"), "/#service", Viewport::DESKTOP).await.unwrap();
    for (selector, text) in
        [("#calls", "report"), ("#failures", "bob"), ("#users", "carol"), ("#activity", "/mcp")]
    {
        wait_for_text(&mut browser, selector, text).await;
    }
    let path = places::workspace().join("docs/dashboard-service.png");
    browser.screenshot(&path).await.unwrap();
    assert!(std::fs::metadata(&path).unwrap().len() < PICTURE_LEN_MAX);
}

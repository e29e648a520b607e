//! Tests Playwright's MCP server with a real browser for each user.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::issuer::{self, Issuer};
use cluster_tests::real::{Cluster, Cost, Plan, Refusal, Route, Session, chromium, places, run_ringway};
use futures_util::future::join_all;
use serde_json::json;
use tokio::process::Command;

use super::upstreams::{json_response, server};

const USUAL_ENTRY: &str =
    r#"{"mcpServers": {"playwright": {"command": "npx", "args": ["@playwright/mcp@latest"]}}}"#;
const USERS: [&str; 4] = ["ann", "bob", "cat", "dan"];
const DEADLINE: Duration = Duration::from_secs(120);

/// Serves a page whose title shows the browser's cookies. The query `?NAME` logs that user in.
pub(super) async fn start_site() -> String {
    server(|request| {
        let cookies = request.headers().get("cookie").map_or("", |value| value.to_str().unwrap());
        let mut response = json_response(200, format!("<title>cookies[{cookies}]</title>"));
        response.headers_mut().insert("content-type", "text/html".parse().unwrap());
        if let Some(user) = request.uri().query() {
            response
                .headers_mut()
                .insert("set-cookie", format!("user={user}; Max-Age=9999").parse().unwrap());
        }
        async { response }
    })
    .await
}

/// Returns a wrapper that gives a node its own host name and home, and an `npx` that runs the installed server.
fn host(name: &str, npx: &Path) -> Vec<String> {
    let home = places::scratch("host").unwrap();
    symlink(npx, home.join("npx")).unwrap();
    let script = format!(r#"hostname host-{name} && HOME="$0" PATH="$0:$PATH" exec "$@""#);
    ["unshare", "--map-root-user", "--uts", "sh", "-c", &script, home.to_str().unwrap()]
        .map(str::to_owned)
        .into()
}

async fn open(cluster: &Cluster, issuer: &Issuer, user: &str) -> Session {
    Session::open_as(Client::with_token(&issuer.token(user)), &cluster.urls_at("/playwright")[0])
        .await
        .unwrap()
}

/// Returns the cookies that the browser has sent to the page.
async fn visit(cluster: &Cluster, session: &Session, page: String) -> String {
    let url = &cluster.urls_at("/playwright")[0];
    let navigate = async || session.call(url, 2, "browser_navigate", json!({ "url": page })).await;
    let text = match navigate().await {
        // Only the users whose browser ran at the stopped node are refused.
        Err(error) if error.is::<Refusal>() => navigate().await.unwrap(),
        text => text.unwrap(),
    };
    text.split_once("cookies[").and_then(|(_, rest)| rest.split_once(']')).expect(&text).0.to_owned()
}

/// Gives each user a new cookie, and returns the previous ones.
async fn log_in(cluster: &Cluster, sessions: &[Session], site: &str, round: u8) -> Vec<String> {
    let pages = USERS.map(|user| format!("{site}?{user}-{round}"));
    join_all(sessions.iter().zip(pages).map(|(session, page)| visit(cluster, session, page))).await
}

async fn assert_own_logins(cluster: &Cluster, sessions: &[Session], site: &str, round: u8) {
    let seen = join_all(sessions.iter().map(|session| visit(cluster, session, site.to_owned()))).await;
    assert_eq!(seen, USERS.map(|user| format!("user={user}-{round}")));
}

async fn node_with_a_browser(cluster: &Cluster) -> String {
    let list = cluster.admin_json(&cluster.names()[0], "/v1/state").await.unwrap();
    list["states"][0]["owner"].as_str().unwrap().to_owned()
}

#[tokio::test]
#[ignore = "needs Node.js, Chromium, user namespaces and Landlock"]
async fn users_keep_their_own_logins() {
    let _cpu = Cost::TwoCores.reserve().await;
    let (site, issuer) = (start_site().await, Issuer::new().unwrap());
    let entry = places::scratch_file("mcp.json", USUAL_ENTRY).unwrap();
    let imported = run_ringway(&["import", "--offline", entry.to_str().unwrap()]).await.unwrap().stdout;
    let npx = chromium::playwright_script().unwrap();
    let config = issuer::auth_config_for_file(&issuer.file)
        + &chromium::with_script_readable(&imported, &npx).unwrap();
    let plan = ["a", "b", "c"].iter().fold(Plan::nodes(3), |plan, name| plan.wrapper(name, host(name, &npx)));
    let mut cluster = plan.config(config).start().await.unwrap();

    let sessions = join_all(USERS.map(|user| open(&cluster, &issuer, user))).await;
    assert_eq!(log_in(&cluster, &sessions, &site, 1).await, [""; 4]);

    let drained = node_with_a_browser(&cluster).await;
    assert!(cluster.drain(&drained, DEADLINE).await.unwrap().success());
    assert_own_logins(&cluster, &sessions, &site, 1).await;
    cluster.join(&drained).await.unwrap();

    log_in(&cluster, &sessions, &site, 2).await;
    cluster.kill_and_detect(&node_with_a_browser(&cluster).await).await.unwrap();
    assert_own_logins(&cluster, &sessions, &site, 2).await;
    assert_eq!(visit(&cluster, &open(&cluster, &issuer, "eve").await, site).await, "");
}

#[tokio::test]
#[ignore = "needs Node.js, Chromium and Landlock"]
async fn chaos_passes_sandboxed_browser_with_saved_profile() {
    let _cpu = Cost::TwoCores.reserve().await;
    let npx = chromium::playwright_script().unwrap();
    let script = npx.display().to_string();
    let route = Route::command(&[script, "@playwright/mcp".into(), "--user-data-dir={state}/profile".into()]);
    let config = places::scratch("chaos").unwrap().join("node.toml");
    let route = chromium::with_script_readable(&route.text("state", "caller").to_string(), &npx).unwrap();
    fs::write(&config, format!("auth.header = 'X-User'\n{route}")).unwrap();

    let flags =
        format!("--faults kill --sessions 1 --pause 0 --call browser_navigate url={}", start_site().await);
    let mut chaos = Command::new(cluster_tests::real::binaries::ringway().await.unwrap());
    chaos.arg("chaos").arg("--config").arg(config).args(flags.split(' ')).kill_on_drop(true);
    let output = chaos.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
}

//! Pasted tokens for a stdio server, and what operators do with accounts.

use std::fs;

use cluster_tests::real::http::{self, Client};
use cluster_tests::real::{Refusal, Route, mcp, places, run_ringway, wait_until};
use serde_json::{Value, json};

use super::vendor::MARK;
use super::{TIMEOUT, Team, User, assert_has, await_tools, call, tools};

/// Tells the end of its token, and with a folder an `x` for each call so far.
const SERVER: &str = r#"
echo "starting with ${TOKEN:?}" >&2
case $TOKEN in *wrong) exit 1 ;; esac
while read -r line; do
  id=$(printf '%s' "$line" | sed -nE 's/.*"id":("[^"]*"|[0-9]+).*/\1/p')
  case $line in
    *'"initialize"'*) result='{"protocolVersion":"2025-06-18","capabilities":{"tools":{}},"serverInfo":{"name":"s","version":"1"}}' ;;
    *'"server/discover"'*) result='{"supportedVersions":["2026-07-28"],"capabilities":{"tools":{}}}' ;;
    *'"tools/list"'*) result='{"tools":[{"name":"token","inputSchema":{"type":"object"}}]}' ;;
    *'"hold"'*) echo holding >&2; continue ;;
    *'"tools/call"'*) result="{\"content\":[{\"type\":\"text\",\"text\":\"${TOKEN#*-}${1:+$(printf x >> "$1/n"; cat "$1/n")}\"}]}" ;;
    *) result='{}' ;;
  esac
  [ -z "$id" ] || echo "{\"jsonrpc\":\"2.0\",\"id\":$id,\"result\":$result}"
done"#;

pub(super) fn routes(state: Option<&str>) -> [Route; 2] {
    let words = Vec::from_iter(
        ["sh", "-c", SERVER, "sh"].into_iter().chain(state.map(|_| "{state}")).map(str::to_owned),
    );
    let server =
        Route::command(&words).at("/git").text("account", "token").env(&[("TOKEN", "${account:token}")]);
    let server = server.toml("tools", "[{ name = 'token' }]");
    [Route::merge(&[("/git", "")]), state.into_iter().fold(server, |route, scope| route.text("state", scope))]
}

impl User {
    pub(super) async fn paste(&mut self, url: &str, token: &str) {
        self.change(url, "/git", ("token", &format!("\"{MARK}-{token}\"\n"))).await;
    }
}

async fn follow_an_account(state: Option<&str>, path: &str) {
    let (team, [mut ann, mut bob]) = Team::start(3, "", &routes(state)).await;
    let (cluster, urls, pages) = (&team.cluster, team.cluster.urls_at(path), team.cluster.urls());
    let servers = async || cluster.admin_json("a", "/v1/users/user0").await.unwrap()["servers"].take();
    let expected = |token: &str, calls| token.to_owned() + &"x".repeat(state.map_or(0, |_| calls));

    let session = ann.open(&urls[0]).await;
    let mut stream = session.listen(&urls[1]).await.unwrap();
    assert_eq!(tools(&session, &urls[2]).await, "connect_git_account");
    for tool in ["connect_git_account"].into_iter().chain(["token"; 6]) {
        assert_has(&call(&session, &urls[2], tool).await, &format!("{}/accounts", urls[2]));
    }
    assert_eq!(servers().await, json!([]));
    cluster.wait_until_healthy("a").await.unwrap();
    assert!(cluster.problems("a").await.unwrap().iter().all(|problem| problem["failures"].is_null()));

    bob.paste(&pages[1], "bob").await;
    ann.paste(&pages[2], "first").await;
    assert_has(&cluster.run_cli("a", &["accounts", "--route", "/mcp"]).await.stdout, "/git");
    await_tools(&session, &urls[0], &mut stream, "token").await;
    assert_eq!(call(&session, &urls[0], "token").await, expected("first", 1));
    assert_eq!(call(&bob.open(&urls[0]).await, &urls[0], "token").await, expected("bob", 1));
    ann.paste(&pages[1], "second").await;
    let refusal = if state.is_some() { Refusal::Restarted } else { Refusal::StateLost };
    session.expect_refusal(&urls[1], "token", refusal).await;
    assert_eq!(call(&session, &urls[1], "token").await, expected("second", 2));

    ann.change(&pages[1], "/git", ("action", "disconnect")).await;
    // The member's session has ended with its own process.
    if (path, state) == ("/mcp", None) {
        session.expect_refusal(&urls[0], "token", Refusal::StateLost).await;
    }
    assert_has(&call(&session, &urls[0], "token").await, "/accounts");
    wait_until("the server has stopped", TIMEOUT, async || servers().await == json!([])).await;
    assert_eq!(tools(&session, &urls[2]).await, "connect_git_account");
    team.assert_no_token_shows().await;
}

#[tokio::test]
async fn sessions_follow_their_users_token() {
    for state in [None, Some("session"), Some("caller")] {
        Box::pin(follow_an_account(state, "/git")).await;
    }
}

#[tokio::test]
async fn merged_sessions_follow_their_users_token() {
    for state in [None, Some("caller")] {
        Box::pin(follow_an_account(state, "/mcp")).await;
    }
}

#[tokio::test]
async fn clients_without_sessions_follow_their_users_token() {
    let [_, git] = routes(Some("caller"));
    let [merged, git] =
        [Route::merge(&[("/git", ""), ("/web", "")]), git].map(|route| route.toml("sessionless", "true"));
    let never_called = Route::upstream("http://127.0.0.1:1/mcp").at("/web").text("account", "token");
    let (team, users) = Team::start::<2>(2, "", &[merged, git, never_called]).await;
    for (mut user, (path, servers)) in users.into_iter().zip([("/git", 1), ("/mcp", 2)]) {
        let (client, url) = (Client::with_token(&user.key), team.cluster.node("a").url(path));
        let build = |method: &str, params: Value| {
            let mut request = json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params });
            mcp::add_sessionless_meta(&mut request, json!({}));
            request
        };
        let common = [
            ("content-type", "application/json"),
            ("accept", "application/json, text/event-stream"),
            ("mcp-protocol-version", "2026-07-28"),
        ];
        let ask = async |request: Value| {
            let headers = Vec::from_iter(
                mcp::mirrored_headers(&request).filter(|(name, _)| !name.ends_with("version")).chain(common),
            );
            client.request("POST", &url, &headers, request.to_string()).await.unwrap().text()
        };
        assert_has(&ask(build("server/discover", json!({}))).await, "supportedVersions");
        assert_eq!(
            ask(build("tools/list", json!({}))).await.matches(&format!("{url}/accounts")).count(),
            servers
        );
        let listen = build("subscriptions/listen", json!({ "notifications": { "toolsListChanged": true } }));
        let headers = [&common[..], &[("mcp-method", "subscriptions/listen")]].concat();
        let mut stream = client.open_stream("POST", &url, &headers, listen.to_string()).await.unwrap();
        assert_has(&format!("{:?}", stream.message(TIMEOUT).await), "acknowledged");

        user.paste(&team.cluster.url("b"), "first").await;
        assert_has(&format!("{:?}", stream.message(TIMEOUT).await), "tools/list_changed");
        assert_has(&ask(build("tools/call", json!({ "name": "token" }))).await, "firstx");
        user.paste(&team.cluster.url("b"), "second").await;
        assert_has(&ask(build("tools/call", json!({ "name": "token" }))).await, "ringway/restarted");
        assert_has(&ask(build("tools/call", json!({ "name": "token" }))).await, "secondxx");
    }
}

#[tokio::test]
async fn http_sse_clients_follow_their_users_token() {
    let (team, [mut ann]) = Team::start(1, "", &routes(None)).await;
    let (client, node) = (Client::with_token(&ann.key), team.cluster.node("a"));
    let mut stream = client
        .open_stream("GET", &node.url("/git/sse"), &[("accept", "text/event-stream")], "")
        .await
        .unwrap();
    let url = node.url(&stream.event(TIMEOUT).await.unwrap().unwrap().data);
    let send = async |message: Value| {
        client
            .request("POST", &url, &[("content-type", "application/json")], message.to_string())
            .await
            .unwrap()
    };
    let mut expect =
        async |text| while !stream.message(TIMEOUT).await.unwrap().unwrap().to_string().contains(text) {};
    send(mcp::initialize(1)).await;
    expect("protocolVersion").await;
    send(json!({ "jsonrpc": "2.0", "method": "notifications/initialized" })).await;
    for token in ["first", "second"] {
        ann.paste(&node.url("/mcp"), token).await;
        expect("tools/list_changed").await;
        if token == "second" {
            send(mcp::call(3, "token", json!({}))).await;
            expect("ringway/stateLost").await;
        }
        send(mcp::call(2, "token", json!({}))).await;
        expect(token).await;
    }
}

#[tokio::test]
async fn a_wrong_token_leads_to_the_page() {
    let vendor = super::Vendor::start(TIMEOUT).await;
    let old = Route::upstream(&format!("{}/mcp", vendor.url))
        .at("/old")
        .text("transport", "sse")
        .text("account", "token");
    let [_, git] = routes(None);
    let (team, [mut ann]) =
        Team::start(1, "", &[Route::merge(&[("/git", ""), ("/old", "")]), git, old]).await;
    let url = team.cluster.url("a");
    ann.paste(&url, "wrong").await;
    ann.change(&url, "/old", ("token", "wrong")).await;
    let session = ann.open(&url).await;
    assert_eq!(tools(&session, &url).await, "connect_git_account connect_old_account");
    for tool in ["connect_git_account", "connect_old_account"] {
        assert_has(&call(&session, &url, tool).await, "has refused the token");
    }
    assert!(
        team.cluster.problems("a").await.unwrap().iter().all(|problem| problem["severity"] != "critical")
    );
    ann.paste(&url, "right").await;
    wait_until("the server runs", TIMEOUT, async || call(&session, &url, "token").await == "right").await;
}

#[tokio::test]
async fn a_new_token_ends_a_running_call() {
    let (team, [mut ann]) = Team::start(1, "", &routes(None)).await;
    let url = team.cluster.url("a");
    ann.paste(&url, "first").await;
    let session = ann.open(&url).await;
    let replacing = async {
        team.cluster.wait_for_log("a", "holding").await;
        ann.paste(&url, "second").await;
        call(&session, &url, "token").await
    };
    let (ended, token) = tokio::join!(session.call(&url, 9, "token", json!({ "hold": true })), replacing);
    assert_has(&ended.unwrap_err().to_string(), "account was disconnected or replaced");
    assert_eq!(token, "second");
}

#[tokio::test]
async fn page_acts_only_for_its_user() {
    let (team, [mut ann]) = Team::start(1, "", &routes(None)).await;
    let (url, form) = (team.cluster.url("a"), "server=/git&token=planted");
    let (page, client) = (format!("{url}/accounts"), Client::with_token(&ann.key));
    assert_eq!(http::request("POST", &page, &[], form).await.unwrap().status, 403);
    for foreign in [("origin", "http://127.0.0.1:1"), ("sec-fetch-site", "same-site")] {
        assert_eq!(client.request("POST", &page, &[foreign], form).await.unwrap().status, 403);
    }
    assert_eq!(
        ann.submit(&url, &[("server", "/git"), ("token", "t"), ("user", "another")]).await.unwrap().status,
        403
    );
    assert_eq!(ann.submit(&url, &[("server", "/git"), ("token", "two\nlines")]).await.unwrap().status, 400);
    assert_has(&ann.visit(&page).await.text(), "Not connected");

    assert_eq!(client.request("POST", &page, &[], form).await.unwrap().status, 303);
    assert_has(&ann.visit(&page).await.text(), "Disconnect");
    fs::write(&team.key_file, "").unwrap();
    wait_until("the visit has ended", TIMEOUT, async || {
        ann.visit(&page).await.text().contains("Your Ringway API key")
    })
    .await;
    team.cluster.wait_for_problem("a", "no_keys", "api-keys").await;
}

#[tokio::test]
async fn accounts_outlive_the_secret_but_not_their_revocation() {
    let (mut team, mut users) = Team::start::<3>(3, "", &routes(None)).await;
    for user in &mut users {
        user.paste(&team.cluster.url("a"), "kept").await;
    }
    let cluster = &mut team.cluster;
    let id = cluster.admin_json("a", "/v1/users/user0").await.unwrap()["accounts"][0]["id"].take();
    let archive = team.audit.with_file_name("export.tar");
    cluster
        .run_cli("a", &["state", "export", id.as_str().unwrap(), archive.to_str().unwrap()])
        .await
        .assert_code(1);
    cluster.run_cli("b", &["remove-user", "user2", "--yes"]).await.assert_code(0);
    cluster.run_cli("b", &["unblock", "user2"]).await.assert_code(0);
    cluster.kill_and_detect("c").await.unwrap();
    cluster.run_cli("b", &["accounts", "--revoke", "--caller", "user1", "--yes"]).await.assert_code(0);
    cluster.join("c").await.unwrap();

    let file = cluster.secret_flag()[1].to_owned();
    let (old, new) = (fs::read_to_string(&file).unwrap(), run_ringway(&["secret"]).await.unwrap().stdout);
    for (step, secrets) in [format!("{old}\n{new}"), format!("{new}\n{old}"), new].iter().enumerate() {
        fs::write(&file, secrets).unwrap();
        let has_reloaded = |name: &String| {
            cluster.node(name).process.log().matches("secrets of this cluster reloaded").count() > step
        };
        wait_until("the secrets are reloaded", TIMEOUT, async || cluster.names().iter().all(has_reloaded))
            .await;
        cluster.wait_until_healthy("a").await.unwrap();
    }
    for name in cluster.names() {
        cluster.drain(&name, TIMEOUT).await.unwrap();
        cluster.join(&name).await.unwrap();
    }

    let url = cluster.url("c");
    for (user, expected) in users.iter().zip(["kept", "/accounts", "/accounts"]) {
        assert_has(&call(&user.open(&url).await, &url, "token").await, expected);
    }
    let listed = cluster.run_cli("c", &["accounts"]).await.assert_code(0).stdout;
    assert!(
        listed.lines().count() == 2 && listed.contains("user0") && listed.contains("connected"),
        "{listed}"
    );
    let audit = fs::read_to_string(&team.audit).unwrap();
    assert_eq!(
        ["account/connect", r#""by":"operator""#].map(|text| audit.matches(text).count()),
        [3, 2],
        "{audit}"
    );
}

#[tokio::test]
async fn a_restore_brings_back_the_state_but_not_the_account() {
    let key = places::scratch_file("key", run_ringway(&["secret"]).await.unwrap().stdout).unwrap();
    let store = places::scratch("store").unwrap();
    let backup =
        format!("backup = {{ url = {store:?}, key = '${{file:{}}}', interval = '1s' }}", key.display());
    let (Team { mut cluster, .. }, [mut ann]) = Team::start(1, &backup, &routes(Some("caller"))).await;
    for expected in ["tx", "txx"] {
        let url = cluster.url("a");
        assert_has(&ann.visit(&format!("{url}/accounts")).await.text(), "Not connected");
        ann.paste(&url, "t").await;
        assert_eq!(call(&ann.open(&url).await, &url, "token").await, expected);
        if expected == "tx" {
            cluster.run_cli("a", &["backup", "verify"]).await.assert_code(0);
            assert_eq!(
                cluster.admin_json("a", "/v1/backup").await.unwrap()["states"].as_array().unwrap().len(),
                1
            );
            cluster.kill("a").await.unwrap();
            cluster.discard_disk("a").unwrap();
            cluster.join("a").await.unwrap();
        }
    }
}

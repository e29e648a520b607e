//! Logins at a vendor, and what becomes of their grants.

use std::time::Duration;

use cluster_tests::real::{Route, wait_until};

use super::{TIMEOUT, Team, Vendor, assert_has, await_tools, call, tools};

pub(crate) const HOUR: Duration = Duration::from_secs(3_600);

pub(crate) fn route(vendor: &Vendor, path: &str) -> Route {
    Route::upstream(&format!("{}{path}", vendor.url)).text("account", "oauth")
}

#[tokio::test]
async fn open_sessions_continue_at_the_server() {
    let vendor = Vendor::start(HOUR).await;
    let routes = [
        Route::merge(&[("/wiki", "w_"), ("/chat", "c_")]),
        route(&vendor, "/mcp").at("/wiki"),
        route(&vendor, "/stateless").at("/chat"),
    ];
    let (mut team, [mut ann, bob]) = Team::start(3, "", &routes).await;
    let mut sessions = Vec::new();
    for (path, names) in [("/wiki", "whoami"), ("/chat", "whoami"), ("/mcp", "w_whoami c_whoami")] {
        let (session, url) =
            (ann.open(&team.cluster.node("c").url(path)).await, team.cluster.node("a").url(path));
        sessions.push((
            tools(&session, &url).await,
            session.listen(&url).await.unwrap(),
            session,
            url,
            names,
        ));
    }

    for server in ["/wiki", "/chat"] {
        let callback = vendor.approve(&ann.begin_login(&team.cluster.url("a"), server).await.unwrap(), "ann");
        let at_another_node =
            callback.replace(&team.cluster.node("a").url(""), &team.cluster.node("b").url(""));
        assert_eq!(ann.visit(&at_another_node).await.header("location"), Some("/mcp/accounts"));
    }
    for (_, stream, session, url, names) in &mut sessions {
        await_tools(session, url, stream, names).await;
    }
    team.cluster.drain("c", TIMEOUT).await.unwrap();
    for (unconnected, _, session, url, names) in &sessions {
        for tool in names.split(' ') {
            assert_eq!(call(session, url, tool).await, "ann");
        }
        assert_eq!(tools(&bob.open(url).await, url).await, *unconnected);
    }

    for server in ["/wiki", "/chat"] {
        ann.change(&team.cluster.url("b"), server, ("action", "disconnect")).await;
    }
    for (unconnected, stream, session, url, _) in &mut sessions {
        await_tools(session, url, stream, unconnected).await;
    }
    wait_until("the grants are revoked", TIMEOUT, async || {
        vendor.books().grants.iter().all(|it| it.is_revoked)
    })
    .await;
    team.assert_no_token_shows().await;
}

#[tokio::test]
async fn neither_a_forwarded_link_nor_another_upstream_gets_an_account() {
    let vendor = Vendor::start(HOUR).await;
    let (team, [mut ann, mut bob]) = Team::start(1, "", &[route(&vendor, "/mcp")]).await;
    let url = team.cluster.url("a");
    ann.begin_login(&url, "/mcp").await.unwrap();
    let callback = vendor.approve(&bob.begin_login(&url, "/mcp").await.unwrap(), "ann");
    assert_eq!(ann.visit(&callback).await.status, 403);
    let refusal = bob.visit(&format!("{callback}&iss=https://other.example")).await;
    assert!(refusal.status == 502 && !refusal.text().contains(&vendor.url), "{}", refusal.text());
    assert_has(&team.cluster.run_cli("a", &["failures"]).await.stdout, "is not from");
    bob.submit(&url, &[("action", "sign-in"), ("key", &ann.key)]).await.unwrap();
    assert_has(&bob.visit(&callback).await.text(), "no longer signed in");
    assert!(vendor.books().grants[0].issued.is_empty());

    ann.log_in(&url, "/mcp", &vendor).await.unwrap();
    let session = ann.open(&url).await;
    team.cluster
        .write_config(
            &team.config.replace(&format!("{}/mcp", vendor.url), &format!("{}/stateless", vendor.url)),
        )
        .unwrap();
    wait_until("the account is unused", TIMEOUT, async || {
        call(&session, &url, "whoami").await.contains("/accounts")
    })
    .await;
    assert_has(&ann.visit(&format!("{url}/accounts")).await.text(), "The server has changed");
    team.cluster.write_config(&team.config).unwrap();
    wait_until("the account is back", TIMEOUT, async || call(&session, &url, "whoami").await == "user0")
        .await;
}

#[tokio::test]
async fn only_an_ended_grant_or_a_new_scope_needs_the_user() {
    let vendor = Vendor::start(HOUR).await;
    let (team, [mut ann]) = Team::start(1, "", &[route(&vendor, "/mcp")]).await;
    let url = team.cluster.url("a");
    ann.log_in(&url, "/mcp", &vendor).await.unwrap();
    let session = ann.open(&url).await;
    let whoami = || call(&session, &url, "whoami");

    assert_has(&call(&session, &url, "forbidden").await, "Bearer ***");
    vendor.books().lifetime = Duration::ZERO;
    vendor.books().outage = Some(502);
    assert_has(&whoami().await, "can't be refreshed");
    team.cluster.wait_for_problem("a", "requests_failing", "502").await;
    vendor.books().outage = None;
    wait_until("the backoff ends", TIMEOUT, async || whoami().await.contains("has refused the token")).await;
    vendor.books().lifetime = HOUR;
    assert_eq!(whoami().await, "user0");

    vendor.books().needed_scope = "write";
    assert_has(&whoami().await, "more permissions");
    ann.log_in(&url, "/mcp", &vendor).await.unwrap();
    assert_eq!(whoami().await, "user0");

    vendor.books().grants[1].is_revoked = true;
    assert_has(&whoami().await, "has lapsed");
    for command in ["accounts", "failures"] {
        let output = team.cluster.run_cli("a", &[command]).await.stdout;
        assert!(output.contains("lapsed") && output.contains("invalid_grant"), "{output}");
    }
    assert_eq!(vendor.books().reuses, 0);
    team.assert_no_token_shows().await;
}

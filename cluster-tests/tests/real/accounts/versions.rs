//! Tests that every release's accounts open, and collects the admin API for accounts and their users.

use std::time::Duration;

use cluster_tests::real::{Plan, Route, Session, binaries, http, prepared, wait_until};

use super::{TIMEOUT, Team, Vendor, assert_has, call, oauth, tokens};
use crate::released::full_stop::{self, Stop};
use crate::released::shape::field_lines;
use crate::upstreams::unreachable_url;

const TOKEN_LIFETIME: Duration = Duration::from_secs(2);
/// The route of each account, and its tool that returns the user's name.
const ACCOUNTS: [(&str, &str); 2] = [("/git", "token"), ("/wiki", "whoami")];

fn routes(vendor: &Vendor) -> [Route; 3] {
    let [_, git] = tokens::routes(None);
    [Route::merge(&[("/git", ""), ("/wiki", "")]), git, oauth::route(vendor, "/mcp").at("/wiki")]
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn accounts_of_0_6_0_open() {
    open_accounts("0.6.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn accounts_of_0_7_0_open() {
    open_accounts("0.7.0").await;
}

async fn open_accounts(version: &str) {
    let vendor = Vendor::start(TOKEN_LIFETIME).await;
    let plan = Plan::nodes(3).program(prepared::ringway(version).unwrap());
    let (mut team, [mut user]) =
        Team::start_with(plan, &full_stop::edition_line(version), &routes(&vendor)).await;
    let cluster = &mut team.cluster;
    let name = user.name.clone();
    user.paste(&cluster.url("a"), &name).await;
    user.log_in(&cluster.url("a"), "/wiki", &vendor).await.unwrap();

    full_stop::upgrade(cluster, Stop::Drain).await;
    tokio::time::sleep(TOKEN_LIFETIME).await; // the next call needs the stored refresh token
    for (path, tool) in ACCOUNTS {
        for url in cluster.urls_at(path) {
            assert_eq!(call(&user.open(&url).await, &url, tool).await, name);
        }
    }
    assert_eq!(vendor.books().reuses, 0);

    // The browser is still signed in.
    user.paste(&cluster.url("b"), "next").await;
    let url = cluster.node("b").url("/git");
    assert_eq!(call(&user.open(&url).await, &url, "token").await, "next");
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn accounts_survive_upgrade_from_0_8_0_and_rollback() {
    upgrade_and_roll_back("0.8.0").await;
}

async fn upgrade_and_roll_back(version: &str) {
    let release = prepared::ringway(version).unwrap();
    let vendor = Vendor::start(TOKEN_LIFETIME).await;
    let plan = Plan::nodes(3).program(release.clone()).name_edition();
    let (mut team, users) = Team::start_with::<2>(plan, "", &routes(&vendor)).await;
    let cluster = &mut team.cluster;

    // Each version connects one user's accounts, and is then replaced by the other version.
    let mut sessions = Vec::new();
    for (mut user, next) in users.into_iter().zip([binaries::ringway().await.unwrap(), release]) {
        let name = user.name.clone();
        user.paste(&cluster.url("a"), &name).await;
        user.log_in(&cluster.url("a"), "/wiki", &vendor).await.unwrap();
        for (path, tool) in ACCOUNTS {
            sessions.push((user.open(&cluster.node("a").url(path)).await, path, tool, name.clone()));
        }

        cluster.set_program(next);
        for node in cluster.names() {
            assert!(cluster.terminate(&node, TIMEOUT).await.unwrap().success());
            cluster.join(&node).await.unwrap();
            tokio::time::sleep(TOKEN_LIFETIME).await; // the next call needs the stored refresh token
            for (session, path, tool, name) in &sessions {
                let url = cluster.node(&node).url(path);
                let mut text = call(session, &url, tool).await;
                // Only the stdio server may have ended with a node.
                if *path == "/git" && text.starts_with("This call was not run") {
                    text = call(session, &url, tool).await;
                }
                assert_eq!(text, *name);
            }
        }
    }
    assert_eq!(vendor.books().reuses, 0);
}

/// Collects the JSON fields of a node whose user has an account, a state and a failed call.
pub(crate) async fn interface() -> Vec<String> {
    let [merged, git] = tokens::routes(Some("caller"));
    let dead = Route::upstream(&unreachable_url().await).at("/dead");
    let (team, [mut ann]) = Team::start(1, "", &[merged, git, dead]).await;
    let node = team.cluster.node("a");
    let url = node.url("/git");
    ann.paste(&node.url("/mcp"), "one").await;
    assert_has(&call(&ann.open(&url).await, &url, "token").await, "one");
    assert!(Session::open_as(http::Client::with_token(&ann.key), &node.url("/dead")).await.is_err());
    wait_until("the dead server is a problem", TIMEOUT, async || {
        !team.cluster.problems("a").await.unwrap().is_empty()
    })
    .await;

    let mut interface = Vec::new();
    for (method, path) in [
        ("GET", "/v1/status"),
        ("GET", "/v1/failures"),
        ("GET", "/v1/users"),
        ("GET", "/v1/users/NAME"),
        ("GET", "/v1/accounts"),
        ("DELETE", "/v1/accounts?caller=NAME"),
        ("DELETE", "/v1/users/NAME"),
    ] {
        let response =
            http::request(method, &node.admin_url(&path.replace("NAME", &ann.name)), &[], "").await.unwrap();
        assert_eq!(response.status, 200, "{method} {path}: {}", response.text());
        interface.extend(field_lines(&format!("admin {method} {path}"), &response.json().unwrap()));
    }
    interface
}

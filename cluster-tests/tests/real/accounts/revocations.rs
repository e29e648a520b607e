//! Revoking a grant at a vendor that fails.

use cluster_tests::real::{Route, places, wait_until};

use super::oauth::HOUR;
use super::{TIMEOUT, Team, Vendor, assert_has, call};

#[tokio::test]
async fn failed_revocation_is_reported_and_outlives_its_node_and_route() {
    let vendor = Vendor::start(HOUR).await;
    let secret = places::scratch_file("client-secret", "application-secret").unwrap();
    let route = Route::upstream(&format!("{}/mcp", vendor.url))
        .toml("account", &format!("{{ client_id = 'app', client_secret_file = {secret:?} }}"));
    let (mut team, [mut ann]) = Team::start(1, "", &[route]).await;
    let url = team.cluster.url("a");
    ann.log_in(&url, "/mcp", &vendor).await.unwrap();
    let session = ann.open(&url).await;

    vendor.books().outage = Some(503);
    for command in [&["accounts", "--caller", "user0", "--revoke", "--yes"][..], &["accounts"]] {
        let output = team.cluster.run_cli("a", command).await;
        assert!(output.stdout.contains("revoking") && output.stdout.contains("503"), "{}", output.stdout);
        assert_eq!(output.code == Some(0), command.len() == 1);
    }
    assert_has(&call(&session, &url, "whoami").await, "/accounts");
    team.cluster.wait_for_problem("a", "revocation_pending", "503").await;
    team.assert_no_token_shows().await;

    team.cluster.kill("a").await.unwrap();
    vendor.books().outage = None;
    team.cluster.write_config(&team.config.replace("\"/mcp\"", "\"/other\"")).unwrap();
    team.cluster.join("a").await.unwrap();
    wait_until("the account is gone", TIMEOUT, async || {
        team.cluster.run_cli("a", &["accounts"]).await.stdout.contains("No accounts")
    })
    .await;
    let books = vendor.books();
    assert!(books.grants[0].is_revoked && books.last_request.1.is_some());
}

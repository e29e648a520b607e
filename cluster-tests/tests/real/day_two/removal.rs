use cluster_tests::real::mcp::call;
use cluster_tests::real::{Issuer, Plan, Route, Session, http::Client, issuer, places, wait_until};
use serde_json::{Value, json};

use super::{Office, TIMEOUT, server};

async fn start() -> Office {
    let routes = [
        Route::merge(&[
            ("/home", "home_"),
            ("/saved", "saved_"),
            ("/session", "session_"),
            ("/shared", "shared_"),
        ]),
        server("/home", &[]).toml("state", "false"),
        server("/saved", &["{state}"]).text("state", "caller"),
        server("/session", &["{state}"]).toml("state", "true"),
        server("/shared", &["{state}"]).text("state", "shared"),
    ];
    Office::start(3, "", &routes).await
}

/// Adds a note at each server, and returns their numbers of notes.
async fn take_notes(session: &Session, url: &str) -> Vec<usize> {
    let mut counts = Vec::new();
    for (id, tool) in (2..).zip(["home_note", "saved_note", "session_note", "shared_note"]) {
        counts.push(session.call(url, id, tool, json!({})).await.unwrap().len());
    }
    counts
}

#[tokio::test]
async fn removes_one_user_and_leaves_the_other() {
    let office = start().await;
    let (cluster, urls) = (&office.cluster, office.cluster.urls());
    let ann = office.open("ann", &urls[0]).await.unwrap();
    take_notes(&ann, &urls[0]).await;
    let mut sessions = Vec::new();
    for url in &urls {
        sessions.push(office.open("bob", url).await.unwrap());
        take_notes(sessions.last().unwrap(), url).await;
    }
    let users = cluster.admin_json("b", "/v1/users").await.unwrap();
    let of_bob = users["users"].as_array().unwrap().iter().find(|user| user["caller_name"] == "bob");
    assert_eq!(of_bob.unwrap()["sessions"], 3, "{users}");

    let unconfirmed = cluster.run_cli("c", &["remove-user", "bob"]).await.assert_code(2).stderr;
    assert!(
        unconfirmed.contains("4 states on /saved, /session") && unconfirmed.contains("--yes"),
        "{unconfirmed}"
    );
    let before = cluster.admin_json("a", "/v1/users/bob").await.unwrap();
    let homes: Vec<_> =
        before["homes"].as_array().unwrap().iter().map(|home| home["id"].as_str().unwrap()).collect();
    assert!(homes.iter().any(|home| std::fs::exists(format!("{home}/notes")).unwrap()), "{before}");

    let _running = sessions[0].post_stream(&urls[0], &call(9, "saved_hangs", json!({}))).await.unwrap();
    let removed = cluster.run_cli("c", &["remove-user", "bob", "--yes"]).await.assert_code(0).stdout;
    assert!(
        removed.contains("4 states") && removed.contains("The API key of bob is still listed"),
        "{removed}"
    );
    assert!(homes.iter().all(|home| !std::fs::exists(home).unwrap()));
    for list in ["/v1/servers", "/v1/state", "/v1/sessions?scope=cluster"] {
        let list = cluster.admin_json("b", list).await.unwrap().to_string();
        assert!(list.contains("\"ann\"") && !list.contains(before["caller"].as_str().unwrap()), "{list}");
    }
    assert!(removed.contains("bob is blocked") && office.open("bob", &urls[0]).await.is_err(), "{removed}");
    cluster.run_cli("a", &["unblock", "bob"]).await.assert_code(0);
    for session in &sessions {
        session.assert_not_found(&urls).await;
    }
    assert_eq!(take_notes(&ann, &urls[1]).await, [2, 2, 2, 5]);
    assert_eq!(take_notes(&office.open("bob", &urls[0]).await.unwrap(), &urls[0]).await, [1, 1, 1, 6]);
    assert!(
        cluster
            .run_cli("a", &["remove-user", "bbo", "--yes"])
            .await
            .assert_code(1)
            .stderr
            .contains("nothing of a user")
    );
}

#[tokio::test]
async fn absent_node_is_named_and_cleaned_later() {
    let mut office = start().await;
    let url = office.cluster.url("a");
    let bob = office.open("bob", &url).await.unwrap();
    take_notes(&bob, &url).await;
    std::fs::write(&office.key_file, &office.keys[0].1).unwrap();
    let cluster = &mut office.cluster;
    wait_until("the key is revoked", TIMEOUT, async || {
        cluster.admin_json("a", "/v1/users/bob").await.unwrap()["keys"] == json!([])
    })
    .await;
    let home = cluster.admin_json("a", "/v1/users/bob").await.unwrap()["homes"][0].take();
    let (absent, path) = (home["node"].as_str().unwrap(), home["id"].as_str().unwrap());
    cluster.kill_and_detect(absent).await.unwrap();

    let other = cluster.names().remove(0);
    let partial = cluster.run_cli(&other, &["remove-user", "bob", "--yes"]).await.assert_code(1).stdout;
    assert!(
        partial.contains(&format!("Absent: {absent}.")) && !partial.contains("still listed"),
        "{partial}"
    );
    assert!(std::fs::exists(path).unwrap());

    cluster.join(absent).await.unwrap();
    cluster.wait_until_healthy(&other).await.unwrap();
    let rest =
        cluster.run_cli(&other, &["remove-user", "bob", "--yes", "--json"]).await.assert_code(0).stdout;
    assert_eq!(serde_json::from_str::<Value>(&rest).unwrap()["after"]["states"], json!([]));
    assert!(!std::fs::exists(path).unwrap());
}

#[tokio::test]
async fn ambiguous_name_deletes_nothing() {
    let (issuer, (key, line)) = (Issuer::new().unwrap(), issuer::api_key("bob").await.unwrap());
    let keys = places::scratch_file("api-keys", &line).unwrap();
    let auth =
        issuer::auth_config_for_file(&issuer.file).replacen('{', &format!("{{ api_keys = {keys:?},"), 1);
    let cluster = Plan::nodes(1).config(format!("{auth}{}", server("/mcp", &[]))).start().await.unwrap();
    let url = cluster.url("a");
    let by_key = Session::open_as(Client::with_token(&key), &url).await.unwrap();
    let by_token = Session::open_as(Client::with_token(&issuer.token("bob")), &url).await.unwrap();

    assert!(
        cluster
            .run_cli("a", &["remove-user", "bob", "--yes"])
            .await
            .assert_code(1)
            .stderr
            .contains("several users")
    );
    let removed = cluster.run_cli("a", &["remove-user", "token:bob", "--yes"]).await.assert_code(0).stdout;
    assert!(removed.contains("1 session, 1 server") && removed.contains("bob is blocked"), "{removed}");
    cluster.run_cli("a", &["unblock", "token:bob"]).await.assert_code(0);
    by_token.assert_not_found(&cluster.urls()).await;
    assert_eq!(by_key.post(&url, &call(2, "other", json!({}))).await.unwrap().status, 200);
}

#[tokio::test]
async fn removal_ends_only_when_the_backup_has_it() {
    let secret = cluster_tests::real::run_ringway(&["secret"]).await.unwrap().stdout;
    let (store, key) = (places::scratch("store").unwrap(), places::scratch_file("key", secret).unwrap());
    let settings =
        format!("backup = {{ url = {store:?}, key = \"${{file:{}}}\", interval = '1s' }}", key.display());
    let routes = [server("/mcp", &["{state}"]).text("state", "caller")];
    let mut office = Office::start(1, &settings, &routes).await;
    let note = async |office: &Office| {
        let url = office.cluster.url("a");
        office.open("bob", &url).await.unwrap().call(&url, 2, "note", json!({})).await.unwrap()
    };
    note(&office).await;
    office.cluster.run_cli("a", &["backup", "verify"]).await.assert_code(0);
    office.cluster.run_cli("a", &["remove-user", "bob", "--yes"]).await.assert_code(0);
    office.cluster.kill("a").await.unwrap();
    assert_eq!(note(&Office::start(1, &settings, &routes).await).await, "x");
}

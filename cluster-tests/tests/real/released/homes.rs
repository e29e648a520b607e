//! Pins the names and places of the homes that 0.5.0 has introduced. A home that moves loses its user's logins.

use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Plan, Route, Session, binaries, places, prepared};

use super::full_stop::edition_line;
use crate::prepare::api_keys;
use crate::sandbox::{SHELL, Shell};

const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Ann's home at the route `/unsaved` of the cluster `ringway`, below `state_dir`.
const UNSAVED_HOME: &str = "homes/ringway-b000d493-2824e412efa4f6160803a17488791e71";
/// Ann's home below her state folder.
const SAVED_HOME: &str = ".home";
const DIRECTORIES: &str = "/.cache /.config /.local/share /.local/state";

#[tokio::test]
async fn homes_are_at_their_released_places() {
    assert_homes_stay(&[CURRENT_VERSION]).await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn homes_of_0_5_0_open() {
    assert_homes_stay(&["0.5.0", CURRENT_VERSION]).await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn homes_of_0_6_0_open() {
    assert_homes_stay(&["0.6.0", CURRENT_VERSION]).await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn homes_of_0_7_0_open() {
    assert_homes_stay(&["0.7.0", CURRENT_VERSION]).await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn homes_survive_upgrade_from_0_8_0_and_rollback() {
    assert_homes_stay(&["0.8.0", CURRENT_VERSION, "0.8.0"]).await;
}

/// Runs one node with each version in turn.
async fn assert_homes_stay(versions: &[&str]) {
    let [state_dir, node_home] = ["state", "home"].map(|name| places::scratch(name).unwrap());
    let linked = node_home.join(".linked");
    std::fs::write(&linked, "").unwrap();
    let ([key], key_file) = api_keys(["ann"]).await;
    let route = |path| {
        Route::command(&["bash", "-c", SHELL].map(String::from)).at(path).toml("home_files", "['.linked']")
    };
    let config = format!(
        "state_dir = {state_dir:?}\nauth.api_keys = {key_file:?}\n{}{}",
        route("/unsaved").toml("state", "false"),
        route("/saved").text("state", "caller").toml("sandbox", "false"),
    );
    let wrapper = vec!["env".to_owned(), format!("HOME={}", node_home.display())];
    let mut cluster = Plan::nodes(0).config(&config).wrapper("a", wrapper).start().await.unwrap();

    for (runs, &version) in (1..).zip(versions) {
        let program = match version {
            CURRENT_VERSION => binaries::ringway().await,
            release => prepared::ringway(release),
        };
        cluster.set_program(program.unwrap());
        cluster.write_config(&(edition_line(version) + &config)).unwrap();
        cluster.join("a").await.unwrap();
        for (path, parent, home) in
            [("/unsaved", state_dir.to_str().unwrap(), UNSAVED_HOME), ("/saved", "$PWD", SAVED_HOME)]
        {
            let url = cluster.node("a").url(path);
            let shell = Shell(Session::open_as(Client::with_token(&key), &url).await.unwrap(), url);
            assert_eq!(shell.run(&format!("real=$(realpath ~); echo ${{real#{parent}/}}")).await, home);
            // Playwright names its profile after the real working directory. Without a state, 0.5.0 used the node's.
            if (version, path) != ("0.5.0", "/unsaved") {
                let cwd = shell.run("pwd -P").await;
                assert_eq!(shell.run("[[ -e ~/cwd ]] || pwd -P >~/cwd; cat ~/cwd").await, cwd);
            }
            // A virtual environment records its path.
            let saved =
                "[[ -e ~/saved ]] || echo ~ >~/saved; [[ $(cat ~/saved) -ef ~ ]] && touch $(cat ~/saved)/a";
            assert!(shell.succeeds(saved).await);
            let below_home =
                "set -- $XDG_CACHE_HOME $XDG_CONFIG_HOME $XDG_DATA_HOME $XDG_STATE_HOME; echo ${@#$HOME}";
            assert_eq!(shell.run(below_home).await, DIRECTORIES);
            let links = std::fs::read_to_string(shell.run("realpath ~/.ringway-links").await).unwrap();
            assert_eq!(links, format!(r#"{{".linked":{linked:?}}}"#));
            assert_eq!(shell.run("printf x >>~/login; cat ~/login").await, "x".repeat(runs));
        }
        assert!(cluster.terminate("a", SETTLE_DEADLINE).await.unwrap().success());
    }
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn homes_are_carried_over_from_0_8_0() {
    let ([key], key_file) = api_keys(["ann"]).await;
    let config =
        format!("auth.api_keys = {key_file:?}\n{}", Route::command(&["bash", "-c", SHELL].map(String::from)));
    let release = prepared::ringway("0.8.0").unwrap();
    let mut cluster =
        Plan::nodes(1).config(&config).program(release.clone()).name_edition().start().await.unwrap();
    let append = async |cluster: &Cluster, node| {
        let url = cluster.url(node);
        let shell = Shell(Session::open_as(Client::with_token(&key), &url).await.unwrap(), url);
        shell.run("printf x >>~/login; cat ~/login").await
    };
    assert_eq!(append(&cluster, "a").await, "x");

    // While the old node has the files, a new node does not give the user an empty home.
    cluster.set_program(binaries::ringway().await.unwrap());
    cluster.join("b").await.unwrap();
    assert_eq!(append(&cluster, "b").await, "xx");

    // The upgraded node carries the home over without a call, and may then leave for good.
    assert!(cluster.terminate("a", SETTLE_DEADLINE).await.unwrap().success());
    cluster.join("a").await.unwrap();
    cluster.wait_for_log("a", "a caller's home is now saved").await;
    assert!(cluster.drain("a", SETTLE_DEADLINE).await.unwrap().success());
    assert_eq!(append(&cluster, "b").await, "xxx");

    assert!(cluster.terminate("b", SETTLE_DEADLINE).await.is_ok());
    cluster.set_program(release);
    cluster.write_config(&format!("{config}state = 'caller'")).unwrap();
    cluster.join("b").await.unwrap();
    assert_eq!(append(&cluster, "b").await, "xxxx");
}

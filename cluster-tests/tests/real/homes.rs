//! Tests the home, working and temporary directories of stdio servers.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::http::Client;
use cluster_tests::real::issuer::{self, Issuer};
use cluster_tests::real::{Cluster, Plan, Session, places, wait_until};
use serde_json::json;

use super::sandbox::{SHELL, Shell};

const PLACES: &str = "~ $XDG_CACHE_HOME $XDG_CONFIG_HOME $XDG_DATA_HOME $XDG_STATE_HOME";

/// Nodes that serve a shell to authenticated users, and share one home with the operator's files.
struct Site {
    cluster: Cluster,
    issuer: Issuer,
    home: PathBuf,
}

impl Site {
    async fn start(nodes: &[&str], top: &str, route: &str) -> Site {
        let (home, issuer) = (places::scratch("home").unwrap(), Issuer::new().unwrap());
        for file in
            [".npmrc", ".config/tool/settings", ".config/chromium/Cookies"].map(|file| home.join(file))
        {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "operator").unwrap();
        }
        let auth = issuer::auth_config_for_file(&issuer.file);
        let config = format!(
            "{top}\n{auth}[[route]]\npath = '/mcp'\ncommand = ['bash', '-c', '''{SHELL}''']\n{route}"
        );
        let mut wrapper = vec!["env".to_owned()];
        let unset = ["XDG_CACHE_HOME", "XDG_CONFIG_HOME", "NPM_CONFIG_CACHE", "npm_config_cache"];
        wrapper.extend(unset.map(|name| format!("-u{name}")));
        wrapper.extend([format!("HOME={}", home.display()), "UV_CACHE_DIR=/chosen".to_owned()]);
        let plan = Plan::nodes(nodes.len()).config(config);
        let plan = nodes.iter().fold(plan, |plan, name| plan.wrapper(name, wrapper.clone()));
        Site { cluster: plan.start().await.unwrap(), issuer, home }
    }

    async fn shell(&self, user: &str) -> Shell {
        let url = self.cluster.urls().remove(0);
        Shell(Session::open_as(Client::with_token(&self.issuer.token(user)), &url).await.unwrap(), url)
    }
}

async fn log_in(shell: &Shell) {
    assert!(shell.succeeds(&format!("set -e; for dir in {PLACES}; do echo a >$dir/login; done")).await);
}

async fn count_logins(shell: &Shell) -> usize {
    let count = shell.run(&format!("for dir in {PLACES}; do cat $dir/login; done 2>/dev/null | wc -l")).await;
    count.trim().parse().unwrap()
}

#[tokio::test]
async fn callers_share_only_downloads_and_named_files() {
    let site = Site::start(&["a"], "sandbox = false", "home_files = ['~/.npmrc']").await;
    log_in(&site.shell("ann").await).await;
    let bob = site.shell("bob").await;
    assert_eq!([count_logins(&site.shell("ann").await).await, count_logins(&bob).await], [5, 0]);

    assert_eq!(bob.run("cat ~/.npmrc").await, "operator");
    assert!(!bob.succeeds("cat ~/.config/tool/settings").await);
    let caches = format!("{}/.npm /chosen", site.home.display());
    assert_eq!(bob.run("echo $NPM_CONFIG_CACHE $UV_CACHE_DIR").await, caches);

    fs::write(site.home.join(".npmrc"), "cache = /chosen").unwrap();
    assert_eq!(site.shell("bob").await.run("echo $NPM_CONFIG_CACHE").await, "");
}

#[tokio::test]
async fn session_without_caller_gets_temporary_home() {
    let top = format!("state_dir = '{}'", "long".repeat(30));
    let site = Site::start(&["a"], &top, "auth = 'none'").await;
    let first = site.shell("ann").await;
    log_in(&first).await;
    assert_eq!(count_logins(&site.shell("ann").await).await, 0);

    let dirs = [
        first.run("touch $TMPDIR/a && chmod a-w ~/.config && echo $TMPDIR").await,
        first.run("echo ~").await,
    ];
    assert!(dirs[0].starts_with('/') && dirs[0].len() <= 40, "{dirs:?}");
    first.0.delete(&first.1).await.unwrap();
    let are_gone = async || dirs.iter().all(|dir| fs::symlink_metadata(dir).is_err());
    wait_until("the directories are removed", Duration::from_secs(30), are_gone).await;
}

#[tokio::test]
async fn home_and_working_directory_survive_a_kill_without_locks() {
    let route = "state = 'caller'\nsandbox = false\nstate_exclude = ['*.pid']";
    let mut site = Site::start(&["a", "b", "c"], "", route).await;
    let ann = site.shell("ann").await;
    log_in(&ann).await;
    assert!(ann.succeeds("touch note server.pid && ln -s host-1 SingletonLock").await);

    let states = site.cluster.admin_json("a", "/v1/state").await.unwrap();
    site.cluster.kill_and_detect(states["states"][0]["owner"].as_str().unwrap()).await.unwrap();
    let ann = site.shell("ann").await;
    assert_eq!([count_logins(&ann).await, count_logins(&site.shell("bob").await).await], [5, 0]);
    assert_eq!(ann.run("echo *").await, "note");
}

/// Checks that `HOME` and `TMPDIR` are short paths of real directories, and returns both.
async fn short_paths(shell: &Shell) -> String {
    let checks =
        "(( ${#HOME} <= 75 && ${#TMPDIR} <= 40 )) && [[ ! -L $HOME && ! -L $TMPDIR ]] && touch ~/a $TMPDIR/a";
    let paths = shell.run("echo $HOME $TMPDIR").await;
    assert!(shell.succeeds(checks).await, "{paths}");
    paths
}

#[tokio::test]
async fn paths_are_short_and_outlast_a_restart() {
    let state_dir = places::scratch(&"long".repeat(20)).unwrap();
    let top = format!("sandbox = false\nstate_dir = {state_dir:?}");
    for route in ["", "state = 'caller'"] {
        let mut site = Site::start(&["a"], &top, route).await;
        let paths = short_paths(&site.shell("ann").await).await;
        let bobs_paths = short_paths(&site.shell("bob").await).await;
        assert!(bobs_paths.split(' ').all(|path| !paths.contains(path)), "{paths} {bobs_paths}");

        assert!(site.cluster.terminate("a", SETTLE_DEADLINE).await.unwrap().success());
        site.cluster.join("a").await.unwrap();
        let ann = site.shell("ann").await;
        assert!(ann.succeeds("[[ -e ~/a && ! -e $TMPDIR/a ]]").await);
        assert_eq!(short_paths(&ann).await, paths);
    }
}

#[tokio::test]
async fn sessions_of_a_caller_share_temporary_files() {
    let site = Site::start(&["a"], "sandbox = false", "").await;
    let (first, second) = (site.shell("ann").await, site.shell("ann").await);
    assert_eq!(short_paths(&first).await, short_paths(&second).await);
    assert!(second.succeeds("[[ $PWD == $HOME ]]").await);

    let warden = first.run("echo $PPID").await;
    first.0.delete(&first.1).await.unwrap();
    let has_ended = async || !second.succeeds(&format!("kill -0 {warden}")).await;
    wait_until("the first warden has ended", SETTLE_DEADLINE, has_ended).await;
    let file = second.run("ls $TMPDIR/a").await;
    assert!(fs::exists(&file).unwrap());

    second.0.delete(&second.1).await.unwrap();
    wait_until("the file is removed", SETTLE_DEADLINE, async || !fs::exists(&file).unwrap()).await;
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn saved_temporary_path_works_after_a_move() {
    let mut site = Site::start(&["a", "b", "c"], "", "state = 'caller'").await;
    // The link in /tmp is named after the route and the caller, so no other cluster on this machine may have both.
    let name = format!("ann-{}", std::process::id());
    let ann = site.shell(&name).await;
    short_paths(&ann).await;
    let saved = ann.run("echo $TMPDIR/work | tee saved").await;
    assert!(!site.shell("bob").await.succeeds(&format!("mkdir {saved}")).await);

    let home = PathBuf::from(ann.run("realpath ~").await);
    let node = ["a", "b", "c"].into_iter().find(|name| home.starts_with(site.cluster.state_home(name)));
    site.cluster.drain(node.unwrap(), Duration::from_secs(60)).await.unwrap();
    assert!(site.shell(&name).await.succeeds("mkdir $(cat saved)").await);
}

#[tokio::test]
async fn server_with_state_is_offered_roots_only_if_passed() {
    for (setting, is_offered) in [("", false), ("roots = 'pass'", true)] {
        let site = Site::start(&["a"], "", &format!("state = true\nauth = 'none'\n{setting}")).await;
        let url = site.cluster.url("a");
        let shell = Shell(Session::open_with_capabilities(&url, json!({ "roots": {} })).await.unwrap(), url);
        assert_eq!(shell.succeeds("[[ $first_line == *roots* ]]").await, is_offered);
    }
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn sandbox_keeps_logins_apart() {
    for (setting, is_overlay) in [("", false), ("home = 'overlay'", true)] {
        let site = Site::start(&["a"], "", &format!("state = 'caller'\n{setting}")).await;
        let (ann, bob) = (site.shell("ann").await, site.shell("bob").await);
        log_in(&ann).await;
        assert_eq!(count_logins(&bob).await, 0);
        assert!(!bob.succeeds(&format!("cat {}/login", ann.run("echo ~").await)).await);
        assert!(!bob.succeeds("cat ~/.config/chromium/Cookies").await);
        assert!(bob.succeeds("cache=${NPM_CONFIG_CACHE:-~/.npm}; mkdir -p $cache && touch $cache/a").await);
        assert!(bob.succeeds("[[ . -ef $RINGWAY_STATE ]]").await);

        // An overlay shows the operator's files, and lies outside the state.
        assert_eq!(bob.succeeds("cat ~/.npmrc ~/.config/tool/settings").await, is_overlay);
        assert_eq!(bob.run("ls -A $RINGWAY_STATE").await.is_empty(), is_overlay);
    }
}

#[tokio::test]
async fn user_is_told_of_files_at_another_node() {
    let site = Site::start(&["a", "b"], "sandbox = false", "state = false").await;
    site.shell("ann").await.run("echo draft >~/note").await;
    let read = async |user| {
        let Shell(session, url) = site.shell(user).await;
        let request = cluster_tests::real::mcp::call(1, "cat ~/note", json!({}));
        let response = session.post(&url, &request).await.unwrap();
        (response.text().contains("draft"), response.text().contains("ringway/stateLost"))
    };
    let mut outcomes = std::collections::BTreeSet::new();
    wait_until("Ann has been at both nodes", Duration::from_secs(120), async || {
        assert_eq!(read("bob").await, (false, false));
        outcomes.insert(read("ann").await);
        outcomes.len() == 2
    })
    .await;
    assert_eq!(outcomes, [(false, true), (true, false)].into());
}

#[tokio::test]
async fn user_is_told_of_files_at_a_node_that_is_down() {
    let mut site = Site::start(&["a", "b"], "sandbox = false", "state = false").await;
    let home = PathBuf::from(site.shell("ann").await.run("echo draft >~/note; realpath ~").await);
    let node = ["a", "b"].into_iter().find(|name| home.starts_with(site.cluster.state_home(name))).unwrap();
    site.shell("bob").await.run("true").await;
    site.cluster.drain(node, Duration::from_secs(60)).await.unwrap();

    for (user, is_told) in [("ann", true), ("bob", false)] {
        let Shell(session, url) = site.shell(user).await;
        let response =
            session.post(&url, &cluster_tests::real::mcp::call(1, "true", json!({}))).await.unwrap();
        assert_eq!(response.text().contains("ringway/stateLost"), is_told, "{user}");
    }
}

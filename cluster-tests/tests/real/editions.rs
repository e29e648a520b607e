//! Tests what remains of editions: the one accepted value, and the guard for data that earlier defaults have placed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::binaries::CommandOutput;
use cluster_tests::real::http::Client;
use cluster_tests::real::mcp::{self, POST_HEADERS, SESSIONLESS};
use cluster_tests::real::{Cluster, EDITION, Plan, Route, Session, binaries, places, prepared, process};
use futures_util::future::join_all;
use serde_json::json;

use super::prepare::api_keys;
use super::sandbox::{SHELL, Shell};

const TIMEOUT: Duration = Duration::from_secs(60);
const UPSTREAM: &str = "upstream = 'http://127.0.0.1:9/mcp'\n";
const NODE: [&str; 7] =
    ["node", "--listen", "127.0.0.1:0", "--peer", "127.0.0.1:0", "--admin", "127.0.0.1:0"];

/// Runs `ringway` through a wrapper command. It must end by itself.
async fn run(wrapper: &[String], arguments: &[&str]) -> CommandOutput {
    let mut command = process::wrapped_command(wrapper, &binaries::ringway().await.unwrap());
    command.args(arguments);
    process::isolate_env(&mut command);
    process::die_with_parent(&mut command);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await.expect("it ends").unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    CommandOutput { code: output.status.code(), stdout, stderr }
}

fn with_variable(edition: &str) -> Vec<String> {
    vec!["env".to_owned(), format!("RINGWAY_EDITION={edition}")]
}

#[tokio::test]
async fn last_edition_is_accepted_as_key_flag_and_variable() {
    for plan in [
        Plan::nodes(1).config(format!("edition = {EDITION:?}\n{UPSTREAM}")),
        Plan::nodes(1).config(UPSTREAM).flags(&["--edition", EDITION]),
        Plan::nodes(1).config(UPSTREAM).wrapper("a", with_variable(EDITION)),
    ] {
        plan.start().await.unwrap();
    }
}

#[tokio::test]
async fn earlier_editions_are_refused_with_the_step() {
    let file = |text: &str| places::scratch_file("node.toml", text).unwrap().display().to_string();
    for edition in ["2026", "2027", "2027.1", "2027.2"] {
        let (plain, with_key) = (file(UPSTREAM), file(&format!("edition = {edition:?}\n{UPSTREAM}")));
        for output in [
            run(&[], &["check", &with_key]).await,
            run(&[], &[&NODE[..], &["--config", &with_key]].concat()).await,
            run(&[], &[&NODE[..], &["--config", &plain, "--edition", edition]].concat()).await,
            run(&with_variable(edition), &[&NODE[..], &["--config", &plain]].concat()).await,
        ] {
            let error = output.assert_code(2).stderr;
            for part in [&format!("edition {edition:?} was removed"), "0.8.0", EDITION] {
                assert!(error.contains(part), "{error}");
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, and Linux 6.7 with Landlock"]
async fn guard_offers_lines_that_reach_the_data_of_0_8_0() {
    follow_offered_lines(Site::after_release("0.8.0", "", &[JOBS, PLAIN, SAVED]).await).await;
}

/// Such a node creates no store, and a `state_dir` of the operator's choice has no list of projects either.
#[tokio::test]
#[ignore = "needs other versions of Ringway, and Linux 6.7 with Landlock"]
async fn guard_notices_a_node_of_0_8_0_without_states() {
    for settings in ["", "state_dir = 'state'\n"] {
        follow_offered_lines(Site::after_release("0.8.0", settings, &[PLAIN]).await).await;
    }
}

/// These releases know no edition, and all their servers use the node's home.
#[tokio::test]
#[ignore = "needs other versions of Ringway, and Linux 6.7 with Landlock"]
async fn offered_lines_reach_the_data_of_0_3_0_and_0_4_0() {
    for version in ["0.3.0", "0.4.0"] {
        follow_offered_lines(Site::after_release(version, "state_dir = 'state'\n", &[PLAIN, SAVED]).await)
            .await;
    }
}

async fn follow_offered_lines(mut site: Site) {
    let lines = site.assert_refused().await;
    site.configure("", &lines);
    site.start().await;

    for &path in site.paths {
        if path == JOBS {
            let mut count = site.count_in_job().await;
            // The caller is told of the restart if the release has had the time to record its call.
            if count.starts_with("This call was not run") {
                count = site.count_in_job().await;
            }
            assert_eq!(count, "2");
            continue;
        }
        let shell = site.shell(path).await;
        for file in files_of(path) {
            assert_eq!(shell.run(&format!("cat {file}")).await, "earlier", "{file}");
            assert!(shell.succeeds(&format!("echo later >>{file}")).await, "{file}");
        }
    }
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, and Linux 6.7 with Landlock"]
async fn guard_lets_the_edition_leave_the_data_of_0_8_0() {
    let mut site = Site::after_release("0.8.0", "", &[JOBS, PLAIN, SAVED]).await;
    site.assert_refused().await;
    site.configure(&format!("edition = {EDITION:?}\n"), &RouteLines::new());
    site.start().await;

    for path in [PLAIN, SAVED] {
        let shell = site.shell(path).await;
        for file in files_of(path) {
            assert!(shell.succeeds(&format!("test ! -e {file}")).await, "{file}");
        }
    }
    for file in [site.home.join("plain-login"), site.cwd.join("plain-db"), site.cwd.join("saved-db")] {
        assert_eq!(fs::read_to_string(file).unwrap(), "earlier\n");
    }
    assert_eq!(site.count_in_job().await, "1");
    let listing = site.cluster.run_cli("a", &["state"]).await.assert_code(0);
    assert!(listing.stdout.contains("orphaned") || listing.stderr.contains("orphaned"), "{listing:?}");

    // The choice is made once.
    site.stop().await;
    site.configure("", &RouteLines::new());
    site.start().await;
    assert!(site.count_in_job().await.starts_with("This call was not run"));
    assert_eq!(site.count_in_job().await, "2");
}

/// A counter with a state for each affinity key.
const JOBS: &str = "/jobs";
/// A shell without a state.
const PLAIN: &str = "/plain";
/// A shell with a state for each caller.
const SAVED: &str = "/saved";

async fn route_at(path: &str) -> Route {
    let shell = Route::command(&["bash", "-c", SHELL].map(String::from)).at(path);
    match path {
        JOBS => {
            let fixture = binaries::fixture_mcp().await.unwrap().display().to_string();
            let notes = Route::command(&[&fixture, "--notes", "folder", "{state}"].map(String::from));
            notes
                .at(path)
                .toml("state", "true")
                .text("protocol", "mcp")
                .table("affinity", &[("header", "X-Job")])
        }
        SAVED => shell.text("state", "caller"),
        _ => shell,
    }
}

/// Returns a shell's file in its home, and its file with a relative path.
fn files_of(path: &str) -> [String; 2] {
    [format!("~{path}-login"), format!(".{path}-db")]
}

/// Additional settings, by the path of their route.
type RouteLines = BTreeMap<String, String>;

/// One node with a home, a working directory and a user.
struct Site {
    cluster: Cluster,
    home: PathBuf,
    cwd: PathBuf,
    /// Gives a command the node's home, working directory and disk.
    wrapper: Vec<String>,
    /// The top-level settings.
    settings: String,
    /// The routes' paths, sorted.
    paths: &'static [&'static str],
    routes: Vec<Route>,
    ann: Client,
}

impl Site {
    /// Runs a release without an edition, lets each route store data, and stops the node.
    async fn after_release(version: &str, settings: &str, paths: &'static [&'static str]) -> Site {
        let [home, cwd, disk] = ["home", "cwd", "disk"].map(|name| places::scratch(name).unwrap());
        let variable = |name: &str, path: &Path| format!("{name}={}", path.display());
        let wrapper = vec![
            "env".to_owned(),
            variable("--chdir", &cwd),
            variable("HOME", &home),
            variable("XDG_STATE_HOME", &disk),
        ];
        let plan = Plan::nodes(0).config("").wrapper("a", wrapper.clone());
        let cluster = plan.program(prepared::ringway(version).unwrap()).start().await.unwrap();
        let ([key], key_file) = api_keys(["ann"]).await;
        let ann = Client::with_token(&key);
        let settings = format!("{settings}auth.api_keys = {key_file:?}\n");
        let routes = join_all(paths.iter().map(|path| route_at(path))).await;
        let mut site = Site { cluster, home, cwd, wrapper, settings, paths, routes, ann };

        site.configure("", &RouteLines::new());
        site.cluster.join("a").await.unwrap();
        for &path in paths {
            if path == JOBS {
                assert_eq!(site.count_in_job().await, "1");
                continue;
            }
            let shell = site.shell(path).await;
            for file in files_of(path) {
                assert!(shell.succeeds(&format!("echo earlier >{file}")).await, "{file}");
            }
        }
        site.stop().await;
        site
    }

    fn configure(&self, edition_line: &str, lines: &RouteLines) {
        let mut config = format!("{edition_line}{}", self.settings);
        for (path, route) in self.paths.iter().zip(&self.routes) {
            config += &route.to_string();
            config += lines.get(*path).map_or("", String::as_str);
        }
        self.cluster.write_config(&config).unwrap();
    }

    /// Asserts that `ringway check` and `ringway node` refuse alike, and returns the lines that they offer.
    async fn assert_refused(&self) -> RouteLines {
        let checked = self.run(&["check"]).await.assert_code(2).stderr;
        assert!(checked.contains("earlier defaults") && checked.contains(EDITION), "{checked}");
        let lines = offered_lines(&checked);
        assert!(lines.keys().eq(self.paths), "{checked}");

        // A refused start must not count as a choice.
        for _ in 0..2 {
            let refused = self.run(&[&NODE[..], &["--name", "a", "--config"]].concat()).await.assert_code(2);
            assert_eq!(offered_lines(&refused.stderr), lines, "{}", refused.stderr);
        }
        lines
    }

    /// Checks the file, and starts this build.
    async fn start(&mut self) {
        self.run(&["check"]).await.assert_code(0);
        self.cluster.set_program(binaries::ringway().await.unwrap());
        self.cluster.join("a").await.unwrap();
    }

    async fn stop(&mut self) {
        self.cluster.terminate("a", TIMEOUT).await.unwrap();
    }

    /// Runs a command with the configuration file as its last argument.
    async fn run(&self, arguments: &[&str]) -> CommandOutput {
        let file = self.cluster.dir().join("ringway.toml");
        run(&self.wrapper, &[arguments, &[file.to_str().unwrap()]].concat()).await
    }

    async fn shell(&self, path: &str) -> Shell {
        let url = self.cluster.node("a").url(path);
        Shell(Session::open_as(self.ann.clone(), &url).await.unwrap(), url)
    }

    /// Raises the counter in the state of one affinity key.
    async fn count_in_job(&self) -> String {
        let mut request = mcp::call(1, "count", json!({}));
        mcp::add_sessionless_meta(&mut request, json!({}));
        let mut headers =
            [&POST_HEADERS[..], &[("mcp-protocol-version", SESSIONLESS), ("x-job", "one")]].concat();
        headers.extend(mcp::mirrored_headers(&request));
        let url = self.cluster.node("a").url(JOBS);
        let reply =
            self.ann.request("POST", &url, &headers, request.to_string()).await.unwrap().reply().unwrap();
        mcp::result_text(&reply).unwrap_or_else(|| panic!("{reply}")).to_owned()
    }
}

/// Reads the indented lines below each `route /PATH:` of the guard's message.
fn offered_lines(message: &str) -> RouteLines {
    let mut offered = RouteLines::new();
    let mut lines = message.lines().peekable();
    while let Some(line) = lines.next() {
        let Some(path) = line.strip_prefix("  route ").and_then(|rest| rest.strip_suffix(':')) else {
            continue;
        };
        let settings = offered.entry(path.to_owned()).or_default();
        while let Some(setting) = lines.next_if(|line| line.starts_with("    ")) {
            *settings += &format!("{setting}\n");
        }
    }
    offered
}

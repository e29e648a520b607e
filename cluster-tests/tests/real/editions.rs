//! Tests what remains of editions: the one accepted value, and the guard for data that earlier defaults have placed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::binaries::CommandOutput;
use cluster_tests::real::http::Client;
use cluster_tests::real::mcp::{self, POST_HEADERS, SESSIONLESS};
use cluster_tests::real::{Cluster, EDITION, Plan, Route, Session, binaries, places, prepared, process};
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
    let mut site = Site::after_release_without_edition("0.8.0").await;
    let lines = site.assert_refused().await;
    site.configure("", &lines);
    site.start().await;

    for path in SHELLS {
        let shell = site.shell(path).await;
        assert_eq!(shell.run("cat ~/login").await, format!("login at {path}"));
        assert_eq!(shell.run(&format!("cat .{path}-db")).await, "rows");
        assert!(shell.succeeds(&format!("echo more >>~/login && echo more >>.{path}-db")).await, "{path}");
    }
    assert_eq!(site.count_in_job().await, "2");
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, and Linux 6.7 with Landlock"]
async fn guard_lets_the_edition_leave_the_data_of_0_8_0() {
    let mut site = Site::after_release_without_edition("0.8.0").await;
    site.assert_refused().await;
    site.configure(&format!("edition = {EDITION:?}\n"), &RouteLines::new());
    site.start().await;

    for path in SHELLS {
        let shell = site.shell(path).await;
        assert_eq!(shell.run(&format!("cat ~/login .{path}-db; true")).await, "", "{path}");
        assert_eq!(fs::read_to_string(site.cwd.join(format!(".{path}-db"))).unwrap(), "rows\n");
    }
    assert_eq!(fs::read_to_string(site.home.join("login")).unwrap(), "login at /plain\n");
    assert_eq!(site.count_in_job().await, "1");
    let listing = site.cluster.run_cli("a", &["state"]).await.assert_code(0);
    assert!(
        (listing.stdout + &listing.stderr).contains("orphaned"),
        "the job's former state is not reported"
    );

    // The choice is made once.
    site.stop().await;
    site.configure("", &RouteLines::new());
    site.start().await;
    assert_eq!(site.count_in_job().await, "2");
}

/// The routes of shells: one with a state per caller, and one without a state.
const SHELLS: [&str; 2] = ["/saved", "/plain"];
/// The route with a state for each affinity key.
const JOBS: &str = "/jobs";

/// Additional settings, by the path of their route.
type RouteLines = BTreeMap<String, String>;

/// One node with a home, a working directory and a user.
struct Site {
    cluster: Cluster,
    home: PathBuf,
    cwd: PathBuf,
    /// Gives a command the node's home, working directory and disk.
    wrapper: Vec<String>,
    routes: Vec<(&'static str, Route)>,
    key_file: String,
    ann: Client,
}

impl Site {
    /// Leaves data in each place that the earliest defaults have chosen, and stops the node.
    async fn after_release_without_edition(version: &str) -> Site {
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
        let mut site = Site { cluster, home, cwd, wrapper, routes: routes().await, key_file, ann };

        site.configure("", &RouteLines::new());
        site.cluster.join("a").await.unwrap();
        for path in SHELLS {
            let write = format!("echo login at {path} >~/login && echo rows >.{path}-db");
            assert!(site.shell(path).await.succeeds(&write).await, "{path}");
        }
        assert_eq!(site.count_in_job().await, "1");
        site.stop().await;
        site
    }

    fn configure(&self, top: &str, lines: &RouteLines) {
        let mut config = format!("{top}auth.api_keys = {:?}\n", self.key_file);
        for (path, route) in &self.routes {
            config += &route.clone().at(path).to_string();
            config += lines.get(*path).map_or("", String::as_str);
        }
        self.cluster.write_config(&config).unwrap();
    }

    /// Asserts that `ringway check` and `ringway node` refuse alike, and returns the lines that they offer.
    async fn assert_refused(&self) -> RouteLines {
        let checked = self.run(&["check"]).await.assert_code(2).stderr;
        assert!(checked.contains("earlier defaults") && checked.contains(EDITION), "{checked}");
        let lines = offered_lines(&checked);
        assert!(lines.keys().eq([JOBS, "/plain", "/saved"]), "{checked}");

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

async fn routes() -> Vec<(&'static str, Route)> {
    let shell = Route::command(&["bash", "-c", SHELL].map(String::from));
    let fixture = binaries::fixture_mcp().await.unwrap().display().to_string();
    let notes = Route::command(&[&fixture, "--notes", "folder", "{state}"].map(String::from));
    let jobs = notes.toml("state", "true").text("protocol", "mcp").table("affinity", &[("header", "X-Job")]);
    vec![("/saved", shell.clone().text("state", "caller")), ("/plain", shell), (JOBS, jobs)]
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

//! Tests that nodes install packages once, with the real npm and uv.

mod launchers;
pub(crate) mod registry;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::{Cluster, Plan, Session, binaries, places, prepared, process, wait_until};
use registry::{PACKAGE, Registry, TOKEN};
use serde_json::json;
use tokio::process::Command;

use crate::released::full_stop::{self, Stop};
use crate::sandbox::{SHELL, Shell};

const TIMEOUT: Duration = Duration::from_secs(120);

/// An operator's home, whose `.npmrc` names the registry.
struct Operator {
    registry: Registry,
    home: PathBuf,
}

impl Operator {
    async fn new() -> Operator {
        let (mut registry, home) = (Registry::start().await, places::scratch("operator").unwrap());
        registry.publish("1.0.0", "", "");
        fs::write(home.join(".npmrc"), registry.npmrc()).unwrap();
        Operator { registry, home }
    }

    /// Replaces this machine's settings for registries.
    fn wrapper(&self) -> Vec<String> {
        let names = std::env::vars().map(|(name, _)| name);
        let own = names.filter(|name| ["NPM_", "npm_", "UV_"].iter().any(|start| name.starts_with(start)));
        let set = [format!("HOME={}", self.home.display()), format!("TEAM_LOGIN={TOKEN}")];
        ["env".to_owned()].into_iter().chain(own.map(|name| format!("-u{name}"))).chain(set).collect()
    }

    fn plan(&self, nodes: usize, config: &str) -> Plan {
        Plan::nodes(nodes).wrapper("a", self.wrapper()).wrapper("b", self.wrapper()).config(config)
    }

    async fn command(&self, arguments: &[&str], file: &Path) -> Command {
        let mut command = process::wrapped_command(&self.wrapper(), &binaries::ringway().await.unwrap());
        process::isolate_env(&mut command);
        command.env_remove("XDG_STATE_HOME");
        command.args(arguments).arg(file);
        command
    }

    /// Returns the output of a command, which must exit with `code`.
    async fn run(&self, arguments: &[&str], file: &Path, code: i32) -> String {
        let output = self.command(arguments, file).await.output().await.unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

fn config(command: &[&str]) -> String {
    format!("[[route]]\npath = '/mcp'\nsandbox = true\ncommand = {command:?} # ours\n")
}

async fn version(cluster: &Cluster) -> String {
    let shell = Shell::open(cluster, "/mcp").await;
    let version = shell.run("echo $VERSION").await;
    shell.0.delete(&shell.1).await.unwrap();
    version
}

async fn restart(cluster: &mut Cluster) {
    cluster.kill("a").await.unwrap();
    cluster.join("a").await.unwrap();
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn version_changes_only_by_an_update_that_starts() {
    let (mut operator, text) = (Operator::new().await, config(&["npx", "-y", "team-shell@latest"]));
    let mut cluster = operator.plan(1, &text).start().await.unwrap();
    let first = PathBuf::from(Shell::open(&cluster, "/mcp").await.run("echo $CODE").await);
    operator.registry.publish("2.0.0", "echo a broken release >&2; exit 1", "");
    restart(&mut cluster).await;
    assert_eq!(version(&cluster).await, "1.0.0");

    let file = cluster.dir().join("ringway.toml");
    assert!(operator.run(&["update", "--dry-run"], &file, 0).await.contains("-> 2.0.0"));
    assert_eq!(fs::read_to_string(&file).unwrap(), text);
    operator.run(&["update"], &file, 0).await;
    let updated = fs::read_to_string(&file).unwrap();
    let date = updated.split('"').find(|word| word.starts_with("--before=")).unwrap();
    assert_eq!(updated.replace(&format!("{date:?}, "), ""), text.replace("latest", "2.0.0"));
    cluster.wait_for_log("a", "keeping the previous command").await;
    assert_eq!(version(&cluster).await, "1.0.0");

    operator.registry.publish("3.0.0", "", "");
    operator.run(&["update"], &file, 0).await;
    wait_until("the new version serves", TIMEOUT, async || version(&cluster).await == "3.0.0").await;
    operator.registry.clear();
    restart(&mut cluster).await;
    assert_eq!(version(&cluster).await, "3.0.0");
    wait_until("the first version is removed", TIMEOUT, async || !first.exists()).await;
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn replaced_archive_is_installed_unless_it_is_broken() {
    let (operator, archive) = (Operator::new().await, places::scratch("archive").unwrap().join("server.tgz"));
    let pack = |version: &str| registry::pack(&archive, "1.0.0", &format!("VERSION={version}{SHELL}"), "");
    pack("first");
    let text = config(&["npx", "-y", &format!("file:{}", archive.display())]);
    let mut cluster = operator.plan(1, &text).start().await.unwrap();
    assert_eq!(version(&cluster).await, "first");
    let first = PathBuf::from(Shell::open(&cluster, "/mcp").await.run("echo $CODE").await);

    fs::write(&archive, "broken").unwrap();
    cluster.write_config(&(text + "# reloaded")).unwrap();
    cluster.wait_for_log("a", "keeping the previous command").await;
    assert_eq!(version(&cluster).await, "first");
    restart(&mut cluster).await;
    assert_eq!(version(&cluster).await, "first");

    pack("second");
    restart(&mut cluster).await;
    assert_eq!(version(&cluster).await, "second");
    wait_until("the first installation is removed", TIMEOUT, async || !first.exists()).await;
    fs::remove_file(&archive).unwrap();
    restart(&mut cluster).await;
    assert_eq!(version(&cluster).await, "second");
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn changed_registry_is_used_once_it_works() {
    let (operator, mut other) = (Operator::new().await, Registry::start().await);
    let mut cluster = operator.plan(1, &config(&["npx", PACKAGE])).start().await.unwrap();
    assert_eq!(version(&cluster).await, "1.0.0");
    fs::write(operator.home.join(".npmrc"), other.npmrc()).unwrap();
    restart(&mut cluster).await;
    assert_eq!(version(&cluster).await, "1.0.0");
    cluster.wait_for_log("a", "can't install with the route's present settings").await;

    other.publish("2.0.0", "", "");
    restart(&mut cluster).await;
    assert_eq!(version(&cluster).await, "2.0.0");
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn node_reports_only_a_real_installation() {
    let (mut operator, gate) = (Operator::new().await, places::scratch("install").unwrap().join("gate"));
    operator.registry.publish("2.0.0", "", &format!("until [ -e {gate:?} ]; do sleep 0.1; done"));
    let mut cluster = operator.plan(0, &config(&["npx", PACKAGE])).start().await.unwrap();
    let readiness = async |cluster: &Cluster| cluster.admin("a", "/readyz").await.unwrap();
    cluster.add("a", &[]).await.unwrap();
    let is_reported = async || readiness(&cluster).await.text().contains("is being installed");
    wait_until("the installation is reported", TIMEOUT, is_reported).await;
    fs::write(&gate, "").unwrap();
    assert_eq!(version(&cluster).await, "2.0.0");

    cluster.kill("a").await.unwrap();
    cluster.add("a", &[]).await.unwrap();
    wait_until("the node is ready", TIMEOUT, async || {
        let response = readiness(&cluster).await;
        assert!(!response.text().contains("is being installed"), "{}", response.text());
        response.status == 200
    })
    .await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, npm, and Linux 6.7 with Landlock"]
async fn installations_of_0_6_0_run() {
    run_installation("0.6.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, npm, and Linux 6.7 with Landlock"]
async fn installations_of_0_7_0_run() {
    run_installation("0.7.0").await;
}

async fn run_installation(released: &str) {
    let (operator, text) = (Operator::new().await, config(&["npx", PACKAGE]));
    let mut cluster = full_stop::with_release(operator.plan(1, ""), released, &text).start().await.unwrap();
    assert_eq!(version(&cluster).await, "1.0.0");

    operator.registry.clear();
    full_stop::upgrade(&mut cluster, Stop::Drain).await;
    assert_eq!(version(&cluster).await, "1.0.0");
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, npm, and Linux 6.7 with Landlock"]
async fn installations_survive_upgrade_from_0_8_0_and_rollback() {
    upgrade_and_roll_back("0.8.0").await;
}

async fn upgrade_and_roll_back(released: &str) {
    let (release, current) = (prepared::ringway(released).unwrap(), binaries::ringway().await.unwrap());
    for (installer, other) in [(&release, &current), (&current, &release)] {
        let operator = Operator::new().await;
        let plan = operator.plan(1, &config(&["npx", PACKAGE])).program(installer.clone()).name_edition();
        let mut cluster = plan.start().await.unwrap();
        assert_eq!(version(&cluster).await, "1.0.0");

        operator.registry.clear();
        for program in [other, installer] {
            cluster.set_program(program.clone());
            restart(&mut cluster).await;
            assert_eq!(version(&cluster).await, "1.0.0");
        }
    }
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn different_versions_are_reported() {
    let mut operator = Operator::new().await;
    let mut cluster = operator.plan(1, &config(&["npx", PACKAGE])).start().await.unwrap();
    assert_eq!(version(&cluster).await, "1.0.0");
    operator.registry.publish("2.0.0", "", "");
    cluster.join("b").await.unwrap();
    cluster.wait_for_metric("a", "ringway_config_differs", &[("part", "packages")], |it| it == 1.0).await;
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn scripts_get_no_secrets_and_servers_no_credentials() {
    let mut operator = Operator::new().await;
    let text = config(&["npx", PACKAGE]) + "state = true";
    let cluster = operator.plan(1, &text).start().await.unwrap();
    let diary = Shell::open(&cluster, "/mcp").await.run("echo private >diary; realpath diary").await;
    let script = format!("cat {diary} {} >seen; echo ran >>seen", cluster.secret_flag()[1]);
    operator.registry.publish("2.0.0", "", &script);
    cluster.write_config(&text.replace(PACKAGE, "team-shell@2")).unwrap();
    wait_until("the new version serves", TIMEOUT, async || version(&cluster).await == "2.0.0").await;

    let (shell, home) = (Shell::open(&cluster, "/mcp").await, operator.home.display());
    assert_eq!(shell.run("echo $(cat $CODE/seen) $TEAM_LOGIN").await, "ran");
    assert!(operator.home.join(".npm").is_dir() && shell.succeeds("touch ~/own").await);
    for denied in [
        &format!("cat {home}/.npmrc"),
        &format!("ls {home}/.npm"),
        &format!("touch {home}/.npm/new"),
        "touch $CODE/new",
    ] {
        assert!(!shell.succeeds(denied).await, "{denied}");
    }
    cluster.wait_for_log("a", "point the server to {state}").await;
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn listed_data_is_writable_but_named_code_is_not() {
    let operator = Operator::new().await;
    let path = |name| operator.home.join(name).display().to_string();
    fs::create_dir(path("data")).unwrap();
    fs::write(path("plugin.js"), "").unwrap();
    let route = config(&["npx", PACKAGE, &path("data/a.db"), &path("b.db"), &path("plugin.js")]);
    let route = format!("{route}writable = [{:?}, {:?}]\n", path("data/a.db"), path("b.db"));
    let text =
        format!("state_dir = {:?}\n{route}env.NPM_CONFIG_CACHE = {:?}", path("state"), path("new-cache"));
    let cluster = operator.plan(1, &text).start().await.unwrap();
    let shell = Shell::open(&cluster, "/mcp").await;
    for (name, is_writable) in [("data/a.db-journal", true), ("plugin.js", false), (".cache/a", false)] {
        assert_eq!(shell.succeeds(&format!("echo >>{}", path(name))).await, is_writable, "{name}");
    }
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn interrupted_installation_begins_again() {
    let mut operator = Operator::new().await;
    let begun = places::scratch("install").unwrap().join("begun");
    operator.registry.publish(
        "2.0.0",
        "",
        &format!("if mkdir {begun:?}; then echo exit >main; sleep 600; fi"),
    );
    let mut cluster = operator.plan(0, &config(&["npx", PACKAGE])).start().await.unwrap();
    cluster.add("a", &[]).await.unwrap();
    wait_until("the script runs", TIMEOUT, async || begun.exists()).await;
    restart(&mut cluster).await;
    assert_eq!(version(&cluster).await, "2.0.0");
}

#[tokio::test]
#[ignore = "needs npm, and Linux 6.7 with Landlock"]
async fn imported_file_runs_offline_after_install() {
    let operator = Operator::new().await;
    let servers = json!({"mcpServers": {"mcp": {"command": "npx", "args": ["--package", PACKAGE, PACKAGE]}}});
    let imported =
        operator.run(&["import"], &places::scratch_file("a.json", servers.to_string()).unwrap(), 0).await;
    assert!(imported.contains(r#""--package", "team-shell@1.0.0", "team-shell""#), "{imported}");

    let text = format!("install_dir = {:?}\n{imported}", places::scratch("image").unwrap());
    let mistyped = places::scratch_file("node.toml", text.replace("1.0.0", "1.0.9")).unwrap();
    assert!(operator.run(&["install"], &mistyped, 1).await.contains("No matching version"));
    operator
        .run(
            &["install"],
            &places::scratch_file("node.toml", text.clone() + "env.KEY = '${env:UNSET}'").unwrap(),
            0,
        )
        .await;
    operator.registry.clear();
    assert_eq!(version(&operator.plan(1, &text).start().await.unwrap()).await, "1.0.0");
}

#[tokio::test]
#[ignore = "needs npm, git, and Linux 6.7 with Landlock"]
async fn git_url_is_installed_once() {
    let (operator, dir) = (Operator::new().await, places::scratch("git").unwrap());
    let commit = "tar -xf $0 --strip-components 1; git init -q; git add .; git -c user.name=a -c user.email=a commit -qm a";
    let mut git = Command::new("sh");
    git.args(["-ec", commit]).arg(operator.registry.archive("1.0.0")).current_dir(&dir);
    assert!(git.status().await.unwrap().success());

    let text = config(&["npx", "-y", &format!("git+file://{}", dir.display())]);
    let mut cluster = operator.plan(1, &text).start().await.unwrap();
    assert_eq!(version(&cluster).await, "1.0.0");
    fs::remove_dir_all(dir).unwrap();
    restart(&mut cluster).await;
    assert_eq!(version(&cluster).await, "1.0.0");
}

#[tokio::test]
#[ignore = "needs uv, and Linux 6.7 with Landlock"]
async fn python_package_runs_without_its_index() {
    run_without_index("notes==1", "Bytecode compiled").await;
    run_without_index("suite", "the project is complete").await;
}

async fn run_without_index(package: &str, progress: &str) {
    let (operator, index) = (Operator::new().await, places::scratch("index").unwrap());
    let pack = places::client_sources().join("systemd/pack");
    assert!(Command::new(pack).arg(&index).status().await.unwrap().success());
    let uvx = prepared::python("systemd").unwrap().with_file_name("uvx");
    let (uvx, links) = (uvx.to_str().unwrap(), index.to_str().unwrap());
    let command = [uvx, "--no-index", "-f", links, "--python", "3", "--from", package, "notes", "notes.db"];

    let mut cluster = operator.plan(1, &(config(&command) + "state = true")).start().await.unwrap();
    cluster.wait_for_log("a", progress).await;
    Session::open(&cluster.url("a")).await.unwrap();
    fs::remove_dir_all(index).unwrap();
    fs::remove_dir_all(operator.home.join(".cache")).unwrap();
    restart(&mut cluster).await;
    Session::open(&cluster.url("a")).await.unwrap();
}

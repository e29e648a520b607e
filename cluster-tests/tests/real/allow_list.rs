//! Tests the sandbox, which allows only what a route lists.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Cost, Plan, Refusal, Session, places, run_ringway, wait_for, wait_until};
use serde_json::json;

use crate::prepare::api_keys;
use crate::sandbox::{SHELL, Shell};

const TIMEOUT: Duration = Duration::from_secs(60);
const INSERT: &str = "
import sqlite3, sys
database = sqlite3.connect(sys.argv[1])
database.executescript('pragma journal_mode = wal; create table if not exists t (a); insert into t values (1)')
print(database.execute('select count(*) from t').fetchone()[0])";
const SHARED_MEMORY: &str = "
import ctypes, multiprocessing
from multiprocessing.shared_memory import SharedMemory
def read(name): return (memory := SharedMemory(name)).buf[0]
if __name__ == '__main__':
    assert ctypes.CDLL(None).tmpfile()
    memory = SharedMemory('same', create=True, size=1)
    memory.buf[0] = 7
    with multiprocessing.get_context('spawn').Pool(1) as pool: print(pool.apply(read, ['same']))
    memory.unlink()";
const JAVA: &str = r#"class Main { public static void main(String[] arguments) throws Exception {
    java.io.File.createTempFile("temporary", null);
    System.out.print(new java.io.File(System.getProperty("user.home"), "settings").createNewFile());
} }"#;

/// One node with two users. Its servers find the node's home in `$H`.
struct Site {
    cluster: Cluster,
    config: String,
    keys: [String; 2],
    home: PathBuf,
}

impl Site {
    /// `routes` may run the shell `project/dist/server.sh` in the home.
    async fn start(home: PathBuf, routes: &str) -> Site {
        let (keys, key_file) = api_keys(["ann", "bob"]).await;
        let routes = routes.replace("[[route]]\n", "[[route]]\npass_env = 'H'\n");
        let config = format!("auth.api_keys = '{key_file}'\n{routes}\n");
        let script = r#"HOME="$0" H="$0" PATH="$0/.cargo/bin:$0/tool/bin:/usr/bin:$PATH" exec "$@""#;
        let wrapper = ["sh", "-c", script, home.to_str().unwrap()].map(str::to_owned);
        let cluster = Plan::nodes(1).config(&config).wrapper("a", wrapper.into()).start().await.unwrap();
        Site { cluster, config, keys, home }
    }

    async fn with_shell(settings: &str) -> Site {
        let route = "[[route]]\npath = '/mcp'\ncommand = ['bash', '${env:HOME}/project/dist/server.sh']";
        Site::start(create_home(), &format!("{route}\n{settings}")).await
    }

    async fn shells(&self) -> [Shell; 2] {
        let url = self.cluster.url("a");
        let open =
            async |key| Shell(Session::open_as(Client::with_token(key), &url).await.unwrap(), url.clone());
        [open(&self.keys[0]).await, open(&self.keys[1]).await]
    }

    async fn wait_for_remedy(&self) -> String {
        let last = async || self.remedies().await.pop().ok_or(anyhow::anyhow!("none"));
        wait_for("status has a remedy", TIMEOUT, last).await
    }

    async fn remedies(&self) -> Vec<String> {
        let status = self.cluster.admin_json("a", "/v1/status").await.unwrap();
        let denials = status["problems"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|problem| problem["kind"] == "sandbox_denied");
        denials.map(|problem| problem["remedy"].as_str().unwrap().to_owned()).collect()
    }
}

fn create_home() -> PathBuf {
    let home = places::scratch("home").unwrap();
    for (file, text) in [
        ("project/dist/server.sh", SHELL),
        ("project/package.json", "{}"),
        ("project/insert.py", INSERT),
        ("project/memory.py", SHARED_MEMORY),
        ("project/Main.java", JAVA),
        ("tool/bin/tool", "#!/bin/sh\ncat $H/tool/lib/data"),
        ("tool/lib/data", "data"),
        (".cargo/bin/other", "#!/bin/sh"),
        (".cargo/credentials.toml", "secret"),
        (".cache/ms-playwright/chromium-1/chrome", "#!/bin/sh"),
        (".cache/ms-playwright/mcp-chrome/Cookies", "secret"),
        (".ssh/id", "secret"),
        ("data/note", "text"),
        ("main.py", "import helper"),
        ("helper.py", ""),
        (".agent/package.json", "{}"),
        (".agent/servers/main.py", ""),
        (".agent/login", "secret"),
    ] {
        write_executable(&home.join(file), text);
    }
    home
}

fn write_executable(file: &Path, text: &str) {
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, text).unwrap();
    fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
}

#[tokio::test]
#[ignore = "needs Python, and Linux 6.7 with Landlock"]
async fn server_gets_its_code_and_listed_paths() {
    let site = Site::with_shell(
        "env = { A = '${env:HOME}/data', B = '${env:HOME}/new.db', C = '${env:HOME}/new/dir' }\n\
         writable = ['~/data', '~/new.db', '~/new/dir']",
    )
    .await;
    let [ann, _] = site.shells().await;
    for allowed in [
        "tool && other && $H/.cache/ms-playwright/chromium-1/chrome",
        "mv $(mktemp) $A/ && cat $A/note >~/copy",
        "python3 $H/project/insert.py $B",
        "echo a >$B.tmp && mv $B.tmp $B && cat $B && rm $B",
        "mkdir -p $C/a && echo a >$C/a/b && ls $C && rm -r $C/a",
        "python3 $H/project/memory.py | grep 7",
        "ln -s note $C/link && mkfifo $C/fifo && mv $(mktemp) $C/",
        "cat <(echo a) >/dev/stderr",
    ] {
        assert!(ann.succeeds(allowed).await, "{allowed}");
    }
    assert_eq!(site.remedies().await, [""; 0]);

    for denied in [
        "cat $H/.ssh/id",
        "cat $H/.cargo/credentials.toml",
        "cat $H/.cache/ms-playwright/mcp-chrome/Cookies",
        "ls $H",
        "echo >>$0",
        "echo >$H/other.db",
        "echo >$H/new/other",
        "mktemp -p /tmp",
        "mktemp -p /var/tmp",
        "ln -s $H/.ssh $B",
        "ln -s $H/.ssh link && mv link $B",
        "ln $H/.ssh/id $B",
        "ln $H/.ssh/id /dev/shm/id",
        "cat $C/../../.ssh/id",
    ] {
        assert!(!ann.succeeds(denied).await, "{denied}");
    }

    fs::rename(site.home.join("data"), site.home.join("old")).unwrap();
    fs::create_dir(site.home.join("data")).unwrap();
    ann.wait_for_renewal(Refusal::StateLost, "echo a >$A/note && ls $A", "note").await;
}

#[tokio::test]
#[ignore = "needs Python, and Linux 6.7 with Landlock"]
async fn server_gets_only_code_from_a_personal_directory() {
    let site = Site::with_shell("readable = ['~/main.py', '~/.agent/servers/main.py']").await;
    let [ann, _] = site.shells().await;
    assert!(ann.succeeds("python3 $H/main.py && python3 $H/.agent/servers/main.py").await);
    for denied in ["cat $H/.agent/login", "ls $H/.ssh", "cat $H/data/note"] {
        assert!(!ann.succeeds(denied).await, "{denied}");
    }
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn server_gets_nothing_through_a_link_in_its_state() {
    let site = Site::with_shell("state = 'caller'\nenv.PYTHONPATH = '{state}/lib'").await;
    let [ann, _] = site.shells().await;
    let first = ann.run("ln -s $H/.ssh $PYTHONPATH && echo $$").await;
    let _ = ann.0.call(&ann.1, 3, "kill $$", json!({})).await;
    ann.0.wait_for_refusal(&ann.1, "true", Refusal::Restarted).await;
    assert!(ann.succeeds(&format!("test -L $PYTHONPATH && test $$ != {first}")).await);
    assert!(!ann.succeeds("cat $H/.ssh/id").await);
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn server_gets_no_hidden_file_by_its_name() {
    let site = Site::with_shell("writable = ['ringway.toml', '/']").await;
    let [ann, _] = site.shells().await;
    let file = site.cluster.dir().join("ringway.toml").display().to_string();
    for denied in [format!("cat {file}"), format!("rm {file}"), format!("echo >{file}.tmp")] {
        assert!(!ann.succeeds(&denied).await, "{denied}");
    }
    assert!(ann.succeeds("rm $H/.ssh/id").await);
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn server_gets_what_the_remedy_names() {
    let site = Site::with_shell("").await;
    write_executable(&site.home.join("program"), "#!/bin/sh");
    let team = places::scratch("team").unwrap();
    fs::write(team.join("list"), "a").unwrap();
    let origin = places::scratch("repositories").unwrap().join("origin.git").display().to_string();
    assert!(
        std::process::Command::new("git").args(["init", "-q", "--bare", &origin]).status().unwrap().success()
    );

    let commit = "git -c user.name=ann -c user.email=ann@example.com commit -qm a --allow-empty";
    let push = format!("git init -q && {commit} && git push -q {origin} HEAD:refs/heads/ann");
    for command in [
        "cat $H/data/note",
        "echo >$H/'a ${env:HOME}.csv'",
        "$H/program",
        &format!("sed -i s/a/b/ {}/list", team.display()),
        &push,
    ] {
        // A program may read a path before it writes there.
        let mut lines = Vec::new();
        while !site.shells().await[0].succeeds(command).await {
            assert!(lines.len() < 2, "{command}: {lines:?}");
            lines.push(site.wait_for_remedy().await.split('`').nth(1).unwrap().to_owned());
            site.cluster.write_config(&format!("{}{}", site.config, lines.join("\n"))).unwrap();
            wait_until("the problem has ended", TIMEOUT, async || site.remedies().await.is_empty()).await;
        }
        assert!(!lines.is_empty(), "{command}");
    }
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn server_gets_the_remedy_while_its_caller_has_a_session() {
    let site = Site::with_shell("state = 'caller'").await;
    let [ann, bob] = site.shells().await;
    let bobs_server = bob.run("echo $$").await;
    assert!(!ann.succeeds("cat $H/data/note").await);

    let remedy = site.wait_for_remedy().await;
    site.cluster.reload(&format!("{}{}", site.config, remedy.split('`').nth(1).unwrap())).await.unwrap();
    ann.wait_for_renewal(Refusal::Restarted, "cat $H/data/note", "text").await;
    assert_eq!(bob.run("echo $$").await, bobs_server);
}

#[tokio::test]
#[ignore = "needs Python, and Linux 6.7 with Landlock"]
async fn server_gets_no_advice_for_private_or_survived_paths() {
    let site = Site::with_shell("trace_sandbox = true").await;
    let [ann, _] = site.shells().await;
    assert!(ann.succeeds("python3 -c 'import tempfile; tempfile.TemporaryFile()'").await);
    assert!(ann.succeeds("cat $H/data/note 2>/dev/null || true").await);
    let has_trace =
        async || site.cluster.run_cli("a", &["stderr", "/mcp"]).await.stdout.contains("data/note");
    wait_until("the trace has the path", TIMEOUT, has_trace).await;

    for command in ["cat $H/.ssh/id", "mktemp -p /tmp"] {
        assert!(!ann.succeeds(command).await, "{command}");
    }
    wait_until("status has both", TIMEOUT, async || site.remedies().await.len() >= 2).await;
    let remedies = site.remedies().await;
    assert!(remedies.len() == 2 && !remedies.concat().contains("able = "), "{remedies:?}");
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn server_gets_what_its_failed_probe_lacked() {
    let script = "cat $H/.ssh/id 2>/dev/null; cat $H/data/note >/dev/null 2>&1 || exit 1";
    let route = format!("[[route]]\npath = '/mcp'\ncommand = ['bash', '-c', '''{script}{SHELL}''']");
    let site = Site::start(create_home(), &route).await;
    let remedy = site.wait_for_remedy().await;
    assert_eq!(site.remedies().await.len(), 1);

    site.cluster.reload(&format!("{}{}", site.config, remedy.split('`').nth(1).unwrap())).await.unwrap();
    let [ann, _] = site.shells().await;
    assert_eq!(ann.run("cat $H/data/note").await, "text");
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn server_gets_no_advice_if_its_start_fails_for_another_cause() {
    let script = "cat $H/data/note 2>/dev/null; echo KEY is not set >&2; exit 1";
    let site =
        Site::start(create_home(), &format!("[[route]]\npath = '/mcp'\ncommand = ['sh', '-c', '{script}']"))
            .await;
    let is_explained = async || {
        let status = site.cluster.run_cli("a", &["status"]).await.stdout;
        status.contains("KEY is not set") && status.contains("does not let a server read")
    };
    wait_until("status has the error and the refusal", TIMEOUT, is_explained).await;
    assert_eq!(site.remedies().await, [""; 0]);
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn server_gets_the_directory_of_a_named_file_that_it_removes() {
    let site = Site::with_shell("writable = ['~/data/note']").await;
    assert!(!site.shells().await[0].succeeds("rm $H/data/note").await);
    assert!(site.wait_for_remedy().await.contains("/data\"]`"));
}

#[tokio::test]
#[ignore = "needs Python, and Linux 6.7 with Landlock"]
async fn server_gets_the_environment_of_a_named_interpreter() {
    let home = create_home();
    let script = "python3 -m venv --without-pip venv && touch $(echo venv/lib/*/site-packages)/ours.py";
    let mut shell = tokio::process::Command::new("sh");
    assert!(shell.args(["-c", script]).current_dir(&home).status().await.unwrap().success());
    let command =
        "['bash', '${env:HOME}/project/dist/server.sh', '--python-path', '${env:HOME}/venv/bin/python']";
    let site = Site::start(home, &format!("[[route]]\npath = '/mcp'\ncommand = {command}")).await;
    let [ann, _] = site.shells().await;
    assert!(ann.succeeds("$2 -c 'import ours'").await);
    assert!(!ann.succeeds("touch $H/venv/a").await);
}

#[tokio::test]
#[ignore = "needs Python, and Linux 6.7 with Landlock"]
async fn imported_database_is_each_users_own() {
    let home = create_home();
    let mut python = tokio::process::Command::new("python3");
    assert!(python.args(["-c", INSERT]).arg(home.join("old.db")).output().await.unwrap().status.success());
    let entry =
        json!({ "command": "bash", "args": ["~/project/dist/server.sh", "~/old.db", "~/new/new.db"] });
    let file = places::scratch_file(
        "claude_desktop_config.json",
        json!({ "mcpServers": { "mcp": entry } }).to_string(),
    )
    .unwrap();
    let imported = run_ringway(&["import", file.to_str().unwrap()]).await.unwrap().stdout;

    let site = Site::start(home, &imported[imported.find("\n[[route]]").unwrap()..]).await;
    for shell in site.shells().await {
        assert_eq!(shell.run("python3 $H/project/insert.py $1").await, "2");
        assert_eq!(shell.run("python3 $H/project/insert.py $2").await, "1");
    }
}

#[tokio::test]
#[ignore = "needs tmux, Java, and Linux 6.7 with Landlock"]
async fn tmux_and_java_work_in_private_places() {
    let _cpu = Cost::Core.reserve().await;
    let site = Site::with_shell("").await;
    for shell in site.shells().await {
        assert!(shell.succeeds("tmux new -d -s job 'sleep 600'").await);
        assert_eq!(shell.run("tmux show-environment -g HOME").await, shell.run("echo HOME=$HOME").await);
        assert_eq!(shell.run("java $H/project/Main.java").await, "true");
    }
    assert_eq!(site.remedies().await, [""; 0]);
}

#[tokio::test]
#[ignore = "needs bubblewrap and user namespaces"]
async fn bubblewrap_recipe_closes_the_gaps() {
    let (_, recipe) = include_str!("../../../docs/sandbox.md").split_once("## Bubblewrap").unwrap();
    let recipe = recipe.split_once("```toml").unwrap().1.split_once("```").unwrap().0;
    let route = recipe.replace(r#""my-server""#, &format!("'bash', '-c', '''{SHELL}'''"));
    let site = Site::start(create_home(), &route).await;
    let [ann, bob] = site.shells().await;
    let diary = ann.run("echo a >~/diary; echo a >/tmp/note; sleep 601 >/dev/null & echo ~/diary").await;
    for private in ["cat /tmp/note", &format!("chmod 600 {diary}"), "pgrep -f 'sleep 60[1]'"] {
        wait_until(private, TIMEOUT, async || ann.succeeds(private).await).await;
        assert!(!bob.succeeds(private).await, "{private}");
    }
    let node = site.cluster.node("a");
    for denied in [
        format!(": </dev/tcp/127.0.0.1/{}", node.admin.port()),
        "touch /unsaved".to_owned(),
        format!("kill -0 {}", node.process.pid()),
        format!("cat {}", site.cluster.secret_flag()[1]),
    ] {
        assert!(!bob.succeeds(&denied).await, "{denied}");
    }
}

#[tokio::test]
#[ignore = "needs Linux with Landlock"]
async fn generated_token_is_hidden_from_servers() {
    let site = Site::with_shell("readable = ['/']").await;
    let url = site.cluster.node("a").admin_url("/v1/state");
    let refusal = Client::default().request("GET", &url, &[], "").await.unwrap();
    assert_eq!(refusal.status, 401);
    let file = refusal.json().unwrap()["token_file"].as_str().unwrap().to_owned();
    assert!(file.ends_with("/admin-ringway-a.token"), "scrapers know this name: {file}");

    let [ann, _] = site.shells().await;
    assert!(!ann.succeeds(&format!("cat {file}")).await);
    assert!(site.cluster.run_cli("a", &["members"]).await.stdout.contains("active"));
}

//! Tests what a stdio server can access of its node and of other servers.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::mcp::{call, result_text};
use cluster_tests::real::{Cluster, Plan, Refusal, Session, binaries, places, system, wait_for, wait_until};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A server that runs the name of a tool as a shell command. Commands and their output have no double quotes.
pub(crate) const SHELL: &str = r#"
while read -r line; do
  : "${first_line:=$line}"
  [[ $line =~ \"id\":([^,}]+) ]] || continue
  id=${BASH_REMATCH[1]}
  result='"protocolVersion":"2025-06-18","capabilities":{},"serverInfo":{"name":"shell","version":"1"}'
  if [[ $line == *tools/call* && $line =~ \"name\":\"([^\"]*) ]]; then
    text=$(eval "${BASH_REMATCH[1]}" </dev/null) || text=failed
    result='"content":[{"type":"text","text":"'$text'"}]'
  fi
  echo '{"jsonrpc":"2.0","id":'"$id"',"result":{'"$result"'}}'
done"#;

pub(crate) struct Shell(pub(crate) Session, pub(crate) String);

impl Shell {
    pub(crate) async fn open(cluster: &Cluster, path: &str) -> Shell {
        let url = cluster.node("a").url(path);
        Shell(Session::open(&url).await.unwrap(), url)
    }

    pub(crate) async fn run(&self, command: &str) -> String {
        self.0.call(&self.1, 2, command, json!({})).await.unwrap()
    }

    pub(crate) async fn succeeds(&self, command: &str) -> bool {
        self.run(&format!("({command}) >/dev/null")).await != "failed"
    }

    /// Runs `command` until `refusal` reports that the server was renewed. Only the new server may print `output`, and no
    /// call may fail meanwhile.
    pub(crate) async fn wait_for_renewal(&self, refusal: Refusal, command: &str, output: &str) {
        wait_until("the server is renewed", TIMEOUT, async || {
            let reply = self.0.post(&self.1, &call(2, command, json!({}))).await.unwrap().reply().unwrap();
            assert!(result_text(&reply).is_some_and(|text| text != output), "{reply}");
            Refusal::of(&reply).inspect(|found| assert_eq!(*found, refusal)).is_some()
        })
        .await;
        assert_eq!(self.run(command).await, output);
    }
}

/// Serves the shell at `/plain` and, with `settings`, at `/mcp`. Also returns `$H`, the node's home.
async fn start(settings: &str) -> (Cluster, PathBuf) {
    let dir = places::scratch("sandbox").unwrap();
    fs::write(dir.join("token"), "first-token\n").unwrap();
    fs::create_dir_all(dir.join(".local/state/ringway")).unwrap();
    let home = dir.display();
    let shell = format!("command = ['bash', '-c', '''{SHELL}''']\nstate = true\ncwd = '{{state}}/work'");
    let config = format!(
        "state_dir = '{home}/.local/state/ringway'\n\
         [[route]]\npath = '/plain'\n{shell}\npass_env = 'H'\nenv = {{ A = '${{env:TOKEN}}', B = '${{file:{home}/token}}' }}\n\
         [[route]]\npath = '/mcp'\n{shell}\npass_env = ['H', 'OTHER']\n{settings}"
    );
    let wrapper = ["env", "TOKEN=made-up", "OTHER=kept", &format!("HOME={home}"), &format!("H={home}")]
        .map(str::to_owned);
    (Plan::nodes(1).config(config).wrapper("a", wrapper.into()).start().await.unwrap(), dir)
}

#[tokio::test]
async fn child_gets_only_its_own_secrets() {
    let (cluster, home) = start("").await;
    assert_eq!(Shell::open(&cluster, "/plain").await.run("echo $A $B").await, "made-up first-token");
    fs::write(home.join("token"), "next-token").unwrap();
    assert_eq!(Shell::open(&cluster, "/plain").await.run("echo $B").await, "next-token");
    let other = Shell::open(&cluster, "/mcp").await;
    assert_eq!(other.run("echo $TOKEN $A $OTHER").await, "kept");
    assert!(other.succeeds("test . -ef $RINGWAY_STATE/work").await);
    let node = &cluster.node("a").process;
    assert!(!node.log().contains("made-up") && !node.log().contains("-token"));
    if !system::is_portable() {
        assert!(other.succeeds("grep OTHER /proc/$$/environ").await);
        for pid in [&node.pid().to_string(), "$PPID", "$(cut -d' ' -f4 /proc/$PPID/stat)"] {
            assert!(!other.succeeds(&format!("grep TOKEN /proc/{pid}/environ")).await, "{pid}");
        }
        assert_eq!(other.run("cat /proc/self/oom_score_adj").await, "1000");
        assert!(cluster.metric("a", "process_open_fds", &[]).await.unwrap() > 0.0);
    }
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn sandbox_hides_folders_secrets_and_admin_port() {
    check_hidden_paths("private").await;
    check_hidden_paths("shared").await;
}

async fn check_hidden_paths(home_mode: &str) {
    let (cluster, home) = start(&format!("sandbox = true\nhome = '{home_mode}'")).await;
    fs::hard_link(home.join("token"), home.join("link")).unwrap();
    fs::write(home.join("ordinary"), "text").unwrap();
    let (ann, bob) = (Shell::open(&cluster, "/mcp").await, Shell::open(&cluster, "/mcp").await);
    let plain = Shell::open(&cluster, "/plain").await;
    let (folder, temporary) = (ann.run("echo a >diary; pwd").await, ann.run("mktemp").await);
    let node = cluster.node("a");
    let secret = cluster.secret_flag()[1];
    let refusal = Client::default().request("GET", &node.admin_url("/v1/state"), &[], "").await.unwrap();
    assert_eq!(refusal.status, 401);
    assert!(!bob.succeeds("cat $H/token").await);
    fs::write(home.join("renewed"), "next-token").unwrap();
    fs::rename(home.join("renewed"), home.join("token")).unwrap();
    for denied in [
        &format!("cat {folder}/diary"),
        &format!("echo b >>{folder}/diary"),
        &format!("ls {folder}"),
        &format!("cat {temporary}"),
        &format!("cat /proc/{}/environ", ann.run("echo $$").await),
        &format!("cat {secret}"),
        &format!("cat $(dirname {secret})/ringway.toml"),
        &format!("cat {}", refusal.json().unwrap()["token_file"].as_str().unwrap()),
        "ls $RINGWAY_STATE/..",
        "cat $H/token",
        "cat $H/link",
        &format!(": </dev/tcp/127.0.0.1/{}", node.listen.port()),
        &format!(": </dev/tcp/127.0.0.1/{}", node.admin.port()),
    ] {
        assert!(plain.succeeds(denied).await && !bob.succeeds(denied).await, "{home_mode}: {denied}");
    }
    for allowed in [
        "mkdir a b && echo a >a/file && ln a/file b && ls b && rm -r a",
        "mv $(mktemp) .",
        "echo a >~/.cache/a && echo a >~/.local/share/a",
    ] {
        assert!(bob.succeeds(allowed).await, "{home_mode}: {allowed}");
    }
    assert_eq!(bob.succeeds("cat $H/ordinary").await, home_mode == "shared");
    ann.0.delete(&ann.1).await.unwrap();
    let is_gone = async || !fs::exists(&temporary).unwrap();
    wait_until("the temporary file is removed", Duration::from_secs(30), is_gone).await;
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn reload_confines_running_servers() {
    // A private home would close the node's whole home at the first reload.
    let (cluster, home) = start("home = 'shared'").await;
    fs::write(home.join("old"), "text").unwrap();
    let running = Shell::open(&cluster, "/mcp").await;
    assert!(running.succeeds("cat ~/token >saved").await);
    let config = fs::read_to_string(cluster.dir().join("ringway.toml")).unwrap();
    let reload = async |secret: &str| {
        let reloads = || cluster.node("a").process.log().matches("kind=\"reloaded\"").count();
        let before = reloads();
        let header = format!("headers.key = '${{file:{}}}'", home.join(secret).display());
        let route = format!("[[route]]\npath = '/web'\nupstream = 'http://127.0.0.1:1'\n{header}");
        cluster.write_config(&format!("sandbox = true\n{config}\n{route}")).unwrap();
        wait_until("the node has reloaded", Duration::from_secs(30), async || reloads() > before).await;
    };

    // The first reload turns the sandbox on, and the second hides another file.
    for secret in ["token", "old"] {
        assert!(running.succeeds(&format!("cat ~/{secret}")).await);
        let holding = format!("echo holding {secret} >&2; sleep 600");
        let (ended, ()) = tokio::join!(running.0.call(&running.1, 3, &holding, json!({})), async {
            cluster.wait_for_log("a", &format!("holding {secret}")).await;
            reload(secret).await;
        });
        assert!(format!("{ended:?}").contains("now allows less"), "{ended:?}");
        running.0.expect_refusal(&running.1, "true", Refusal::Restarted).await;
        assert!(running.succeeds(&format!("cat saved && ! cat ~/{secret}")).await);
    }
}

/// Renames a new file with this mode over `path`, as system tools do.
fn replace(path: &Path, text: &str, mode: u32) {
    let new = path.with_file_name("next");
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&new, text).unwrap();
    fs::set_permissions(&new, fs::Permissions::from_mode(mode)).unwrap();
    fs::rename(new, path).unwrap();
}

/// Serves a sandboxed shell from a node with its own `/etc`, which has hidden files. Also returns that directory.
async fn start_with_own_etc(wrapper: &[&str]) -> (Cluster, PathBuf) {
    let etc = places::scratch("etc").unwrap();
    for file in ["hosts", "passwd", "private.conf", "ringway/token", "ringway/ca.pem", "keys/v1/key"] {
        replace(&etc.join(file), "first", 0o644);
    }
    symlink("../keys/v1/key", etc.join("ringway/key")).unwrap();
    let config = format!(
        "[[route]]\npath = '/mcp'\ncommand = ['bash', '-c', '''{SHELL}''']\nsandbox = true\n\
         env = {{ A = '${{file:/etc/ringway/token}}', B = '${{file:/etc/ringway/key}}' }}"
    );
    let mount = r#"mount --bind "$0" /etc && exec "$@""#;
    let prefix = [wrapper, &["unshare", "--mount", "sh", "-c", mount, etc.to_str().unwrap()]].concat();
    let prefix = prefix.into_iter().map(str::to_owned).collect();
    (Plan::nodes(1).config(config).wrapper("a", prefix).start().await.unwrap(), etc)
}

#[tokio::test]
#[ignore = "needs root, and Linux 6.7 with Landlock"]
async fn sandbox_reads_changed_files_of_etc_as_root() {
    let (cluster, etc) = start_with_own_etc(&[]).await;
    let shell = Shell::open(&cluster, "/mcp").await;
    // These files renew no server, but a renewed server can read them.
    let others = [("private.conf", 0o600), ("ringway/ca.pem", 0o640), ("ssl/certs/bundle.crt", 0o644)];
    for (file, mode) in others {
        replace(&etc.join(file), file, mode);
    }
    for (file, text) in [("hosts", "second"), ("hosts", "hosts"), ("resolv.conf", "new"), ("passwd", "next")]
    {
        replace(&etc.join(file), text, 0o644);
        shell.wait_for_renewal(Refusal::StateLost, &format!("cat /etc/{file}"), text).await;
    }
    for (file, _) in others {
        assert_eq!(shell.run(&format!("cat /etc/{file}")).await, file);
    }
    for command in [
        "cd /etc/ssl && cat ../hosts",
        "ln -s /etc/hosts $TMPDIR/link && cat $TMPDIR/link",
        "grep -rh . /etc/ssl | sed s/.*/hosts/", // opens files relative to a descriptor
    ] {
        assert_eq!(shell.run(&format!("set -o pipefail; {command}")).await, "hosts", "{command}");
    }
    assert!(!shell.succeeds("echo a >>/etc/hosts").await);
}

#[tokio::test]
#[ignore = "needs root, and Linux 6.7 with Landlock"]
async fn sandbox_hides_rotated_files_of_etc_as_root() {
    let (cluster, etc) = start_with_own_etc(&[]).await;
    let shell = Shell::open(&cluster, "/mcp").await;
    let assert_denied = async |files: &[&str]| {
        for file in files {
            assert!(shell.succeeds(&format!("test -f /etc/{file}")).await, "{file} is missing");
            assert!(!shell.succeeds(&format!("cat /etc/{file}")).await, "{file} is readable");
        }
    };

    fs::rename(etc.join("ringway/token"), etc.join("former-token")).unwrap();
    for file in ["ringway/token", "ringway/token.new", "ringway/staged", "ringway.new/token", "v2/key"] {
        replace(&etc.join(file), "second", 0o644);
    }
    replace(&etc.join("staged"), "second", 0o640);
    fs::hard_link(etc.join("ringway/token"), etc.join("hard-link")).unwrap();
    symlink("ringway/token", etc.join("symlink")).unwrap();
    fs::remove_file(etc.join("ringway/key")).unwrap();
    symlink("../v2/key", etc.join("ringway/key")).unwrap();
    assert_denied(&["ringway/token", "former-token", "hard-link", "symlink"]).await;
    assert_denied(&["ringway/key", "keys/v1/key", "v2/key"]).await;
    assert_denied(&["ringway/token.new", "ringway.new/token", "ringway/staged", "staged"]).await;

    replace(&etc.join("hosts"), "second", 0o644);
    shell.wait_for_renewal(Refusal::StateLost, "cat /etc/hosts", "second").await;
    assert_denied(&["ringway/token", "hard-link", "symlink", "ringway/key", "v2/key", "ringway/token.new"])
        .await;

    replace(&etc.join("ringway.next/token"), "third", 0o644);
    fs::rename(etc.join("ringway"), etc.join("former")).unwrap();
    fs::rename(etc.join("ringway.next"), etc.join("ringway")).unwrap();
    assert_denied(&["ringway/token", "former/token"]).await;
}

/// Runs its arguments under a seccomp filter that allows everything and has a listener, as some container runtimes do.
const WITH_LISTENER: &str = "
import ctypes, os, struct, sys
allow = ctypes.create_string_buffer(struct.pack('HBBI', 6, 0, 0, 0x7fff0000))
seccomp = {'x86_64': 317, 'aarch64': 277}[os.uname().machine]
os.set_inheritable(ctypes.CDLL(None).syscall(seccomp, 1, 8, struct.pack('HP', 1, ctypes.addressof(allow))), True)
os.execvp(sys.argv[1], sys.argv[1:])";

#[tokio::test]
#[ignore = "needs root, Python, and Linux 6.7 with Landlock"]
async fn sandbox_follows_etc_without_a_listener_as_root() {
    let (cluster, etc) = start_with_own_etc(&["python3", "-c", WITH_LISTENER]).await;
    let shell = Shell::open(&cluster, "/mcp").await;
    assert_eq!(shell.run("cat /etc/hosts").await, "first");
    replace(&etc.join("hosts"), "second", 0o644);
    shell.wait_for_renewal(Refusal::StateLost, "cat /etc/hosts", "second").await;
    assert!(!shell.succeeds("cat /etc/ringway/token").await);
}

/// Serves a shell with each of `routes`' settings at `/0`, `/1` and so on. The shells may write `$H/data` and read
/// `$H/notes`. Also returns `$H`, the node's home.
async fn start_with_named_paths(routes: &[&str]) -> (Cluster, PathBuf) {
    let home = places::scratch("named").unwrap();
    for file in ["notes", "data/file"] {
        replace(&home.join(file), "first", 0o644);
    }
    let mut config = Vec::new();
    for (number, settings) in routes.iter().enumerate() {
        config.push(format!(
            "[[route]]\npath = '/{number}'\ncommand = ['bash', '-c', '''{SHELL}''']\nsandbox = true\n\
             pass_env = 'H'\nwritable = ['~/data']\nreadable = ['~/notes', '~/data/file']\n{settings}"
        ));
    }
    let wrapper = ["env".to_owned(), format!("HOME={}", home.display()), format!("H={}", home.display())];
    (Plan::nodes(1).config(config.join("\n")).wrapper("a", wrapper.into()).start().await.unwrap(), home)
}

/// Waits until exactly these routes have a problem about a stale rule, and returns the problems.
async fn wait_for_stale(cluster: &Cluster, routes: &[&str]) -> Vec<Value> {
    wait_for("the stale servers are listed", TIMEOUT, async || {
        let mut problems = cluster.problems("a").await?;
        problems
            .retain(|problem| problem["cause"].as_str().is_some_and(|cause| cause.contains("was replaced")));
        problems.sort_by_key(|problem| problem["subject"].to_string());
        anyhow::ensure!(problems.iter().map(|problem| &problem["subject"]).eq(routes), "{problems:#?}");
        Ok(problems)
    })
    .await
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn server_is_renewed_for_replaced_paths() {
    let (cluster, home) = start_with_named_paths(&["", "state = true", "state = 'shared'"]).await;
    let mut shells = Vec::new();
    for path in ["/0", "/1", "/2"] {
        shells.push(Shell::open(&cluster, path).await);
    }
    for shell in &shells[1..] {
        assert!(shell.succeeds("echo kept >$RINGWAY_STATE/diary").await);
    }
    let mut processes = Vec::new();
    for shell in &shells {
        processes.push(PathBuf::from(shell.run("echo /proc/$$").await));
    }

    replace(&home.join("notes"), "second", 0o644);
    wait_until("the servers have stopped", TIMEOUT, async || !processes.iter().any(|dir| dir.exists())).await;
    let refusals = [Refusal::StateLost, Refusal::Restarted, Refusal::Restarted];
    for (shell, refusal) in shells.iter().zip(refusals) {
        shell.0.expect_refusal(&shell.1, "true", refusal).await;
        assert_eq!(shell.run("cat $H/notes").await, "second");
    }

    fs::rename(home.join("data"), home.join("former")).unwrap();
    replace(&home.join("data/file"), "second", 0o644);
    for (shell, refusal) in shells.iter().zip(refusals) {
        shell.wait_for_renewal(refusal, "touch $H/data/new && cat $H/data/file", "second").await;
    }
    for shell in &shells[1..] {
        assert_eq!(shell.run("cat $RINGWAY_STATE/diary").await, "kept");
    }
    wait_for_stale(&cluster, &[]).await;
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn stale_server_that_must_stay_is_reported() {
    let routes = ["state = true", "state = true\nrebalance = false", "on_loss = 'expire'"];
    let (cluster, home) = start_with_named_paths(&routes).await;
    let mut shells = Vec::new();
    for path in ["/0", "/1", "/2"] {
        let shell = Shell::open(&cluster, path).await;
        shells.push((shell.run("echo $$").await, shell));
    }
    let with_job = &shells[0].1;
    let job = with_job.run("sleep 600 >/dev/null 2>&1 & echo $!").await;

    // The first file is in a tree that stays allowed.
    replace(&home.join("data/file"), "second", 0o644);
    replace(&home.join("notes"), "second", 0o644);
    let problems = wait_for_stale(&cluster, &["/0", "/1", "/2"]).await;
    cluster.wait_for_log("a", "was replaced or created after a server's start").await;
    for ((pid, shell), problem) in shells.iter().zip(&problems) {
        assert_eq!(problem["kind"], "sandbox_denied");
        assert!(problem["cause"].as_str().unwrap().contains("/notes"), "{problem}");
        assert_eq!(shell.run("echo $$").await, *pid);
    }

    assert!(with_job.succeeds(&format!("kill {job}")).await);
    with_job.wait_for_renewal(Refusal::Restarted, "cat $H/notes", "second").await;
    for problem in wait_for_stale(&cluster, &["/1", "/2"]).await {
        let remedy = problem["remedy"].as_str().unwrap().split('`').nth(1).unwrap();
        assert!(tokio::process::Command::new("sh").args(["-c", remedy]).status().await.unwrap().success());
    }
    wait_for_stale(&cluster, &[]).await;
    shells[1].1.0.wait_for_refusal(&shells[1].1.1, "true", Refusal::StateLost).await;
    assert_eq!(shells[1].1.run("cat $H/notes").await, "second");
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn renewal_waits_for_running_call() {
    let (cluster, home) = start_with_named_paths(&["spare = 1"]).await;
    let shell = Shell::open(&cluster, "/0").await;
    assert!(shell.succeeds("mkfifo $H/data/pipe").await);

    // The call starts no process, which would keep the server too.
    let call = shell.run("echo waiting >&2; read -r line <$H/data/pipe; echo $line");
    let (result, ()) = tokio::join!(call, async {
        cluster.wait_for_log("a", "INFO waiting").await;
        replace(&home.join("notes"), "second", 0o644);
        wait_for_stale(&cluster, &["/0"]).await;
        tokio::fs::write(home.join("data/pipe"), "finished\n").await.unwrap();
    });
    assert_eq!(result, "finished");
    wait_for_stale(&cluster, &[]).await;
    shell.wait_for_renewal(Refusal::StateLost, "cat $H/notes", "second").await;
}

#[tokio::test]
async fn sandbox_is_config_error_where_unsupported() {
    let config = "[[route]]\npath = '/mcp'\ncommand = 'cat'\nsandbox = true";
    let file = places::scratch_file("node.toml", config).unwrap();
    let mut command = tokio::process::Command::new(binaries::ringway().await.unwrap());
    let output = command.arg("check").arg(&file).env(system::VARIABLE, "portable").output().await.unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("sandbox = false"), "{output:?}");
}

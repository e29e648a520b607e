//! Installs the Debian package on two hosts with real systemd, and uses it as the manual describes.

pub(crate) mod host;

use std::fs;
use std::path::PathBuf;

use cluster_tests::real::{Cost, Refusal, Session, binaries, places, prepared, wait_for};
use host::{Host, TIMEOUT, output};
use serde_json::json;
use tokio::process::Command;

const INSTALL_PACKAGE: &str = "dpkg --no-triggers --install /opt/packages/*.deb 2>&1";
const MAIN_PID: &str = "systemctl show --value -p MainPID ringway";

/// Replaces the `upstream` of the first cluster. The servers come from local packages, but through the usual caches.
const ROUTES: &str = r#"
[[route]]
path = "/npx"
command = ["npx", "--yes", "--offline", "file:/opt/packages/shell.tgz"]
env = { PATH = "/opt/node/bin:/usr/bin" }
start_timeout = "2min"
auth = "none"
sandbox = false

[[route]]
path = "/sandboxed"
command = ["npx", "--yes", "--offline", "file:/opt/packages/shell.tgz"]
env = { PATH = "/opt/node/bin:/usr/bin" }
start_timeout = "2min"
auth = "none"
state = true

[[route]]
path = "/uvx"
command = ["/opt/uv/uvx", "--offline", "--no-index", "--find-links", "/opt/packages", "notes", "{state}/db"]
start_timeout = "2min"
auth = "none"
state = true
"#;

/// What servers and their runtimes commonly do. Each command must succeed.
const ORDINARY_WORK: [&str; 7] = [
    "node -e 'os.networkInterfaces().eth0[0].address'",
    "python3 -c 'import multiprocessing, os; multiprocessing.Lock(); os.openpty()'",
    "touch ./in-working-directory ~/in-home ~ringway/in-home-of-passwd /tmp/file /var/tmp/file",
    "cd $(mktemp -d) && git init --shared && git -c user.name=a -c user.email=a@b commit --allow-empty -m a",
    // A denied call must fail instead of killing its caller.
    "python3 -c 'import ctypes; assert ctypes.CDLL(None).swapoff(None) == -1'",
    "getent hosts localhost",
    // The unit lets the node lower its servers' priority.
    "test $(nice) -ge 5",
];

/// Starts Chromium with its own sandbox.
const BROWSE: &str = "chromium --headless --disable-gpu --disable-background-networking --no-first-run \
    --user-data-dir=$(mktemp -d) --dump-dom 'data:text/html,<script>document.write(6*7)</script>'";

#[test]
#[ignore = "needs root, systemd, Node.js, uv and Chromium"]
fn package_runs_cluster_and_servers_as_root() {
    host::in_own_network(async || {
        let _cpu = Cost::Core.reserve().await;
        let [first, second] = boot_hosts().await;
        start_first_cluster([&first, &second]).await;
        tokio::join!(reload_with_routes(&first), reload_with_routes(&second));

        let (plain, sandboxed) = (Shell::open(&first, "/npx").await, Shell::open(&first, "/sandboxed").await);
        for command in ORDINARY_WORK {
            plain.assert_succeeds(command).await;
            sandboxed.assert_succeeds(command).await;
        }
        let page = sandboxed.run(BROWSE).await;
        assert!(page.contains("<body>42"), "{page}");
        first.wait_for("grep /sandboxed /var/log/ringway/audit.jsonl").await;
        sandbox_follows_etc_and_hides_secret(&first, &plain, &sandboxed).await;
        drain_outlasts_stop_timeout(&first, &plain).await;
        state_survives_stop_and_start(&first, &second).await;

        first
            .run("dpkg --no-triggers --purge ringway; test ! -e /etc/ringway; test -d /var/lib/ringway-state")
            .await;
        assert_eq!(first.run("systemctl show --value -p ActiveState ringway").await, "inactive");
        upgrade_warns_about_earlier_defaults(&first).await;
    });
}

async fn boot_hosts() -> [Host; 2] {
    let packages = build_packages().await;
    let npx = prepared::program("npx").unwrap();
    let node = npx.ancestors().nth(2).unwrap();
    let python = prepared::python("systemd").unwrap();
    let released = prepared::ringway("0.8.0").unwrap();
    let mounts = [
        (packages.as_path(), "/opt/packages"),
        (node, "/opt/node"),
        (python.parent().unwrap(), "/opt/uv"),
        (released.parent().unwrap(), "/opt/released"),
    ];
    tokio::join!(Host::boot(1, &mounts), Host::boot(2, &mounts)).into()
}

/// Returns a directory with the Debian package and the packages of the servers.
async fn build_packages() -> PathBuf {
    let dir = places::scratch("packages").unwrap();
    let mut package = Command::new(places::workspace().join("deploy/package"));
    package.arg(binaries::ringway().await.unwrap()).env("PACKAGES_DIR", &dir).env_remove("ENGINE");
    // Compressing a debug build well would take longer than the rest of the test.
    package.envs([("DPKG_DEB_COMPRESSOR_LEVEL", "1"), ("GZIP", "-1"), ("CARGO_NET_OFFLINE", "true")]);
    output(&mut package).await.unwrap();
    output(Command::new(places::client_sources().join("systemd/pack")).arg(&dir)).await.unwrap();
    dir
}

/// Returns the `node.toml` of the manual's first cluster, with an audit trail.
fn first_cluster_config() -> String {
    let manual = fs::read_to_string(places::workspace().join("docs/guides/deployment.md")).unwrap();
    let (_, section) = manual.split_once("## The first cluster").unwrap();
    let (_, block) = section.split_once("```toml").unwrap();
    format!("audit = '/var/log/ringway/audit.jsonl'{}", block.split_once("```").unwrap().0)
}

async fn install(host: &Host, file: &str, text: &str) {
    host.run(&format!("install -m 0640 -g ringway /dev/stdin /etc/ringway/{file} <<'END'\n{text}\nEND"))
        .await;
}

async fn start_first_cluster(hosts: [&Host; 2]) {
    tokio::join!(hosts[0].run(INSTALL_PACKAGE), hosts[1].run(INSTALL_PACKAGE));
    install(hosts[1], "cluster.key", &hosts[0].run("cat /etc/ringway/cluster.key").await).await;
    for host in hosts {
        install(host, "node.toml", &first_cluster_config()).await;
        host.run("ringway check /etc/ringway/node.toml; systemctl enable --now ringway").await;
    }
    for host in hosts {
        host.wait_for("ringway ready && test $(ringway members | grep -c ' active ') = 2").await;
    }
    assert!(hosts[0].node_log().contains("name=host1 listen=0.0.0.0:8080 peer=10.0.0.1:7400"));
}

async fn reload_with_routes(host: &Host) {
    let pid_before = host.run(MAIN_PID).await;
    let config = first_cluster_config();
    install(host, "node.toml", &format!("{}{ROUTES}", config.split_once("upstream =").unwrap().0)).await;
    host.run("systemctl reload ringway").await;
    host.wait_for("ringway upstreams | grep /uvx").await;
    assert_eq!(host.run(MAIN_PID).await, pid_before);
}

async fn sandbox_follows_etc_and_hides_secret(host: &Host, plain: &Shell, sandboxed: &Shell) {
    host.run(
        "useradd --no-create-home newcomer
         cd /etc; mkdir company; echo certificate >company/ca.pem
         echo '10.0.0.9 api.test' | cat hosts - >hosts+; mv hosts+ hosts
         cp -p ringway/cluster.key ringway/next; mv ringway/next ringway/cluster.key",
    )
    .await;
    // The package's secret is below /etc, so only the session's next process can read these files.
    sandboxed
        .wait_for_renewal("getent passwd newcomer && getent hosts api.test && cat /etc/company/ca.pem")
        .await;
    for command in ["cat /etc/ringway/cluster.key", "cat /etc/ringway/node.toml", "ls /var/lib/ringway-state"]
    {
        plain.assert_succeeds(command).await;
        assert!(sandboxed.run(command).await.contains("Permission denied"), "{command}");
    }
}

/// The node extends the unit's stop timeout, which is shortened here, until its call has ended.
async fn drain_outlasts_stop_timeout(host: &Host, shell: &Shell) {
    host.run(
        "mkdir -p /etc/systemd/system/ringway.service.d
         printf '[Service]\\nTimeoutStopSec=3\\n' >/etc/systemd/system/ringway.service.d/stop.conf
         systemctl daemon-reload",
    )
    .await;
    let stop_during_call = async {
        host.wait_for("test -e /var/lib/ringway/began").await;
        stop(host).await;
    };
    let (result, ()) =
        tokio::join!(shell.run("touch /var/lib/ringway/began; sleep 6; echo done"), stop_during_call);
    assert_eq!(result, "done");
    host.run("rm -r /etc/systemd/system/ringway.service.d; systemctl daemon-reload; systemctl start ringway")
        .await;
    host.wait_for("ringway ready").await;
}

/// Stops both hosts in turn, so that the session's owner drains whichever host that is.
async fn state_survives_stop_and_start(first: &Host, second: &Host) {
    let session = Session::open(&first.url("/uvx")).await.unwrap();
    session.call(&first.url("/uvx"), 2, "write", json!({"n": 7})).await.unwrap();
    stop(first).await;
    // The server may have run at either host.
    let url = second.url("/uvx");
    if let Err(error) = session.call(&url, 3, "read", json!({})).await {
        assert_eq!(error.downcast_ref(), Some(&Refusal::Restarted), "{error:#}");
    }
    session.call(&url, 4, "write", json!({"n": 8})).await.unwrap();

    first.run("systemctl start ringway").await;
    first.wait_for("ringway ready").await;
    stop(second).await;
    let url = first.url("/uvx");
    session.wait_for_refusal(&url, "read", Refusal::Restarted).await;
    let notes = session.call(&url, 5, "read", json!({})).await.unwrap();
    assert_eq!(notes.parse::<serde_json::Value>().unwrap(), json!([7, 8]));
}

/// Upgrades a node of 0.8.0 that has the package's file, which names no edition, and follows the warning.
async fn upgrade_warns_about_earlier_defaults(host: &Host) {
    host.run(&format!(
        r#"rm -r /var/lib/ringway-state; {INSTALL_PACKAGE}
           install /opt/released/ringway-0.8.0 /usr/bin/ringway
           printf '[[route]]\npath = "/mcp"\ncommand = ["ringway", "mcp-demo"]\n' >>/etc/ringway/node.toml
           systemctl start ringway"#
    ))
    .await;
    host.wait_for("ringway ready").await;
    let pid_before = host.run(MAIN_PID).await;

    let warning = host.run(INSTALL_PACKAGE).await;
    for expected in ["earlier defaults", r#"home = "shared""#, "WARNING"] {
        assert!(warning.contains(expected), "{warning}");
    }
    assert_eq!(host.run(MAIN_PID).await, pid_before);

    host.run(r#"echo 'home = "shared"' >>/etc/ringway/node.toml"#).await;
    let advice = host.run("dpkg-reconfigure ringway 2>&1").await;
    assert!(advice.contains("systemctl restart ringway"), "{advice}");
    host.run("systemctl restart ringway").await;
    host.wait_for("ringway ready").await;
}

async fn stop(host: &Host) {
    host.run("systemctl stop ringway").await;
    let end = host.run("systemctl show -p Result -p ExecMainCode -p ExecMainStatus ringway").await;
    // Code 1 is an exit of the node's own accord, as opposed to a death by a signal.
    assert_eq!(end, "Result=success\nExecMainCode=1\nExecMainStatus=0");
}

/// A session with `shell.mjs`.
struct Shell {
    session: Session,
    url: String,
}

impl Shell {
    /// Opens a session whose server runs on `host`.
    async fn open(host: &Host, path: &str) -> Shell {
        let (url, name) = (host.url(path), host.run("uname -n").await);
        for _ in 0..10 {
            let shell = Shell { session: Session::open(&url).await.unwrap(), url: url.clone() };
            if shell.run("uname -n").await == name {
                return shell;
            }
        }
        panic!("no session of {path} stays on {name}");
    }

    async fn run(&self, command: &str) -> String {
        self.session.call(&self.url, 2, command, json!({})).await.unwrap()
    }

    /// Waits for the refusal that reports a new process, in which `command` must succeed.
    async fn wait_for_renewal(&self, command: &str) {
        let is_renewed = async || {
            let error = self.session.call(&self.url, 2, "true", json!({})).await.err();
            Ok(error.ok_or_else(|| anyhow::anyhow!("the former process still serves"))?.downcast().ok())
        };
        assert_eq!(wait_for("the server is renewed", TIMEOUT, is_renewed).await, Some(Refusal::Restarted));
        self.assert_succeeds(command).await;
    }

    async fn assert_succeeds(&self, command: &str) {
        let text = self.run(command).await;
        assert!(!text.starts_with("failed"), "{}: `{command}` {text}", self.url);
    }
}

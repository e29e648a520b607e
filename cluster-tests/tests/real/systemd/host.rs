//! Hosts that run systemd, on a network that only the test's thread can reach.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{places, prepared, wait_for};
use tokio::process::Command;

/// A generous timeout that only catches hangs.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `test` on a new thread with its own network namespace, where it has the address 10.0.0.3.
#[expect(unsafe_code, reason = "unshare(2) has no safe wrapper among the enabled features of nix")]
pub(crate) fn in_own_network<T: Send + 'static>(test: impl AsyncFnOnce() -> T + Send + 'static) -> T {
    let thread = std::thread::spawn(|| {
        // SAFETY: the call takes only a number, and affects only this thread.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "this test needs root");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            ip("link add lan up type bridge").await;
            ip("address add 10.0.0.3/24 dev lan").await;
            test().await
        })
    });
    thread.join().unwrap()
}

/// Returns the command's stdout, or an error with all its output.
pub(super) async fn output(command: &mut Command) -> anyhow::Result<String> {
    let output =
        tokio::time::timeout(TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await??;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(output.status.success(), "{:?}: {}\n{stdout}{stderr}", command.as_std(), output.status);
    Ok(stdout.trim().to_owned())
}

async fn ip(arguments: &str) {
    output(Command::new(prepared::program("ip").unwrap()).args(arguments.split(' '))).await.unwrap();
}

/// A booted host, which is destroyed on drop.
pub(super) struct Host {
    _boot: Process,
    init_pid: String,
    address: String,
    dir: PathBuf,
}

impl Host {
    /// Boots a host with the address 10.0.0.`number`, and mounts each directory at the path beside it.
    pub(super) async fn boot(number: u8, mounts: &[(&Path, &str)]) -> Host {
        let name = format!("host{number}");
        let dir = places::scratch(&name).unwrap();
        let mut command = Command::new(places::client_sources().join("systemd/boot"));
        command.arg(&dir).arg(&name);
        command.args(mounts.iter().map(|(source, target)| format!("{}:{target}", source.display())));
        let (_boot, line) =
            Process::spawn_parent(&name, command, &dir, Ready::Stdout("init "), TIMEOUT).await.unwrap();
        let host =
            Host { _boot, init_pid: line.replace("init ", ""), address: format!("10.0.0.{number}"), dir };

        ip(&format!("link add {name} up master lan type veth peer eth0 netns {}", host.init_pid)).await;
        host.run(&format!(
            "ip link set lo up; ip link set eth0 up; ip address add {}/24 dev eth0",
            host.address
        ))
        .await;
        host.wait_for("systemctl is-active multi-user.target").await;
        host
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("http://{}:8080{path}", self.address)
    }

    /// Runs a script as the host's root, and returns its stdout.
    pub(super) async fn run(&self, script: &str) -> String {
        self.try_run(script).await.unwrap()
    }

    /// Repeats a script until it succeeds.
    pub(super) async fn wait_for(&self, script: &str) {
        wait_for(script, TIMEOUT, async || self.try_run(script).await).await;
    }

    pub(super) fn node_log(&self) -> String {
        std::fs::read_to_string(self.dir.join("logs/ringway")).unwrap_or_default()
    }

    async fn try_run(&self, script: &str) -> anyhow::Result<String> {
        let mut command = Command::new("/usr/bin/nsenter");
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin");
        output(command.args(["--all", "--target", &self.init_pid, "sh", "-ec", script])).await
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the node at {}:\n{}", self.address, self.node_log());
        }
    }
}

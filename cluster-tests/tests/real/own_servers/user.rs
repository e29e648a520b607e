//! An unprivileged user with an installed `ringway`, in a home directory outside the checkout.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::binaries::{self, CommandOutput};
use cluster_tests::real::{Cluster, http, marked, process, system};
use serde_json::Value;
use tokio::process::Command;

pub(super) const DEADLINE: Duration = Duration::from_secs(300);
const NOBODY: u32 = 65534;

pub(super) struct User {
    pub(super) home: PathBuf,
    mark: String,
    /// `None` if the tests already run without privileges.
    id: Option<u32>,
}

impl User {
    pub(super) async fn new() -> User {
        let mark = marked::new("user");
        let home = Path::new("/tmp").join(format!("ringway-{mark}"));
        let user = User { home, mark, id: nix::unistd::geteuid().is_root().then_some(NOBODY) };
        for dir in ["", "tmp", "project"].map(|name| user.home.join(name)) {
            fs::create_dir(&dir).unwrap();
            chown(&dir, user.id, user.id).unwrap();
        }
        user.install(&binaries::ringway().await.unwrap(), "ringway").await;
        user.install(&binaries::fixture_mcp().await.unwrap(), "fixture-mcp").await;
        user
    }

    /// Copies in another process, since a program can't run while a forked test thread has it open for writing.
    pub(super) async fn install(&self, source: &Path, name: &str) {
        let status = Command::new("cp").arg("-RH").arg(source).arg(self.home.join(name)).status().await;
        assert!(status.unwrap().success());
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.home.join(name), text).unwrap();
    }

    /// Returns the flags with which this user reaches a node that runs as another.
    pub(super) async fn admin_flags(&self, cluster: &Cluster) -> String {
        let node = cluster.node("a");
        self.write("admin.token", &http::generated_token(&node.admin_url("")).await.unwrap());
        format!("--admin {} --token-file admin.token", node.admin)
    }

    /// Prepares `ringway` with the words of `line`.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(self.home.join("ringway"));
        command.args(line.split_whitespace()).current_dir(&self.home).env_clear().kill_on_drop(true);
        command
            .env("HOME", &self.home)
            .env("TMPDIR", self.home.join("tmp"))
            .env(marked::VARIABLE, &self.mark);
        command.env("PATH", format!("{}:/usr/bin:/bin", self.home.display()));
        command.envs(std::env::var_os(system::VARIABLE).map(|value| (system::VARIABLE, value)));
        if system::is_portable() {
            // That system has no sandbox, so a file with `auth` needs this setting.
            command.env("RINGWAY_SANDBOX", "false");
        }
        if let Some(id) = self.id {
            command.uid(id).gid(id);
        }
        command
    }

    /// Runs a command, and checks its exit code and that it has cleaned up.
    pub(super) async fn run(&self, line: &str, code: i32) -> CommandOutput {
        let mut command = self.command(line);
        process::die_with_parent(&mut command);
        let output = tokio::time::timeout(DEADLINE, command.output()).await.unwrap().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        println!("$ ringway {line}\n{stderr}{stdout:.3000}");
        self.assert_nothing_is_left();
        CommandOutput { code: output.status.code(), stdout, stderr }.assert_code(code)
    }

    pub(super) async fn json(&self, command: &str, flags: &str, code: i32) -> Value {
        serde_json::from_str(&self.run(&format!("{command} --json {flags}"), code).await.stdout).unwrap()
    }

    pub(super) fn assert_nothing_is_left(&self) {
        assert_eq!(fs::read_dir(self.home.join("tmp")).unwrap().count(), 0);
        assert!(!self.home.join(".local").exists(), "the default state_dir was used");
        let left = marked::all(&self.mark);
        // The portable system layer can't wait for guardian processes to exit.
        assert!(left.is_empty() || system::is_portable(), "{}", marked::table(&left));
    }
}

impl Drop for User {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.home);
    }
}

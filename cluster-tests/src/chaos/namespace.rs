//! Restarts this program in a Linux namespace of its own, if the machine allows that.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

/// Names the namespace in which the program was started, to distinguish it from the current one.
const CAME_FROM: &str = "RINGWAY_CHAOS_CAME_FROM";

/// As root, and as an unprivileged user if the kernel allows it.
const WAYS: [&[&str]; 2] = [&[], &["--user", "--map-root-user"]];

pub(super) const NETWORK: Namespace = Namespace {
    name: "net",
    flag: "--net",
    trial: "ip link add probe0 type bridge && ip link add probe1 type veth peer name probe2 && \
        nsenter --net=/proc/self/ns/net -- unshare --net true",
};

pub(super) const MOUNTS: Namespace = Namespace { name: "mnt", flag: "--mount", trial: "mount --version" };

pub(super) struct Namespace {
    /// In `/proc/self/ns`.
    name: &'static str,
    /// Of `unshare`.
    flag: &'static str,
    /// Tries the commands that are needed later.
    trial: &'static str,
}

impl Namespace {
    pub(super) fn is_entered(&self) -> bool {
        std::env::var_os(CAME_FROM).is_some_and(|from| self.current().is_some_and(|now| now != from))
    }

    /// The flags with which `unshare` can create the namespace, or why it can't.
    pub(super) fn way(&self) -> Result<&'static [&'static str], String> {
        let mut why = String::new();
        for way in WAYS {
            match Command::new("unshare").args(way).args([self.flag, "sh", "-c", self.trial]).output() {
                Ok(output) if output.status.success() => return Ok(way),
                Ok(output) => {
                    let said = String::from_utf8_lossy(&output.stderr);
                    why = said.lines().next().unwrap_or("unshare failed").trim().to_owned();
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    return Err("no `unshare` here".to_owned());
                }
                Err(error) => why = error.to_string(),
            }
        }
        Err(why)
    }

    /// Replaces this process by the same program with the same arguments in the new namespace. Returns only an
    /// error.
    pub(super) fn enter(&self, way: &[&str]) -> anyhow::Error {
        let program = std::env::current_exe().unwrap_or_else(|_| Path::new("/proc/self/exe").to_path_buf());
        let mut command = Command::new("unshare");
        command.args(way).args([self.flag, "--"]).arg(program).args(std::env::args_os().skip(1));
        // Everything is built, and a new network reaches no registry.
        command.env(CAME_FROM, self.current().unwrap_or_default()).env("CARGO_NET_OFFLINE", "true");
        anyhow::Error::new(command.exec()).context("starting unshare")
    }

    fn current(&self) -> Option<OsString> {
        Some(std::fs::read_link(Path::new("/proc/self/ns").join(self.name)).ok()?.into_os_string())
    }
}

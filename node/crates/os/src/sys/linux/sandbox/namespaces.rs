//! Gives a server terminals and System V objects of its own, which Landlock can't tell from those of others.
//!
//! The warden enters the namespaces itself, so that its rules and its broker see what the server sees. The process ids and
//! the network stay the host's, and no path gets another meaning except `/dev/pts`.

use super::capabilities;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_dumpable;
use nix::sys::stat::Mode;
use nix::unistd::{getegid, geteuid, write};
use std::collections::BTreeSet;
use std::ffi::CStr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};
use wildmatch::WildMatch;

pub(super) const TERMINALS: &str = "/dev/pts";
const SSH_DIR: &str = "/etc/ssh";
const NONE: Option<&str> = None;

/// Tries the namespaces in a child process. Ubuntu grants a user namespace, and refuses only its use.
#[expect(unsafe_code, reason = "the compiler can't check code that runs between fork and exec")]
pub(super) fn are_available() -> bool {
    /// Ends the trial before its exec. No step fails with this error.
    const SUCCESS: Errno = Errno::ECANCELED;

    let ids = IdMaps::of_unprivileged_user();
    let trial = move || {
        separate(ids.as_ref())?;
        mount_terminals()?;
        Err(SUCCESS.into())
    };
    let mut command = Command::new("/");
    // SAFETY: the closure only makes system calls and does not allocate.
    let spawned = unsafe { command.pre_exec(trial) }.spawn();
    // A filter may kill the child instead of refusing a call.
    spawned
        .and_then(|mut child| child.wait())
        .is_err_and(|error| error.raw_os_error() == Some(SUCCESS as i32))
}

/// Moves this process, which must have one thread, into new namespaces.
pub(super) fn enter() -> io::Result<()> {
    let ids = IdMaps::of_unprivileged_user();
    separate(ids.as_ref())?;
    if ids.is_none() {
        return Ok(mount_terminals()?);
    }

    adopt_ssh_settings()?;
    mount_terminals()?;
    // The broker would otherwise ignore the modes of the user's files.
    capabilities::retain(0)
}

/// Keeps the user's ids in a user namespace. They are prepared in advance, since a forked child must not allocate.
struct IdMaps {
    user: String,
    group: String,
}

impl IdMaps {
    /// Root needs no user namespace, and would lose its rights to other users' files in one.
    fn of_unprivileged_user() -> Option<Self> {
        let (user, group) = (geteuid(), getegid());
        (!user.is_root())
            .then(|| Self { user: format!("{user} {user} 1"), group: format!("{group} {group} 1") })
    }

    fn enter_namespace(&self) -> nix::Result<()> {
        let set = |file: &CStr, text: &str| {
            write(open(file, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?, text.as_bytes())
        };
        unshare(CloneFlags::CLONE_NEWUSER)?;

        // The files of a process that forbids inspection belong to root.
        set_dumpable(true)?;
        set(c"/proc/self/setgroups", "deny")?;
        set(c"/proc/self/gid_map", &self.group)?;
        set(c"/proc/self/uid_map", &self.user)?;
        set_dumpable(false)
    }
}

fn separate(ids: Option<&IdMaps>) -> nix::Result<()> {
    ids.map_or(Ok(()), IdMaps::enter_namespace)?;
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC)?;
    // The host's later mounts still appear here, but none of ours appears there.
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)
}

fn mount_terminals() -> nix::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    mount(Some("devpts"), TERMINALS, Some("devpts"), flags, Some("ptmxmode=0666"))?;
    mount(Some("/dev/pts/ptmx"), "/dev/ptmx", NONE, MsFlags::MS_BIND, NONE)
}

/// OpenSSH refuses an included file unless root or the user owns it, and a user namespace shows root's files as nobody's.
/// So the user's copies cover those files. They lie in a file system that the terminals cover next.
fn adopt_ssh_settings() -> io::Result<()> {
    let files = included_ssh_settings(SSH_DIR.as_ref());
    if !files.is_empty() {
        mount(Some("tmpfs"), TERMINALS, Some("tmpfs"), MsFlags::empty(), NONE)?;
    }
    for (number, file) in files.iter().enumerate() {
        let copy = Path::new(TERMINALS).join(number.to_string());
        fs::copy(file, &copy)?;
        mount(Some(&copy), file, NONE, MsFlags::MS_BIND, NONE)?;
    }
    Ok(())
}

/// Returns the readable files that `ssh_config` includes, also indirectly.
fn included_ssh_settings(dir: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    let mut unread = Vec::from_iter(fs::read_to_string(dir.join("ssh_config")));
    while let Some(text) = unread.pop() {
        for line in text.lines() {
            let mut words = line.split_whitespace();
            if !words.next().is_some_and(|keyword| keyword.eq_ignore_ascii_case("Include")) {
                continue;
            }
            for file in words.flat_map(|pattern| matching_files(&dir.join(pattern))) {
                if let Ok(text) = fs::read_to_string(&file)
                    && found.insert(file)
                {
                    unread.push(text);
                }
            }
        }
    }
    found
}

/// Expands the wildcards in a path's last name.
fn matching_files(pattern: &Path) -> Vec<PathBuf> {
    let names = WildMatch::new(&pattern.file_name().unwrap_or_default().to_string_lossy());
    let entries = fs::read_dir(pattern.with_file_name("")).into_iter().flatten().flatten();
    entries
        .filter(|entry| names.matches(&entry.file_name().to_string_lossy()))
        .map(|entry| entry.path())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_includes_of_ssh() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let dir = dir.path();
        fs::create_dir(dir.join("d"))?;
        for (file, text) in [
            ("ssh_config", "# Include d/off\n  include d/*.conf missing"),
            ("d/a.conf", "Include policy d/a.conf"),
            ("d/off", ""),
            ("policy", ""),
        ] {
            fs::write(dir.join(file), text)?;
        }
        assert_eq!(included_ssh_settings(dir), ["d/a.conf", "policy"].map(|file| dir.join(file)).into());
        Ok(())
    }
}

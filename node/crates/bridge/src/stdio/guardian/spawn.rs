//! Starts the child of a [`SpawnRequest`].

use super::directories::{self, ChildDirectories};
use super::wire::SpawnRequest;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::SigSet;
use nix::unistd::Pid;
use ringway_os::sys::{self, FileBroker, Sandbox};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

/// Starts the child in its own process group, with an empty signal mask.
#[expect(unsafe_code, reason = "what a child does between fork and exec can't be checked by the compiler")]
pub(super) fn spawn(
    request: &SpawnRequest,
    [stdin, stdout, stderr]: [OwnedFd; 3],
    dirs: &mut ChildDirectories,
) -> io::Result<Pid> {
    let SpawnRequest { launch, folder, open_files } = request;
    if let Some(open_files) = *open_files {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, open_files.min(hard), hard)?;
    }

    if let Some(folder) = folder {
        dirs.lock_shared(folder)?;
    }

    let mut command = Command::new(&launch.program);
    for name in launch.withheld.iter().map(String::as_str).chain([sys::SYSTEM_ENV_VAR]) {
        command.env_remove(name);
    }

    if let Some(cwd) = &launch.cwd {
        if folder.as_ref().is_some_and(|folder| cwd.starts_with(folder)) {
            directories::create(cwd)?;
        }
        command.current_dir(cwd).env("PWD", std::path::absolute(cwd)?);
    }

    let mut broker = None;
    if let Some(sandbox) = &launch.sandbox {
        broker = confine(&mut command, request, sandbox, dirs)
            .inspect_err(|error| eprintln!("can't set up a child's sandbox: {error}"))?;
    }

    command.args(&launch.arguments).envs(&launch.env).process_group(0);
    command.stdin(stdin).stdout(stdout).stderr(stderr);
    sys::current().kill_with_parent(&mut command);

    // SAFETY: the closure makes one system call and does not allocate.
    unsafe { command.pre_exec(|| Ok(SigSet::empty().thread_set_mask()?)) };
    let child = Pid::from_raw(command.spawn()?.id().cast_signed());
    if let Some(broker) = broker {
        start_broker(broker, child)?; // after an error, the child dies with this process
    }
    Ok(child)
}

/// Runs the broker on its own thread, so that a hung file system can't keep the warden from ending the child.
fn start_broker(broker: FileBroker, child: Pid) -> io::Result<()> {
    let log = move |problem: &str| {
        // A single write, because all wardens share this pipe to the node's log.
        let _ =
            io::stderr().write_all(format!("the sandboxed server with pid {child} {problem}\n").as_bytes());
    };
    std::thread::Builder::new().spawn(move || broker(&log)).map(drop)
}

fn confine(
    command: &mut Command,
    request: &SpawnRequest,
    sandbox: &Sandbox,
    dirs: &mut ChildDirectories,
) -> io::Result<Option<FileBroker>> {
    let temporary = dirs.create_temporary(&sandbox.state_dir)?;
    command.env("TMPDIR", &temporary);
    let mut writable_dirs: Vec<_> = request.folder.iter().cloned().chain([temporary]).collect();
    let home = request.launch.env.get("HOME").map(PathBuf::from).or_else(std::env::home_dir);
    if let Some(home) =
        home.filter(|home| home.is_absolute() && !writable_dirs.iter().any(|dir| home.starts_with(dir)))
    {
        let caches: Vec<_> = directories::create_caches(&home).collect();
        // A service's home may be inside the hidden `state_dir`, so allow the caches explicitly. Elsewhere they are
        // already allowed.
        if home.starts_with(&sandbox.state_dir) {
            writable_dirs.extend(caches);
        }
    }
    sys::current().confine(command, sandbox, &writable_dirs)
}

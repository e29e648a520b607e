//! Starts the child of a [`SpawnRequest`].

use super::directories::{self, ChildDirectories};
use super::short_paths::ShortPaths;
use super::wire::{SpawnRequest, send_denial};
use super::{downloads, home, home_copies, private_places, server_code};
use crate::stdio::cpu_share::STEPS_AT_START;
use crate::stdio::guarded::SESSION_ENV_VAR;
use crate::stdio::limits::data_limit;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::SigSet;
use nix::unistd::Pid;
use ringway_config::{HOME_VARIABLES, HomePlan, Launch, WorkingDir, with_home};
use ringway_os::sys::{self, BrokerEvent, FileBroker, Sandbox};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Starts the child in its own process group, with an empty signal mask and a lower priority.
#[expect(unsafe_code, reason = "what a child does between fork and exec can't be checked by the compiler")]
pub(super) fn spawn(
    request: &SpawnRequest,
    [stdin, stdout, stderr]: [OwnedFd; 3],
    dirs: &mut ChildDirectories,
    control: &UnixStream,
) -> io::Result<Pid> {
    let SpawnRequest { launch, installed, folder, open_files, .. } = request;
    if let Some(open_files) = *open_files {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, open_files.min(hard), hard)?;
    }

    if let Some(memory_max) = launch.memory_max {
        limit_data(memory_max)
            .unwrap_or_else(|error| log(&format!("can't set a child's RLIMIT_DATA: {error}")));
    }

    if let Some(folder) = folder {
        dirs.lock_shared(folder)?;
    }

    let mut command = Command::new(installed.as_ref().map_or(&launch.program, |installed| &installed.name));
    for name in launch.withheld.iter().map(String::as_str).chain([sys::SYSTEM_ENV_VAR]) {
        command.env_remove(name);
    }

    for folder in &launch.private_folders {
        let path = folder.path.display();
        folder
            .create()
            .inspect_err(|error| log(&format!("can't create the private folder {path}: {error}")))?;
    }
    if let WorkingDir::Path(cwd) = &launch.cwd {
        if folder.as_ref().is_some_and(|folder| cwd.starts_with(folder)) {
            directories::create(cwd)?;
        }
        set_working_dir(&mut command, cwd)?;
    }

    let broker = separate(&mut command, request, dirs)
        .inspect_err(|error| log(&format!("can't set up a child's directories or sandbox: {error}")))?;

    command.process_group(0);
    if let Some(installed) = installed {
        let chosen = command.get_envs().find_map(|(name, value)| value.filter(|_| name == "PATH"));
        let path = chosen.map(Into::into).or_else(|| std::env::var_os("PATH"));
        let rest = std::env::split_paths(path.as_deref().unwrap_or("/bin:/usr/bin".as_ref()));
        let dirs = [installed.bin.clone()].into_iter().chain(rest);
        command.env("PATH", std::env::join_paths(dirs).map_err(io::Error::other)?);
    }
    command.stdin(stdin).stdout(stdout).stderr(stderr);
    sys::current().kill_with_parent(&mut command);

    let prepare = || {
        sys::lower_priority(Pid::this(), STEPS_AT_START);
        Ok(SigSet::empty().thread_set_mask()?)
    };
    // SAFETY: the closure only makes system calls, and does not allocate.
    unsafe { command.pre_exec(prepare) };
    if let Some(broker) = broker {
        start_broker(broker, launch, control.try_clone()?)?;
    }
    Ok(Pid::from_raw(command.spawn()?.id().cast_signed()))
}

fn set_working_dir(command: &mut Command, dir: &Path) -> io::Result<()> {
    command.current_dir(dir).env("PWD", std::path::absolute(dir)?);
    Ok(())
}

fn limit_data(memory_max: u64) -> nix::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_DATA)?;
    setrlimit(Resource::RLIMIT_DATA, data_limit(Some(memory_max)), hard)
}

/// Runs the broker on its own thread, so that a hung file system can't keep the warden from ending the child.
fn start_broker(broker: FileBroker, launch: &Launch, control: UnixStream) -> io::Result<()> {
    let name = launch.env.get(SESSION_ENV_VAR).cloned().unwrap_or_default();
    let report = move |event| match event {
        BrokerEvent::Denied(denial) => send_denial(&control, &denial),
        BrokerEvent::Problem(problem) => log(&format!("the sandboxed server {name} {problem}")),
    };
    std::thread::Builder::new().spawn(move || broker(&report)).map(drop)
}

/// Makes a single write, because all wardens share this pipe to the node's log.
fn log(line: &str) {
    let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Gives the child its own temporary directory, home and sandbox, as far as the request asks for them. Adds the
/// route's settings, whose variables override those of the directories.
fn separate(
    command: &mut Command,
    request: &SpawnRequest,
    dirs: &mut ChildDirectories,
) -> io::Result<Option<FileBroker>> {
    let SpawnRequest { launch, folder, home, run_name, .. } = request;
    let Some(state_dir) = &launch.state_dir else {
        add_settings(command, request, given_home(launch).as_deref());
        return Ok(None);
    };

    let run_dir = dirs.claim(state_dir, run_name.as_ref())?;
    let short_paths = ShortPaths::new(run_dir, request);
    let temporary = run_dir.subdirectory("tmp")?;
    let short_path = short_paths.temporary(&temporary).unwrap_or_else(|| {
        log("a child's TMPDIR may be too long for sockets: make /tmp writable, or shorten state_dir");
        temporary.clone()
    });
    command.env("TMPDIR", &short_path);
    let mut own_dirs: Vec<_> = folder.iter().cloned().chain([temporary]).collect();

    let mut sandbox = launch.sandbox.clone();
    if let Some(sandbox) = &mut sandbox {
        launch.allow_private_folders(sandbox);
        for path in create_shared_paths(request, sandbox, state_dir, &own_dirs) {
            if sandbox.is_read_only(&path) { sandbox.readable.push(path) } else { own_dirs.push(path) }
        }
    }
    let mut home_dir = given_home(launch);
    if let Some(plan) = home {
        let path = plan.path.clone().map_or_else(|| run_dir.subdirectory("home"), Ok)?;
        prepare_home(plan, &path)?;
        let short_home = short_paths.home(&path);
        set_home(command, launch, &short_home);
        if let WorkingDir::Path(cwd) = &launch.cwd
            && let Ok(below) = cwd.strip_prefix(&path)
        {
            set_working_dir(command, short_home.join(below).components().as_path())?;
        }
        own_dirs.push(path);
        home_dir = Some(short_home);
    }
    if launch.cwd == WorkingDir::Home {
        // A caller may have chosen the `HOME` in `env`, so only the confined server may create that directory.
        set_working_dir(command, home_dir.as_ref().filter(|dir| dir.is_dir()).unwrap_or(&short_path))?;
    }

    add_settings(command, request, home_dir.as_deref());
    let Some(mut sandbox) = sandbox else { return Ok(None) };
    let modules = request.allow_code(&mut sandbox);
    if let Some(list) = &mut sandbox.allowed {
        private_places::set_variables(command, launch, &short_path, home_dir.as_deref());
        let scratch_dir = run_dir.subdirectory("scratch")?.canonicalize()?;
        own_dirs.push(scratch_dir.clone());
        list.scratch_dir = Some(scratch_dir);
    }
    if !modules.is_empty() {
        server_code::link_python_modules(command, &mut sandbox, &modules, run_dir.subdirectory("modules")?)?;
    }
    sys::current().confine(command, &sandbox, &own_dirs)
}

/// Adds the route's arguments and variables.
fn add_settings(
    command: &mut Command,
    SpawnRequest { launch, installed, .. }: &SpawnRequest,
    home: Option<&Path>,
) {
    let expand = |text: &String| {
        home.and_then(Path::to_str).map_or_else(|| text.clone(), |home| with_home(text, home))
    };
    let own_start = installed.as_ref().map_or(0, |installed| installed.arguments_start);
    command.args(launch.arguments.iter().skip(own_start).map(expand));
    command.envs(launch.env.iter().map(|(name, value)| (name, expand(value))));
}

/// Returns the home that the route or the node provides.
fn given_home(launch: &Launch) -> Option<PathBuf> {
    launch.env.get("HOME").map(PathBuf::from).or_else(std::env::home_dir)
}

/// Creates the caches of the shared home. Returns the shared paths that a sandbox must allow explicitly, because a
/// service's home may be inside the hidden `state_dir`.
fn create_shared_paths(
    request: &SpawnRequest,
    sandbox: &Sandbox,
    state_dir: &Path,
    own_dirs: &[PathBuf],
) -> Vec<PathBuf> {
    let home = given_home(&request.launch);
    let is_shared = |home: &PathBuf| home.is_absolute() && !own_dirs.iter().any(|dir| home.starts_with(dir));
    let Some(home) = home.filter(is_shared) else { return Vec::new() };
    let files = request.home.iter().flat_map(|plan| &plan.files).map(|file| home.join(file));
    let caches = directories::create_caches(&home, sandbox);
    caches.into_iter().chain(files).filter(|path| path.starts_with(state_dir)).collect()
}

fn prepare_home(plan: &HomePlan, path: &Path) -> io::Result<()> {
    directories::create(path.parent().unwrap_or(path))?;
    home_copies::provide(path, plan)?;
    // The server still starts, since a caller that has damaged its saved home could not reach its state otherwise.
    if let Err(error) = home::populate(path, &home::planned_links(plan)) {
        log(&format!("can't prepare the home directory {}: {error}", path.display()));
    }
    Ok(())
}

fn set_home(command: &mut Command, launch: &Launch, path: &Path) {
    for (name, dir) in HOME_VARIABLES {
        command.env(name, path.join(dir).components().as_path());
    }
    command.envs(downloads::variables(launch, path));
}

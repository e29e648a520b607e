//! Checks that this system's sandbox gives the protection that a configuration relies on.

use super::raw::{ConfigErrors, Location};
use super::{Auth, Config, Route, WorkingDir, in_node_home};
use ringway_os::sys::{self, Sandbox, SandboxSupport, SandboxUnavailable, real_path};
use ringway_text::{escape_unprintable, join_list};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

/// Reports at most one error for all routes, or returns a warning. `required_at` is the first `sandbox = true`.
/// `token_needs_restart` means that the configuration has an admin token, but the running node was started without one.
pub(super) fn check_system(
    routes: &[Route],
    required_at: Option<Location>,
    token_needs_restart: bool,
    support: impl FnOnce() -> Result<SandboxSupport, SandboxUnavailable>,
    errors: &mut ConfigErrors,
) -> Option<String> {
    let paths = join_list(routes.iter().filter(|route| route.is_sandboxed()).map(|route| &route.path));
    if paths.is_empty() {
        return None;
    }

    let support = support().map_err(|cause| {
        let place = if required_at.is_some() { "in place of sandbox = true" } else { "at the top of the file" };
        let message = format!(
            "this system can't provide a sandbox for {paths}: {cause}. Without a sandbox, one user's server can read \
             other users' data and the node's secrets; to accept that risk, write sandbox = false {place}"
        );
        errors.add(required_at, message);
    });
    let SandboxSupport { denies_ports, allows_moves, .. } = support.ok()?;

    if token_needs_restart && !denies_ports {
        let message = format!(
            "before Linux 6.7, the sandbox of {paths} can't block the admin port, which exports every user's \
             state: restart this node, so that its admin token applies"
        );
        errors.add(None, message);
    }
    (!allows_moves).then(|| {
        format!(
            "before Linux 5.19, the sandboxed servers of {paths} can't move or link a file into another directory, \
             as installers do; install such a server in advance, or upgrade the kernel"
        )
    })
}

/// Says what the sandboxed servers of different users still share on this kernel.
pub fn describe_sandbox(config: &Config) -> Option<String> {
    if !config.routes.iter().any(|route| route.is_sandboxed()) {
        return None;
    }
    sys::current().check_sandbox().ok().map(describe_support)
}

/// Lists the existing paths that all users' servers of a route may change. A missing one may be a secret
/// that only looks like a path.
pub fn describe_shared_paths(route: &Route) -> Option<String> {
    let list = route.command().filter(|command| command.is_sandboxed)?.server_sandbox().allowed?;
    let paths = join_list(list.writable.iter().filter(|path| path.exists()).map(|path| path.display()));
    (!paths.is_empty())
        .then(|| format!("all users of {} can change {}", route.path, escape_unprintable(&paths)))
}

/// Names a file for which a route's writes are intercepted. A missing one may be a secret that only looks like a path.
pub fn describe_interception(route: &Route) -> Option<String> {
    let list = route.command().filter(|command| command.is_sandboxed)?.server_sandbox().allowed?;
    let file = list.by_name.iter().find(|file| file.exists())?.display().to_string();
    Some(format!(
        "the node intercepts the file operations of {}, so that its servers can replace {} or keep a journal beside \
         it; that is slower, and a signal can interrupt such a call; to avoid both, keep the file in a directory of its \
         own, and add that to `writable`",
        route.path,
        escape_unprintable(&file)
    ))
}

fn describe_support(support: SandboxSupport) -> String {
    let mut separated = vec!["homes and states", "temporary files"];
    let mut shared = vec![
        "loopback ports, command lines, file modes, names in /dev/shm, System V memory, terminals".to_owned(),
    ];
    for (subject, is_supported, kernel) in [
        ("truncation of files", support.denies_truncation, "Linux 6.2"),
        ("signals", support.has_scopes, "Linux 6.12"),
        ("abstract sockets", support.has_scopes, "Linux 6.12"),
        ("named sockets", support.denies_named_sockets, "Linux 7.1"),
    ] {
        if is_supported {
            separated.push(subject);
        } else {
            shared.push(format!("{subject} (before {kernel})"));
        }
    }
    format!(
        "on this kernel, the sandbox separates {}; it does not separate {}",
        join_list(separated),
        join_list(shared)
    )
}

/// Returns warnings about what the sandbox allows or denies unexpectedly. The hidden files must have been registered.
pub(super) fn warnings(config: &Config) -> impl Iterator<Item = String> {
    let sandboxed = config.routes.iter().filter(|route| route.is_sandboxed());
    let of_routes = sandboxed.flat_map(|route| [restricted_directory(route), unprotected_path(route)]);
    of_routes.flatten().chain(servers_are_trusted_proxies(config))
}

fn unprotected_path(route: &Route) -> Option<String> {
    let command = route.command().filter(|command| command.has_read_only_home)?;
    let (path, dir) = command.unprotected_path(&command.server_sandbox().allowed?)?;
    Some(format!(
        "command of {}: every user's server can change {}, because the route names {}; unless the server must write \
         there, put that directory in `readable`",
        route.path,
        path.display(),
        dir.display()
    ))
}

/// Warns if the command names a directory above a hidden path, in which the sandbox allows only existing entries.
fn restricted_directory(route: &Route) -> Option<String> {
    let launch = route.command()?.launch(None, &Default::default()).ok()?;
    let sandbox = launch.sandbox?;
    let cwd = match launch.cwd {
        WorkingDir::Path(path) => Some(path),
        WorkingDir::Inherited => Some(PathBuf::new()),
        WorkingDir::Home => None,
    };
    let resolve = |argument: &String| {
        let path = Path::new(argument.split_once('=').map_or(argument.as_str(), |(_, value)| value));
        match path.strip_prefix("~") {
            Ok(below) => in_node_home(below).filter(|_| below.file_name().is_some()),
            Err(_) if path.is_absolute() => Some(path.to_owned()),
            Err(_) => Some(cwd.as_ref()?.join(path)),
        }
    };

    launch.arguments.iter().filter_map(resolve).flat_map(|path| path.canonicalize()).find_map(|dir| {
        let path = hidden_path_below(&sandbox, &dir)?;
        Some(format!(
            "command of {}: the server can't add or remove entries directly in {}, because the sandbox hides {}; \
             keep the node's files and state_dir outside that directory",
            route.path,
            dir.display(),
            path.display()
        ))
    })
}

/// Returns a hidden path below the real directory `dir`. A server can't add or remove entries directly in such a directory.
pub(super) fn hidden_path_below(sandbox: &Sandbox, dir: &Path) -> Option<PathBuf> {
    let hidden = sandbox.files.iter().chain([&sandbox.state_dir]);
    hidden.filter_map(|path| real_path(path)).find(|path| path != dir && path.starts_with(dir))
}

fn servers_are_trusted_proxies(config: &Config) -> Option<String> {
    let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let is_exposed = config.routes.iter().any(|route| route.is_sandboxed())
        && config.routes.iter().any(|route| matches!(route.auth.as_deref(), Some(Auth::Header(_))))
        && config.trusted_proxies.iter().any(|proxies| loopback.iter().any(|ip| proxies.contains(ip)));
    is_exposed.then(|| {
        "auth trusts a header from this machine, so a server that sends requests for its user, such as a browser, can \
         pose as another user; use tokens or API keys, or name only other machines in trusted_proxies"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Flags, Upstream, load};
    use std::sync::Arc;

    /// Loads two routes with the same command, and sandboxes them on any system.
    fn sandboxed(top: &str, command: &str) -> Config {
        let routes = ["/a", "/b"].map(|path| format!("[[route]]\npath = '{path}'\n{command}\n"));
        let text = format!("sandbox = false\n{top}\n{}", routes.concat());
        let mut config = load(Some((Path::new("/usr/node.toml"), &text)), Flags::default()).expect("valid");
        for route in &mut config.routes {
            let upstreams = &mut Arc::get_mut(route).expect("one owner").upstreams;
            for command in upstreams.iter_mut().filter_map(Upstream::program_mut) {
                Arc::make_mut(command).is_sandboxed = true;
            }
        }
        config
    }

    #[test]
    fn weaker_system_gets_one_message_with_its_remedy() {
        let routes: Vec<_> =
            sandboxed("", "command = 'sh'").routes.into_iter().filter_map(Arc::into_inner).collect();
        let support = |denies_ports, allows_moves| {
            Ok(SandboxSupport { denies_ports, allows_moves, ..Default::default() })
        };
        for (support, needs_restart, error, has_warning) in [
            (support(true, true), true, None, false),
            (support(false, true), true, Some("restart"), false),
            (support(false, true), false, None, false),
            (support(false, false), false, None, true),
            (Err(SandboxUnavailable::NoLandlock), false, Some("sandbox = false at the top"), false),
        ] {
            let mut errors = ConfigErrors::default();
            assert_eq!(
                check_system(&routes, None, needs_restart, || support, &mut errors).is_some(),
                has_warning
            );
            assert_eq!(errors.0.len(), usize::from(error.is_some()), "{errors}");
            assert!(errors.to_string().contains(error.unwrap_or_default()), "{errors}");
        }
    }

    #[test]
    fn description_promises_only_what_applies() {
        let support = SandboxSupport { has_scopes: true, denies_truncation: true, ..Default::default() };
        assert!(describe_support(support).ends_with("terminals, named sockets (before Linux 7.1)"));
        assert!(describe_support(SandboxSupport::default()).contains("signals (before Linux 6.12)"));
    }

    #[test]
    fn warns_of_read_only_paths_in_a_writable_directory() {
        for (command, readable, is_unprotected) in [
            ("command = ['sh', '/d']", "/d/docs", true),
            ("command = ['sh', '/d', '/d/server.py']", "/other", true),
            ("command = ['sh', '--directory', '/usr/bin', 'env']", "/other", true),
            ("command = ['sh', '/d/a', '/d/a/server.py']", "/d", false),
        ] {
            let mut route = Arc::unwrap_or_clone(sandboxed("", command).routes.remove(0));
            let program = Arc::make_mut(route.upstreams[0].program_mut().expect("a command"));
            program.has_read_only_home = true;
            program.allowed_paths.readable.push(readable.to_owned());
            assert_eq!(unprotected_path(&route).is_some(), is_unprotected, "{command}");
        }
    }

    #[test]
    fn names_the_file_for_which_writes_are_intercepted() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        for (name, is_named) in [("a.db", true), ("a.csv", false)] {
            let file = dir.path().join(name);
            std::fs::write(&file, "")?;
            let route = sandboxed("", &format!("command = ['sh', {file:?}]")).routes.remove(0);
            assert_eq!(
                describe_interception(&route).is_some_and(|text| text.contains(name)),
                is_named,
                "{name}"
            );
        }
        Ok(())
    }

    #[test]
    fn warns_of_restricted_directories_and_trusted_servers() {
        for (top, command, expected) in [
            ("", "command = ['sh', '/usr']", Some("directly in /usr")),
            ("", "command = ['sh', '--root=.']\ncwd = '/usr'", Some("directly in /usr")),
            ("", "command = ['sh', '/usr/bin']", None),
            ("auth.header = 'U'", "command = 'sh'", Some("pose as another user")),
            ("auth.header = 'U'\ntrusted_proxies = ['10.0.0.1']", "command = 'sh'", None),
        ] {
            let found: String = warnings(&sandboxed(top, command)).collect();
            assert!(expected.map_or(found.is_empty(), |part| found.contains(part)), "{command}: {found}");
        }
    }
}

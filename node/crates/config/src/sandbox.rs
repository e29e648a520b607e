//! Checks that this system's sandbox gives the protection that a configuration relies on.

use super::raw::{ConfigErrors, Location};
use super::{Config, Route, is_setting};
use ringway_os::sys::{self, Sandbox, SandboxSupport, SandboxUnavailable, real_path};
use ringway_text::{escape_unprintable, join_list};
use std::path::{Path, PathBuf};

/// What a shell sets by itself.
const SHELL_VARIABLES: [&str; 3] = ["OLDPWD", "SHLVL", "_"];

/// Reports at most one error for all routes, or returns a warning. `required_at` is the first `sandbox = true`.
pub(super) fn check_system(
    routes: &[Route],
    required_at: Option<Location>,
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
    let SandboxSupport { allows_moves, .. } = support.ok()?;
    (!allows_moves).then(|| {
        format!(
            "before Linux 5.19, the sandboxed servers of {paths} can't move or link a file into another directory, \
             as installers do; install such a server in advance, or upgrade the kernel"
        )
    })
}

/// Says what the sandboxed servers of different users still share on this host.
pub fn describe_sandbox(config: &Config) -> Option<String> {
    if !config.routes.iter().any(|route| route.is_sandboxed()) {
        return None;
    }
    Some(match sandbox_gaps() {
        Some(gaps) => format!("on this host, the sandbox does not separate users' {gaps}"),
        None => "on this host, the sandbox is complete".to_owned(),
    })
}

/// Lists what this host's sandbox can't separate although that of other hosts can, each with its cause.
pub fn sandbox_gaps() -> Option<String> {
    list_gaps(sys::current().check_sandbox().ok()?)
}

/// Names the node's variables that no server gets.
pub fn describe_variables(config: &Config) -> Option<String> {
    let unlisted = config.routes.iter().filter_map(|route| Some(route.command()?.unlisted_variables()));
    let mut names = unlisted.reduce(|of_all, of_next| &of_all & &of_next)?;
    let used = config.private.snapshot().variables;
    names.retain(|name| {
        !used.contains(name) && !is_setting(name.as_ref()) && !SHELL_VARIABLES.contains(&name.as_str())
    });
    (!names.is_empty())
        .then(|| format!("servers get these variables only with `pass_env`: {}", join_list(names)))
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

fn list_gaps(support: SandboxSupport) -> Option<String> {
    let intercepts = "the node may not intercept system calls";
    let ports_cause = if !support.has_broker {
        intercepts
    } else if support.denies_ports {
        "pidfd_getfd is denied"
    } else {
        "before Linux 6.7"
    };
    let subjects = [
        ("terminals and System V memory", support.has_namespaces, "namespaces are denied"),
        ("TCP ports", support.brokers_connections && support.denies_ports, ports_cause),
        ("file modes", support.has_broker, intercepts),
        ("truncation of files", support.denies_truncation, "before Linux 6.2"),
        ("signals and abstract sockets", support.has_scopes, "before Linux 6.12"),
        ("named sockets", support.denies_named_sockets, "before Linux 7.1"),
    ];
    let gaps = subjects.iter().filter(|(_, is_separated, _)| !is_separated);
    Some(join_list(gaps.map(|(subject, _, cause)| format!("{subject} ({cause})"))))
        .filter(|gaps| !gaps.is_empty())
}

/// Returns warnings about what the sandbox allows or denies unexpectedly. The hidden files must have been registered.
pub(super) fn warnings(config: &Config) -> impl Iterator<Item = String> {
    let sandboxed = config.routes.iter().filter(|route| route.is_sandboxed());
    let of_routes = sandboxed
        .flat_map(|route| [unlisted_paths(route), restricted_directory(route), unprotected_path(route)]);
    of_routes.flatten()
}

fn unlisted_paths(route: &Route) -> Option<String> {
    Some(format!("command of {}: {}", route.path, route.command()?.path_advice()?))
}

fn unprotected_path(route: &Route) -> Option<String> {
    let command = route.command().filter(|command| command.has_read_only_home)?;
    let (path, dir) = command.unprotected_path(&command.server_sandbox().allowed?)?;
    Some(format!(
        "command of {}: every user's server can change {}, because {} is writable; unless the server must write there, \
         move that directory to `readable`",
        route.path,
        path.display(),
        dir.display()
    ))
}

/// Warns of a writable directory above a hidden path, in which the sandbox allows only existing entries.
fn restricted_directory(route: &Route) -> Option<String> {
    let command = route.command()?;
    let sandbox = command.server_sandbox();
    command.writable_paths().find_map(|dir| {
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
        let support = |allows_moves| Ok(SandboxSupport { allows_moves, ..Default::default() });
        for (support, error, has_warning) in [
            (support(true), None, false),
            (support(false), None, true),
            (Err(SandboxUnavailable::NoLandlock), Some("sandbox = false at the top"), false),
        ] {
            let mut errors = ConfigErrors::default();
            assert_eq!(check_system(&routes, None, || support, &mut errors).is_some(), has_warning);
            assert_eq!(errors.0.len(), usize::from(error.is_some()), "{errors}");
            assert!(errors.to_string().contains(error.unwrap_or_default()), "{errors}");
        }
    }

    #[test]
    fn gaps_are_exactly_what_the_host_lacks() {
        let whole = SandboxSupport {
            denies_ports: true,
            has_broker: true,
            brokers_connections: true,
            has_namespaces: true,
            allows_moves: true,
            denies_truncation: true,
            has_scopes: true,
            denies_named_sockets: true,
        };
        assert_eq!(list_gaps(whole), None);
        assert_eq!(
            list_gaps(SandboxSupport { has_namespaces: false, brokers_connections: false, ..whole })
                .as_deref(),
            Some("terminals and System V memory (namespaces are denied), TCP ports (pidfd_getfd is denied)")
        );
        assert_eq!(
            list_gaps(SandboxSupport { denies_ports: false, ..whole }).as_deref(),
            Some("TCP ports (before Linux 6.7)")
        );
    }

    /// Returns a sandboxed route with these lists.
    fn listing(command: &str, readable: &[&str], writable: &[&str]) -> Route {
        let mut route = Arc::unwrap_or_clone(sandboxed("", command).routes.remove(0));
        let program = Arc::make_mut(route.upstreams[0].program_mut().expect("a command"));
        program.has_read_only_home = true;
        program.allowed_paths.readable.extend(readable.iter().map(ToString::to_string));
        program.allowed_paths.writable.extend(writable.iter().map(ToString::to_string));
        route
    }

    #[test]
    fn warns_of_read_only_paths_in_a_writable_directory() {
        for (command, readable, writable, is_unprotected) in [
            ("command = 'sh'", "/d/docs", "/d", true),
            ("command = ['sh', '/d/server.py']", "/other", "/d", true),
            ("command = ['sh', '--directory', '/usr/bin', 'env']", "/other", "/usr/bin", true),
            ("command = ['sh', '/d/a/server.py']", "/d", "/other", false),
        ] {
            let route = listing(command, &[readable], &[writable]);
            assert_eq!(unprotected_path(&route).is_some(), is_unprotected, "{command}");
        }
    }

    #[test]
    fn names_the_file_for_which_writes_are_intercepted() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        for (name, is_named) in [("a.db", true), ("a.csv", false)] {
            let file = dir.path().join(name);
            std::fs::write(&file, "")?;
            let route = listing("command = 'sh'", &[], &[&file.to_string_lossy()]);
            assert_eq!(
                describe_interception(&route).is_some_and(|text| text.contains(name)),
                is_named,
                "{name}"
            );
        }
        Ok(())
    }

    #[test]
    fn warns_of_a_writable_directory_with_the_nodes_files() {
        let warning = |dir| restricted_directory(&listing("command = 'sh'", &[], &[dir]));
        assert!(warning("/usr").is_some_and(|warning| warning.contains("directly in /usr")));
        assert_eq!(warning("/usr/bin"), None);
    }

    #[test]
    fn trusted_header_needs_a_closed_port() {
        for (top, is_refused) in
            [("auth.header = 'U'", true), ("auth.header = 'U'\ntrusted_proxies = ['10.0.0.1']", false)]
        {
            assert_eq!(
                sandboxed(top, "command = 'sh'").check_trusted_servers().is_some(),
                is_refused,
                "{top}"
            );
        }
    }
}

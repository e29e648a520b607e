//! Refuses a configuration that opens a route or a tool without saying so.

use super::Route;
use super::addresses::Addresses;
use super::raw::{ConfigErrors, MOVE_ABOVE_ROUTES};
use super::rule_conflicts::find_conflicts;
use ringway_text::join_list;
use std::net::SocketAddr;

const PUBLIC: &str = "auth = \"none\"";

/// Who can reach a node, as far as its addresses tell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Reach {
    #[default]
    ThisMachine,
    /// Clients of other machines arrive only through other nodes.
    Peers,
    /// Other machines can call this address.
    Network(SocketAddr),
}

impl Reach {
    pub(super) fn of(Addresses { listen, for_peers, .. }: &Addresses) -> Self {
        if !listen.ip().to_canonical().is_loopback() {
            Self::Network(*listen)
        } else if for_peers.dialed().is_exposed() {
            Self::Peers
        } else {
            Self::ThisMachine
        }
    }
}

/// `has_empty_variable` means that `RINGWAY_AUTH` is set to nothing, as when Compose has expanded an unknown variable.
pub(super) fn check(routes: &[Route], reach: Reach, has_empty_variable: bool, errors: &mut ConfigErrors) {
    let problem = misplaced_auth(routes).or_else(|| open_members(routes)).or_else(|| {
        let Reach::Network(listen) = reach else { return None };
        open_to_network(routes, listen, has_empty_variable)
    });
    if let Some(problem) = problem {
        errors.add(None, problem);
    }

    for route in routes {
        let conflicts = find_conflicts(route.tools.as_deref().unwrap_or_default());
        for conflict in conflicts.iter().filter(|conflict| conflict.allows_more()) {
            errors.add(None, format!("tools of {}: {conflict}", route.path));
        }
    }
}

/// Refuses secrets in arguments, because every process of the machine can read a command line.
pub(super) fn check_arguments(routes: &[Route], errors: &mut ConfigErrors) {
    for route in routes {
        let command = route.command().filter(|command| !command.has_public_arguments);
        if let Some(reference) = command.and_then(|command| command.secret_in_arguments()) {
            let message = format!(
                "command of {}: `ps` would show {reference} to every user: pass it in env; if it is no secret, or all \
                 users may know it, add public_arguments = true to the route",
                route.path
            );
            errors.add(None, message);
        }
    }
}

/// Returns whether a route is open only because it has no setting.
fn lacks_auth(route: &Route) -> bool {
    route.auth.is_none() && !route.is_public
}

fn paths<'a>(routes: impl Iterator<Item = &'a Route>) -> Option<String> {
    Some(join_list(routes.map(|route| &route.path))).filter(|paths| !paths.is_empty())
}

/// Only the last route has `auth` if the line was appended to the file.
fn misplaced_auth(routes: &[Route]) -> Option<String> {
    let (last, others) = routes.split_last()?;
    if last.auth.is_none() || others.iter().any(|route| route.auth.is_some()) {
        return None;
    }
    let open = paths(others.iter().filter(|route| route.speaks_mcp() && lacks_auth(route)))?;
    Some(format!(
        "auth protects only the last route, {}; to protect all routes, {MOVE_ABOVE_ROUTES}; to leave {open} public, add \
         {PUBLIC} there",
        last.path
    ))
}

fn open_members(routes: &[Route]) -> Option<String> {
    routes.iter().filter(|merged| merged.auth.is_some()).find_map(|merged| {
        let is_member = |route: &Route| merged.members.iter().any(|member| member.route == route.path);
        let open = paths(routes.iter().filter(|route| lacks_auth(route) && is_member(route)))?;
        Some(format!(
            "{} has auth, but anyone could call {open} directly: to protect all routes, {MOVE_ABOVE_ROUTES}; to leave a \
             member public, add {PUBLIC} to its route",
            merged.path
        ))
    })
}

fn open_to_network(routes: &[Route], listen: SocketAddr, has_empty_variable: bool) -> Option<String> {
    let open = routes.iter().filter(|route| lacks_auth(route));
    if has_empty_variable {
        return Some(format!(
            "RINGWAY_AUTH is empty, so anyone who reaches {listen} could call {}: give it a value, which is \"none\" for \
             public routes",
            paths(open)?
        ));
    }
    Some(format!(
        "anyone who reaches {listen} could run the command of {}: add auth, such as auth = {{ api_keys = \"api-keys\" }}, \
         or state that the route is public with {PUBLIC}; without a file, set RINGWAY_AUTH to either value",
        paths(open.filter(|route| route.command().is_some()))?
    ))
}

#[cfg(test)]
mod tests {
    use crate::{Config, ConfigErrors, Flags, Variables, load};

    const COMMAND: &str = "[[route]]\npath = '/a'\ncommand = 'sh'\n";
    const SERVER: &str = "[[route]]\npath = '/b'\nupstream = 'http://server/mcp'\n";
    const MERGED: &str = "[[route]]\npath = '/all'\nmerge = [{ route = '/b' }]\n";
    const AUTH: &str = "auth.header = 'U'\n";
    const NONE: &str = "auth = 'none'\n";
    const NETWORK: &str = "listen = '0.0.0.0:80'\n";

    fn config(parts: &[&str], variable: Option<&str>) -> Result<Config, ConfigErrors> {
        let variables = Variables::read(variable.map(|value| ("RINGWAY_AUTH".into(), value.into())));
        let text = format!("sandbox = false\n{}", parts.concat());
        load(Some(("node.toml".as_ref(), &text)), Flags { variables, ..Flags::default() })
    }

    #[test]
    fn absent_setting_opens_no_command() {
        let in_arguments =
            "[[route]]\npath = '/a'\ncommand = ['sh', '${env:HOME}', '${env:CARGO_PKG_NAME}']\n";
        let defeated = "tools = [{ name = 'a', caller = 'ann' }, { name = '*' }]";
        for (parts, variable, error) in [
            (&[COMMAND][..], None, None),
            (&[NETWORK, SERVER], None, None),
            (&[NETWORK, COMMAND], None, Some("could run the command of /a")),
            (&[NETWORK, COMMAND], Some("none"), None),
            (&[NETWORK, COMMAND, NONE], None, None),
            (&[NETWORK, AUTH, COMMAND], Some(""), None),
            (&[NETWORK, SERVER], Some(" "), Some("RINGWAY_AUTH is empty")),
            (&[SERVER, COMMAND, AUTH], None, Some("only the last route, /a")),
            (&[SERVER, NONE, COMMAND, AUTH], None, None),
            (&[MERGED, AUTH, SERVER], None, Some("anyone could call /b directly")),
            (&[MERGED, AUTH, SERVER, NONE], None, None),
            (&[in_arguments], None, None),
            (&[AUTH, in_arguments], None, Some("would show ${env:CARGO_PKG_NAME}")),
            (&[AUTH, in_arguments, "public_arguments = true"], None, None),
            (&[AUTH, SERVER, defeated], None, Some("allows other callers too")),
        ] {
            let found = config(parts, variable).err().map(|errors| errors.to_string());
            assert_eq!(found.is_some(), error.is_some(), "{parts:?}: {found:?}");
            assert!(found.unwrap_or_default().contains(error.unwrap_or_default()), "{parts:?}");
        }
    }

    #[test]
    fn strangers_share_neither_roots_nor_a_home() -> Result<(), ConfigErrors> {
        for (parts, is_public) in [(&[COMMAND][..], false), (&[NETWORK, NONE, COMMAND], true)] {
            let config = config(parts, None)?;
            let command = config.routes[0].command().expect("a command");
            assert_eq!((command.withholds_roots, command.home.is_common), (is_public, !is_public));
        }
        Ok(())
    }
}

//! The `merge` setting: a route that serves the servers of other routes, its members, as one server.

use super::raw::{ConfigErrors, ConfigTable, Located, Location};
use super::template::ValueSource;
use super::{Auth, MergedMember, Route, Upstream};
use hyper::header::{AUTHORIZATION, HeaderName};
use proto::protocol::OnLoss;
use ringway_http::headers::CALLER_VALUES;

/// The session ids of all members must fit into one record.
pub(super) const MEMBERS_MAX: usize = 50;

/// Reads a route's `merge`. Returns `None` if the route has none.
pub(super) fn read(
    table: &mut ConfigTable<'_>,
    location: Option<Location>,
    errors: &mut ConfigErrors,
) -> Option<Vec<MergedMember>> {
    if !table.has("merge") {
        return None;
    }
    for key in ["upstream", "command"] {
        if let Some(setting) = table.take_strings(key, errors) {
            errors.add(
                setting.location,
                format!("a merged route has no {key}: give that server a route, and merge the route"),
            );
        }
    }

    let tables = table.take_tables("merge", "a member", errors);
    if !(1..=MEMBERS_MAX).contains(&tables.len()) {
        errors.add(
            location,
            format!("merge: expected 1 to {MEMBERS_MAX} members such as {{ route = \"/github\" }}"),
        );
    }

    let mut members: Vec<MergedMember> = Vec::new();
    for member in tables {
        let Some(member) = read_member(member, errors) else { continue };
        for other in &members {
            if other.route == member.route {
                errors.add(member.location, format!("merge: the route {:?} is listed twice", member.route));
            } else if other.prefix == member.prefix && !member.prefix.is_empty() {
                errors
                    .add(member.location, format!("merge: two members have the prefix {:?}", member.prefix));
            }
        }
        members.push(member);
    }
    Some(members)
}

fn read_member(
    Located { value: mut table, location }: Located<ConfigTable<'_>>,
    errors: &mut ConfigErrors,
) -> Option<MergedMember> {
    let route = table.take_string("route", errors);
    let prefix = table.take_string("prefix", errors).map(|setting| setting.value).unwrap_or_default();
    table.finish(errors);
    if !prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte)) {
        errors.add(
            location,
            format!("merge: the prefix {prefix:?} may have only letters, digits, \"_\", \"-\" and \".\""),
        );
    }
    if route.is_none() {
        errors.add(location, "merge: a member needs the path of a route, as in { route = \"/github\" }");
    }
    Some(MergedMember {
        route: route?.value,
        prefix,
        passed_headers: Vec::new(),
        requires_claims: false,
        location,
    })
}

/// Checks each merged route against its members, and applies the members' settings that concern it.
pub(super) fn resolve_members(routes: &mut [Route], errors: &mut ConfigErrors) {
    for index in 0..routes.len() {
        let mut members = std::mem::take(&mut routes[index].members);
        for member in &mut members {
            let Some(route) = routes.iter().find(|route| route.path == member.route) else {
                errors.add(member.location, format!("merge: no route has the path {:?}", member.route));
                continue;
            };
            if let Some(conflict) = find_conflict(&routes[index], route) {
                errors.add(member.location, format!("merge: the route {:?} {conflict}", member.route));
            }
            member.passed_headers = passed_headers(route);
            member.requires_claims = !route.required_claims.is_empty();
            let values = route.caller_values.clone();
            // The merged route uses the tools' annotations to decide whether a lost call may be retried.
            let is_trusted = route.trust_annotations;
            routes[index].trust_annotations &= is_trusted;
            routes[index].caller_values.0.extend(values.0);
        }
        routes[index].members = members;
    }
}

/// Returns why `member` can't be merged into `merged`, if it can't.
fn find_conflict(merged: &Route, member: &Route) -> Option<&'static str> {
    if member.is_merged() {
        Some("is merged itself: list its members instead")
    } else if !member.speaks_mcp() {
        Some("is not an MCP route")
    } else if !member.accepts_callers_of(merged) {
        Some("has an auth that the merged route lacks: give both the same auth")
    } else if member.on_loss == OnLoss::Expire && merged.on_loss != OnLoss::Expire {
        Some("has on_loss = \"expire\": set that on the merged route too")
    } else if member.idle_timeout < merged.idle_timeout {
        Some("has a shorter idle_timeout than the merged route, so its sessions could end too early")
    } else {
        None
    }
}

/// Returns the headers that a member's route explicitly asks for.
pub(super) fn passed_headers(member: &Route) -> Vec<HeaderName> {
    let mut names = Vec::new();
    if let Some(Auth::Header(name)) = member.auth.as_deref() {
        names.push(name.clone());
    }
    let mut servers = member.upstreams.iter().filter_map(Upstream::server);
    if servers.any(|server| server.settings.requires_authorization) {
        names.push(AUTHORIZATION);
    }
    if !member.caller_values.is_empty() {
        names.push(CALLER_VALUES.into());
    }

    let command_sources = member.command().map(|command| command.sources()).unwrap_or_default();
    for source in command_sources.iter().chain(&member.caller_values.0) {
        if let ValueSource::Header(name) = source {
            names.extend(name.parse::<HeaderName>());
        }
    }
    names
}

/// Returns the paths of each merged route and member in a file, which need not load on this host.
pub fn written_members(text: &str) -> Vec<(String, String)> {
    let file: serde_json::Value = toml::from_str(text).unwrap_or_default();
    let mut pairs = Vec::new();
    for route in file["route"].as_array().into_iter().flatten() {
        for member in route["merge"].as_array().into_iter().flatten() {
            let paths = route["path"].as_str().zip(member["route"].as_str());
            pairs.extend(paths.map(|(merged, member)| (merged.to_owned(), member.to_owned())));
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use crate::{Config, ConfigErrors, Flags, load};

    const SERVER: &str = "upstream = 'http://127.0.0.1:1/mcp'";

    fn config(member: &str, merged: &str) -> Result<Config, ConfigErrors> {
        let text = format!(
            "[[route]]\npath = '/all'\n{merged}\n[[route]]\npath = '/a'\n{member}\n[[route]]\npath = '/b'\n{SERVER}"
        );
        load(Some(("node.toml".as_ref(), &text)), Flags::default())
    }

    #[test]
    fn invalid_members_are_refused() {
        for (merged, error) in [
            ("merge = []", "1 to 50 members"),
            ("merge = ['/a']", "expected a table"),
            ("merge = [{ prefix = 'a_' }]", "needs the path of a route"),
            ("merge = [{ route = '/c' }]", "no route has the path \"/c\""),
            ("merge = [{ route = '/all' }]", "is merged itself"),
            ("merge = [{ route = '/a' }, { route = '/a' }]", "listed twice"),
            ("merge = [{ route = '/a', prefix = 'a b' }]", "only letters"),
            ("merge = [{ route = '/a', prefix = 'g' }, { route = '/b', prefix = 'g' }]", "two members"),
            ("merge = [{ route = '/a' }]\ncommand = ['x']", "has no command"),
            ("merge = [{ route = '/a' }]\nidle_timeout = '1h'", "shorter idle_timeout"),
            ("merge = [{ route = '/a' }]\nlist_timeout = '2m'", "list_timeout must be"),
        ] {
            let errors = config(SERVER, merged).expect_err(merged).to_string();
            assert!(errors.contains(error), "{merged}: {errors}");
        }
    }

    #[test]
    fn merged_route_needs_the_restrictions_of_its_members() {
        for (setting, error) in
            [("auth = { header = 'X-User' }", "same auth"), ("on_loss = 'expire'", "on_loss")]
        {
            let member = format!("{SERVER}\n{setting}");
            let errors = config(&member, "merge = [{ route = '/a' }]").expect_err(setting).to_string();
            assert!(errors.contains(error), "{errors}");
            config(&member, &format!("merge = [{{ route = '/a' }}]\n{setting}")).expect(setting);
        }
        let member = format!("{SERVER}\ntrust_annotations = false");
        assert!(!config(&member, "merge = [{ route = '/a' }]").expect("valid").routes[0].trust_annotations);
    }
}

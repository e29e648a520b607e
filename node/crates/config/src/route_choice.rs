//! Chooses the route that serves a path.

use super::route::{Route, is_within};
use percent_encoding::percent_decode_str;
use std::cmp::Reverse;
use std::sync::Arc;

/// Returns the index of the route that serves `path`, among those that pass `may_serve`. A trailing slash is ignored
/// unless a route has exactly this path.
pub fn find_route(routes: &[Arc<Route>], path: &str, may_serve: impl Fn(usize) -> bool) -> Option<usize> {
    let mut candidates = routes.iter().enumerate().filter(|(index, _)| may_serve(*index));
    let matches = candidates.clone().filter(|(_, route)| route.serves(path));
    let (mut index, mut route) = matches.clone().next()?;
    let covers_subtree = route.covers_below || !route.speaks_mcp();
    if covers_subtree && route.path != path {
        (index, route) = matches
            .min_by_key(|(_, route)| (Reverse(route.path_without_slash().len()), !route.speaks_mcp()))?;
        if candidates.clone().any(|(_, other)| evades(path, route, other)) {
            return None;
        }
    }
    if route.differs_in_slash(path)
        && let Some((exact_match, _)) = candidates.find(|(_, route)| route.path == path)
    {
        return Some(exact_match);
    }
    Some(index)
}

/// Returns whether the server of `outer` could take `path` for one of `inner`, whose access rules would then not apply.
fn evades(path: &str, outer: &Route, inner: &Route) -> bool {
    if !is_stricter(inner, outer) {
        return false;
    }
    let path = normalize(path);
    let guarded = normalize(&inner.path);
    // Gateways and frameworks match by prefix, but `outer` can't reach a command or a merged route.
    if outer.covers_below || inner.upstreams.iter().any(|upstream| upstream.server().is_some()) {
        is_within(&path, &guarded)
    } else {
        path == guarded
    }
}

/// Returns whether `inner` has a longer path than `outer`, and access rules.
fn is_stricter(inner: &Route, outer: &Route) -> bool {
    let is_guarded = inner.auth.is_some() || inner.tools.is_some();
    is_guarded && inner.path_without_slash().len() > outer.path_without_slash().len()
}

/// Returns whether a path with dot segments stays within `route` and outside all stricter routes, however a server
/// resolves it.
///
/// Servers disagree on which characters separate segments. So this counts only the leading segments that every server
/// sees, and takes one of them away for each `..` that any server could see.
pub fn stays_in_route(routes: &[Arc<Route>], route: &Route, path: &str) -> bool {
    let steps_up = normalize(path).split('/').filter(|name| *name == "..").count();
    let is_certain = |segment: &&str| {
        segment.starts_with(|first: char| first.is_ascii_alphanumeric() || "-_~".contains(first))
            && normalize(segment).split('/').all(|name| !matches!(name, "." | ".."))
    };
    let leading: Vec<_> = path.split('/').skip(1).take_while(is_certain).collect();
    let Some(kept_len) = leading.len().checked_sub(steps_up) else { return false };
    let kept: String = leading[..kept_len].iter().flat_map(|segment| ["/", segment]).collect();

    let folder = normalize(&kept);
    let may_enter = |other: &Arc<Route>| {
        let guarded = normalize(&other.path);
        is_stricter(other, route) && (is_within(&guarded, &folder) || is_within(&folder, &guarded))
    };
    is_within(&kept, route.path_without_slash()) && !routes.iter().any(may_enter)
}

/// Removes what some servers ignore: case, percent-encoding, empty segments and parameters.
fn normalize(path: &str) -> String {
    let decoded = percent_decode_str(path).decode_utf8_lossy().to_lowercase();
    let names = decoded.split(['/', '\\']).filter_map(|segment| segment.split(';').next());
    names.filter(|name| !name.is_empty()).flat_map(|name| ["/", name]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Protocol;
    use crate::test_util::route;

    fn matched_route(routes: &[(&str, Protocol)], path: &str) -> Option<String> {
        let to_route = |(path, protocol): &(&str, Protocol)| {
            Arc::new(Route { path: (*path).to_owned(), ..route(*protocol, None) })
        };
        let routes: Vec<_> = routes.iter().map(to_route).collect();
        find_route(&routes, path, |_| true).map(|index| routes[index].path.clone())
    }

    #[test]
    fn route_matching_ignores_trailing_slash() {
        use Protocol::{Http, Mcp};
        for (configured, protocol, path, is_found) in [
            ("/mcp", Mcp, "/mcp/", true),
            ("/mcp/", Mcp, "/mcp", true),
            ("/mcp", Mcp, "/mcp/sse/", true),
            ("/mcp", Mcp, "/mcp//", false),
            ("/mcp", Mcp, "/mcp/x", false),
            ("/", Mcp, "/", true),
            ("/", Mcp, "/messages", true),
            ("/jobs/", Http, "/jobs", true),
            ("/jobs", Http, "/jobs/17/", true),
            ("/jobs/", Http, "/jobs/17", true),
            ("/jobs/", Http, "/jobs2", false),
            ("/", Http, "/x", true),
            ("/", Http, "*", false),
        ] {
            let expected = is_found.then(|| configured.to_owned());
            assert_eq!(matched_route(&[(configured, protocol)], path), expected, "{configured} {path}");
        }
    }

    #[test]
    fn dot_segments_may_not_leave_their_route() {
        let at = |path: &str| Route { path: path.to_owned(), ..route(Protocol::Http, None) };
        let guarded = Route { tools: Some(Vec::new()), ..at("/app/docs/private") };
        let routes = [at("/app"), guarded].map(Arc::new);
        for path in ["/app/files/.%2Fa.md", "/app/files/all/docs%2F..%2Fa.md", "/app/files/a/../b"] {
            assert!(stays_in_route(&routes, &routes[0], path), "{path}");
        }
        for path in [
            "/app/../b",
            "/app/files/%2e%2e/..;x/b",
            "/app/a%2Fb%2Fc/../../b",
            "/app///../b",
            "/app/;a/;b/../b",
            "/app/a/..%5c..%5c..%5cb",
            "/app/files/../docs/private",
            "/app/DOCS/./private",
            "/app/docs%2F./private",
        ] {
            assert!(!stays_in_route(&routes, &routes[0], path), "{path}");
        }
    }

    #[test]
    fn exact_path_wins_over_slash_variant() {
        use Protocol::{Http, Mcp};
        for (one, other) in [(Http, Http), (Mcp, Http), (Http, Mcp)] {
            for routes in [[("/x", one), ("/x/", other)], [("/x/", other), ("/x", one)]] {
                for path in ["/x", "/x/"] {
                    assert_eq!(matched_route(&routes, path).as_deref(), Some(path), "{routes:?}");
                }
            }
        }
        let below = [("/mcp", Mcp), ("/mcp/sse/", Http)];
        assert_eq!(matched_route(&below, "/mcp/sse/").as_deref(), Some("/mcp/sse/"));
        assert_eq!(matched_route(&below, "/mcp/sse").as_deref(), Some("/mcp"));
    }

    fn nested_routes() -> [Arc<Route>; 4] {
        let at = |path: &str, protocol| Route { path: path.into(), ..route(protocol, None) };
        let guarded = |path| Route { tools: Some(Vec::new()), ..at(path, Protocol::Mcp) };
        [
            at("/", Protocol::Http),
            guarded("/mcp"),
            Route { covers_below: true, ..at("/all", Protocol::Mcp) },
            guarded("/all/admin"),
        ]
        .map(Arc::new)
    }

    #[test]
    fn most_specific_route_wins_and_no_spelling_evades_it() {
        for (paths, expected) in [
            (&["/", "/page", "/mcp2"][..], Some(0)),
            (&["/mcp", "/mcp/", "/mcp/sse"], Some(1)),
            (&["/all", "/all/files", "/all/admin2/sse"], Some(2)),
            (&["/all/admin", "/all/admin/messages"], Some(3)),
            (
                &[
                    "/mcp/x",
                    "/MCP",
                    "//mcp",
                    "/mcp//",
                    "/m%63p",
                    "/mcp;x",
                    "/all//admin",
                    "/ALL/admin",
                    "/all/admin/x",
                ],
                None,
            ),
        ] {
            for path in paths {
                assert_eq!(find_route(&nested_routes(), path, |_| true), expected, "{path}");
            }
        }
    }
}

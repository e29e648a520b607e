//! The admin endpoint's resources with their paths and methods, for dispatch and for the 404 text that lists them.

use super::respond::{error_response, text_response};
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};
use ringway_http::response::Response;

/// A resource of the admin endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resource {
    Livez,
    Readyz,
    Status,
    Failures,
    Calls,
    Blocks,
    /// The block of one user; the name follows the path.
    Block,
    Accounts,
    Users,
    /// One user; the name follows the path.
    User,
    Members,
    Ring,
    Lookup,
    Sessions,
    /// One session; its id follows the path.
    Session,
    Traffic,
    Events,
    Drain,
    /// Declares a node permanently gone.
    Forget,
    Backups,
    /// The backup of one state; its name follows the path.
    Backup,
    /// Whether this cluster writes the backup.
    BackupRole,
    Routes,
    /// The running stdio servers.
    Servers,
    Stderr,
    Upstreams,
    /// The upstreams that operators have taken out of service.
    Retired,
    States,
    /// One saved state; its name follows the path.
    State,
    /// The earlier versions of a state; its name follows the path.
    StateHistory,
    StateMove,
    Metrics,
}

/// Each resource with its path or path prefix, and its methods.
static RESOURCES: [(Resource, &str, &[Method]); 32] = [
    (Resource::Livez, "/livez", &[Method::GET]),
    (Resource::Readyz, "/readyz", &[Method::GET]),
    (Resource::Members, "/v1/members", &[Method::GET]),
    (Resource::Ring, "/v1/ring", &[Method::GET]),
    (Resource::Lookup, "/v1/ring/lookup", &[Method::GET]),
    (Resource::Sessions, "/v1/sessions", &[Method::GET]),
    (Resource::Session, "/v1/sessions/", &[Method::GET, Method::DELETE]),
    (Resource::Traffic, "/v1/traffic", &[Method::GET]),
    (Resource::Events, "/v1/events", &[Method::GET]),
    (Resource::Drain, "/v1/drain", &[Method::GET, Method::POST]),
    (Resource::Forget, "/v1/forget", &[Method::POST]),
    (Resource::Backups, "/v1/backup", &[Method::GET]),
    (Resource::Backup, "/v1/backup/", &[Method::GET, Method::POST, Method::DELETE]),
    (Resource::BackupRole, "/v1/backup-role", &[Method::GET, Method::POST]),
    (Resource::Routes, "/v1/routes", &[Method::GET]),
    (Resource::Servers, "/v1/servers", &[Method::GET]),
    (Resource::Stderr, "/v1/stderr", &[Method::GET]),
    (Resource::Upstreams, "/v1/upstreams", &[Method::GET]),
    (Resource::Retired, "/v1/retired", &[Method::POST, Method::DELETE]),
    (Resource::States, "/v1/state", &[Method::GET]),
    (Resource::State, "/v1/state/", &[Method::GET, Method::PUT, Method::DELETE]),
    (Resource::StateHistory, "/v1/state-history/", &[Method::GET, Method::POST]),
    (Resource::StateMove, "/v1/state-move", &[Method::GET, Method::POST]),
    (Resource::Status, "/v1/status", &[Method::GET]),
    (Resource::Failures, "/v1/failures", &[Method::GET]),
    (Resource::Calls, "/v1/calls", &[Method::GET]),
    (Resource::Blocks, "/v1/blocks", &[Method::GET]),
    (Resource::Block, "/v1/blocks/", &[Method::PUT, Method::DELETE]),
    (Resource::Accounts, "/v1/accounts", &[Method::GET, Method::DELETE]),
    (Resource::Users, "/v1/users", &[Method::GET]),
    (Resource::User, "/v1/users/", &[Method::GET, Method::DELETE]),
    (Resource::Metrics, "/metrics", &[Method::GET]),
];

impl Resource {
    /// Returns the response to a method that this resource does not serve. `HEAD` is served like `GET`, and balancers'
    /// health checks may use `OPTIONS`.
    pub(super) fn check_method(self, method: &Method) -> Option<Response> {
        let (.., methods) = RESOURCES.iter().find(|(resource, ..)| *resource == self).expect("found by path");
        let is_read = methods.contains(&Method::GET);
        if methods.contains(method) || (is_read && *method == Method::HEAD) {
            return None;
        }

        let listed = |separator| methods.iter().map(Method::as_str).collect::<Vec<_>>().join(separator);
        let mut response = match *method {
            Method::OPTIONS if !self.needs_token() => return None,
            Method::OPTIONS => text_response(StatusCode::OK, "text/plain", ""),
            _ => error_response(
                StatusCode::METHOD_NOT_ALLOWED,
                &format!("method not allowed; use {}", listed(" or ")),
            ),
        };

        let allowed = listed(", ");
        let allowed = if is_read { allowed.replace("GET", "GET, HEAD, OPTIONS") } else { allowed };
        let allowed = HeaderValue::from_str(&allowed).expect("methods are plain ASCII");
        response.headers_mut().insert(header::ALLOW, allowed);
        Some(response)
    }

    /// Returns whether the admin token (if set) is required: for everything except health checks.
    pub(super) fn needs_token(self) -> bool {
        !matches!(self, Self::Livez | Self::Readyz)
    }

    /// Returns the resource at `path`, and the remainder after its prefix.
    pub(super) fn from_path(path: &str) -> Option<(Self, &str)> {
        RESOURCES.iter().find_map(|&(resource, prefix, _)| {
            let rest = path.strip_prefix(prefix)?;
            let matches = if prefix.ends_with('/') { !rest.is_empty() } else { rest.is_empty() };
            matches.then_some((resource, rest))
        })
    }

    /// Lists all paths, for the body of a 404.
    pub(super) fn not_found_message() -> String {
        let paths = RESOURCES.iter().flat_map(|&(_, prefix, methods)| {
            let id = if prefix.ends_with('/') { "ID" } else { "" };
            methods.iter().map(move |method| match *method {
                Method::GET => format!("{prefix}{id}"),
                _ => format!("{prefix}{id} ({method})"),
            })
        });
        format!("known are {}", paths.collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_checks_accept_any_read_method() {
        let status =
            |resource: Resource, method| resource.check_method(&method).map(|refused| refused.status());
        for method in [Method::GET, Method::HEAD, Method::OPTIONS] {
            assert_eq!(status(Resource::Readyz, method), None);
        }
        assert_eq!(status(Resource::Members, Method::HEAD), None);
        assert_eq!(status(Resource::Members, Method::OPTIONS), Some(StatusCode::OK));
        assert_eq!(status(Resource::Members, Method::POST), Some(StatusCode::METHOD_NOT_ALLOWED));
        assert_eq!(status(Resource::Forget, Method::HEAD), Some(StatusCode::METHOD_NOT_ALLOWED));
    }

    #[test]
    fn each_path_maps_to_one_resource() {
        for (resource, prefix, _) in RESOURCES {
            let rest = if prefix.ends_with('/') { "rw1.x" } else { "" };
            let path = format!("{prefix}{rest}");
            assert_eq!(Resource::from_path(&path), Some((resource, rest)), "{path}");
            assert!(Resource::not_found_message().contains(prefix));
        }
        for unknown in ["", "/", "/v1", "/v1/sessions/", "/v1/members/", "/metrics2"] {
            assert_eq!(Resource::from_path(unknown), None, "{unknown:?}");
        }
    }
}

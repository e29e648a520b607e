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

impl Resource {
    pub(super) const ALL: [Self; 24] = [
        Self::Livez,
        Self::Readyz,
        Self::Members,
        Self::Ring,
        Self::Lookup,
        Self::Sessions,
        Self::Session,
        Self::Traffic,
        Self::Events,
        Self::Drain,
        Self::Forget,
        Self::Backups,
        Self::Backup,
        Self::BackupRole,
        Self::Routes,
        Self::Servers,
        Self::Stderr,
        Self::Upstreams,
        Self::Retired,
        Self::States,
        Self::State,
        Self::StateHistory,
        Self::StateMove,
        Self::Metrics,
    ];

    /// Returns the resource's path or path prefix.
    pub(super) fn path(self) -> &'static str {
        match self {
            Self::Livez => "/livez",
            Self::Readyz => "/readyz",
            Self::Members => "/v1/members",
            Self::Ring => "/v1/ring",
            Self::Lookup => "/v1/ring/lookup",
            Self::Sessions => "/v1/sessions",
            Self::Session => "/v1/sessions/",
            Self::Traffic => "/v1/traffic",
            Self::Events => "/v1/events",
            Self::Drain => "/v1/drain",
            Self::Forget => "/v1/forget",
            Self::Backups => "/v1/backup",
            Self::Backup => "/v1/backup/",
            Self::BackupRole => "/v1/backup-role",
            Self::Routes => "/v1/routes",
            Self::Servers => "/v1/servers",
            Self::Stderr => "/v1/stderr",
            Self::Upstreams => "/v1/upstreams",
            Self::Retired => "/v1/retired",
            Self::States => "/v1/state",
            Self::State => "/v1/state/",
            Self::StateHistory => "/v1/state-history/",
            Self::StateMove => "/v1/state-move",
            Self::Metrics => "/metrics",
        }
    }

    pub(super) fn methods(self) -> &'static [Method] {
        match self {
            Self::Livez
            | Self::Readyz
            | Self::Members
            | Self::Ring
            | Self::Lookup
            | Self::Sessions
            | Self::Traffic
            | Self::Events
            | Self::Backups
            | Self::Routes
            | Self::Servers
            | Self::Stderr
            | Self::Upstreams
            | Self::States
            | Self::Metrics => &[Method::GET],
            Self::Session => &[Method::GET, Method::DELETE],
            Self::State => &[Method::GET, Method::PUT, Method::DELETE],
            Self::BackupRole | Self::Drain | Self::StateHistory | Self::StateMove => {
                &[Method::GET, Method::POST]
            }
            Self::Forget => &[Method::POST],
            Self::Backup => &[Method::GET, Method::POST, Method::DELETE],
            Self::Retired => &[Method::POST, Method::DELETE],
        }
    }

    /// Returns the response to a method that this resource does not serve. `HEAD` is served like `GET`, and balancers'
    /// health checks may use `OPTIONS`.
    pub(super) fn check_method(self, method: &Method) -> Option<Response> {
        let methods = self.methods();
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
        Self::ALL.into_iter().find_map(|resource| {
            let rest = path.strip_prefix(resource.path())?;
            let matches = if resource.path().ends_with('/') { !rest.is_empty() } else { rest.is_empty() };
            matches.then_some((resource, rest))
        })
    }

    /// Lists all paths, for the body of a 404.
    pub(super) fn not_found_message() -> String {
        let paths = Self::ALL.iter().flat_map(|resource| {
            let id = if resource.path().ends_with('/') { "ID" } else { "" };
            resource.methods().iter().map(move |method| match *method {
                Method::GET => format!("{}{id}", resource.path()),
                _ => format!("{}{id} ({method})", resource.path()),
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
        for resource in Resource::ALL {
            let rest = if resource.path().ends_with('/') { "rw1.x" } else { "" };
            let path = format!("{}{rest}", resource.path());
            assert_eq!(Resource::from_path(&path), Some((resource, rest)), "{path}");
            assert!(Resource::not_found_message().contains(resource.path()));
        }
        for unknown in ["", "/", "/v1", "/v1/sessions/", "/v1/members/", "/metrics2"] {
            assert_eq!(Resource::from_path(unknown), None, "{unknown:?}");
        }
    }
}

//! Divides the routes into those that a run tests, by kind, and the rest.

use crate::admin::AdminClient;
use crate::runtime::CliError;
use hyper::Method;
use ringway_config::Config;
use ringway_text::join_list;
use serde_json::Value;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct WebRoute {
    pub(super) path: String,
    pub(super) has_affinity: bool,
}

enum KnownRoute {
    Mcp(String),
    Web(WebRoute),
}

#[derive(Default)]
pub(super) struct Selection {
    pub(super) mcp: Vec<String>,
    pub(super) web: Vec<WebRoute>,
    /// The routes that `--route` has not named.
    pub(super) left_out: Vec<String>,
}

impl Selection {
    pub(super) fn from_config(config: &Config, wanted: &[String]) -> Result<Self, CliError> {
        let routes = config.routes.iter().map(|route| {
            let path = route.path.clone();
            if route.speaks_mcp() {
                KnownRoute::Mcp(path)
            } else {
                KnownRoute::Web(WebRoute { path, has_affinity: route.has_affinity() })
            }
        });
        Self::new(routes.collect(), wanted)
    }

    pub(super) async fn from_cluster(admin: &AdminClient, wanted: &[String]) -> Result<Self, CliError> {
        let list = admin.fetch(Method::GET, "/v1/routes", String::new()).await?;
        Self::new(
            list["routes"].as_array().into_iter().flatten().filter_map(KnownRoute::read).collect(),
            wanted,
        )
    }

    /// Selects all routes if none is `wanted`.
    fn new(routes: Vec<KnownRoute>, wanted: &[String]) -> Result<Self, CliError> {
        if routes.is_empty() {
            return Err(CliError::usage("the configuration has no route"));
        }
        if let Some(unknown) = wanted.iter().find(|path| !routes.iter().any(|route| route.is_at(path))) {
            let known = join_list(routes.iter().map(KnownRoute::path));
            return Err(CliError::usage(format!("{unknown} is not a route; the routes are {known}")));
        }

        let mut selection = Self::default();
        for route in routes {
            if !wanted.is_empty() && !wanted.iter().any(|path| route.is_at(path)) {
                selection.left_out.push(route.path().to_owned());
                continue;
            }
            match route {
                KnownRoute::Mcp(path) => selection.mcp.push(path),
                KnownRoute::Web(route) => selection.web.push(route),
            }
        }
        Ok(selection)
    }
}

impl KnownRoute {
    /// Reads a row of `GET /v1/routes`.
    fn read(row: &Value) -> Option<Self> {
        let path = row["path"].as_str()?.to_owned();
        if row["kind"] != "plain" {
            return Some(Self::Mcp(path));
        }
        Some(Self::Web(WebRoute { path, has_affinity: row["has_affinity"].as_bool()? }))
    }

    fn path(&self) -> &str {
        match self {
            Self::Mcp(path) | Self::Web(WebRoute { path, .. }) => path,
        }
    }

    fn is_at(&self, path: &str) -> bool {
        self.path().trim_matches('/') == path.trim_matches('/')
    }
}

//! The kinds of upstreams.

use super::account::AccountScope;
use super::template::ValueSource;
use super::{
    AllowedPaths, ExcludedFiles, HiddenResources, Home, Location, Package, ServerSettings, StatePolicy,
    UpstreamUrl,
};
use hyper::header::HeaderName;
use proto::id::UpstreamTag;
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upstream {
    /// An HTTP service; on an MCP route a server that speaks Streamable HTTP.
    Http(HttpServer),
    /// An MCP server that speaks HTTP+SSE (2024-11-05).
    HttpSse(HttpServer),
    /// An MCP server over stdio: a child process for each session.
    Stdio(Arc<ChildCommand>),
    /// The route's [members](super::Route::members), served as one MCP server.
    Merged,
}

/// A member of a merged route.
#[derive(Clone, Debug)]
pub struct MergedMember {
    /// The member route's path.
    pub route: String,
    /// Precedes the names of the member's tools and prompts; may be empty. Needs no escaping in JSON.
    pub prefix: String,
    /// The client's headers that this member gets and others don't, since they may hold credentials.
    pub passed_headers: Vec<HeaderName>,
    /// Whether the member's route has `require`.
    pub requires_claims: bool,
    pub(super) location: Option<Location>,
}

#[derive(Clone, Debug, Eq)]
pub struct HttpServer {
    pub url: UpstreamUrl,
    /// The route's connection settings.
    pub settings: Arc<ServerSettings>,
}

/// Compares only the URLs, because a server keeps its sessions when its connection settings change.
impl PartialEq for HttpServer {
    fn eq(&self, other: &Self) -> bool {
        self.url == other.url
    }
}

impl From<UpstreamUrl> for HttpServer {
    fn from(url: UpstreamUrl) -> Self {
        Self { url, settings: Arc::default() }
    }
}

/// How to start a child process. References are unexpanded, so [`Self::display_program`] may be logged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChildCommand {
    pub program: String,
    pub arguments: Vec<String>,
    /// Whether the node installs the package of a launcher.
    pub installs: bool,
    /// The package that replaces the launcher.
    pub package: Option<Arc<Package>>,
    /// Added to the node's own environment.
    pub env: BTreeMap<String, String>,
    /// The node's variables that the command gets if they are set. `env` overrides them.
    pub passed_env: Vec<String>,
    /// The keys of the request's values that the settings refer to.
    pub request_keys: Vec<String>,
    pub account: Option<Arc<AccountScope>>,
    /// A file with further variables, which `env` overrides.
    pub env_file: Option<String>,
    pub cwd: Option<String>,
    /// Base directory of relative paths in `cwd` and in references.
    pub base: PathBuf,
    /// Whether the command is a route's server, and not its `headers_command`.
    pub is_server: bool,
    /// Whether the arguments may hold secrets.
    pub has_public_arguments: bool,
    pub is_sandboxed: bool,
    /// Whether the sandbox keeps the server from changing the node's home.
    pub has_read_only_home: bool,
    /// Empty without a sandbox.
    pub allowed_paths: AllowedPaths,
    pub home: Home,
    /// Whether the server never learns its clients' roots.
    pub withholds_roots: bool,
    /// Whether a shared server's request is refused unless its caller is certain.
    pub refuses_unattributed: bool,
    /// Whether callers that send the same affinity key still get separate processes.
    pub has_affinity_per_caller: bool,
    pub private: HiddenResources,
    /// Timeout for the response to the child's first message.
    pub start_timeout: Duration,
    pub state: StatePolicy,
    /// The route's `state_name`, if it differs from the route's path.
    pub state_name: Option<String>,
    pub excluded_files: ExcludedFiles,
    /// Whether a shared server runs without a session, even if it supports sessions.
    pub is_sessionless: bool,
    /// The server's tools for saving and loading its state.
    pub state_tools: Option<StateTools>,
    /// Idle time after which a session's child is stopped until the next request.
    pub sleep_after: Option<Duration>,
    /// Number of children started in advance for new sessions.
    pub spare: usize,
    /// The memory of one server's processes together, in bytes.
    pub memory_max: Option<u64>,
    /// The size of one server's temporary directory and unsaved home together, in bytes.
    pub disk_max: Option<u64>,
    /// Whether running servers never move for balance.
    pub is_pinned: bool,
    /// Whether a call of a tool with `readOnlyHint` leaves its server free to stop.
    pub trusts_read_only: bool,
    /// Whether a session ends with a process that it has used, even if the process is a hub or runs at another node.
    pub ends_sessions: bool,
    /// Whether the route declares that the server keeps nothing in memory between calls.
    pub is_stateless: bool,
}

/// The pair of tools that save and restore a server's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateTools {
    pub save: ToolCall,
    pub load: ToolCall,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToolCall {
    pub tool: String,
    pub arguments: serde_json::Map<String, serde_json::Value>,
}

impl Upstream {
    /// Returns the HTTP server, if the upstream is one.
    pub fn server(&self) -> Option<&HttpServer> {
        match self {
            Self::Http(server) | Self::HttpSse(server) => Some(server),
            Self::Stdio(_) | Self::Merged => None,
        }
    }

    /// Returns the command that the node runs for this upstream: a stdio server or a `headers_command`.
    pub(super) fn program(&self) -> Option<&ChildCommand> {
        match self {
            Self::Http(server) | Self::HttpSse(server) => server.settings.headers_command.as_deref(),
            Self::Stdio(command) => Some(command),
            Self::Merged => None,
        }
    }

    pub(super) fn program_mut(&mut self) -> Option<&mut Arc<ChildCommand>> {
        match self {
            Self::Http(server) | Self::HttpSse(server) => {
                Arc::make_mut(&mut server.settings).headers_command.as_mut()
            }
            Self::Stdio(command) => Some(command),
            Self::Merged => None,
        }
    }

    /// Returns the references whose values the entry node attaches to requests. These include an HTTP server's
    /// `${header:NAME}`, which the node needs again to delete an idle session.
    pub(super) fn attached_sources(&self) -> Vec<ValueSource> {
        let headers = self.server().into_iter().flat_map(|server| &server.settings.headers);
        let from_headers = headers
            .flat_map(|(_, value)| value.0.sources())
            .filter(|source| source.is_per_request())
            .cloned();
        let from_env =
            self.program().into_iter().flat_map(ChildCommand::sources).filter(ValueSource::is_identity);
        from_headers.chain(from_env).collect()
    }

    /// Returns the name used in session ids and records. All child processes share one name, since their own would mean
    /// nothing on another node.
    pub fn name(&self) -> Arc<str> {
        match self {
            Self::Http(server) | Self::HttpSse(server) => server.url.text().clone(),
            Self::Stdio(_) => "stdio".into(),
            Self::Merged => "merged".into(),
        }
    }

    /// Returns the name shown to operators, without the URL's query or the program's arguments, which may hold secrets.
    pub fn display_name(&self) -> Arc<str> {
        match self {
            Self::Http(server) | Self::HttpSse(server) => server.url.to_string().into(),
            Self::Stdio(_) | Self::Merged => self.to_string().into(),
        }
    }

    /// Returns the tag that identifies this upstream in task and state ids.
    pub fn tag(&self) -> UpstreamTag {
        UpstreamTag::from_name(&self.name())
    }

    /// Returns whether the upstream's sessions live in this process and end with it.
    pub fn is_bridged(&self) -> bool {
        match self {
            Self::Http(_) => false,
            Self::HttpSse(_) | Self::Stdio(_) | Self::Merged => true,
        }
    }

    /// Returns whether the node itself runs the upstream. Opening a session there has its own timeout, and is not
    /// hedged.
    pub fn is_local(&self) -> bool {
        self.server().is_none()
    }
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(server) => server.url.fmt(f),
            Self::HttpSse(server) => write!(f, "{} (HTTP+SSE)", server.url),
            // Omit the arguments, which may contain secrets.
            Self::Stdio(command) => write!(f, "{} (stdio)", command.display_program()),
            Self::Merged => f.write_str("merged"),
        }
    }
}

//! The kinds of upstreams.

use super::StatePolicy;
use super::{Private, ServerSettings, UpstreamUrl};
use proto::id::UpstreamTag;
use std::{collections::BTreeMap, fmt, path::PathBuf, sync::Arc, time::Duration};

/// An upstream of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Upstream {
    /// An HTTP service; on an MCP route a server that speaks Streamable HTTP.
    Http(HttpServer),
    /// An MCP server that speaks HTTP+SSE (2024-11-05).
    HttpSse(HttpServer),
    /// An MCP server over stdio: a child process for each session.
    Stdio(Arc<ChildCommand>),
}

/// A server that is reached by HTTP.
#[derive(Clone, Debug, Eq)]
pub(crate) struct HttpServer {
    pub(crate) url: UpstreamUrl,
    /// Those of the route.
    pub(crate) settings: Arc<ServerSettings>,
}

/// The URL identifies a server: with other settings it still has the same sessions.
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

/// How a child process is started. The texts are as written, with their references, so `program` may be logged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChildCommand {
    pub(crate) program: String,
    pub(crate) arguments: Vec<String>,
    /// Added to the node's own environment.
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) cwd: Option<String>,
    /// Where relative paths in `cwd` and in references start.
    pub(crate) base: PathBuf,
    pub(crate) is_sandboxed: bool,
    pub(crate) private: Private,
    /// How long it may take to answer its first message.
    pub(crate) start_timeout: Duration,
    pub(crate) state: StatePolicy,
    /// The server's own tools by which its state is saved and loaded again.
    pub(crate) saved_by: Option<SavedBy>,
    /// A session that was idle for so long has no child until its next request.
    pub(crate) sleep_after: Option<Duration>,
    /// How many children are ready for new sessions.
    pub(crate) spare: usize,
}

/// Two tools of a server: one saves its state, the other goes on from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SavedBy {
    pub(crate) save: ToolCall,
    pub(crate) load: ToolCall,
}

/// A tool with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ToolCall {
    pub(crate) tool: String,
    pub(crate) arguments: serde_json::Map<String, serde_json::Value>,
}

impl Upstream {
    /// `None` for child processes.
    pub(crate) fn server(&self) -> Option<&HttpServer> {
        match self {
            Self::Http(server) | Self::HttpSse(server) => Some(server),
            Self::Stdio(_) => None,
        }
    }

    /// Its name in session ids and records. Child processes have none of their own, since it would mean nothing on
    /// another node.
    pub(crate) fn name(&self) -> Arc<str> {
        match self {
            Self::Http(server) | Self::HttpSse(server) => server.url.text().clone(),
            Self::Stdio(_) => "stdio".into(),
        }
    }

    /// Its name for operators: a URL without its query, or a program without its arguments, which may hold secrets.
    pub(crate) fn shown(&self) -> Arc<str> {
        match self {
            Self::Http(server) | Self::HttpSse(server) => server.url.to_string().into(),
            Self::Stdio(_) => self.to_string().into(),
        }
    }

    /// Its tag in the names of tasks and states.
    pub(crate) fn tag(&self) -> UpstreamTag {
        UpstreamTag::of(&self.name())
    }

    /// Whether its sessions live in this process, and end with it.
    pub(crate) fn is_bridged(&self) -> bool {
        match self {
            Self::Http(_) => false,
            Self::HttpSse(_) | Self::Stdio(_) => true,
        }
    }
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(server) => server.url.fmt(f),
            Self::HttpSse(server) => write!(f, "{} (HTTP+SSE)", server.url),
            // Without the arguments, which may hold secrets.
            Self::Stdio(command) => write!(f, "{} (stdio)", command.program),
        }
    }
}

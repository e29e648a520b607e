//! The errors of a conversion.

use crate::merge::MEMBERS_MAX;
use crate::raw::ConfigErrors;
use crate::url::UrlError;
use jsonc_parser::errors::ParseError;
use ringway_text::DecodeError;

/// A client's file yields no configuration.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("invalid JSON: {0}")]
    Json(ParseError),
    #[error("invalid TOML on line {line}: {cause}")]
    Toml { cause: String, line: usize },
    #[error("this looks like {0}; the import reads a client's JSON file, or Codex's config.toml")]
    Format(&'static str),
    #[error("found no servers at the top level or under mcpServers, servers, mcp or context_servers")]
    NoServers,
    #[error("no server can be converted: {}", .warnings.join("; "))]
    AllSkipped { warnings: Vec<String> },
    #[error("--merge needs 1 to {MEMBERS_MAX} servers that don't log users in")]
    MemberCount,
    #[error("--merge: {}", .errors.0[0].message)]
    MergedPath { errors: ConfigErrors },
    #[error("{}; `ringway check` shows the line", .0.message())]
    Existing(#[from] toml::de::Error),
    #[error("the route {0} exists, and is not a merged route: give --merge another path")]
    NotMerged(String),
    #[error("{0} has another value already: change it in the file, or leave out its flag")]
    OtherValue(&'static str),
}

/// Why one server is left out. The text follows the server's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum SkipReason {
    #[error("it is disabled")]
    Disabled,
    #[error("{0} disables it")]
    DisabledBy(String),
    #[error("it would lose its sandbox; Ringway's `sandbox` has other rules")]
    Sandboxed,
    #[error("Ringway does not support the transport {0:?}")]
    Transport(String),
    #[error("it has no command and no url")]
    NoCommand,
    #[error(
        "its command needs {0} of Windows: write the program and its arguments alone, and variables under env"
    )]
    WindowsShell(String),
    #[error("{0} has a path of Windows: write the path that it has on the nodes")]
    WindowsPath(String),
    #[error("{0} has a variable of Windows: write ${{env:NAME}}, or ${{userHome}} for %USERPROFILE%")]
    WindowsVariable(String),
    #[error("it has no url")]
    NoUrl,
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error("{0:?} is not a header's name")]
    HeaderName(String),
    #[error("the header {0} has a control character or a literal ${{")]
    HeaderValue(String),
    #[error("its command for headers can't be quoted")]
    HeadersHelper,
    #[error("its tool filter {0:?} can't be converted")]
    ToolFilter(String),
    #[error("a value nests variables, or has a $ right before one")]
    NestedVariables,
    #[error("its entry is not an object")]
    EntryNotObject,
    #[error("{0} is not an object")]
    NotObject(String),
    #[error("{0} is not a string or an array")]
    NotList(String),
    #[error("{0} has a value that is not a string")]
    NotString(String),
    #[error("{0} is not a positive number")]
    NotPositive(&'static str),
    #[error("{0} must name environment variables, without their values")]
    NotVariable(&'static str),
    #[error("Codex runs it in a remote environment")]
    RemoteEnvironment,
}

//! Command-line flags.

use crate::timers::FLAG_TIME_MAX;
use clap::builder::{PathBufValueParser, TypedValueParser, ValueParser};
use clap::{Arg, Args, Command};
use ringway_admin_api::Filter;
use ringway_config::{BadDuration, LogFormat, parse_duration, resolve_path};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub struct NodeArgs {
    /// TOML configuration file; flags override it [default: ringway.toml, if it exists and nothing else gives routes]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// 2027.3 accepts today's defaults on a node that an earlier version has used
    #[arg(long, value_name = "YEAR")]
    pub edition: Option<String>,
    /// The cluster's name; only nodes with the same name can join each other [default: ringway]
    #[arg(long, value_name = "NAME")]
    pub cluster: Option<String>,
    /// This node's name, unique in the cluster [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// This node's failure domain, such as an availability zone or a rack
    #[arg(long)]
    pub zone: Option<String>,
    /// Address for clients, HTTP [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<String>,
    /// Address for other nodes, UDP (QUIC) and TCP on the same port; derived from --advertise or from seeds on other
    /// machines [default: 127.0.0.1:7400]
    #[arg(long, value_name = "ADDR")]
    pub peer: Option<String>,
    /// Address at which other nodes reach this one [default: the peer address]
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<String>,
    /// Address of the admin endpoint, HTTP [default: 127.0.0.1:9400]
    #[arg(long, value_name = "ADDR")]
    pub admin: Option<String>,
    /// A node to join; may be repeated, or separated by commas. Host names are re-resolved regularly
    #[arg(long = "seed", value_name = "HOST:PORT")]
    pub seeds: Vec<String>,
    /// File with the cluster secret, as `ringway secret` prints it; reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// Certificate chain, PEM; turns on TLS for clients; reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// The certificate's private key, PEM
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// URL of an MCP server for the route /mcp; several are replicas of one server
    #[arg(long = "upstream", value_name = "URL")]
    pub upstreams: Vec<String>,
    /// Log filter, such as ringway=debug,quinn=warn [default: info]
    #[arg(long, value_name = "FILTER")]
    pub log: Option<String>,
    /// Log format [default: text]
    #[arg(long, value_enum)]
    pub log_format: Option<LogFormat>,
    /// OTLP/HTTP collector for the spans of sampled requests, such as http://127.0.0.1:4318
    #[arg(long, value_name = "URL")]
    pub otlp: Option<String>,
    /// Ignore the file's settings for its own host and cluster; used by temporary local clusters
    #[arg(long, hide = true)]
    pub trial: bool,
    /// Accept these API keys instead of the configured credentials
    #[arg(long, hide = true, requires = "trial")]
    pub trial_keys: Option<PathBuf>,
    /// Variables of the node that COMMAND gets, besides PATH, locales, proxies and certificates
    #[arg(long, value_name = "NAME", value_delimiter = ',', requires = "command")]
    pub pass_env: Vec<String>,
    /// Command that starts a stdio MCP server for the route /mcp
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// Makes every path argument expand `~`, which a shell leaves alone in `--flag=~/file`.
pub(crate) fn expand_paths(command: Command) -> Command {
    let expand = |argument: Arg| {
        if argument.get_value_parser().type_id() == ValueParser::path_buf().type_id() {
            argument.value_parser(PathBufValueParser::new().map(|path| resolve_path(None, path)))
        } else {
            argument
        }
    };
    command.mut_args(expand).mut_subcommands(expand_paths)
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum TimeError {
    #[error(transparent)]
    Malformed(#[from] BadDuration),
    #[error("the maximum is one day")]
    TooLong,
}

/// Parses seconds, or a duration with a unit.
pub(crate) fn parse_time(text: &str) -> Result<Duration, TimeError> {
    let time = text.parse().map(Duration::from_secs).or_else(|_| parse_duration(text))?;
    if time <= FLAG_TIME_MAX { Ok(time) } else { Err(TimeError::TooLong) }
}

#[derive(Debug, Args)]
pub(super) struct AdminArgs {
    /// The node's admin address; also read from RINGWAY_ADMIN or ringway.toml [default: http://127.0.0.1:9400]
    #[arg(long, value_name = "URL")]
    pub(super) admin: Option<String>,
    /// File with the node's admin token [default: RINGWAY_ADMIN_TOKEN, or admin_token_file of this host's node]
    #[arg(long, value_name = "FILE")]
    pub(super) token_file: Option<PathBuf>,
    /// Print JSON for scripts instead of a table
    #[arg(long)]
    pub(super) json: bool,
}

/// The flags that narrow any view.
#[derive(Debug, Args)]
pub(super) struct FilterArgs {
    /// Only this user: an API key's name, or a token's subject or alias
    #[arg(long, alias = "user", value_name = "NAME")]
    caller: Option<String>,
    /// Only this route; for a merged route, also its use of its members
    #[arg(long, value_name = "PATH")]
    route: Option<String>,
    /// Only this replica: its URL, or its host and port
    #[arg(long, value_name = "URL")]
    replica: Option<String>,
}

/// The flags of the views that list calls.
#[derive(Debug, Args)]
pub(super) struct CallFilterArgs {
    #[command(flatten)]
    filter: FilterArgs,
    /// Only this tool
    #[arg(long, value_name = "NAME")]
    tool: Option<String>,
    /// Maximum number of entries
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    limit: u16,
}

impl FilterArgs {
    pub(super) fn to_filter(&self) -> Filter {
        let Self { caller, route, replica } = self;
        Filter { caller: caller.clone(), route: route.clone(), tool: None, replica: replica.clone() }
    }
}

impl CallFilterArgs {
    pub(super) fn to_filter(&self) -> Filter {
        Filter { tool: self.tool.clone(), ..self.filter.to_filter() }
    }

    pub(super) fn to_query(&self) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(self.to_filter().pairs()).append_pair("limit", &self.limit.to_string()).finish()
    }
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Scope {
    /// Only the contacted node
    Node,
    /// All nodes
    Cluster,
}

impl Scope {
    /// Returns the value of the admin endpoint's `scope` parameter.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Cluster => "cluster",
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct UpstreamsArgs {
    /// Which nodes to query
    #[arg(long, value_enum, default_value = "cluster")]
    pub(super) scope: Scope,
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

#[derive(Debug, Args)]
pub(super) struct RetireArgs {
    /// The server's URL, as `ringway upstreams` shows it
    #[arg(value_parser = |url: &str| Ok::<_, std::convert::Infallible>(ringway_config::redacted(url)))]
    pub(super) url: String,
    /// Retire only this one of the addresses that the URL's host resolves to
    #[arg(long, value_name = "IP:PORT")]
    pub(super) address: Option<SocketAddr>,
    /// Put the server back into service, and cancel its deadline
    #[arg(long, conflicts_with_all = ["wait", "deadline"])]
    pub(super) undo: bool,
    /// Wait until nobody uses the server, and show who still does
    #[arg(long)]
    pub(super) wait: bool,
    /// Move the remaining users after this time, such as 10m or 0; they lose what the server keeps in memory
    #[arg(long, value_name = "DURATION", value_parser = parse_time)]
    pub(super) deadline: Option<Duration>,
    /// Don't ask for confirmation
    #[arg(long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

#[derive(Debug, Args)]
pub(super) struct SessionsArgs {
    #[command(flatten)]
    pub(super) filter: FilterArgs,
    /// Which nodes' sessions to list
    #[arg(long, value_enum, default_value = "cluster")]
    pub(super) scope: Scope,
    /// Maximum number of sessions
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub(super) limit: u16,
    /// Continue after a previous page (its `next` value)
    #[arg(long, value_name = "NEXT")]
    pub(super) after: Option<String>,
    /// List all sessions
    #[arg(long, conflicts_with = "limit")]
    pub(super) all: bool,
    /// Show full session ids; treat them as secrets, since anyone with an id can use the session
    #[arg(long)]
    pub(super) full: bool,
    #[command(flatten)]
    pub(super) admin: AdminArgs,
}

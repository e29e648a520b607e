//! The flags of `ringway chaos`.

use crate::args::parse_time;
use crate::connector::ClientArgs;
use crate::local::ServerArgs;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum, value_parser};
use ringway_chaos::schedule::FaultKind;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct ChaosArgs {
    /// Repeat this tool, with arguments as KEY=VALUE or a JSON object. The calls are real. Each call replaces {id} with
    /// a new id [default: only list and ping]
    #[arg(long, num_args = 1.., value_names = ["TOOL", "ARGUMENT"], action = clap::ArgAction::Set)]
    pub(super) call: Vec<String>,
    /// A tool that returns what --call has written, to check that state survives
    #[arg(long, num_args = 1.., value_names = ["TOOL", "ARGUMENT"], action = clap::ArgAction::Set, requires = "call")]
    pub(super) read: Vec<String>,
    /// The server keeps its data in a database or service that all hosts reach
    #[arg(long, requires = "read")]
    pub(super) shared_storage: bool,
    /// Test only this route; may be repeated [default: all routes]
    #[arg(long = "route", value_name = "PATH")]
    pub(super) routes: Vec<String>,
    /// The faults of each round, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "kill,freeze,drain,restart", value_parser = fault_parser())]
    pub(super) faults: Vec<FaultKind>,
    /// How often each fault is injected
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    pub(super) rounds: u16,
    /// Repeat the faults of an earlier run [default: random]
    #[arg(long, value_name = "NUMBER")]
    pub(super) seed: Option<u64>,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u8).range(2..=9))]
    pub(super) nodes: u8,
    /// Sessions per route at the start; a web route gets four times as many visitors
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u8).range(1..))]
    pub(super) sessions: u8,
    /// How long a session waits before it repeats its calls
    #[arg(long, value_name = "TIME", default_value = "250ms", value_parser = parse_time)]
    pub(super) interval: Duration,
    /// The time between faults
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = parse_time)]
    pub(super) pause: Duration,
    #[command(flatten)]
    pub(super) live: LiveArgs,
    #[command(flatten)]
    pub(super) client: ClientArgs,
    #[command(flatten)]
    pub(super) server: ServerArgs,
}

#[derive(Debug, Args)]
pub(super) struct LiveArgs {
    /// Watch the running cluster that has this admin address. Causes no fault without --stop
    #[arg(long, value_name = "URL", conflicts_with_all = ["config", "upstream", "faults", "nodes", "shared_storage"])]
    pub(super) admin: Option<String>,
    /// File with the admin token [default: RINGWAY_ADMIN_TOKEN, or admin_token_file of this host's node]
    #[arg(long, value_name = "FILE", requires = "admin")]
    pub(super) token_file: Option<PathBuf>,
    /// How clients reach each node, with {name}, {host} or {listen}
    #[arg(long, value_name = "URL", default_value = "http://{listen}", requires = "admin")]
    pub(super) node_url: String,
    /// How long to watch [default: until Ctrl-C]
    #[arg(long = "for", value_name = "TIME", value_parser = parse_time, requires = "admin", conflicts_with = "stop")]
    pub(super) duration: Option<Duration>,
    /// Stop each node in turn with the COMMAND after --, which names the node by {name} or {host}
    #[arg(long, requires_all = ["admin", "command"])]
    pub(super) stop: bool,
    /// How long a stopped node may take to come back
    #[arg(long, value_name = "TIME", default_value = "5min", value_parser = parse_time, requires = "stop")]
    pub(super) recovery_timeout: Duration,
    /// Don't ask before stopping nodes
    #[arg(long, requires = "stop")]
    pub(super) yes: bool,
}

/// Accepts the faults that need no privileges.
fn fault_parser() -> impl TypedValueParser<Value = FaultKind> {
    PossibleValuesParser::new(["kill", "freeze", "drain", "restart", "rollout"])
        .try_map(|name| FaultKind::from_str(&name, false))
}

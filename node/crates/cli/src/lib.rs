//! Implements the command line.
//!
//! Exit codes: 0 success, 1 runtime failure, 2 invalid usage or configuration, 3 another
//! node has this node's name, 130 interrupted. A restart does not help after 2 or 3.

mod accounts;
mod admin;
mod admin_access;
mod args;
mod backup;
mod block;
mod calls;
mod chaos;
mod check;
mod client_settings;
mod confirm;
mod connector;
mod credentials;
mod demo;
mod drain;
mod events;
mod failures;
mod files;
mod forget;
mod generate;
mod help;
mod import;
mod inspect;
mod local;
mod moment;
mod process;
mod query;
#[cfg(test)]
mod reference;
mod remove_user;
mod retire;
mod routes;
mod runtime;
mod sessions;
mod state;
mod status;
mod stderr;
mod survey;
mod table;
mod timers;
mod tool_call;
mod top;
mod update;
mod upstreams;
mod versions;

pub use args::NodeArgs;
pub use runtime::{CliError, build_runtime};

use args::{AdminArgs, RetireArgs, SessionsArgs, UpstreamsArgs};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use ringway_config::Config;
use ringway_os::sys;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

/// The commands that run a server. The program supplies them, so that this crate compiles independently of the node.
#[derive(Debug)]
pub struct Servers {
    pub node: fn(NodeArgs) -> Result<(), CliError>,
    pub mcp_demo: fn(Option<SocketAddr>) -> anyhow::Result<()>,
    pub guardian: fn() -> io::Result<()>,
    pub install: fn(&Config) -> Result<(), CliError>,
    /// Starts each route's server, except where a previous configuration has the same revision.
    pub prove: fn(&Config, Option<&Config>) -> Result<(), CliError>,
}

/// A cluster of equal gateway nodes for the Model Context Protocol: any node serves any session.
#[derive(Debug, Parser)]
#[command(name = "ringway", version = env!("RINGWAY_VERSION"), disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Exit when standard input is closed; used by the demo's processes
    #[arg(long, global = true, hide = true)]
    exit_with_stdin: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one node until SIGTERM or SIGINT
    Node(Box<NodeArgs>),
    /// Run a local demo cluster with a built-in MCP server, or with your own servers
    Demo(demo::DemoArgs),
    /// List a route's tools and its time to start, or the reason that it fails
    Tools(Box<inspect::tools::ToolsArgs>),
    /// Call a tool and print its result
    #[command(
        override_usage = "ringway call [OPTIONS] [ROUTE] <TOOL> [KEY=VALUE | JSON]... [-- <COMMAND>...]"
    )]
    Call(Box<inspect::call::CallArgs>),
    /// Test the loss of nodes: in a temporary local cluster, or with --admin in your own
    ///
    /// Exits with 0 if the test passes, 1 if it fails, 2 for invalid usage, and 130 if it is interrupted.
    Chaos(Box<chaos::ChaosArgs>),
    /// Run the built-in demo MCP server: stdio, or HTTP when an address is given
    McpDemo {
        /// Serve HTTP at this address instead of stdio
        #[arg(long, value_name = "ADDR")]
        http: Option<SocketAddr>,
    },
    /// Generate a cluster secret, a backup key or an admin token
    Secret {
        /// Instead of printing a secret, create these files, each with its own secret and readable only by you
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Generate API keys for users
    ///
    /// Prints each key's line for the `api_keys` file on stdout, and the key itself on stderr
    ApiKey {
        /// Name of the key's owner
        name: String,
        /// Further users, who each get a key
        #[arg(value_name = "NAME")]
        others: Vec<String>,
    },
    /// Validate a configuration and report every error with its line
    Check {
        #[command(flatten)]
        file: check::ConfigFile,
        /// Also install and start each stdio server once, and exit with 1 if one does not start
        #[arg(long)]
        start: bool,
    },
    /// Install the packages of npx and uvx commands in advance, for an image or an offline host
    Install(check::ConfigFile),
    /// Write the newest versions of npx and uvx packages into a configuration
    Update(update::UpdateArgs),
    /// Convert the servers in an MCP client's file (mcpServers), or add them to a configuration
    Import(Box<import::ImportArgs>),
    /// Print the configuration's JSON Schema, for completion in editors
    Schema,
    /// Exit with 0 if a node is ready; otherwise print the reason and exit with 1
    Ready(AdminArgs),
    /// Show the cluster's current problems, each with its cause and remedy
    ///
    /// Exits with 0 if there is no problem, and otherwise with 1.
    Status(AdminArgs),
    /// Show why recent calls have failed, with their servers' stderr
    Failures(failures::FailuresArgs),
    /// List the latest calls, or compare tools, callers or replicas by their calls, errors and latency
    Calls(calls::CallsArgs),
    /// Refuse a user at all nodes, or list the blocked users
    Block {
        /// An API key's name, or a token's subject or alias
        name: Option<String>,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Admit a blocked user again
    Unblock {
        /// The name, as `ringway block` lists it
        name: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List or revoke the accounts that users have connected
    Accounts(accounts::AccountsArgs),
    /// Block a user, and delete the user's sessions, servers, homes, accounts and states on all nodes
    RemoveUser(remove_user::RemoveUserArgs),
    /// List the nodes of the cluster
    Members(AdminArgs),
    /// Show each node's share of the hash ring, and its sessions
    Ring(AdminArgs),
    /// Show a session's caller, replica and owner, and why that node owns it
    Locate {
        /// The session id, as in the Mcp-Session-Id header or as `ringway sessions` shows it
        id: String,
        /// Look up ID as an affinity key, unless it is a session id
        #[arg(long)]
        key: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List the cluster's sessions, with their callers and replicas
    Sessions(SessionsArgs),
    /// End a session on any node; its client gets 404 from then on
    End {
        /// The session id, as in the Mcp-Session-Id header or as `ringway sessions` shows it
        id: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Show the cluster's recent events and follow new ones until Ctrl-C, or show the history of one session
    Events {
        /// Show only the nodes' log lines about this session: its id as in the Mcp-Session-Id header, the log, or
        /// `ringway sessions`
        #[arg(long, value_name = "ID")]
        session: Option<String>,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Declare nodes permanently gone, so that the others take over their sessions
    Forget {
        /// The nodes' names, as `ringway members` shows them
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List the routes, with their auth, tool rules, and the last minute's calls, errors and latency
    Routes(AdminArgs),
    /// List the nodes' memory, and the stdio servers that use the most memory, CPU or disk
    Top(top::TopArgs),
    /// Show the recent stderr of a route's stdio servers on all nodes
    Stderr {
        /// The route's path, such as /mcp; a merged route stands for its members
        route: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List the upstream servers, with their state, sessions and last error
    Upstreams(UpstreamsArgs),
    /// Take a server out of service on all nodes: it gets no new users, and keeps those that it has
    Retire(RetireArgs),
    /// List, export, import, restore, move or delete the saved state of stdio servers
    State(state::StateArgs),
    /// List, verify or restore the backup of saved states in object storage
    Backup(backup::BackupArgs),
    /// Supervise the child processes of the parent node, and stop them when it exits
    #[command(hide = true)]
    Guardian,
    /// Drain a node and wait until it has left: its sessions move to other nodes, its calls finish
    ///
    /// Fails unless the remaining nodes have confirmed every saved state of the node.
    Drain {
        /// Drain timeout, in seconds or with a unit (5min); requests still in flight then are aborted.
        /// If not given, the node's `drain_timeout` applies where that is longer [default: 60]
        #[arg(long, value_name = "SECONDS", value_parser = drain::parse_deadline)]
        deadline: Option<u64>,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Print the completion script for a shell
    Completions {
        /// The shell that will load the script
        shell: clap_complete::Shell,
    },
    /// Write the man pages, one for each command
    Man {
        /// The directory for the pages; created if it is missing
        dir: PathBuf,
    },
    /// Print the version
    Version,
    /// Show the list of commands, or one command's help
    Help {
        /// The command, such as `import` or `state export`
        command: Vec<String>,
    },
}

/// Runs the command line of this process. Call this before any thread starts.
#[expect(unsafe_code, reason = "changes the environment")]
pub fn main(servers: &Servers) -> ExitCode {
    if let Err(error) = sys::from_env() {
        ringway_log::print_stderr(&format!("ringway: {error}"));
        return ExitCode::from(2);
    }
    // The demo server runs as a child process, and has no node secrets to hide.
    if std::env::args_os().nth(1).is_none_or(|command| command != "mcp-demo") {
        // SAFETY: no thread has been started, and no variable changed.
        unsafe { sys::current().hide_environment() };
    }
    match sys::current().run_init() {
        Ok(Some(code)) => return code,
        Ok(None) => {}
        Err(error) => ringway_log::print_stderr(&format!(
            "ringway: can't reap orphaned processes of this container: {error}"
        )),
    }
    let matches = args::expand_paths(help::grouped(Cli::command())).try_get_matches();
    let matches = matches.unwrap_or_else(|error| {
        let command = std::env::args_os().nth(1).unwrap_or_default();
        help::with_hint(help::without_hidden_flags(error, &Cli::command()), &command.to_string_lossy()).exit()
    });
    run(Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()), servers)
}

fn run(cli: Cli, servers: &Servers) -> ExitCode {
    if cli.exit_with_stdin {
        process::exit_with_stdin();
    }
    let done = match cli.command {
        Command::Node(args) => (servers.node)(*args),
        Command::Demo(args) => demo::run(args),
        Command::Tools(args) => inspect::tools::run(*args),
        Command::Call(args) => inspect::call::run(&args),
        Command::Chaos(args) => chaos::run(&args),
        Command::McpDemo { http } => (servers.mcp_demo)(http).map_err(CliError::from),
        Command::Secret { files } => credentials::write_secrets(&files),
        Command::ApiKey { name, others } => credentials::print_api_keys(&name, &others),
        Command::Check { file, start } => check::run(&file.path(), start, servers),
        Command::Install(file) => {
            check::load_to_install(&file.path()).and_then(|config| (servers.install)(&config))
        }
        Command::Update(args) => update::run(&args),
        Command::Import(args) => import::run(&args),
        Command::Schema => generate::schema(),
        Command::Ready(args) => query::check_ready(&args),
        Command::Status(args) => status::run(&args),
        Command::Failures(args) => failures::run(&args),
        Command::Calls(args) => calls::run(&args),
        Command::Block { name: None, admin } => block::list(&admin),
        Command::Block { name: Some(name), admin } => block::set(&admin, &name, true),
        Command::Unblock { name, admin } => block::set(&admin, &name, false),
        Command::Accounts(args) => accounts::run(&args),
        Command::RemoveUser(args) => remove_user::run(&args),
        Command::Members(args) => query::print_nodes(&args),
        Command::Ring(args) => query::print_ring(&args),
        Command::Locate { id, key, admin } => query::locate(&admin, &id, key),
        Command::Sessions(args) => sessions::run(&args),
        Command::End { id, admin } => query::end_session(&admin, &id),
        Command::Events { session: None, admin } => events::run(&admin),
        Command::Events { session: Some(id), admin } => events::print_history(&admin, &id),
        Command::Forget { names, yes, admin } => {
            names.iter().try_for_each(|name| forget::run(&admin, name, yes))
        }
        Command::Routes(args) => routes::run(&args),
        Command::Top(args) => top::run(&args),
        Command::Stderr { route, admin } => stderr::run(&admin, &route),
        Command::Upstreams(args) => upstreams::run(&args),
        Command::Retire(args) => retire::run(&args),
        Command::State(args) => state::run(args),
        Command::Backup(args) => backup::run(args),
        Command::Guardian => (servers.guardian)().map_err(|error| CliError::Running(error.into())),
        Command::Drain { deadline, admin } => drain::run(&admin, deadline),
        Command::Completions { shell } => generate::completions(Cli::command(), shell),
        Command::Man { dir } => generate::man_pages(Cli::command(), &dir),
        Command::Version => {
            table::print_line(Cli::command().render_version().trim_end());
            Ok(())
        }
        Command::Help { command } => help::print(help::grouped(Cli::command()), &command),
    };
    let (message, code) = match done {
        Ok(()) => return ExitCode::SUCCESS,
        Err(CliError::Running(error)) => (format!("ringway: {error:#}"), 1),
        Err(CliError::Reported) => return ExitCode::FAILURE,
        Err(CliError::Interrupted) => ("ringway: interrupted".to_owned(), 130),
        Err(CliError::Usage(message)) => (message, 2),
        Err(CliError::NameTaken(error)) => (format!("ringway: {error:#}"), 3),
    };
    ringway_log::print_stderr(&message);
    ExitCode::from(code)
}

//! The commands that run a server. [`ringway_cli`] parses the command line, and has all other commands.

mod mcp_demo;
mod memory;
mod node;
mod servers;

use ringway_cli::Servers;

pub(crate) const SERVERS: Servers = Servers {
    node: node::run,
    mcp_demo: mcp_demo::run,
    guardian: ringway_host::stdio::guardian::run,
    install: servers::install,
    prove: servers::prove,
};

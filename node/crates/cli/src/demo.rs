//! `ringway demo`: starts a local cluster of processes and prints commands to try on it.

mod guide;

use super::admin_access::{local_admin, local_listener};
use super::local::{ANY_PORT, LocalCluster, Logs, ServerArgs, Setup, loopback, shutdown_signal};
use super::process::{ChildProcess, stop_all};
use super::runtime::{CliError, build_runtime};
use crate::timers::EARLY_EXIT;
use anyhow::{Context, ensure};
use clap::Args;
use std::net::SocketAddr;
use std::process::{ExitStatus, Stdio};
use std::task::Poll;

const FIRST_PEER: SocketAddr = loopback(7400);
/// A process that exits early this many times in a row is not restarted.
const EARLY_EXITS_MAX: u32 = 5;

#[derive(Debug, Args)]
pub(super) struct DemoArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// Let the system choose all ports, instead of starting from those in ringway.toml, or from 8080 and 9400
    #[arg(long)]
    any_ports: bool,
    #[command(flatten)]
    server: ServerArgs,
}

pub(super) fn run(mut args: DemoArgs) -> Result<(), CliError> {
    args.server.default_to_file();
    // The first node listens where the other commands look for a node.
    let ((listen, has_tls), admin) = (local_listener(), local_admin());
    let first = if args.any_ports { [ANY_PORT; 3] } else { [listen, FIRST_PEER, admin] };
    let expected = guide::Expected { listen: (!has_tls).then_some(listen), admin };
    // `System::kill_with_parent` fires when the starting *thread* ends; this one is the main thread.
    build_runtime()?.block_on(async {
        let interrupted = shutdown_signal()?;
        let setup = Setup::new(&args.server)?;
        let mut demo = Demo { cluster: LocalCluster::new(&setup, Logs::Warnings)?, servers: Vec::new() };
        let running = async {
            demo.start(&args, first).await?;
            guide::print(&demo.cluster, &setup.config.routes, &args.server, expected).await;
            demo.keep_running().await
        };
        let result = tokio::select! {
            result = running => result,
            () = interrupted => Ok(()),
        };
        // The servers go last, or the draining nodes would report them as failing.
        stop_all([demo.cluster.take_processes(), demo.servers]).await;
        Ok(result?)
    })
}

struct Demo {
    cluster: LocalCluster,
    /// One built-in MCP server for each node, unless the user has given servers.
    servers: Vec<ChildProcess>,
}

impl Demo {
    /// `first` has the first node's addresses for clients, peers and operators. The other nodes get the following ports.
    async fn start(&mut self, args: &DemoArgs, first: [SocketAddr; 3]) -> anyhow::Result<()> {
        for index in 0..u16::from(args.nodes) {
            let mut flags = Vec::new();
            if args.server.is_empty() {
                let server = start_server("127.0.0.1:0").await?;
                flags.push(format!("--upstream={}", server.last_word_of_ready_line()?));
                self.servers.push(server);
            }
            let following = |first: SocketAddr| match first.port() {
                0 => first,
                port => SocketAddr::new(first.ip(), port.checked_add(index).unwrap_or(0)),
            };
            self.cluster.add(first.map(following), flags).await?;
        }
        self.cluster.wait_until_settled().await
    }

    /// Restarts exited processes on their old addresses, so that users can kill any of them. Fails if one keeps exiting.
    async fn keep_running(&mut self) -> anyhow::Result<()> {
        let names: Vec<_> = self.cluster.nodes.keys().cloned().collect();
        let mut early_exits = vec![0; names.len() + self.servers.len()];
        loop {
            let nodes = self.cluster.nodes.values_mut().map(|node| &mut node.process);
            let mut processes: Vec<_> = nodes.chain(&mut self.servers).collect();
            let (index, status) = first_exit(&mut processes).await?;
            let label =
                names.get(index).map_or_else(|| "an MCP server".to_owned(), |name| format!("node {name}"));
            early_exits[index] =
                if processes[index].started.elapsed() < EARLY_EXIT { early_exits[index] + 1 } else { 0 };
            ensure!(early_exits[index] < EARLY_EXITS_MAX, "{label} of the demo ended unexpectedly: {status}");

            println!("{label} has ended ({status}), and is started again.");
            let pid = if let Some(name) = names.get(index) {
                self.cluster.restart(name).await?;
                self.cluster.node(name)?.process.pid()
            } else {
                let url = processes[index].last_word_of_ready_line()?;
                *processes[index] =
                    start_server(url.split('/').nth(2).context("the server's URL has no address")?).await?;
                processes[index].pid()
            };
            println!("{label} now has pid {}.", pid.unwrap_or_default());
        }
    }
}

async fn start_server(address: &str) -> anyhow::Result<ChildProcess> {
    ChildProcess::start(&["mcp-demo", "--http", address].map(str::to_owned), None, Stdio::inherit()).await
}

/// Waits for a process to exit, and returns its index and exit status.
async fn first_exit(processes: &mut [&mut ChildProcess]) -> anyhow::Result<(usize, ExitStatus)> {
    let mut exits: Vec<_> = processes.iter_mut().map(|process| Box::pin(process.wait())).collect();
    std::future::poll_fn(|cx| {
        for (index, exit) in exits.iter_mut().enumerate() {
            if let Poll::Ready(status) = exit.as_mut().poll(cx) {
                return Poll::Ready(status.map(|status| (index, status)));
            }
        }
        Poll::Pending
    })
    .await
}

//! `ringway demo`: starts a local cluster of processes and prints commands to try on it.

use super::args::DemoArgs;
use super::process::DemoChild;
use super::runtime::{CliError, build_runtime};
use anyhow::Context;
use std::net::{TcpListener, UdpSocket};
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

/// Timeout for stopping a process. An idle node drains in about a second.
const END_TIME: Duration = Duration::from_secs(5);
/// A process that exits this quickly, this many times in a row, is not restarted.
const EARLY_EXIT: Duration = Duration::from_secs(1);
const EARLY_EXITS_MAX: u32 = 5;

pub(super) fn run(args: &DemoArgs) -> Result<(), CliError> {
    if args.upstream.is_some() && !args.command.is_empty() {
        return Err(CliError::Usage("ringway: give --upstream or a command, not both".to_owned()));
    }
    build_runtime()?.block_on(run_demo(args)).map_err(CliError::from)
}

async fn run_demo(args: &DemoArgs) -> anyhow::Result<()> {
    // `System::kill_with_parent` fires when the starting *thread* ends; this one is the main thread.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // All demos use the development secret. A random cluster name keeps out the nodes of another demo, which may later
    // reuse a port of this one.
    let cluster = format!("demo-{}", super::runtime::random_hex()?);
    let mut servers = Vec::new();
    let mut nodes = Vec::<DemoProcess>::new();
    for at in 0..args.nodes {
        let served_by: Vec<String> = match (&args.upstream, args.command.is_empty()) {
            (Some(url), _) => vec!["--upstream".to_owned(), url.clone()],
            (None, false) => ["--".to_owned()].into_iter().chain(args.command.iter().cloned()).collect(),
            (None, true) => {
                let server = DemoProcess::start(DemoRole::Server, "127.0.0.1:0").await?;
                let url = server.process.last_word()?;
                servers.push(server);
                vec!["--upstream".to_owned(), url]
            }
        };
        let name = char::from(b'a' + at).to_string();
        // The first node gets the default ports, and the others the following ones.
        let addresses = [8080, 7400, 9400]
            .map(|first| preferred_address(if args.any_ports { 0 } else { first + u16::from(at) }));
        let seeds = nodes.first().map(|first| first.process.ready_value("peer")).transpose()?;
        let kind =
            DemoRole::Node { cluster: cluster.clone(), name, seeds: seeds.into_iter().collect(), served_by };
        nodes.push(DemoProcess::start(kind, &addresses.join(" ")).await?);
    }
    print_guide(&nodes, &cluster, args.upstream.is_none() && args.command.is_empty())?;

    let mut parts: Vec<DemoProcess> = nodes.into_iter().chain(servers).collect();
    let failed = tokio::select! {
        failed = keep_running(&mut parts) => failed,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    // The servers go last, or the draining nodes would report them as failing.
    let (servers, nodes) =
        parts.into_iter().partition::<Vec<_>, _>(|part| matches!(part.kind, DemoRole::Server));
    for group in [nodes, servers] {
        let ending: JoinSet<()> = group.into_iter().map(|part| part.process.terminate(END_TIME)).collect();
        ending.join_all().await;
    }
    let _ = std::fs::remove_dir_all(state_dir(&cluster));
    failed
}

/// Returns the demo's state directory, which is removed when it ends.
fn state_dir(cluster: &str) -> std::path::PathBuf {
    std::env::temp_dir().join(format!("ringway-{cluster}"))
}

/// A process of the demo, and how to restart it.
struct DemoProcess {
    kind: DemoRole,
    process: DemoChild,
    since: Instant,
    /// Number of consecutive early exits.
    early_exits: u32,
}

enum DemoRole {
    /// The demo's MCP server.
    Server,
    Node {
        cluster: String,
        name: String,
        seeds: Vec<String>,
        served_by: Vec<String>,
    },
}

impl DemoProcess {
    /// Starts a process on `addresses`: one for a server, three for a node.
    async fn start(kind: DemoRole, addresses: &str) -> anyhow::Result<Self> {
        let mut addresses = addresses.split(' ').map(str::to_owned);
        let flags: Vec<String> = match &kind {
            DemoRole::Server => {
                ["mcp-demo", "--http"].map(str::to_owned).into_iter().chain(addresses).collect()
            }
            DemoRole::Node { cluster, name, seeds, served_by } => {
                let fixed = ["node", "--cluster", cluster, "--name", name, "--log", "warn"];
                let mut flags = fixed.map(str::to_owned).to_vec();
                for flag in ["--listen", "--peer", "--admin"] {
                    flags.extend([flag.to_owned(), addresses.next().unwrap_or_default()]);
                }
                flags.extend(seeds.iter().flat_map(|seed| ["--seed".to_owned(), seed.clone()]));
                flags.extend(served_by.iter().cloned()); // a command goes last
                flags
            }
        };
        let state_dir = match &kind {
            DemoRole::Node { cluster, .. } => Some(state_dir(cluster)),
            DemoRole::Server => None,
        };
        Ok(Self {
            kind,
            process: DemoChild::start(&flags, state_dir).await?,
            since: Instant::now(),
            early_exits: 0,
        })
    }

    fn addresses(&self) -> anyhow::Result<String> {
        match self.kind {
            DemoRole::Server => {
                let url = self.process.last_word()?;
                let address = url.split('/').nth(2);
                Ok(address.context("the server's URL has no address")?.to_owned())
            }
            DemoRole::Node { .. } => {
                let all = ["listen", "peer", "admin"].map(|key| self.process.ready_value(key));
                Ok(all.into_iter().collect::<anyhow::Result<Vec<_>>>()?.join(" "))
            }
        }
    }
}

/// Restarts exited processes on their old addresses, so that users can kill any of them. Fails if one keeps exiting.
async fn keep_running(parts: &mut [DemoProcess]) -> anyhow::Result<()> {
    loop {
        let (at, how) = first_exit(parts).await;
        let peers = parts.iter().enumerate().filter(|(other, _)| *other != at);
        let peers: Vec<_> = peers.filter_map(|(_, part)| part.process.ready_value("peer").ok()).collect();
        let part = &mut parts[at];
        let what = match &mut part.kind {
            DemoRole::Server => "an MCP server".to_owned(),
            DemoRole::Node { name, seeds, .. } => {
                *seeds = peers;
                format!("node {name}")
            }
        };
        let early_exits = if part.since.elapsed() < EARLY_EXIT { part.early_exits + 1 } else { 0 };
        if early_exits == EARLY_EXITS_MAX {
            anyhow::bail!("{what} of the demo ended unexpectedly: {how}");
        }
        println!("{what} has ended ({how}), and is started again.");
        let addresses = part.addresses()?;
        let kind = std::mem::replace(&mut part.kind, DemoRole::Server);
        *part = DemoProcess { early_exits, ..DemoProcess::start(kind, &addresses).await? };
    }
}

/// Returns a loopback address with `port`, so that clients find every demo at the same place, or with port 0 if that is
/// in use.
fn preferred_address(port: u16) -> String {
    let at = ("127.0.0.1", port);
    let is_free = TcpListener::bind(at).is_ok() && UdpSocket::bind(at).is_ok();
    format!("127.0.0.1:{}", if is_free { port } else { 0 })
}

/// Waits for a process to exit, and returns its index and exit status.
async fn first_exit(parts: &mut [DemoProcess]) -> (usize, String) {
    let waiting = parts.iter_mut().map(|part| Box::pin(part.process.wait_exit()));
    let mut waiting: Vec<_> = waiting.collect();
    std::future::poll_fn(|cx| {
        let ended = waiting.iter_mut().enumerate().find_map(|(at, one)| match one.as_mut().poll(cx) {
            std::task::Poll::Ready(how) => Some((at, how)),
            std::task::Poll::Pending => None,
        });
        ended.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
    })
    .await
}

/// Prints how to connect common clients.
fn print_clients(url: &str) {
    println!(
        r#"
Connect your client to any node:

  Claude Code      claude mcp add --transport http ringway {url}
  Cursor           .cursor/mcp.json   {{ "mcpServers": {{ "ringway": {{ "url": "{url}" }} }} }}
  VS Code          .vscode/mcp.json   {{ "servers": {{ "ringway": {{ "type": "http", "url": "{url}" }} }} }}
  TypeScript SDK   new StreamableHTTPClientTransport(new URL("{url}"))
  Python SDK       streamable_http_client("{url}")"#
    );
}

fn print_guide(nodes: &[DemoProcess], cluster: &str, is_built_in: bool) -> anyhow::Result<()> {
    let mut endpoints = Vec::new();
    println!(
        "Ringway demo: {} nodes in front of an MCP server. Any of them serves any session.\n",
        nodes.len()
    );
    for DemoProcess { process: node, .. } in nodes {
        let (name, listen, admin) =
            (node.ready_value("name")?, node.ready_value("listen")?, node.ready_value("admin")?);
        println!("  node {name}   MCP http://{listen}/mcp   admin http://{admin}");
        endpoints.push((name, format!("http://{listen}/mcp"), format!("http://{admin}")));
    }
    let first = &endpoints[0];
    let last = &endpoints[endpoints.len() - 1];
    let call = if is_built_in {
        r#"{"jsonrpc":"2.0","id":2,"method":"tools/call","params":{"name":"count","arguments":{}}}"#
    } else {
        r#"{"jsonrpc":"2.0","id":2,"method":"tools/list"}"#
    };
    print_clients(&first.1);
    println!(
        r#"
Or try it by hand. Open a session on node {first_name}; its id is kept in $SID:

  SID=$(curl -si {first_url} -H 'content-type: application/json' -H 'accept: application/json, text/event-stream' -d '{{"jsonrpc":"2.0","id":1,"method":"initialize","params":{{"protocolVersion":"2025-11-25","capabilities":{{}},"clientInfo":{{"name":"curl","version":"1"}}}}}}' | tr -d '\r' | awk -F': ' 'tolower($1)=="mcp-session-id"{{print $2}}'); echo $SID

Use it on node {first_name}, then on node {last_name}. It is the same session on both. The header ringway-node names
its owner, ringway-hops the number of hops to it:

  curl -si {first_url} -H "mcp-session-id: $SID" -H 'content-type: application/json' -H 'accept: application/json, text/event-stream' -d '{call}'

  curl -si {last_url} -H "mcp-session-id: $SID" -H 'content-type: application/json' -H 'accept: application/json, text/event-stream' -d '{call}'

Ask any node which node owns it, and why:

  {program} locate $SID --admin {last_admin}
  {program} members --admin {first_admin}
  {program} ring --admin {first_admin}

Let another node join, with an MCP server of your own:

  {program} node --cluster {cluster} --seed {seed} --name new --listen 127.0.0.1:0 --peer 127.0.0.1:0 --admin 127.0.0.1:0 --upstream URL

Kill any of its processes, with -9 too: sessions go on, and it is started again.
Ctrl-C ends the demo.
"#,
        seed = nodes[0].process.ready_value("peer")?,
        first_name = first.0,
        first_url = first.1,
        first_admin = first.2,
        last_name = last.0,
        last_url = last.1,
        last_admin = last.2,
        program = std::env::args().next().unwrap_or_else(|| "ringway".to_owned()),
    );
    Ok(())
}

//! The text that the demo prints once its cluster has formed.

use crate::admin::ask_for_token_file;
use crate::client_settings::{self, KEY_VARIABLE, shell_quote};
use crate::local::{LocalCluster, ServerArgs};
use ringway_config::{Auth, Route};
use ringway_text::join_list;
use std::net::SocketAddr;
use std::sync::Arc;

/// Where the commands in the working directory look for a node.
#[derive(Clone, Copy)]
pub(super) struct Expected {
    /// `None` if they expect TLS.
    pub(super) listen: Option<SocketAddr>,
    pub(super) admin: SocketAddr,
}

pub(super) async fn print(
    cluster: &LocalCluster,
    routes: &[Arc<Route>],
    server: &ServerArgs,
    expected: Expected,
) {
    // The examples use a merged route if there is one.
    let route = routes.iter().min_by_key(|route| (!route.speaks_mcp(), !route.is_merged()));
    let path = route.map_or("/mcp", |route| &route.path);
    let auth = route.and_then(|route| route.auth.as_deref());
    let Some(((first_name, first), (last_name, last))) =
        cluster.nodes.first_key_value().zip(cluster.nodes.last_key_value())
    else {
        return;
    };

    let token_file = ask_for_token_file(&first.admin_url()).await;

    let servers = server
        .config
        .as_ref()
        .map_or_else(|| "an MCP server".to_owned(), |file| format!("the servers of {}", file.display()));
    println!(
        "Ringway demo: {} in front of {servers}. Any of them serves any session.\n",
        crate::table::count(cluster.nodes.len(), "node")
    );
    for (name, node) in &cluster.nodes {
        let pid = node.process.pid().unwrap_or_default();
        println!("  node {name}   MCP {}{path}   admin {}   pid {pid}", node.origin(), node.admin_url());
    }
    println!("\nOpen the dashboard in a browser, at any admin address: {}", first.admin_url());
    if let Some(file) = token_file {
        println!(
            "The dashboard asks for an admin token. Each node has its own; this prints that of node {first_name}:\n\n  cat {}",
            shell_quote(&file)
        );
    }
    if first.admin_url() != format!("http://{}", expected.admin) {
        println!(
            "The demo is not at {}, so commands such as `ringway status` need --admin with one of these addresses.",
            expected.admin
        );
    }
    if expected.listen.is_none_or(|listen| first.origin() != format!("http://{listen}")) {
        println!("`ringway tools` and `ringway call` reach the demo only with a route's whole URL.");
    }
    if server.config.is_some() {
        println!(
            "\nRoutes: {}. Their saved state is deleted when the demo ends.",
            join_list(routes.iter().map(|route| &route.path))
        );
    }
    print_clients(&(first.origin() + path), matches!(auth, Some(Auth::ApiKeys(..))));

    let [first_url, last_url] =
        [first, last].map(|node| shell_quote(&(node.origin() + path)) + &credentials_flag(auth));
    print_requests(first_name, &first_url, last_name, &last_url, server.is_empty());
    // The full path works in another terminal, even if a launcher such as uvx has changed this one's PATH.
    let program =
        shell_quote(&std::env::current_exe().unwrap_or_else(|_| "ringway".into()).to_string_lossy());
    println!(
        r#"
Ask any node which node owns it, and why:

  {program} locate $SID --admin {last_admin}
  {program} members --admin {first_admin}
  {program} ring --admin {first_admin}

List the tools:

  {program} tools {first_url}

Let another node join, with an MCP server of your own:

  {program} node --cluster {cluster} --seed {seed} --name new --listen 127.0.0.1:0 --peer 127.0.0.1:0 --admin 127.0.0.1:0 --upstream URL

Kill any of its processes, with -9 too: sessions go on, and it is started again.
If a session loses its server's memory, its next tool call is refused with an error that says so.
Ctrl-C ends the demo.
"#,
        cluster = cluster.name,
        seed = first.peer_address(),
        first_admin = first.admin_url(),
        last_admin = last.admin_url(),
    );
}

/// Returns the flag with which curl and `ringway tools` authenticate.
fn credentials_flag(auth: Option<&Auth>) -> String {
    match auth {
        Some(Auth::Header(name)) => format!(" -H {}", shell_quote(&format!("{name}: demo"))),
        Some(Auth::ApiKeys(..) | Auth::Jwt(_)) => format!(r#" -H "authorization: Bearer ${KEY_VARIABLE}""#),
        None => String::new(),
    }
}

fn print_clients(url: &str, has_key: bool) {
    println!(
        "\nConnect your client to any node:\n\n{}",
        client_settings::format(url, has_key, &Default::default())
    );
    if !has_key {
        println!("  TypeScript SDK   new StreamableHTTPClientTransport(new URL({url:?}))");
        println!("  Python SDK       streamable_http_client({url:?})");
    }
}

fn print_requests(first_name: &str, first_url: &str, last_name: &str, last_url: &str, is_built_in: bool) {
    let call = if is_built_in {
        r#"{"jsonrpc":"2.0","id":2,"method":"tools/call","params":{"name":"count","arguments":{}}}"#
    } else {
        r#"{"jsonrpc":"2.0","id":2,"method":"tools/list"}"#
    };
    println!(
        r#"
Or try it by hand. Open a session on node {first_name}; its id is kept in $SID:

  SID=$(curl -si {first_url} -H 'content-type: application/json' -H 'accept: application/json, text/event-stream' -d '{{"jsonrpc":"2.0","id":1,"method":"initialize","params":{{"protocolVersion":"2025-11-25","capabilities":{{}},"clientInfo":{{"name":"curl","version":"1"}}}}}}' | tr -d '\r' | awk -F': ' 'tolower($1)=="mcp-session-id"{{print $2}}'); echo $SID

Use it on node {first_name}, then on node {last_name}. It is the same session on both. The header ringway-node names
its owner, ringway-hops the number of hops to it:

  curl -si {first_url} -H "mcp-session-id: $SID" -H 'content-type: application/json' -H 'accept: application/json, text/event-stream' -d '{call}'

  curl -si {last_url} -H "mcp-session-id: $SID" -H 'content-type: application/json' -H 'accept: application/json, text/event-stream' -d '{call}'"#
    );
}

//! The keys of a route.

use super::Shape::{AnyTable, Boolean, Either, Integer, Table, Tables, Text, TextTable, Texts, Words};
use super::auth::AUTH;
use super::{Key, SIZE, key};

pub(crate) const ROUTE: &[Key] = &[
    key("path", Text, "The path that clients request, such as /mcp."),
    key("upstream", Texts, "The URL of the server, or a list of replicas."),
    key("headers", TextTable, "Headers for the server, such as a token."),
    key("headers_command", Texts, "A program, with arguments, that prints headers for the server."),
    key(
        "account",
        Either(&[Words(&["token", "oauth"]), Table(ACCOUNT)]),
        "Each user's own account at the server.",
    ),
    key("authorization", Words(&["pass", "drop"]), "Whether the server gets the client's Authorization."),
    key("upstream_tls", Table(UPSTREAM_TLS), "TLS to the server."),
    key("http_version", Words(&["auto", "1.1", "2"]), "The HTTP version of requests to the server."),
    key("upstream_keep_alive_timeout", Text, "How long an idle connection is reused, such as 5s."),
    key("health_check", Text, "The server's path for health checks, such as /health."),
    key("transport", Words(&["streamable-http", "sse"]), "The MCP transport that the server speaks."),
    key("command", Texts, "The program and arguments of an MCP server over stdio."),
    key("merge", Tables(MEMBER), "The routes to serve as one server."),
    key("list_timeout", Text, "How long a merged route waits for slow members, such as 8s."),
    key("sessionless", Boolean, "Whether a merged route or a shared server works without sessions."),
    key("env", TextTable, "Variables for the command."),
    key("env_file", Text, "A file of variables for the command."),
    key("cwd", Text, "The command's working directory: a path, {home} or {state}."),
    key("home", Words(&["private", "overlay", "shared"]), "The command's home directory."),
    key("home_files", Texts, "Files of the node's home that every private home links to."),
    key("home_copies", Texts, "Files of the node's home of which every private home gets its own copy."),
    key("roots", Words(&["pass", "none"]), "Whether the command gets clients' roots."),
    key("sandbox", Boolean, "Hide other servers' state, secret files and the admin port from the command."),
    key("read_only_home", Boolean, "Keep a sandboxed command from changing the node's home."),
    key("readable", Texts, "Further paths in the node's home that a sandboxed command may read."),
    key("writable", Texts, "Further paths that a sandboxed command may change, and sockets that it may use."),
    key("install", Boolean, "Install the package of an npx or uvx command once, and start it directly."),
    key("start_timeout", Text, "How long the command may take to answer at first, such as 60s."),
    key("spare", Integer, "The number of pre-started processes for new sessions."),
    key("sleep_after", Text, "The idle time after which a process is stopped, such as 10m."),
    key("max_memory", SIZE, "The memory of each server with all its processes, such as 512MiB."),
    key("max_disk", SIZE, "The size of each server's temporary files and unsaved home, such as 2GiB."),
    key("rebalance", Boolean, "Whether running servers may move for balance, or give way."),
    key(
        "state",
        Either(&[Boolean, Words(&["session", "caller", "shared"])]),
        "Gives the command a durable folder: for each session, for each caller, or for all.",
    ),
    key("state_without_auth", Words(&["session", "shared"]), "Replaces a caller's state without `auth`."),
    key("max_state_bytes", Integer, "The maximum size of the state folder."),
    key("max_state_lag", Text, "Answer calls before the save, and save within this time, such as 2s."),
    key("state_exclude", Texts, "Patterns of files that are not saved."),
    key("affinity_per_caller", Boolean, "Whether callers with one affinity key get separate processes."),
    key(
        "unattributed_requests",
        Words(&["refuse", "guess"]),
        "What to do with a shared server's request whose caller is uncertain.",
    ),
    key("state_name", Text, "The name of the route's state. Set it to the former path after a rename."),
    key("state_history", Text, "How long earlier versions of a state are kept, such as 30d."),
    key("state_retention", Text, "How long unused state is kept, such as 7d or forever."),
    key("serial_calls", Boolean, "Send one tool call at a time, for servers that lose overlapping writes."),
    key("save_state", Either(&[Text, Table(TOOL_CALL)]), "The command's tool that saves its state."),
    key("load_state", Either(&[Text, Table(TOOL_CALL)]), "The command's tool that loads its state."),
    key("on_loss", Words(&["reinitialize", "expire"]), "What becomes of a session whose state is lost."),
    key("trust_annotations", Boolean, "Retry lost calls of tools that are read-only or idempotent."),
    key("idle_timeout", Text, "End a session that is unused for this long, such as 30m."),
    key("call_timeout", Text, "The time after which a call fails and is cancelled, such as 5m."),
    key("max_sessions", Integer, "The maximum number of the route's sessions on this node."),
    key("max_sessions_per_client", Integer, "The maximum number of one client's sessions."),
    key("max_body_bytes", Integer, "The maximum size of one MCP message."),
    key("auth", Either(&[Words(&["none", "inherit"]), Table(AUTH)]), "The route's authentication."),
    key("require", AnyTable, "The claims that callers need."),
    key("recheck_streams", Boolean, "Whether streams end with their credential."),
    key("tools", Tables(TOOL_RULE), "Who may call which tool. The first matching rule decides."),
    key("audit_arguments", Boolean, "Whether the audit trail includes the arguments of calls."),
    key("protocol", Words(&["mcp", "http"]), "Whether the route serves MCP, or any HTTP service."),
    key("listen", Words(&["one", "all"]), "How many replicas a subscription listens to."),
    key(
        "affinity",
        Either(&[Words(&["none"]), Table(AFFINITY)]),
        "The key that selects a node for requests without a session.",
    ),
];

const ACCOUNT: &[Key] = &[
    key("type", Words(&["oauth", "token"]), "Whether users log in at the vendor, or paste a token."),
    key("title", Text, "The server's name on the page of accounts."),
    key("help", Text, "Tells users which account or token is wanted."),
    key("help_url", Text, "Where users get that token or account."),
    key("login_params", TextTable, "Parameters of the vendor's login that override Ringway's."),
    key("client_id", Text, "Your own OAuth application at the vendor."),
    key("client_secret_file", Text, "The file with that application's secret."),
    key("scopes", Texts, "The scopes to request, instead of those that the server names."),
    key("issuer", Text, "The vendor's issuer, instead of the one that the server names."),
];

const UPSTREAM_TLS: &[Key] = &[
    key("ca", Text, "The PEM file with the server's CA."),
    key("cert", Text, "The PEM file with the node's client certificate."),
    key("key", Text, "The PEM file with the client certificate's key."),
    key("name", Text, "The name to verify, if it differs from the URL's host."),
];

const MEMBER: &[Key] = &[
    key("route", Text, "The path of the member's route."),
    key("prefix", Text, "The text in front of the names of the member's tools and prompts."),
];

const TOOL_CALL: &[Key] =
    &[key("tool", Text, "The tool's name."), key("arguments", AnyTable, "The call's arguments.")];

const TOOL_RULE: &[Key] = &[
    key("name", Texts, "The tools that the rule matches; * stands for any text."),
    key("caller", Texts, "The callers that the rule matches; * stands for any text."),
    key("scope", Texts, "The scopes that the caller's token must have."),
    key("claim", AnyTable, "The claims that the caller's token must have."),
    key("deny", Boolean, "Forbid the tools, instead of allowing them."),
    key("calls_per_minute", Integer, "The rate limit for each caller and tool."),
];

const AFFINITY: &[Key] = &[
    key("principal", Boolean, "One node for each caller's credentials."),
    key("address", Boolean, "One replica for each client's IP address."),
    key("header", Text, "One node for each value of this header."),
    key("cookie", Text, "One node for each value of this cookie."),
    key("query", Text, "One node for each value of this query parameter."),
];

//! The keys of a route.

use super::Shape::{
    AnyTable, Boolean, Either, Integer, IntegerTable, Integers, Table, Tables, Text, TextTable, Texts, Words,
};
use super::auth::AUTH;
use super::{Key, SIZE, key};

pub(crate) const ROUTE: &[Key] = &[
    key("path", Text, "The path that clients request; required.").see("docs/configuration.md#paths"),
    key("upstream", Texts, "The server's URL, or a list of replicas.").see("docs/servers.md#urls"),
    key("weights", IntegerTable, "Each upstream's share of the new sessions and callers, by URL.")
        .default("100 each")
        .see("docs/servers.md#weights"),
    key("stateless", Boolean, "Declares that the server keeps nothing in memory between calls.")
        .default("`false`")
        .see("docs/servers.md#stateless-servers"),
    key("headers", TextTable, "Headers for the server, such as a token.")
        .see("docs/servers.md#https-and-tokens"),
    key("headers_command", Texts, "A command that prints headers for the server.")
        .see("docs/configuration.md#headers-from-a-command"),
    key(
        "account",
        Either(&[Words(&["token", "oauth"]), Table(ACCOUNT)]),
        "Each user's own account: `token`, `oauth`, or a table.",
    )
    .see("docs/accounts.md"),
    key("authorization", Words(&["pass", "drop"]), "Whether the server gets the client's `Authorization`.")
        .default("`drop` with `auth`, otherwise `pass`"),
    key("upstream_tls", Table(UPSTREAM_TLS), "The server's `ca` and `name`, and a client `cert` and `key`.")
        .default("the system's CAs"),
    key("http_version", Words(&["auto", "1.1", "2"]), "The server's HTTP version: `1.1` or `2`.")
        .default("`auto`")
        .see("docs/servers.md#http-versions"),
    key("upstream_keep_alive_timeout", Text, "How long an idle connection is reused; 100ms to 1h.")
        .default("`5s`")
        .see("docs/servers.md#idle-connections"),
    key("health_check", Text, "The server's path for health checks.")
        .see("docs/servers.md#servers-that-fail"),
    key("transport", Words(&["streamable-http", "sse"]), "The server's transport; `sse` for HTTP+SSE.")
        .default("`streamable-http`"),
    key("command", Texts, "A stdio server's program and arguments.").see("docs/stdio.md"),
    key("merge", Tables(MEMBER), "The routes to serve as one server.").see("docs/merging.md"),
    key("list_timeout", Text, "The wait for a merged route's slow members; 100ms to 60s.")
        .default("`8s`")
        .see("docs/merging.md#slow-members"),
    key("sessionless", Boolean, "Whether a merged, shared or unconnected server works without sessions.")
        .default("depends on the servers")
        .see("docs/merging.md#clients-without-sessions"),
    key("env", TextTable, "Variables for the command.").see("docs/security.md#stdio-servers"),
    key("pass_env", Texts, "Variables of the node that this command gets if they are set."),
    key("env_file", Text, "A file of `NAME=value` lines, read at each start. `env` overrides it."),
    key("cwd", Text, "The command's working directory.")
        .default("`{state}` with `state`, `{home}` if the node has users, otherwise the node's"),
    key(
        "home",
        Words(&["private", "overlay", "shared"]),
        "The command's home: `private`, `overlay` or `shared`.",
    )
    .default("`private`")
    .see("docs/stdio.md#home-directory"),
    key("home_files", Texts, "Files of the node's home to link into private homes."),
    key("home_copies", Texts, "Files and folders of the node's home to copy into private homes."),
    key("required_copies", Texts, "The entries of `home_copies` that must not start empty."),
    key("roots", Words(&["pass", "none"]), "Whether the command gets clients' roots.")
        .default("`none` with `state` or if the node has users, otherwise `pass`")
        .see("docs/state.md#working-directory-and-roots"),
    key("sandbox", Boolean, "Hide other servers' files and the node's secrets from the command.")
        .default("`true` if the node has users")
        .see("docs/sandbox.md"),
    key("read_only_home", Boolean, "Protect the node's home from the command.")
        .default("`true` with a sandbox and a private home"),
    key("readable", Texts, "Paths that a sandboxed command may read.")
        .see("docs/sandbox.md#what-a-server-may-use"),
    key("writable", Texts, "Paths and sockets that a sandboxed command may write to.")
        .see("docs/sandbox.md#what-a-server-may-use"),
    key("ports", Integers, "Closed ports of this machine that a sandboxed command may use.")
        .see("docs/sandbox.md#ports"),
    key("public_arguments", Boolean, "Allow references in `command`, although `ps` shows their values.")
        .default("`false`")
        .see("docs/security.md#secrets-in-arguments"),
    key("trace_sandbox", Boolean, "Show every refused path in `ringway stderr`. Slows the server.")
        .default("`false`")
        .see("docs/sandbox.md#trace-refusals"),
    key("install", Boolean, "Install the package of an `npx` or `uvx` command once.")
        .default("`true`")
        .see("docs/packages.md"),
    key("start_timeout", Text, "How long the command's first answer may take.").default("`60s`"),
    key("spare", Integer, "The number of pre-started processes.")
        .default("0")
        .see("docs/stdio.md#slow-starts"),
    key("sleep_after", Text, "The idle time after which a process is stopped.")
        .see("docs/stdio.md#idle-sessions"),
    key("max_memory", SIZE, "Each server's memory limit, including its subprocesses.")
        .see("docs/stdio.md#memory-and-disk-limits"),
    key("max_disk", SIZE, "The limit on each server's temporary files and home.").see("docs/stdio.md#disk"),
    key("rebalance", Boolean, "Whether servers may be moved, or stopped to make room.")
        .default("`true`")
        .see("docs/stdio.md#what-a-stop-loses"),
    key(
        "state",
        Either(&[Boolean, Words(&["session", "caller", "shared"])]),
        "A durable folder per `session` (or `true`), per `caller` (needs `auth`), or `shared`.",
    )
    .default("with `auth`, each caller's home is saved; `false` saves nothing")
    .see("docs/state.md"),
    key(
        "state_without_auth",
        Words(&["session", "shared"]),
        "Replaces `caller` state without `auth`: `session` or `shared`.",
    ),
    key("max_state_bytes", SIZE, "The maximum size of the state folder.")
        .default("256 MiB; none for a saved home")
        .see("docs/configuration.md#limits"),
    key(
        "max_state_lag",
        Text,
        "Answer first, and save within this time. A crash can lose acknowledged writes.",
    ),
    key("state_exclude", Texts, "Patterns of files that are not saved.")
        .see("docs/state.md#files-that-are-not-saved"),
    key("affinity_per_caller", Boolean, "Whether callers with one affinity key get separate processes.")
        .default("`true`")
        .see("docs/stdio.md#clients-without-sessions"),
    key(
        "unattributed_requests",
        Words(&["refuse", "guess"]),
        "Whether to `guess` whom a shared server's request is for.",
    )
    .default("`refuse`")
    .see("docs/state.md#who-gets-a-message"),
    key("state_name", Text, "The state's name; after a rename, the former path.")
        .default("`path`")
        .see("docs/state-history.md#rename-a-route"),
    key("state_history", Text, "How long earlier versions are kept.")
        .default("`3d`")
        .see("docs/state-history.md"),
    key("state_retention", Text, "How long unused state is kept.")
        .default("`7d`; `forever` for `caller` and `shared` state"),
    key("serial_calls", Boolean, "Send one tool call at a time; needs `state`.")
        .default("`true` for `shared` state"),
    key("save_state", Either(&[Text, Table(TOOL_CALL)]), "The command's tool that saves its state.")
        .see("docs/state.md#save-tools"),
    key("load_state", Either(&[Text, Table(TOOL_CALL)]), "The command's tool that loads its state.")
        .see("docs/state.md#save-tools"),
    key(
        "on_loss",
        Words(&["reinitialize", "expire"]),
        "With `expire`, a session ends with its node or server.",
    )
    .default("`reinitialize`")
    .see("docs/failover.md#what-becomes-of-a-session"),
    key("trust_annotations", Boolean, "Retry lost calls of read-only or idempotent tools.")
        .default("`true`")
        .see("docs/failover.md#calls-in-progress"),
    key(
        "idle_timeout",
        Text,
        "When an unused session ends. It can't be turned off; set a long time instead.",
    )
    .default("`30m`"),
    key("call_timeout", Text, "When a call or a plain HTTP request is cancelled; 100ms to 24h.")
        .see("docs/configuration.md#call-timeout"),
    key("max_sessions", Integer, "The route's limit on sessions and processes at each node.")
        .default("10,000; 200 with `command`")
        .see("docs/stdio.md#the-limit-on-processes"),
    key("max_sessions_per_client", Integer, "The session limit for one credential, or else one address.")
        .default("`max_sessions`"),
    key("max_body_bytes", SIZE, "The maximum size of one MCP message, or of a plain HTTP request's body.")
        .default("4 MiB; no limit for plain HTTP")
        .see("docs/configuration.md#limits"),
    key(
        "auth",
        Either(&[Words(&["none", "inherit"]), Table(AUTH)]),
        "The route's own authentication, or `none`.",
    )
    .default("`inherit`")
    .see("docs/security.md#who-calls"),
    key("require", AnyTable, "The claims that callers need.").see("docs/login.md#limit-a-route"),
    key("recheck_streams", Boolean, "Whether streams end with their credential.")
        .default("`true`")
        .see("docs/login.md#streams"),
    key("tools", Tables(TOOL_RULE), "Who may call which tool, and how often.")
        .default("all allowed")
        .see("docs/security.md#who-may-call-which-tool"),
    key("audit_arguments", Boolean, "Whether the audit trail includes arguments.").default("`false`"),
    key("protocol", Words(&["mcp", "http"]), "Whether the route serves `mcp` or plain `http`.")
        .default("depends on `affinity`")
        .see("docs/configuration.md#affinity"),
    key(
        "replica_cookie",
        Boolean,
        "Whether a plain HTTP route's clients get a cookie that names their replica.",
    )
    .default("`true`, unless `affinity` is a header, a query or `none`")
    .see("docs/configuration.md#affinity"),
    key("listen", Words(&["one", "all"]), "With `all`, a subscription listens to every replica.")
        .default("`one`")
        .see("docs/servers.md#notifications-from-replicas"),
    key(
        "affinity",
        Either(&[Words(&["none"]), Table(AFFINITY)]),
        "The key that routes requests without a session.",
    )
    .see("docs/configuration.md#affinity"),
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

//! The keys of the node. Each key of the top level also has an environment variable.

use super::Shape::{Boolean, Edition, Either, Integer, Number, Table, Tables, Text, TextTable, Texts, Words};
use super::auth::AUTH;
use super::{Key, ROUTE, SIZE, key};
use std::fmt::Display;

pub(crate) const NODE: &[Key] = &[
    key("edition", Edition, "Accepts today's defaults on a node that an earlier version has used.")
        .see("docs/upgrades.md#the-edition"),
    key("route", Tables(ROUTE), "The routes, each written as `[[route]]`.")
        .see("docs/configuration.md#routes")
        .confidential(),
    key("upstream", Texts, "Short for a route at /mcp with these MCP servers.").confidential(),
    key("cluster", Text, "The cluster's name, which all its nodes share.")
        .default("`ringway`")
        .restart(|config| config.cluster.to_string()),
    key("name", Text, "The node's unique name: 1 to 64 of `A-Za-z0-9._-`.")
        .default("the host name")
        .restart(|config| config.name.to_string()),
    key("zone", Text, "The node's failure domain, such as a rack.")
        .see("docs/failover.md#zones")
        .restart(|config| list(&config.zone)),
    key("listen", Text, "The address for clients.")
        .default("`127.0.0.1:8080`")
        .restart(|config| config.listen.to_string()),
    key("client_address", Texts, "Up to four IP addresses at which clients reach this node.")
        .default("from `listen` or `advertise`")
        .see("docs/dns.md#settings")
        .restart(|config| list(config.client_addresses.iter().map(without_port_0))),
    key("dns_name", Text, "The delegated name that the nodes serve over DNS.")
        .see("docs/dns.md")
        .restart(|config| list(config.dns.iter().map(|dns| &dns.name))),
    key("dns_servers", Texts, "The delegation's NS names; required with `dns_name`.")
        .restart(|config| list(config.dns.iter().flat_map(|dns| &dns.servers))),
    key("dns_listen", Text, "The address for DNS queries.")
        .default("port 53 of `listen`")
        .restart(|config| list(config.dns.iter().map(|dns| dns.listen))),
    key("dns_ttl", Text, "How long resolvers may cache answers; 1s to 1h.")
        .default("`5s`")
        .restart(|config| list(config.dns.iter().map(|dns| format!("{}s", dns.ttl_s)))),
    key("peer", Text, "The address for other nodes, UDP and TCP.")
        .default("`127.0.0.1:7400`; all interfaces with remote seeds; or derived from `advertise`")
        .see("docs/deployment.md#a-nodes-addresses")
        .restart(|config| list(config.for_peers.peer())),
    key("advertise", Text, "The address that other nodes dial.")
        .default("`peer`, or the host's address")
        .restart(|config| list(config.for_peers.advertise())),
    key("admin", Text, "The address for operators and the dashboard.")
        .default("`127.0.0.1:9400`")
        .restart(|config| config.admin.to_string()),
    key("admin_token_file", Text, "The file with the admin token.")
        .see("docs/security.md#operators")
        .restart(|config| list(&config.admin_token)),
    key("seeds", Texts, "`HOST:PORT` of nodes to join. Names are resolved periodically.")
        .restart(|config| list(&config.seeds)),
    key("secret_file", Text, "The cluster secret's file; required for peers beyond loopback.")
        .see("docs/security.md#between-nodes")
        .restart(|config| list(config.secret_file.iter().map(|file| file.display()))),
    key("tls", Table(TLS), "TLS for clients: the PEM files `cert` and `key`.")
        .see("docs/security.md#tls-for-clients")
        .restart(|config| {
            let files = list(config.tls.iter().flat_map(|tls| [tls.cert.display(), tls.key.display()]));
            if config.tls_allows_plain { format!("{files} with allow_plain") } else { files }
        }),
    key("peers_behind_proxy", Boolean, "Whether nodes reach each other through a proxy.")
        .default("`false`")
        .see("docs/deployment.md#through-a-proxy-or-an-ingress")
        .restart(|config| config.peers_behind_proxy.to_string()),
    key("replace_in_turns", Boolean, "With `peers_behind_proxy`, replace one node at a time.")
        .default("`false`")
        .see("docs/azure.md#maintenance")
        .restart(|config| config.replace_in_turns.to_string()),
    key("isolated", Boolean, "Whether the nodes can't reach each other.")
        .default("`false`")
        .see("docs/deployment.md#platforms-whose-replicas-cant-reach-each-other")
        .restart(|config| config.isolated.to_string()),
    key("threads", Integer, "How many threads may serve connections.")
        .default("one per core")
        .see("docs/deployment.md#size")
        .restart(|config| list(config.threads)),
    key("audit", Either(&[Text, Table(AUDIT)]), "The audit trail's file, or `stdout`.")
        .see("docs/operations.md#audit-trail")
        .restart(|config| list(&config.audit)),
    key("outgoing_proxy", Text, "A forward proxy's URL, or `env`.")
        .see("docs/configuration.md#outgoing-proxy")
        .restart(|config| list(&config.outgoing_proxy))
        .confidential(),
    key("no_proxy", Texts, "Hosts that bypass `outgoing_proxy`.")
        .default("`$NO_PROXY`")
        .restart(|config| list(config.outgoing_proxy.iter().map(|proxies| proxies.no_proxy()))),
    key("otlp", Text, "The trace collector's URL.")
        .see("docs/operations.md#traces")
        .restart(|config| list(&config.otlp))
        .confidential(),
    key("otlp_sample", Number, "The fraction of untraced requests that start a trace.")
        .default("0.01")
        .restart(|config| config.otlp_sample.to_string()),
    key("state_dir", Text, "Where saved state is kept.")
        .default(
            "the first of `$STATE_DIRECTORY`, `$XDG_STATE_HOME/ringway`, `~/.local/state/ringway` and \
             `/var/lib/ringway` that exists or can be created, or else a temporary directory; \
             a user's second configuration file gets a directory inside it",
        )
        .see("docs/configuration.md#the-state-directory")
        .restart(|config| config.state_folders.parent.display().to_string()),
    key("install_dir", Text, "Where `ringway install` prepares packages.")
        .see("docs/packages.md#images-and-offline-hosts")
        .restart(|config| list(config.install_dir.iter().map(|dir| dir.display()))),
    key("max_state_bytes", SIZE, "The maximum size of all states on this node.")
        .default("8 GiB")
        .see("docs/configuration.md#limits")
        .restart(|config| config.state_folders.len_max.to_string()),
    key("min_state_copies", Integer, "How many nodes must store a change of state: 1 or 2.")
        .default("2")
        .see("docs/state.md#two-copies")
        .restart(|config| config.state_folders.copies_min.to_string()),
    key("backup", Table(BACKUP), "The continuous backup of saved state.")
        .see("docs/backup.md#settings")
        .restart(|config| list(config.backup.iter().map(|backup| format!("{backup:?}"))))
        .confidential(),
    key("allowed_hosts", Texts, "Host names that local programs may use to call the node.")
        .see("docs/security.md#web-pages"),
    key("allowed_origins", Texts, "Browser origins that may call, besides local ones.")
        .see("docs/security.md#web-pages"),
    key(
        "auth",
        Either(&[Words(&["none"]), Table(AUTH)]),
        "The routes' default authentication: `api_keys`, `jwt` or `header`.",
    )
    .see("docs/security.md#who-calls"),
    key("sandbox", Boolean, "The routes' default `sandbox`.")
        .see("docs/sandbox.md#systems-with-a-weaker-sandbox"),
    key(
        "trusted_proxies",
        Texts,
        "Addresses and networks whose caller and `X-Forwarded-*` headers are trusted.",
    )
    .default("this machine"),
    key("proxy_protocol", Boolean, "Whether `trusted_proxies` may send the PROXY protocol.")
        .default("`false`")
        .see("docs/deployment.md#tcp-balancers"),
    key(
        "clients_use_https",
        Boolean,
        "Whether a TCP balancer ends the TLS of all clients without reporting it.",
    )
    .default("`false`")
    .see("docs/deployment.md#tcp-balancers"),
    key("takeover_after", Text, "How long a silent node keeps its sessions; 1.5s to 5m.")
        .default("`10s` with stdio, HTTP+SSE or sidecar servers, otherwise `1.5s`")
        .see("docs/failover.md#short-silences"),
    key(
        "log",
        Text,
        "`off`, `error`, `warn`, `info`, `debug`, `trace`, or by module: `info,ringway::peer=debug`.",
    )
    .default("`info`"),
    key("log_format", Words(&["text", "json"]), "The log's format: `text` or `json`.").default("`text`"),
    key("drain_timeout", Text, "The deadline of a drain after a signal; up to 24h.")
        .default("`30s`")
        .see("docs/drains.md#what-draining-does"),
    key("max_connections", Integer, "The maximum number of client connections.")
        .default("about half the open-file limit")
        .see("docs/configuration.md#limits"),
    key("max_connections_per_client", Integer, "The connection limit for one address."),
    key("header_timeout", Text, "The time for a request's head; 100ms to 1h.").default("`10s`"),
    key("body_timeout", Text, "The time for a request's body; 100ms to 1h.").default("`60s`"),
    key("send_timeout", Text, "How long a client may stop reading; 100ms to 1h.").default("`60s`"),
    key("keep_alive_timeout", Text, "How long an idle connection stays open; 100ms to 24h.").default("`75m`"),
    key("max_sessions", Integer, "The node's session limit for all routes together.")
        .see("docs/configuration.md#limits"),
    key("max_memory", SIZE, "The memory of the node and its stdio servers together.")
        .default("the cgroup's or machine's")
        .see("docs/stdio.md#the-nodes-memory"),
    key("new_sessions_per_second", Integer, "The rate above which new sessions wait.")
        .default("1000")
        .see("docs/configuration.md#limits"),
    key("max_buffered_bytes", SIZE, "The memory budget for all buffered messages.")
        .default("128 MiB, or four times `max_body_bytes` if larger")
        .see("docs/configuration.md#buffered-messages"),
];

/// The settings that exist only as variables.
pub(super) const VARIABLES: &[Key] = &[
    key("secret", Text, "The cluster secret itself; separate several with commas.")
        .see("docs/security.md#between-nodes")
        .confidential(),
    key("admin_token", Text, "The admin token, if `admin` is not loopback.")
        .see("docs/security.md#operators")
        .confidential(),
    key("config", Text, "Like `--config`."),
    key("system", Text, "`linux` or `portable`.").see("docs/deployment.md#platforms"),
    key("tls_cert", Text, "Like `--tls-cert`."),
    key("tls_key", Text, "Like `--tls-key`."),
    key("session", Text, "Set by the node for stdio servers.").see("docs/stdio.md"),
    key("state", Text, "Set by the node for stdio servers.").see("docs/state.md"),
];

const TLS: &[Key] = &[
    key("cert", Text, "The PEM file with the certificate chain."),
    key("key", Text, "The PEM file with the certificate's key."),
    key("allow_plain", Boolean, "Whether the port also serves clients without TLS, while they switch.")
        .default("`false`"),
];

const AUDIT: &[Key] = &[
    key("file", Text, "The audit trail's file."),
    key("max_bytes", SIZE, "The size at which the file is rotated."),
    key("keep", Integer, "How many rotated files are kept."),
];

const BACKUP: &[Key] = &[
    key("url", Text, "s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, or a shared folder."),
    key("key", Text, "The output of `ringway secret`, usually as ${file:PATH}."),
    key("options", TextTable, "The store's address and credentials."),
    key("interval", Text, "The shortest time between two uploads of one state, such as 2s."),
    key("history", Text, "How long a replaced snapshot is kept, such as 30d."),
    key("read_only", Boolean, "Restore from the backup, but never change it."),
];

fn list(values: impl IntoIterator<Item: Display>) -> String {
    let values = values.into_iter().map(|value| value.to_string());
    values.reduce(|all, next| format!("{all}, {next}")).unwrap_or_else(|| "none".to_owned())
}

fn without_port_0(address: &std::net::SocketAddr) -> String {
    if address.port() == 0 { address.ip().to_string() } else { address.to_string() }
}

//! Generates HAProxy's config and arguments: one process with a thread per core.

use std::path::Path;

use tokio::process::Command;

use super::certificates::NAME;
use super::proxy::{HttpVersion, ProxyConfig, TlsSide};
use crate::cores::CoreSet;

/// Adds HAProxy's arguments. `-db` keeps it in the foreground.
pub(super) fn arguments(command: &mut Command, config: &Path) {
    command.args(["-db", "-q", "-f"]).arg(config);
}

/// Returns the HAProxy config. It hashes by session id like a cluster, but lists the server only once, since a second
/// entry would halve HTTP/2 multiplexing. Without `http-no-delay`, events are held back for 200 ms or more.
pub(super) fn config(proxy: &ProxyConfig<'_>) -> String {
    let ProxyConfig { listen, upstream, side, http, allowed, certificates, .. } = proxy;
    let threads = match allowed {
        CoreSet::OneCore => "    nbthread 1\n",
        CoreSet::AllCores => "",
    };
    let [buffer_len, window_len] = [16 << 10, 65_535].map(|default| proxy.buffer_len(default));
    let both = certificates.both.display();
    let authority = certificates.authority.display();
    let shown = format!(" ssl crt {both} ca-file {authority} verify required ssl-min-ver TLSv1.3");
    let accepting = match side {
        TlsSide::Proxy => format!("{shown} alpn h2,http/1.1"),
        TlsSide::Neither | TlsSide::Upstream => String::new(),
    };
    let dialling = match (side, http) {
        (TlsSide::Upstream, HttpVersion::Two) => format!("{shown} sni str({NAME}) verifyhost {NAME} alpn h2"),
        (TlsSide::Upstream, HttpVersion::One) => format!("{shown} sni str({NAME}) verifyhost {NAME}"),
        (TlsSide::Neither | TlsSide::Proxy, _) => String::new(),
    };
    format!(
        "global
{threads}    maxconn 4096
    tune.bufsize {buffer_len}
    tune.h2.initial-window-size {window_len}
defaults
    mode http
    timeout connect 5s
    timeout client 1h
    timeout server 1h
    option http-no-delay
    http-reuse always
frontend in
    bind {listen}{accepting}
    default_backend behind
backend behind
    balance hdr(mcp-session-id)
    hash-type consistent
    server one {upstream}{dialling}
"
    )
}

#[cfg(test)]
mod tests {
    use super::super::tests::for_each_proxy_config;
    use super::*;

    #[test]
    fn config_sets_threads_and_session_hashing() {
        for_each_proxy_config(|proxy| {
            let text = config(&proxy);
            for line in ["balance hdr(mcp-session-id)", "hash-type consistent", "http-reuse always"] {
                assert!(text.contains(line), "no `{line}` in {text}");
            }
            assert_eq!(text.contains("nbthread 1"), proxy.allowed == CoreSet::OneCore, "{text}");
        });
    }

    #[test]
    fn hop_uses_mutual_tls_and_requested_http_version() {
        for_each_proxy_config(|proxy| {
            let text = config(&proxy);
            let side = proxy.side;
            let line =
                |start: &str| text.lines().find(|line| line.trim().starts_with(start)).unwrap_or_default();
            let (bind, server) = (line("bind"), line("server"));
            assert_eq!(bind.contains("verify required"), side == TlsSide::Proxy, "{text}");
            assert_eq!(bind.contains(" ssl "), side == TlsSide::Proxy, "{text}");
            assert_eq!(server.contains("verify required"), side == TlsSide::Upstream, "{text}");
            let is_h2 = side == TlsSide::Upstream && proxy.http == HttpVersion::Two;
            assert_eq!(server.ends_with("alpn h2"), is_h2, "{text}");
        });
    }
}

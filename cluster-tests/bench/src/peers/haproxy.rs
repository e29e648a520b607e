//! Generates HAProxy's config and arguments: one process with a thread per core.

use std::net::SocketAddr;
use std::path::Path;

use tokio::process::Command;

use super::certificates::NAME;
use super::proxy::{HttpVersion, Login, ProxyConfig, TlsSide};
use crate::cores::CoreSet;
use cluster_tests::real::issuer::{AUDIENCE, ISSUER};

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
        _ if proxy.login.is_some() => format!(" ssl crt {both} alpn h2,http/1.1"),
        TlsSide::Neither | TlsSide::Upstream => String::new(),
    };
    let dialling = match (side, http) {
        (TlsSide::Upstream, HttpVersion::Two) => format!("{shown} sni str({NAME}) verifyhost {NAME} alpn h2"),
        (TlsSide::Upstream, HttpVersion::One) => format!("{shown} sni str({NAME}) verifyhost {NAME}"),
        (TlsSide::Neither | TlsSide::Proxy, _) => String::new(),
    };
    let login = proxy.login.as_ref().map(login_rules).unwrap_or_default();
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
{login}    default_backend behind
backend behind
    balance hdr(mcp-session-id)
    hash-type consistent
    server one {upstream} pool-purge-delay 1h{dialling}
"
    )
}

/// Returns the config for a web application, whose visitors keep their replicas by a cookie that HAProxy inserts.
pub(super) fn sticky_config(listen: SocketAddr, replicas: &[SocketAddr]) -> String {
    let server = |(n, replica)| format!("    server s{n} {replica} cookie s{n} pool-purge-delay 1h\n");
    let servers = String::from_iter(replicas.iter().enumerate().map(server));
    format!(
        "global
    maxconn 4096
defaults
    mode http
    timeout connect 5s
    timeout client 1h
    timeout server 1h
    http-reuse always
listen web
    bind {listen}
    balance roundrobin
    cookie SERVER insert indirect nocache
{servers}"
    )
}

/// Checks a token's algorithm, issuer, audience, signature and expiry, and logs each request with its subject.
///
/// With a cache, a stick table maps a token's digest to its expiry, and a known token skips the other checks.
fn login_rules(Login { public_key, is_cached }: &Login) -> String {
    let claim = |name: &str| format!("http_auth_bearer,jwt_payload_query('$.{name}')");
    let deny = "http-request deny deny_status 401 unless";
    let mut lines = vec!["log stderr format raw local0".to_owned(), "option httplog".to_owned()];
    let checks = [
        "http_auth_bearer,jwt_header_query('$.alg') -m str RS256".to_owned(),
        format!("{} -m str {ISSUER}", claim("iss")),
        format!("{} -m str {AUDIENCE}", claim("aud")),
        format!("http_auth_bearer,jwt_verify(RS256,{public_key:?}) -m int 1"),
    ];
    let is_valid = checks.map(|check| format!("{{ {check} }}")).join(" ");
    let mut expiry = "http_auth_bearer,jwt_payload_query('$.exp','int')";
    if *is_cached {
        lines.extend([
            "stick-table type binary len 32 size 10k expire 1h store gpt0".to_owned(),
            "http-request track-sc0 http_auth_bearer,sha2(256)".to_owned(),
            format!("http-request sc-set-gpt0(0) {expiry} if {{ sc_get_gpt0(0) eq 0 }} {is_valid}"),
        ]);
        expiry = "sc_get_gpt0(0)";
    } else {
        lines.push(format!("{deny} {is_valid}"));
    }
    lines.extend([
        "http-request set-var(txn.now) date".to_owned(),
        format!("{deny} {{ {expiry},sub(txn.now) -m int gt 0 }}"),
        format!("http-request capture {} len 64", claim("sub")),
        "http-request del-header authorization".to_owned(),
    ]);
    lines.iter().map(|line| format!("    {line}\n")).collect()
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

//! Generates nginx's config and arguments: a single process, or a master with a worker per core.

use std::path::Path;

use tokio::process::Command;

use super::certificates::{Certificates, NAME};
use super::proxy::{POOL_SIZE, ProxyConfig, TlsSide};
use crate::cores::CoreSet;

/// Requests per connection. By default nginx closes a connection after 1,000.
const REQUESTS_MAX: u32 = 1_000_000_000;

/// Adds nginx's arguments. `-e` sets the log for errors before the config is read.
pub(super) fn arguments(command: &mut Command, config: &Path) {
    command.args(["-e", "stderr", "-c"]).arg(config);
}

/// Returns the nginx config. It hashes by session id like a cluster, and lists the server twice because nginx skips
/// hashing for one. Buffering is off so that events are not delayed, and `proxy_buffer_size` suits large bodies.
pub(super) fn config(proxy: &ProxyConfig<'_>) -> String {
    let ProxyConfig { listen, upstream, dir, side, allowed, certificates, .. } = proxy;
    let dir = dir.display();
    let (tls_in, scheme, tls_out) = match side {
        TlsSide::Neither => (String::new(), "http", String::new()),
        TlsSide::Proxy => {
            (server_tls(certificates) + &client_verification(certificates), "http", String::new())
        }
        TlsSide::Upstream => (String::new(), "https", upstream_tls(certificates)),
    };
    // `reuseport` spreads the connections over the workers.
    let (workers, reuse) = match allowed {
        CoreSet::OneCore => ("worker_processes 1;\nmaster_process off;", ""),
        CoreSet::AllCores => ("worker_processes auto;", " reuseport"),
    };
    let buffer_len = proxy.buffer_len(64 << 10);
    let ssl = if *side == TlsSide::Proxy { " ssl" } else { "" };
    format!(
        "{workers}
daemon off;
pid {dir}/nginx.pid;
error_log stderr warn;
events {{
    worker_connections 4096;
}}
http {{
    access_log off;
    keepalive_requests {REQUESTS_MAX};
    keepalive_timeout 1h;
    client_max_body_size 64m;
    client_body_buffer_size 64k;
    client_body_temp_path {dir}/client-bodies;
    proxy_temp_path {dir}/answers;
    fastcgi_temp_path {dir}/fastcgi;
    uwsgi_temp_path {dir}/uwsgi;
    scgi_temp_path {dir}/scgi;
    upstream behind {{
        hash $http_mcp_session_id consistent;
        server {upstream};
        server {upstream};
        keepalive {POOL_SIZE};
        keepalive_requests {REQUESTS_MAX};
        keepalive_timeout 1h;
    }}
    server {{
        listen {listen}{reuse}{ssl};
{tls_in}        location / {{
            proxy_pass {scheme}://behind;
            proxy_http_version 1.1;
            proxy_set_header Connection \"\";
            proxy_set_header Host $host;
            proxy_buffering off;
            proxy_buffer_size {buffer_len};
            proxy_buffers 4 {buffer_len};
            proxy_request_buffering off;
            proxy_read_timeout 1h;
{tls_out}        }}
    }}
}}
"
    )
}

fn server_tls(Certificates { certificate, key, .. }: &Certificates) -> String {
    let (certificate, key) = (certificate.display(), key.display());
    format!(
        "        ssl_certificate {certificate};
        ssl_certificate_key {key};
        ssl_protocols TLSv1.3;
"
    )
}

fn client_verification(Certificates { authority, .. }: &Certificates) -> String {
    let authority = authority.display();
    format!(
        "        ssl_client_certificate {authority};
        ssl_verify_client on;
"
    )
}

fn upstream_tls(Certificates { authority, certificate, key, .. }: &Certificates) -> String {
    let (authority, certificate, key) = (authority.display(), certificate.display(), key.display());
    format!(
        "            proxy_ssl_certificate {certificate};
            proxy_ssl_certificate_key {key};
            proxy_ssl_trusted_certificate {authority};
            proxy_ssl_verify on;
            proxy_ssl_name {NAME};
            proxy_ssl_server_name on;
            proxy_ssl_protocols TLSv1.3;
"
    )
}

#[cfg(test)]
mod tests {
    use super::super::tests::for_each_proxy_config;
    use super::*;

    #[test]
    fn config_sets_workers_and_keep_alive() {
        for_each_proxy_config(|proxy| {
            let text = config(&proxy);
            for line in ["daemon off;", "keepalive 64;", "hash $http_mcp_session_id consistent;"] {
                assert!(text.contains(line), "no `{line}` in {text}");
            }
            assert_eq!(text.contains("master_process off;"), proxy.allowed == CoreSet::OneCore, "{text}");
            assert_eq!(text.matches('{').count(), text.matches('}').count(), "{text}");
        });
    }

    #[test]
    fn hop_uses_mutual_tls() {
        for_each_proxy_config(|proxy| {
            let text = config(&proxy);
            let side = proxy.side;
            assert_eq!(text.contains("ssl_verify_client on;"), side == TlsSide::Proxy, "{text}");
            assert_eq!(text.contains(" ssl;"), side == TlsSide::Proxy, "{text}");
            assert_eq!(text.contains("proxy_ssl_verify on;"), side == TlsSide::Upstream, "{text}");
            assert_eq!(text.contains("https://behind"), side == TlsSide::Upstream, "{text}");
        });
    }
}

//! nginx with TLS, HTTP/2 and default limits in front of an MCP server.

use std::net::SocketAddr;
use std::time::Duration;

use serde::Deserialize;
use tokio::process::Command;

use super::https::Authority;
use super::process::{Process, Ready};
use super::route::Route;
use super::{ports, prepared};

const START_DEADLINE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Nginx {
    process: Process,
    authority: Authority,
    address: SocketAddr,
}

/// One request in the access log.
#[derive(Debug, Deserialize)]
pub struct AccessLogEntry {
    /// The worker's process id, which changes with each reload.
    pub worker: u32,
    /// `HTTP/1.1` or `HTTP/2.0`.
    pub protocol: String,
    pub session: String,
    pub body: String,
}

impl Nginx {
    pub async fn start(server: SocketAddr) -> anyhow::Result<Nginx> {
        Nginx::start_with(
            "ssl http2",
            &format!("/ {{ proxy_pass http://{server}; proxy_buffering off; proxy_read_timeout 1h; }}"),
        )
        .await
    }

    /// Serves only the paths below `/tools`, without TLS, and strips that prefix. Also returns the prefix's URL.
    pub async fn below_prefix(server: SocketAddr) -> anyhow::Result<(Nginx, String)> {
        let headers = "proxy_set_header Host $http_host; proxy_set_header X-Forwarded-Prefix /tools;";
        let nginx = Nginx::start_with(
            "",
            &format!("/tools/ {{ proxy_pass http://{server}/; proxy_buffering off; {headers} }}"),
        )
        .await?;
        let url = format!("http://{}/tools", nginx.address);
        Ok((nginx, url))
    }

    async fn start_with(protocols: &str, location: &str) -> anyhow::Result<Nginx> {
        let authority = Authority::new();
        let address = ports::free_address()?;
        authority.renew();
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let temporary = temporary.map(|module| format!("{module}_temp_path {module};")).concat();
        let config = format!(
            r#"daemon off;
pid nginx.pid;
error_log stderr warn;
events {{}}
http {{
    {temporary}
    log_format requests escape=json
        '{{"worker":$pid,"protocol":"$server_protocol","session":"$http_mcp_session_id","body":"$request_body"}}';
    access_log access.log requests;
    server {{
        listen {address} {protocols};
        ssl_certificate cert.pem;
        ssl_certificate_key key.pem;
        location {location}
    }}
}}
"#
        );
        authority.write_pem("nginx.conf", &config);
        Ok(Nginx { process: Nginx::spawn(&authority, address).await?, authority, address })
    }

    /// Closes all connections and waits until a new process listens.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.process.terminate(START_DEADLINE).await?;
        self.process = Nginx::spawn(&self.authority, self.address).await?;
        Ok(())
    }

    async fn spawn(authority: &Authority, address: SocketAddr) -> anyhow::Result<Process> {
        let mut command = Command::new(prepared::program("nginx")?);
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(&authority.dir);
        let ready = Ready::Listening(address);
        let (process, _) =
            Process::spawn_parent("nginx", command, &authority.dir, ready, START_DEADLINE).await?;
        Ok(process)
    }

    /// Returns a route to nginx that trusts its certificate.
    pub fn route(&self) -> Route {
        let ca = self.authority.file().display().to_string();
        Route::upstreams(&[format!("https://{}/mcp", self.address)]).table("upstream_tls", &[("ca", &ca)])
    }

    pub fn reload(&self) -> anyhow::Result<()> {
        self.process.signal(libc::SIGHUP)
    }

    /// Returns the access log entries of the tool calls proxied so far.
    pub fn calls(&self) -> anyhow::Result<Vec<AccessLogEntry>> {
        let log = std::fs::read_to_string(self.authority.dir.join("access.log"))?;
        let lines =
            log.split_inclusive('\n').filter(|line| line.ends_with('\n') && line.contains("tools/call"));
        Ok(lines.map(serde_json::from_str).collect::<Result<_, _>>()?)
    }
}

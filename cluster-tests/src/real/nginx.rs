//! nginx with TLS and HTTP/2 in front of an MCP server, with its default limits. Called by tests.

use std::net::SocketAddr;
use std::time::Duration;

use serde::Deserialize;
use tokio::process::Command;

use super::https::Authority;
use super::process::{Process, Ready};
use super::route::Route;
use super::{prepared, upstream};

const START_DEADLINE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Nginx {
    process: Process,
    authority: Authority,
    address: SocketAddr,
}

/// A finished request in the access log.
#[derive(Debug, Deserialize)]
pub struct Logged {
    /// The process id of the worker; each reload starts a new one.
    pub worker: u32,
    /// `HTTP/1.1` or `HTTP/2.0`.
    pub protocol: String,
    pub session: String,
    pub body: String,
}

impl Nginx {
    pub async fn start(server: SocketAddr) -> anyhow::Result<Nginx> {
        let (authority, address) =
            (Authority::new(), SocketAddr::from(([127, 0, 0, 1], upstream::free_port()?)));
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
        listen {address} ssl http2;
        ssl_certificate cert.pem;
        ssl_certificate_key key.pem;
        location / {{ proxy_pass http://{server}; proxy_buffering off; proxy_read_timeout 1h; }}
    }}
}}
"#
        );
        authority.put("nginx.conf", &config);
        Ok(Nginx { process: Nginx::spawn(&authority, address).await?, authority, address })
    }

    /// Cuts all connections, and returns when a new process listens.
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

    /// A route to it that trusts its certificate.
    pub fn route(&self) -> Route {
        let ca = self.authority.file().display().to_string();
        Route::upstreams(&[format!("https://{}/mcp", self.address)]).table("upstream_tls", &[("ca", &ca)])
    }

    pub fn reload(&self) -> anyhow::Result<()> {
        self.process.signal(libc::SIGHUP)
    }

    /// The tool calls that it has passed on so far.
    pub fn calls(&self) -> anyhow::Result<Vec<Logged>> {
        let log = std::fs::read_to_string(self.authority.dir.join("access.log"))?;
        let lines =
            log.split_inclusive('\n').filter(|line| line.ends_with('\n') && line.contains("tools/call"));
        Ok(lines.map(serde_json::from_str).collect::<Result<_, _>>()?)
    }
}

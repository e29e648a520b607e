//! HAProxy with cookie-based sticky sessions in front of MCP server replicas.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::process::Command;

use super::process::{Process, Ready};
use super::{places, ports, prepared};

const START_DEADLINE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Haproxy {
    pub process: Process,
    pub url: String,
}

impl Haproxy {
    /// Starts HAProxy. Requests without its cookie go to `replicas` round robin.
    pub async fn sticky(replicas: &[SocketAddr]) -> anyhow::Result<Haproxy> {
        let port = ports::free_port()?;
        let mut config = format!(
            "defaults
    mode http
    timeout connect 5s
    timeout client 1h
    timeout server 1h
frontend in
    bind 127.0.0.1:{port}
    default_backend servers
backend servers
    balance roundrobin
    cookie REPLICA insert indirect nocache httponly
"
        );
        for (n, replica) in replicas.iter().enumerate() {
            writeln!(config, "    server s{n} {replica} cookie s{n}")?;
        }
        Haproxy::start(&config, port).await
    }

    /// Starts HAProxy with a configuration that listens on the loopback `port`.
    pub async fn start(config: &str, port: u16) -> anyhow::Result<Haproxy> {
        let program = prepared::program("haproxy")?;
        let dir = places::scratch("haproxy")?;
        let file = dir.join("haproxy.cfg");
        std::fs::write(&file, config)?;
        let mut command = Command::new(program);
        command.arg("-db").arg("-f").arg(file);
        let ready = Ready::Listening(SocketAddr::from(([127, 0, 0, 1], port)));
        let (process, _) = Process::spawn("haproxy", command, &dir, ready, START_DEADLINE).await?;
        Ok(Haproxy { process, url: format!("http://127.0.0.1:{port}/mcp") })
    }
}

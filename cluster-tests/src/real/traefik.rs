//! Traefik in front of MCP servers with a `Secure` sticky cookie, or in front of one proxy.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use tokio::process::Command;

use super::https::Authority;
use super::process::{Process, Ready};
use super::route::Route;
use super::{ports, prepared};

const START_DEADLINE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Traefik {
    process: Process,
    authority: Authority,
    /// Serves both protocols.
    pub address: SocketAddr,
}

impl Traefik {
    /// Returns once Traefik listens. It responds with 404 until it has loaded its routes.
    pub async fn start(servers: &[SocketAddr]) -> anyhow::Result<Traefik> {
        let authority = Authority::new();
        authority.renew();
        write_routes(&authority, servers);
        Self::start_in(authority).await
    }

    /// Like [`Self::start`], but sends all clients' requests to `proxy`, over one HTTP/2 connection.
    pub async fn before_http_2(proxy: SocketAddr) -> anyhow::Result<Traefik> {
        let authority = Authority::new();
        let config = json!({"http": {
            "routers": {"all": {"rule": "PathPrefix(`/`)", "service": "proxy"}},
            "services": {"proxy": {"loadBalancer": {"servers": [{"url": format!("h2c://{proxy}")}]}}},
        }});
        authority.write_pem("routes.yml", &config.to_string());
        Self::start_in(authority).await
    }

    async fn start_in(authority: Authority) -> anyhow::Result<Traefik> {
        let address = ports::free_address()?;
        Ok(Traefik { process: spawn(&authority, address).await?, authority, address })
    }

    /// Replaces the servers. Traefik applies the change within seconds.
    pub fn set_servers(&self, servers: &[SocketAddr]) {
        write_routes(&self.authority, servers);
    }

    pub fn url(&self) -> String {
        format!("http://{}/mcp", self.address)
    }

    /// Returns routes to Traefik at `/http` and `/https`.
    pub fn routes(&self) -> [Route; 2] {
        let route = |scheme| {
            Route::upstreams(&[format!("{scheme}://{}/mcp", self.address)]).at(&format!("/{scheme}"))
        };
        let ca = self.authority.file().display().to_string();
        [route("http"), route("https").table("upstream_tls", &[("ca", &ca)])]
    }

    /// Closes all connections and waits until a new process listens.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.process.kill().await?;
        self.process = spawn(&self.authority, self.address).await?;
        Ok(())
    }
}

fn write_routes(authority: &Authority, servers: &[SocketAddr]) {
    let servers: Vec<_> = servers.iter().map(|server| json!({"url": format!("http://{server}")})).collect();
    let cookie = json!({"name": "_mcp_backend", "httpOnly": true, "secure": true, "sameSite": "strict"});
    let config = json!({
        "http": {
            "routers": {
                "http": {"rule": "PathPrefix(`/mcp`)", "service": "mcp"},
                "https": {"rule": "PathPrefix(`/mcp`)", "service": "mcp", "tls": {}},
            },
            "services": {"mcp": {"loadBalancer": {"servers": servers, "sticky": {"cookie": cookie}}}},
        },
        // A client that connects to an IP address sends no server name.
        "tls": {"stores": {"default": {"defaultCertificate": {"certFile": "cert.pem", "keyFile": "key.pem"}}}},
    });
    authority.write_pem("routes.yml", &config.to_string());
}

async fn spawn(authority: &Authority, address: SocketAddr) -> anyhow::Result<Process> {
    let mut command = Command::new(prepared::program("traefik")?);
    command.current_dir(&authority.dir).args([
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
        "--providers.file.filename=routes.yml",
        "--providers.file.watch=true",
        &format!("--entryPoints.web.address={address}"),
    ]);
    Ok(Process::spawn("traefik", command, &authority.dir, Ready::Listening(address), START_DEADLINE).await?.0)
}

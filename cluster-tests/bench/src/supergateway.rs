//! Runs supergateway, a bridge for stdio servers, as a peer.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use tokio::process::{Child, Command};

use cluster_tests::real::keep_alive::Client;
use cluster_tests::real::{ports, prepared, wait};

pub(crate) const NAME: &str = "supergateway";
pub(crate) const MISSING: &str =
    "supergateway is not installed and is left out: `npm install -g supergateway`";

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// supergateway would listen on all interfaces.
const BIND_LOOPBACK: &str = "--import=data:text/javascript,import { Server } from 'net'; \
    const { listen } = Server.prototype; \
    Server.prototype.listen = function (port, ...rest) { return listen.call(this, port.port || port, '127.0.0.1', rest.pop()) }";

pub(crate) struct Supergateway {
    pub(crate) pid: libc::pid_t,
    pub(crate) at: SocketAddr,
    _child: Child,
}

impl Supergateway {
    /// Returns `None` if supergateway is not installed.
    pub(crate) async fn start(server: &[String]) -> anyhow::Result<Option<Self>> {
        let Ok(program) = prepared::program(NAME) else { return Ok(None) };
        let at = ports::free_address()?;
        let mut command = Command::new("node");
        command.arg(BIND_LOOPBACK).arg(program);
        command.args(["--stdio", &format!("'{}'", server.join("' '")), "--port", &at.port().to_string()]);
        command.args(["--outputTransport", "streamableHttp", "--stateful", "--logLevel", "none"]);
        // supergateway exits when its stdin closes.
        let child =
            command.stdin(Stdio::piped()).kill_on_drop(true).spawn().context("starting supergateway")?;
        wait::try_wait_for("supergateway listens", START_TIMEOUT, async || Client::connect(at).await).await?;
        Ok(Some(Self { pid: child.id().context("supergateway has exited")?.try_into()?, at, _child: child }))
    }
}

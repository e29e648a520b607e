//! Keeps sandboxed servers from the node's ports, and from the local servers of its routes.

use anyhow::Context;
use ringway_config::Config;
use ringway_os::sys;
use ringway_runtime::MutexExt;
use std::net::SocketAddr;
use std::sync::Mutex;

pub(super) struct ClosedPorts {
    listen: SocketAddr,
    admin: SocketAddr,
    claims: Mutex<Option<Box<dyn Send>>>,
}

impl ClosedPorts {
    /// Takes the addresses that the node has bound.
    pub(super) fn new(listen: SocketAddr, admin: SocketAddr) -> Self {
        Self { listen, admin, claims: Mutex::default() }
    }

    /// Closes a configuration's ports in place of the previous one's.
    pub(super) fn apply(&self, config: &Config) -> anyhow::Result<()> {
        let mut claims = self.claims.locked();
        // Servers may outlast the last sandboxed route.
        if claims.is_none() && !config.routes.iter().any(|route| route.is_sandboxed()) {
            return Ok(());
        }
        config.private.set_unguarded_ports(config.unguarded_ports(self.listen));
        let state_dir = config.private.state_dir();
        let closed = sys::current().close_ports(&state_dir, &config.closed_ports(self.listen, self.admin));
        *claims = Some(
            closed.with_context(|| format!("can't close ports to servers, in {}", state_dir.display()))?,
        );
        Ok(())
    }
}

//! Starts an installed third-party proxy with a generated config file.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use tokio::process::Command;

use super::installed::Installed;
use super::proxy::ProxyConfig;
use super::{haproxy, nginx};
use cluster_tests::real::process::{Process, Ready, wrapped_command};

/// Time allowed for a proxy to read its config and bind its socket.
const START_DEADLINE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub(super) struct Program<'a> {
    name: &'static str,
    path: &'a Path,
    /// Adds the arguments that select the config file and keep the process in the foreground.
    arguments: fn(&mut Command, &Path),
    config: fn(&ProxyConfig<'_>) -> String,
}

impl Program<'_> {
    pub(super) fn nginx(installed: &Installed) -> Option<Program<'_>> {
        let path = installed.nginx.as_deref()?;
        Some(Program { name: "nginx", path, arguments: nginx::arguments, config: nginx::config })
    }

    pub(super) fn haproxy(installed: &Installed) -> Option<Program<'_>> {
        let path = installed.haproxy.as_deref()?;
        Some(Program { name: "haproxy", path, arguments: haproxy::arguments, config: haproxy::config })
    }

    /// Writes the config and starts the proxy through the command prefix `wrapper`.
    pub(super) async fn start(&self, proxy: &ProxyConfig<'_>, wrapper: &[String]) -> anyhow::Result<Process> {
        self.start_with(&(self.config)(proxy), proxy.listen, proxy.dir, wrapper).await
    }

    /// Like [`Self::start`], with the `text` of a config that listens at `listen`.
    pub(super) async fn start_with(
        &self,
        text: &str,
        listen: SocketAddr,
        dir: &Path,
        wrapper: &[String],
    ) -> anyhow::Result<Process> {
        std::fs::create_dir_all(dir)?;
        let config = dir.join(format!("{}.conf", self.name));
        std::fs::write(&config, text).with_context(|| format!("writing {}", config.display()))?;
        let mut command = wrapped_command(wrapper, self.path);
        (self.arguments)(&mut command, &config);
        let ready = Ready::Listening(listen);
        // Stop it with SIGTERM, since nginx's workers would outlive a killed master.
        Ok(Process::spawn_parent(self.name, command, dir, ready, START_DEADLINE).await?.0)
    }
}

//! Starts this program's `backend` and `bare-proxy` subcommands as child processes.

use cluster_tests::real::Upstream;
use cluster_tests::real::process::wrapped_command;

use super::{backend, bare_proxy};

pub(super) async fn backend() -> anyhow::Result<Upstream> {
    wrapped_backend(&[]).await
}

/// Starts the backend through the command prefix `wrapper`.
pub(super) async fn wrapped_backend(wrapper: &[String]) -> anyhow::Result<Upstream> {
    start(backend::NAME, wrapper, &["backend"]).await
}

/// Starts the baseline proxy through the command prefix `wrapper`.
pub(super) async fn bare_proxy(wrapper: &[String], upstream: &str) -> anyhow::Result<Upstream> {
    start(bare_proxy::NAME, wrapper, &["bare-proxy", "--upstream", upstream]).await
}

async fn start(name: &str, wrapper: &[String], arguments: &[&str]) -> anyhow::Result<Upstream> {
    let mut command = wrapped_command(wrapper, &std::env::current_exe()?);
    command.args(arguments);
    Upstream::spawn_with_ready_url(name, command).await
}

//! Tries the routes and the user's calls on the healthy cluster.

use super::expectation::Expectation;
use super::workload::{Workload, new_id, sample, try_call, try_read};
use crate::connector::{McpClient, close, with_timeout};
use crate::local::LocalCluster;
use crate::runtime::CliError;
use crate::survey::{Gateway, Listing};
use crate::tool_call::{ToolCall, UnresolvedCall};
use ringway_client::Error;
use ringway_config::Route;

/// Opens a session at the node at `origin`, and waits for the members of a merged route.
pub(super) async fn open(
    gateway: &Gateway,
    listing: &Listing,
    origin: &str,
    caller: usize,
) -> Result<McpClient, Error> {
    let url = format!("{origin}{}", listing.path);
    let mut client = gateway.connector.connect(url, gateway.route(&listing.path), caller).await?;
    listing.await_members(&mut client, gateway.connector.timeout).await?;
    Ok(client)
}

/// Returns whether each host would run an HTTP server of its own, where the test's nodes share one.
pub(super) fn has_sidecar(route: &Route) -> bool {
    route
        .upstreams
        .iter()
        .filter_map(|upstream| upstream.server())
        .any(|server| server.url.server().is_local())
}

pub(super) struct Preflight<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) listing: &'a Listing,
    /// A separate cluster, not yet started, that checks whether the server stores data outside Ringway. `None` if the
    /// storage is known to be shared.
    pub(super) control: Option<&'a mut LocalCluster>,
}

pub(super) struct Trial {
    pub(super) workload: Workload,
    /// The route of the server that has the tool. Differs from the workload's route if that is merged.
    pub(super) server_path: String,
    /// Whether the server's data would be lost with its host.
    pub(super) is_host_bound: bool,
}

impl Preflight<'_> {
    pub(super) async fn run(
        mut self,
        write: &UnresolvedCall,
        read: Option<&UnresolvedCall>,
    ) -> Result<Trial, CliError> {
        let write = write.resolve(&self.listing.tools)?;
        let read = read.map(|read| read.resolve(&self.listing.tools)).transpose()?;
        let mut client =
            self.explain_failure(open(self.gateway, self.listing, &self.gateway.origin, 0).await).await?;
        let trial = Box::pin(self.try_calls(&mut client, write, read)).await;
        close(&mut client).await;
        trial
    }

    async fn try_calls(
        &mut self,
        client: &mut McpClient,
        write: ToolCall,
        read: Option<ToolCall>,
    ) -> Result<Trial, CliError> {
        let timeout = self.gateway.connector.timeout;
        let server_path = self.listing.providers(&write.tool).pop().unwrap_or(&self.listing.path).to_owned();
        let mut workload = Workload { listing: self.listing.clone(), write: None, read: None };
        let Some(read) = read else {
            self.explain_failure(with_timeout(timeout, try_call(client, &write, &new_id())).await).await?;
            workload.write = Some(write);
            return Ok(Trial { workload, server_path, is_host_bound: false });
        };

        let sample = self.explain_failure(sample(client, &write, &read, timeout).await).await?;
        let expected = Expectation::infer(sample).map_err(|problem| {
            CliError::usage(format!("--read {} can't show a loss, because it {problem}", read.tool.name()))
        })?;
        let is_host_bound = match self.gateway.route(&server_path) {
            Some(route) if route.command().is_some() => {
                self.is_readable_outside_cluster(&read, expected.clone()).await?
            }
            Some(route) => has_sidecar(route) && self.control.is_some(),
            None => false,
        };

        // Several processes that write to the user's own files at once could damage them.
        if !is_host_bound {
            (workload.write, workload.read) = (Some(write), Some((read, expected.without_writes())));
        }
        Ok(Trial { workload, server_path, is_host_bound })
    }

    /// Returns whether an unrelated node with an empty `state_dir` can read the writes. If so, the data survives faults
    /// only because the test's nodes share a file system.
    async fn is_readable_outside_cluster(
        &mut self,
        read: &ToolCall,
        mut expected: Expectation,
    ) -> Result<bool, CliError> {
        let Some(control) = &mut self.control else { return Ok(false) };
        let origin = control.start(1).await?.origin();
        let mut client = self.explain_failure(open(self.gateway, self.listing, &origin, 0).await).await?;
        let id = expected.lookup_ids().pop().unwrap_or_default();
        let text = with_timeout(self.gateway.connector.timeout, try_read(&mut client, read, &id)).await;
        close(&mut client).await;
        Ok(self.explain_failure(text).await?.is_some_and(|text| expected.check(&text)))
    }

    async fn explain_failure<T>(&self, result: Result<T, Error>) -> Result<T, CliError> {
        let path = &self.listing.path;
        match result {
            Ok(value) => Ok(value),
            Err(error) => Err(CliError::failure(format!(
                "{path} fails without any fault: {}",
                self.gateway.explain(&error, path).await
            ))),
        }
    }
}

//! Turns the user's routes and calls into workloads, and keeps what that has shown.

use super::args::ChaosArgs;
use super::expectation::Expectation;
use super::preflight::Preflight;
use super::report::print_progress;
use super::selection::Selection;
use super::verdict::Baseline;
use super::web::{Site, SurveyError};
use super::workload::Workload;
use crate::local::LocalCluster;
use crate::runtime::CliError;
use crate::survey::{Gateway, route_with_tool};
use crate::tool_call::UnresolvedCall;
use std::sync::Arc;

pub(super) struct Plan {
    write: Option<UnresolvedCall>,
    read: Option<UnresolvedCall>,
    pub(super) baseline: Baseline,
}

impl Plan {
    pub(super) fn new(args: &ChaosArgs) -> Result<Self, CliError> {
        Ok(Self {
            write: UnresolvedCall::parse(&args.call)?,
            read: UnresolvedCall::parse(&args.read)?,
            baseline: Baseline::default(),
        })
    }

    /// Returns a workload for each MCP route. The one with the user's calls comes first.
    pub(super) async fn prepare(
        &mut self,
        gateway: &Gateway,
        selection: &Selection,
        control: Option<&mut LocalCluster>,
    ) -> Result<Vec<Arc<Workload>>, CliError> {
        self.baseline.listings =
            gateway.survey(&selection.mcp, |listing| print_progress(&listing.to_string())).await;
        self.survey_sites(gateway, selection).await;
        if self.baseline.failures().next().is_some() {
            return Err(CliError::failure(
                "no fault was injected: repair these routes, or choose others with --route; with --admin, --node-url names the URLs that clients use",
            ));
        }

        let mut workloads = Vec::new();
        if let Some(write) = &self.write {
            let listing = route_with_tool(&self.baseline.listings, write)?;
            print_progress(&format!("{}: trying {}", listing.path, write.name));
            let trial = Preflight { gateway, listing, control }.run(write, self.read.as_ref()).await?;
            if trial.is_host_bound {
                print_progress(&format!(
                    "{}: Ringway does not save this data; no more is written",
                    trial.server_path
                ));
            }
            self.baseline.checked_path = self.read.is_some().then_some(trial.server_path);
            self.baseline.is_host_bound = trial.is_host_bound;
            self.baseline.uses_snapshots =
                matches!(trial.workload.read, Some((_, Expectation::Unchanged(_))));
            workloads.push(trial.workload);
        }

        // A merged route still lists and pings while a member is down, so members get sessions of their own.
        let members = self.baseline.listings.iter().flat_map(|listing| &listing.members);
        for listing in self.baseline.listings.iter().chain(members.map(|member| &member.listing)) {
            if workloads.iter().all(|workload| workload.listing.path != listing.path) {
                workloads.push(Workload { listing: listing.clone(), write: None, read: None });
            }
        }
        for path in &selection.left_out {
            if workloads.iter().all(|workload| workload.listing.path != *path) {
                self.baseline.untested.push((path.clone(), "--route does not name it".to_owned()));
            }
        }
        Ok(workloads.into_iter().map(Arc::new).collect())
    }

    async fn survey_sites(&mut self, gateway: &Gateway, selection: &Selection) {
        let mut refusals = Vec::new();
        for route in &selection.web {
            match Box::pin(Site::survey(gateway, route)).await {
                Ok(site) => {
                    print_progress(&site.to_string());
                    self.baseline.sites.push(site);
                }
                Err(error) => {
                    print_progress(&format!("{}: {error}", route.path));
                    let is_refusal = matches!(error, SurveyError::Refused(_));
                    let list = if is_refusal { &mut refusals } else { &mut self.baseline.broken_sites };
                    list.push((route.path.clone(), error.to_string()));
                }
            }
        }

        // An application that wants a login of its own must not keep the other routes from being tested.
        if self.baseline.listings.is_empty() && self.baseline.sites.is_empty() {
            self.baseline.broken_sites.extend(refusals);
        } else {
            self.baseline.untested.extend(refusals);
        }
    }
}

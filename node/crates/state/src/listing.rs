//! Reads all nodes' reports on all states, one range of ids at a time.
//!
//! A report takes about 1 kB, so the whole list of 10,000 states on six nodes would double a node's memory.

use super::decide::survey::{StartingPoint, StateSurvey};
use super::error::StateError;
use super::holder::PAGE_SIZE;
use super::network::StatePeer;
use super::states::States;
use super::transfer::StoreRequest;
use proto::id::NodeName;
use proto::wire::StateId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
pub struct Listing<'a> {
    states: &'a States,
    /// The nodes to ask for the next page. Empty after the last page.
    nodes: Vec<StatePeer>,
    after: Option<StateId>,
    /// The live nodes that have failed to respond so far.
    pub(super) silent: Vec<NodeName>,
    /// The nodes for which a listed state waits.
    awaited: BTreeSet<NodeName>,
}

impl<'a> Listing<'a> {
    pub fn new(states: &'a States) -> Self {
        Self {
            states,
            nodes: states.client.live_nodes(),
            after: None,
            silent: Vec::new(),
            awaited: BTreeSet::new(),
        }
    }

    /// Returns the next states, each with the reports of all responding nodes.
    pub async fn next_page(&mut self) -> Option<BTreeMap<StateId, StateSurvey>> {
        let nodes = Some(std::mem::take(&mut self.nodes)).filter(|nodes| !nodes.is_empty())?;
        let mut pages = Vec::new();
        for (peer, reply) in
            self.states.client.call_all(nodes, &StoreRequest::List { after: self.after }).await
        {
            match reply {
                Ok(page) => {
                    pages.push(page);
                    self.nodes.push(peer);
                }
                Err(_) => self.silent.push(peer.name),
            }
        }

        // Beyond the end of a full page, that node's reports are still missing.
        self.after = pages.iter().filter_map(|page| Some(page.get(PAGE_SIZE - 1)?.0)).min();
        if self.after.is_none() {
            self.nodes.clear();
        }

        let mut surveys = BTreeMap::<_, StateSurvey>::new();
        for (id, report) in pages.into_iter().flatten() {
            if self.after.is_none_or(|end| id <= end) {
                surveys.entry(id).or_default().reports.push(report);
            }
        }
        for survey in surveys.values().filter(|survey| survey.owner().is_none()) {
            if let StartingPoint::WaitFor(nodes) = self.states.decide(survey, None) {
                self.awaited.extend(nodes);
            }
        }
        Some(surveys)
    }

    /// Returns the silent and absent nodes, which may have states that the pages lack.
    pub fn unread_nodes(&self) -> BTreeSet<NodeName> {
        self.silent.iter().cloned().chain(self.states.holder().standing().absent_holders()).collect()
    }

    /// Returns the nodes that may have states or versions that the pages lack.
    pub fn missing_nodes(&self) -> BTreeSet<NodeName> {
        &self.unread_nodes() | &self.awaited
    }

    /// Returns why the pages may be incomplete although no known node is missing.
    pub fn problem(&self) -> Option<StateError> {
        self.states.is_awaiting_seeds().then_some(StateError::MissingSeeds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::Cluster;

    #[tokio::test(start_paused = true)]
    async fn lists_each_state_once_with_all_reports() {
        let cluster = Cluster::new("abc");
        cluster.network_state().silent.push('c');
        let mut expected = BTreeMap::<_, usize>::new();
        for (node, step) in [('a', 2), ('b', 3)] {
            for number in (0..3 * PAGE_SIZE as u128).step_by(step) {
                let copy = cluster.node(node).holder().copy(StateId(number.to_be_bytes()));
                *expected.entry(copy.id).or_default() += 1;
            }
        }

        let mut listing = Listing::new(cluster.node('a'));
        let mut listed = Vec::new();
        while let Some(page) = listing.next_page().await {
            assert!(page.len() < expected.len());
            listed.extend(page.into_iter().map(|(id, survey)| (id, survey.reports.len())));
        }
        assert_eq!(listed, Vec::from_iter(expected));
        assert_eq!(listing.silent, [cluster.node('c').network().me().name]);
    }
}

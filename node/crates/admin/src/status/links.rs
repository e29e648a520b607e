//! Finds links that carry heartbeats, but no calls.
//!
//! Each node sends its peers an [`Echo`] of several full packets. An echo that stays unanswered may only show a busy node, so
//! a link counts as stalled only beside a control: a small echo passes it, or third nodes reach both its ends.

use super::problem::{Kind, Problems};
use crate::Admin;
use crate::timers::{LARGE_ECHO_WAIT, SMALL_ECHO_TIMEOUT};
use futures_util::future::join_all;
use proto::id::NodeRef;
use proto::wire::NodeInfo;
use ringway_cluster::queries::{Nodes, Query, Responder, Wait};
use ringway_cluster::version::Feature;
use ringway_runtime::{MutexExt, awake};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Mutex;

/// More than two packets of an Ethernet.
const LARGE_LEN: usize = 4_096;
/// In a larger cluster, the peers take turns.
const PROBED_PEERS_MAX: usize = 8;

/// What has become of one node's echoes, by the peer's name.
pub(super) type EchoResults = BTreeMap<String, EchoResult>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum EchoResult {
    Answered,
    /// A small echo has overtaken the large one.
    OnlySmall,
    Unanswered,
}

#[derive(Default)]
pub(super) struct LinkProbes {
    /// The peers whose last echo was answered, since all of them last had their turn.
    passed: Mutex<BTreeSet<NodeRef>>,
}

impl LinkProbes {
    pub(super) async fn run(&self, admin: &Admin) -> EchoResults {
        let (cluster, topology) = (&admin.cluster, admin.cluster.topology());
        let can_answer = |info: &&NodeInfo| {
            info.node != cluster.me() && Echo::SINCE.is_on(info) && !cluster.is_silent(info.node)
        };
        let peers = self.take_turn(topology.view.active().filter(can_answer).collect());
        let results = join_all(peers.iter().map(|info| probe(&admin.nodes, info.node))).await;

        let mut passed = self.passed.locked();
        let mut by_name = EchoResults::new();
        for (info, result) in peers.into_iter().zip(results) {
            if result == EchoResult::Answered {
                passed.insert(info.node);
            } else {
                passed.remove(&info.node);
            }
            by_name.insert(info.name.to_string(), result);
        }
        by_name
    }

    /// A peer whose echo fails keeps its turn.
    fn take_turn<'a>(&self, mut peers: Vec<&'a NodeInfo>) -> Vec<&'a NodeInfo> {
        let mut passed = self.passed.locked();
        peers.sort_by_key(|info| passed.contains(&info.node));
        if peers.get(PROBED_PEERS_MAX).is_none_or(|next| passed.contains(&next.node)) {
            passed.clear();
        }
        peers.truncate(PROBED_PEERS_MAX);
        peers
    }
}

async fn probe(nodes: &Nodes, peer: NodeRef) -> EchoResult {
    let echo =
        async |len, time_max| nodes.ask(peer, &Echo("-".repeat(len)), Wait::AtMost(time_max)).await.is_ok();
    let mut large = pin!(echo(LARGE_LEN, LARGE_ECHO_WAIT + 2 * SMALL_ECHO_TIMEOUT));
    let control = async {
        awake::sleep_until(awake::Instant::now() + LARGE_ECHO_WAIT).await;
        // Two round trips, since a node that has stalled answers the first together with the large echo.
        echo(0, SMALL_ECHO_TIMEOUT).await && echo(0, SMALL_ECHO_TIMEOUT).await
    };
    tokio::select! {
        biased;
        is_answered = &mut large => if is_answered { EchoResult::Answered } else { EchoResult::Unanswered },
        is_answered = control => if is_answered { EchoResult::OnlySmall } else { EchoResult::Unanswered },
    }
}

/// Compares the nodes' results, which are sorted by the node that has sent the echoes.
pub(super) fn check(all: &BTreeMap<String, EchoResults>, problems: &mut Problems) {
    let result = |from: &String, to: &String| all.get(from)?.get(to).copied();
    let is_reached =
        |node: &String| all.keys().any(|third| result(third, node) == Some(EchoResult::Answered));
    let mut stalled = BTreeSet::new();
    for (from, results) in all {
        for (to, forward) in results {
            let is_stalled = match forward {
                EchoResult::Answered => false,
                EchoResult::OnlySmall => true,
                EchoResult::Unanswered => {
                    is_reached(from) && is_reached(to) && result(to, from) != Some(EchoResult::Answered)
                }
            };
            if is_stalled {
                stalled.insert([from.min(to), from.max(to)]);
            }
        }
    }

    for [one, other] in stalled {
        let cause =
            format!("the link between {one} and {other} carries heartbeats, but calls on it get no answer");
        let remedy = "let packets of 1,280 bytes pass between their peer ports: check the MTU of the networks and \
            tunnels between them, and firewalls that limit the size of packets";
        problems.add(Kind::LinkStalled, cause, remedy).nodes = vec![one.clone(), other.clone()];
    }
}

/// Answered with its own text.
#[derive(Serialize, Deserialize)]
pub struct Echo(String);

impl Query for Echo {
    type Answer = String;
    const NAME: &'static str = "echo";
    const SINCE: Feature = Feature::since(0, 9);
}

impl Responder<Echo> for Admin {
    async fn respond(&self, Echo(text): Echo) -> Option<String> {
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word has the sender, the result (`+`, `s` for only small, or `-`) and the receiver.
    fn stalled_links(results: &str) -> Vec<String> {
        let mut all = BTreeMap::<String, EchoResults>::new();
        for word in results.split(' ') {
            let result = match &word[1..2] {
                "+" => EchoResult::Answered,
                "s" => EchoResult::OnlySmall,
                _ => EchoResult::Unanswered,
            };
            all.entry(word[..1].to_owned()).or_default().insert(word[2..].to_owned(), result);
        }
        let mut problems = Problems::default();
        check(&all, &mut problems);
        problems.0.iter().map(|problem| problem.nodes.concat()).collect()
    }

    #[test]
    fn link_is_named_only_beside_a_control() {
        for (results, expected) in [
            ("a+b b+a", &[][..]),
            ("asb bsa", &["ab"]),
            ("a-b b-a", &[]),
            ("a-b a+c b-a b+c c+a c+b", &["ab"]),
            // The report of b has not passed the link either.
            ("a-b a+c c+a c+b", &["ab"]),
            // b is busy, or was for a moment.
            ("a-b a+c c+a c-b", &[]),
            ("a-b a+c b+a b+c c+a c+b", &[]),
        ] {
            assert_eq!(stalled_links(results), expected, "{results}");
        }
    }
}

use super::*;
use crate::Services;
use crate::test_network::{Network, node};
use proto::wire::Phase;
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Serialize, Deserialize)]
struct Divide(u32);

impl Query for Divide {
    type Answer = u32;
    const NAME: &'static str = "divide";
    const SINCE: Feature = Feature::since(0, 9);
}

/// A node that is given zero can't answer.
struct Divisor(u32);

impl Responder<Divide> for Divisor {
    async fn respond(&self, Divide(dividend): Divide) -> Option<u32> {
        dividend.checked_div(self.0)
    }
}

/// Starts the nodes 0 to 5, and returns the handle of node 1.
fn start() -> (Arc<Network>, Nodes) {
    let network = Arc::<Network>::default();
    let mut handles = Vec::from_iter((0..6).map(|number| {
        network.join(number, |nodes, services| {
            services.add(&Arc::new(Divisor(number)));
            nodes
        })
    }));
    (network, handles.remove(1))
}

#[tokio::test(start_paused = true)]
async fn only_a_peer_that_may_answer_is_asked() {
    let (network, nodes) = start();
    network.set_version(3, "0.8.0");
    network.set_phase(4, Phase::Dead);
    network.report_silent(&[5]);

    let began = Instant::now();
    for (number, expected, queries) in [
        (0, Err(NoAnswer::Failed), 1),
        (2, Ok(30), 1),
        (3, Err(NoAnswer::Older), 0),
        (4, Err(NoAnswer::Unavailable), 0),
        (5, Err(NoAnswer::Unavailable), 0),
    ] {
        assert_eq!(nodes.ask(node(number), &Divide(60), Wait::UntilJudged).await, expected);
        assert_eq!(network.queries_to(number), queries);
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn silent_peer_is_awaited_until_the_time_is_over() {
    let (network, nodes) = start();
    network.set_frozen(2, true);
    let began = Instant::now();
    assert_eq!(nodes.ask(node(2), &Divide(60), Wait::AtMost(3 * SECOND)).await, Err(NoAnswer::Silent));
    assert_eq!(began.elapsed(), 3 * SECOND);

    let began = Instant::now();
    assert_eq!(nodes.ask(node(2), &Divide(60), Wait::UntilJudged).await, Err(NoAnswer::Silent));
    assert!(began.elapsed() > nodes.cluster().takeover_time_max());
}

#[tokio::test(start_paused = true)]
async fn wait_ends_when_the_peer_gets_out_of_reach() {
    for wait in [Wait::AtMost(60 * SECOND), Wait::UntilJudged] {
        let (network, nodes) = start();
        network.set_frozen(2, true);
        let reporting = async {
            sleep(SECOND / 2).await;
            network.report_silent(&[2]);
        };
        let began = Instant::now();
        let (reply, ()) = tokio::join!(nodes.ask(node(2), &Divide(60), wait), reporting);
        assert_eq!((reply, began.elapsed()), (Err(NoAnswer::Unavailable), SECOND));

        let is_probed = nodes.cluster().lifeline_targets().contains(&node(2));
        assert_eq!(is_probed, wait == Wait::UntilJudged);
    }
}

#[tokio::test(start_paused = true)]
async fn answers_name_the_nodes_that_gave_none() {
    let (network, nodes) = start();
    network.set_version(3, "0.8.0");
    network.set_frozen(4, true);

    let answers = nodes.ask_all(&Divisor(1), Divide(60), Wait::AtMost(SECOND)).await;
    assert!(!answers.is_complete());
    let (given, missing) = answers.into_parts();
    let given = Vec::from_iter(given.iter().map(|(name, answer)| (name.as_str(), *answer)));
    assert_eq!(given, [("n1", 60), ("n2", 30), ("n5", 12)]);
    assert_eq!(Vec::from_iter(missing.iter().map(|name| name.as_str())), ["n0", "n3", "n4"]);
}

#[tokio::test(start_paused = true)]
async fn first_reply_does_not_wait_for_a_silent_peer() {
    let (network, nodes) = start();
    network.set_frozen(2, true);
    let mut replies = nodes.ask_each([1, 2, 3].map(node), Divide(60), Wait::AtMost(SECOND));
    assert_eq!(replies.next().await, Some((node(3), Ok(20))));
    assert_eq!(replies.next().await, Some((node(2), Err(NoAnswer::Silent))));
    assert_eq!(replies.next().await, None);
}

#[test]
#[should_panic = "two queries are named divide"]
fn names_are_unique() {
    let mut services = Services::default();
    services.add(&Arc::new(Divisor(1)));
    services.add(&Arc::new(Divisor(2)));
}

//! Drains, and restarts with an empty disk.

use crate::disk::manifest::Manifest;
use crate::holder::PAGE_SIZE;
use crate::maintenance::{Maintenance, update_gauges};
use crate::restoration::{Restoration, SURVEYS_MAX};
use crate::test_util::{Cluster, ROUTE};
use crate::timers::{RESTORATION_STALL_TIMEOUT, TICK};
use crate::{OpenMode, caller_state_id, census, handover};
use proptest::prelude::*;
use proto::id::Principal;
use proto::wire::{StateId, StateLabel};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

const DEADLINE: Duration = Duration::from_secs(30);

impl Cluster {
    pub(super) fn spawn_maintenance(&self, node: char) -> AbortOnDropHandle<()> {
        AbortOnDropHandle::new(tokio::spawn(Maintenance::run(self.node(node).clone())))
    }

    /// Drains a node without stopping it, and returns the number of states that no other node has confirmed.
    async fn drain(&self, node: char) -> usize {
        self.network_state().draining.push(node);
        let _maintenance = self.spawn_maintenance(node);
        let _ = timeout(DEADLINE, handover::finish(self.node(node))).await;
        handover::count_unconfirmed(self.node(node))
    }

    async fn save_text(&self, node: char, caller: u8, text: &str) -> StateId {
        let caller = Principal([caller; 16]);
        let label = StateLabel { route: ROUTE.to_owned(), caller: Some(caller), ..StateLabel::default() };
        let volume = self.node(node).open(caller_state_id(ROUTE, caller), OpenMode::OrCreate(&label)).await;
        let volume = volume.expect("open");
        let mut draft = volume.draft().await;
        draft.manifest().await.expect("readable");
        draft.save(Manifest { text: Some(text.into()), ..Manifest::default() }).await.expect("saved");
        volume.id
    }

    async fn text(&self, node: char, id: StateId) -> String {
        let volume = self.node(node).open(id, OpenMode::Existing).await.expect("open");
        let mut draft = volume.draft().await;
        assert!(!draft.head.is_incomplete);
        draft.manifest().await.expect("readable").text.expect("a text").to_string()
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_holder_does_not_count_as_a_copy() {
    let mut cluster = Cluster::new("abc");
    cluster.write('a', "one").await;
    cluster.restart_empty('b');
    cluster.restart_empty('c');
    update_gauges(cluster.node('a'));
    assert_eq!(cluster.node('a').holder().metrics.state_copies_min.get(), 1);

    assert_eq!(cluster.drain('a').await, 0);
    cluster.kill("a").await;
    assert_eq!(cluster.read('b').await, "one");
}

#[tokio::test(start_paused = true)]
async fn replacing_all_nodes_takes_fewer_requests_than_states() {
    let mut cluster = Cluster::new("abc");
    let mut ids = Vec::new();
    for caller in 0..=u8::MAX {
        ids.push(cluster.save_text('a', caller, &caller.to_string()).await);
    }
    cluster.start("def");
    cluster.network_state().draining = "abc".into();
    cluster.network_state().requests = 0;
    assert_eq!(tokio::join!(cluster.drain('a'), cluster.drain('b'), cluster.drain('c')), (0, 0, 0));
    let requests = cluster.network_state().requests;
    assert!(requests < ids.len(), "{requests} requests");

    cluster.kill("abc").await;
    cluster.maintain("def").await;
    cluster.kill("d").await;
    for (caller, id) in ids.into_iter().enumerate() {
        assert_eq!(cluster.text('f', id).await, caller.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn drain_hands_over_a_deletion() {
    let mut cluster = Cluster::new("abc");
    let id = cluster.save_text('a', 1, "one").await;
    cluster.kill("c").await;
    crate::operations::delete(cluster.node('a'), id).await.expect("deleted");
    cluster.start("d");
    assert_eq!((cluster.drain('a').await, cluster.drain('b').await), (0, 0));
    assert_eq!(cluster.node('d').holder().head(id).map(|head| head.root), Some(None));
}

#[tokio::test(start_paused = true)]
async fn handover_to_a_broken_disk_stays_unconfirmed() {
    let mut cluster = Cluster::new("a");
    let deleted = cluster.save_text('a', 1, "one").await;
    crate::operations::delete(cluster.node('a'), deleted).await.expect("deleted");
    cluster.save_text('a', 2, "two").await;
    cluster.start("b");
    std::fs::remove_dir_all(cluster.node('b').store().dir().expect("a store")).expect("removed");
    assert_eq!(cluster.drain('a').await, 2);
}

#[tokio::test(start_paused = true)]
async fn drain_without_a_confirmation_reports_the_state() {
    let cluster = Cluster::new("abc");
    cluster.write('a', "one").await;
    cluster.network_state().silent = "bc".into();
    assert_eq!(cluster.drain('a').await, 1);
    cluster.network_state().silent = "b".into();
    assert_eq!(cluster.drain('a').await, 0);
}

#[tokio::test(start_paused = true)]
async fn holder_restart_voids_its_confirmation() {
    let mut cluster = Cluster::new("ab");
    cluster.write('a', "one").await;
    assert_eq!(cluster.drain('a').await, 0);
    cluster.restart_empty('b');
    assert_eq!(handover::count_unconfirmed(cluster.node('a')), 1);
}

#[tokio::test(start_paused = true)]
async fn draining_nodes_do_not_confirm_each_other() {
    let cluster = Cluster::new("ab");
    cluster.write('a', "one").await;
    cluster.network_state().draining.push('b');
    cluster.network_state().unannounced.push('b');
    assert_eq!(cluster.drain('a').await, 1);
}

#[tokio::test(start_paused = true)]
async fn another_owners_writes_do_not_prolong_a_drain() {
    let cluster = Cluster::new("ab");
    let mut checkout = cluster.write('b', "one").await;
    assert_eq!(cluster.drain('a').await, 0);
    super::write(&mut checkout, "two").await.expect("saved");
    assert_eq!(handover::count_unconfirmed(cluster.node('a')), 0);
}

#[tokio::test(start_paused = true)]
async fn node_with_its_disk_is_unready_only_while_a_state_has_one_copy() {
    for (names, restarted, expected) in [
        ("abc", "c", Restoration::Ended),
        ("abc", "abc", Restoration::Ended),
        ("ac", "c", Restoration::Copying(1)),
    ] {
        let mut cluster = Cluster::new(names);
        cluster.write('a', "one").await;
        cluster.maintain(names).await;
        cluster.kill(restarted).await;
        cluster.start(restarted);
        let mut restoration = Restoration::watch(cluster.node('c'));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(*restoration.borrow(), expected, "{restarted} of {names}");

        let _maintenance = cluster.spawn_maintenance('a');
        let ending = restoration.wait_for(|progress| *progress == Restoration::Ended);
        assert!(tokio::time::timeout(RESTORATION_STALL_TIMEOUT / 2, ending).await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn empty_node_is_unready_until_it_has_its_copies() {
    let mut cluster = Cluster::new("abc");
    cluster.write('a', "one").await;
    cluster.restart_empty('c');
    let began = Instant::now();
    let mut restoration = Restoration::watch(cluster.node('c'));
    sleep(RESTORATION_STALL_TIMEOUT / 2).await;
    assert_eq!(*restoration.borrow(), Restoration::Copying(1));
    let _maintenance = cluster.spawn_maintenance('a');
    restoration.wait_for(|progress| *progress == Restoration::Ended).await.expect("an end");
    assert!(began.elapsed() < RESTORATION_STALL_TIMEOUT);
    assert_eq!(cluster.holders("abc"), "abc");
}

#[tokio::test(start_paused = true)]
async fn empty_node_is_unready_while_the_only_copy_is_not_current() {
    let mut cluster = Cluster::new("ab");
    let id = cluster.save_text('b', 1, "one").await;
    cluster.network_state().lapsed.push('b');
    cluster.restart_empty('a');
    let mut restoration = Restoration::watch(cluster.node('a'));
    sleep(RESTORATION_STALL_TIMEOUT / 2).await;
    assert_eq!(*restoration.borrow(), Restoration::Copying(1));

    let _maintenance = cluster.spawn_maintenance('b');
    restoration.wait_for(|progress| *progress == Restoration::Ended).await.expect("an end");
    assert!(cluster.node('a').holder().copy(id).status().stored.has_data);
}

#[tokio::test(start_paused = true)]
async fn census_needs_three_current_copies_on_active_nodes() {
    let mut cluster = Cluster::new("abc");
    cluster.write('a', "one").await;
    for number in 0..PAGE_SIZE as u16 {
        // Entries without data, which move the state to the second page.
        cluster.node('b').holder().copy(StateId(u128::from(number).to_be_bytes()));
    }
    let has_all_copies = async |cluster: &Cluster| {
        census::find_suspects(&cluster.node('a').client).await.is_some_and(|suspects| suspects.is_empty())
    };
    assert!(has_all_copies(&cluster).await);

    cluster.network_state().silent.push('c');
    assert!(!has_all_copies(&cluster).await);
    cluster.network_state().silent.clear();
    cluster.start("d");
    assert!(has_all_copies(&cluster).await);
    cluster.network_state().draining.push('c');
    assert!(!has_all_copies(&cluster).await);
    cluster.network_state().draining.clear();
    cluster.restart_empty('c');
    assert!(!has_all_copies(&cluster).await);
}

#[tokio::test(start_paused = true)]
async fn restoration_counts_more_states_than_it_surveys() {
    let mut cluster = Cluster::new("ab");
    for caller in 0..=SURVEYS_MAX as u8 {
        cluster.save_text('a', caller, "one").await;
    }
    cluster.restart_empty('b');
    let mut restoration = Restoration::watch(cluster.node('b'));
    restoration.changed().await.expect("a count");
    assert_eq!(*restoration.borrow(), Restoration::Copying(SURVEYS_MAX + 1));
}

#[tokio::test(start_paused = true)]
async fn restart_does_not_cut_a_restoration_short() {
    let mut cluster = Cluster::new("abc");
    cluster.save_text('a', 0, "not restored").await;
    cluster.restart_empty('c');
    let mut first = Restoration::watch(cluster.node('c'));
    first.wait_for(|progress| *progress == Restoration::Copying(1)).await.expect("a count");
    cluster.save_text('c', 1, "on the new disk").await;

    let mut second = Restoration::watch(cluster.node('c'));
    assert_eq!(*second.borrow(), Restoration::Listing);
    let identity = cluster.node('c').store().dir().expect("a store").join("node.json");
    let is_marked = || std::fs::read_to_string(&identity).expect("a file").contains("is_restoring");
    assert!(is_marked());

    let _maintenance = cluster.spawn_maintenance('a');
    second.wait_for(|progress| *progress == Restoration::Ended).await.expect("an end");
    assert!(!is_marked());
}

#[tokio::test(start_paused = true)]
async fn silent_peer_delays_readiness_for_a_limited_time() {
    let cluster = Cluster::new("abc");
    cluster.network_state().silent.push('a');
    let began = Instant::now();
    let mut restoration = Restoration::watch(cluster.node('c'));
    restoration.wait_for(|progress| *progress == Restoration::Ended).await.expect("an end");
    assert!((RESTORATION_STALL_TIMEOUT..RESTORATION_STALL_TIMEOUT * 2).contains(&began.elapsed()));
}

/// One step of a rollout: the node to replace, the pause before that in milliseconds, and the caller who writes first.
type Step = (usize, u64, u8);

/// Replaces nodes without waiting for readiness, and checks that every acknowledged write is still there.
async fn roll_out(names: &str, steps: &[Step]) {
    let mut cluster = Cluster::new(names);
    let names: Vec<_> = names.chars().collect();
    let mut running: HashMap<_, _> =
        names.iter().map(|name| (*name, cluster.spawn_maintenance(*name))).collect();
    let mut expected = HashMap::new();
    for caller in 0..4 {
        expected.insert(cluster.save_text(names[0], caller, "first").await, "first".to_owned());
    }
    for (number, (node, pause_ms, caller)) in steps.iter().enumerate() {
        let name = names[node % names.len()];
        let text = number.to_string();
        expected.insert(cluster.save_text(name, *caller, &text).await, text);
        sleep(Duration::from_millis(*pause_ms)).await;
        running.remove(&name);
        assert_eq!(cluster.drain(name).await, 0);
        cluster.restart_empty(name);
        running.insert(name, cluster.spawn_maintenance(name));
    }
    for (id, text) in expected {
        assert_eq!(cluster.text(names[0], id).await, text);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn rollout_without_readiness_waits_keeps_every_write(
        names in proptest::sample::select(vec!["ab", "abc", "abcde"]),
        steps in proptest::collection::vec((0..5usize, prop_oneof![Just(0), 0..1_500u64], 3..6u8), 3..8),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.expect("a runtime").block_on(roll_out(names, &steps));
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_peer_learns_that_a_drain_has_finished() {
    let mut cluster = Cluster::new("abc");
    cluster.write('a', "one").await;
    let _maintenance = ['a', 'b'].map(|node| cluster.spawn_maintenance(node));
    sleep(Duration::from_secs(5)).await;

    cluster.network_state().slow.push('b');
    assert_eq!(cluster.drain('c').await, 0);
    cluster.remove('c');
    for node in ['a', 'b'] {
        assert_eq!(cluster.node(node).holder().standing().drained_nodes().len(), 1, "{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn holder_that_missed_a_version_does_not_await_a_drained_node() {
    let mut cluster = Cluster::new("abc");
    let mut checkout = cluster.write('a', "one").await;
    let maintenance = ['a', 'b'].map(|node| cluster.spawn_maintenance(node));
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.drain('c').await, 0);
    cluster.remove('c');
    sleep(TICK * 2).await;
    drop(maintenance);

    // The last version reaches no second node, so its head still names all former holders.
    cluster.kill("b").await;
    super::write(&mut checkout, "two").await.expect_err("no second copy");
    drop(checkout);
    cluster.kill("a").await;

    cluster.start("ab");
    cluster.maintain("ab").await;
    assert_eq!(cluster.read('b').await, "two");
}

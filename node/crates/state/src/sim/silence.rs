//! Checks that the silence of a peer or a disk stops no server, and that a slow disk or node slows only itself.

use super::callers::state_id;
use super::clients::check_out;
use super::ledger::stored;
use super::network::Host;
use super::world::World;
use crate::decide::survey::OwnershipClaim;
use crate::timers::HANG_TIMEOUT;
use crate::transfer::StoreRequest;
use crate::{Checkout, Result, StateError};
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

const SLOW_SYNC: Duration = Duration::from_millis(400);

/// Checks that an error stops a server only with evidence: a higher term, a refused write or a destroyed copy.
pub(super) async fn check_stop(host: &Host, state: usize, checkout: &Checkout, error: &StateError) {
    if !checkout.must_stop_after(error) || !host.mount.is_alive() {
        return;
    }
    let version = checkout.volume.draft().await.head.version;
    let mut ledger = host.world.ledger.locked();
    let machines = host.world.machines();
    let knows_successor = |machine: usize| {
        let process = machines.all[machine].process.as_ref();
        let status = process.and_then(|process| process.states.holder().status(state_id(state)));
        let known = status.map(|status| status.known_metadata());
        known
            .into_iter()
            .chain(stored(&machines, machine, state))
            .any(|known| known.is_writer_fenced(version))
    };
    let has_evidence = if matches!(error, StateError::Fenced) {
        (0..machines.all.len()).any(knows_successor) || ledger.has_destroyed_copy(state)
    } else {
        machines.all[host.machine].drive.locked().has_refused_write
    };
    if !has_evidence {
        ledger.fail(format!("stopped by silence: s{state} at n{}: {error}", host.machine));
    }
}

/// A healthy cluster whose first machine runs a server.
struct Scene {
    world: Arc<World>,
    checkout: Checkout,
    writes: usize,
    _membership: AbortOnDropHandle<()>,
}

impl Scene {
    async fn new(zones: &str) -> Self {
        let world = World::scripted(zones);
        let _membership = world.boot().await;
        let mut scene = Self { checkout: check_out(&world, 0).await, world, writes: 0, _membership };
        scene.count_slow_writes(3).await;
        scene
    }

    async fn write(&mut self) -> Result<()> {
        self.writes += 1;
        self.checkout.begin_save().await.commit(Some(self.writes.to_string().into()), false).await
    }

    /// Writes once a second, and counts the writes that have waited for anything slow.
    async fn count_slow_writes(&mut self, writes: usize) -> usize {
        let mut count = 0;
        for _ in 0..writes {
            let began = Instant::now();
            self.write().await.expect("saved");
            count += usize::from(began.elapsed() > SLOW_SYNC / 2);
            sleep(Duration::from_secs(1)).await;
        }
        count
    }

    async fn standbys(&self) -> Vec<usize> {
        let holders = self.checkout.volume.draft().await.head.holders.clone();
        let machines = self.world.machines();
        (1..machines.all.len()).filter(|machine| holders.contains(&machines.all[*machine].name)).collect()
    }

    fn set_latency(&self, machine: usize, latency: Duration) {
        self.world.machines().all[machine].drive.locked().latency = latency;
    }

    fn set_hanging(&self, machines: &[usize], is_hanging: bool) {
        for machine in machines {
            self.world.machines().all[*machine].drive.locked().hangs_since = is_hanging.then(Instant::now);
        }
    }

    async fn is_sent_away_within(&self, time: Duration) -> bool {
        let mut should_move = self.checkout.should_move();
        tokio::select! {
            biased;
            () = self.checkout.evicted() => true,
            advised = timeout(time, should_move.wait_for(|should_move| *should_move)) => advised.is_ok(),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reborn_owner_continues_without_a_dead_holder() {
    let mut scene = Scene::new("aaa").await;
    scene.world.stop(2, false);
    sleep(Duration::from_secs(2)).await;
    let owner = scene.world.machines().view(0).me;
    scene.world.machines().view_mut(0).ended.insert(owner);
    sleep(Duration::from_secs(1)).await;
    scene.write().await.expect("saved");
}

#[tokio::test(start_paused = true)]
async fn server_outlasts_hanging_disks_without_a_better_node() {
    for hanging in [&[0, 1, 2][..], &[0, 1], &[1, 2]] {
        let mut scene = Scene::new("aaa").await;
        scene.set_hanging(hanging, true);
        let error = scene.write().await.expect_err("no two disks work");
        assert!(error.is_silence() && !scene.checkout.must_stop_after(&error), "{hanging:?}: {error}");
        assert!(!scene.is_sent_away_within(HANG_TIMEOUT * 3).await, "{hanging:?}");

        // The owner's disk is the last to return.
        scene.set_hanging(&[1, 2], false);
        sleep(Duration::from_secs(1)).await;
        scene.set_hanging(&[0], false);
        assert!(!scene.is_sent_away_within(HANG_TIMEOUT).await, "{hanging:?}");
        scene.write().await.expect("saved");
    }
}

#[tokio::test(start_paused = true)]
async fn claim_at_hanging_disks_leaves_the_copies_current() {
    let scene = Scene::new("aaa").await;
    scene.world.stop(0, false);
    scene.set_hanging(&[1, 2], true);
    let (_, states) = scene.world.node(1).expect("a node");
    sleep(HANG_TIMEOUT * 2).await;

    // The claimant's survey was made before the disks counted as hanging.
    let seen_term = states.client.survey(state_id(0)).await.expect("reports").term();
    let claim = OwnershipClaim::of_holder(seen_term + 1, states.network().me().name);
    let request = StoreRequest::Claim { id: state_id(0), claim, seen_term };
    let survey = states.client.collect_reports(states.client.live_nodes(), &request).await.expect("accepted");
    assert!(survey.reports.len() == 2 && survey.reports.iter().all(|report| !report.is_current));

    scene.set_hanging(&[1, 2], false);
    sleep(HANG_TIMEOUT).await;
    assert_eq!(check_out(&scene.world, 1).await.text().as_deref(), Some("3"));
}

#[tokio::test(start_paused = true)]
async fn idle_server_stays_if_its_disk_returns() {
    let mut scene = Scene::new("aaa").await;
    scene.set_hanging(&[0], true);
    sleep(HANG_TIMEOUT * 3).await;
    scene.set_hanging(&[0], false);
    sleep(Duration::from_secs(3)).await;
    assert!(!scene.is_sent_away_within(HANG_TIMEOUT).await);
    scene.write().await.expect("saved");
}

#[tokio::test(start_paused = true)]
async fn state_leaves_the_only_hanging_disk() {
    let mut scene = Scene::new("aaa").await;
    scene.set_hanging(&[0], true);
    assert!(scene.is_sent_away_within(HANG_TIMEOUT * 2).await);
    drop(scene.checkout);
    scene.checkout = check_out(&scene.world, 1).await;
    assert_eq!((scene.checkout.text().as_deref(), scene.checkout.is_incomplete), (Some("3"), false));
    scene.write().await.expect("saved");
}

#[tokio::test(start_paused = true)]
async fn slow_standby_delays_no_write_and_catches_up() {
    for zones in ["aaa", "abc", "aba", "aaaa"] {
        let mut scene = Scene::new(zones).await;
        let standbys = scene.standbys().await;
        scene.set_latency(standbys[1], SLOW_SYNC * 4);
        assert_eq!((scene.count_slow_writes(30).await, &scene.standbys().await), (0, &standbys), "{zones}");

        let version = scene.checkout.volume.draft().await.head.version;
        drop(scene.checkout);
        sleep(HANG_TIMEOUT * 2).await;
        let late = stored(&scene.world.machines(), standbys[1], 0).and_then(|stored| stored.head);
        assert_eq!(late.map(|head| head.version), Some(version), "{zones}");
    }
}

#[tokio::test(start_paused = true)]
async fn frozen_standby_delays_neither_writes_nor_the_next_owner() {
    let mut scene = Scene::new("aaa").await;
    scene.world.machines().cuts = [(0, 2), (2, 0), (1, 2), (2, 1)].into();
    assert_eq!(scene.count_slow_writes(3).await, 0);

    drop(scene.checkout);
    let began = Instant::now();
    scene.checkout = check_out(&scene.world, 1).await;
    assert!(began.elapsed() < SLOW_SYNC);
    assert_eq!(scene.count_slow_writes(30).await, 0);
    assert_eq!(scene.standbys().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn write_waits_for_its_only_copy_outside_the_zone() {
    let mut scene = Scene::new("aab").await;
    scene.set_latency(2, SLOW_SYNC);
    assert_eq!((scene.count_slow_writes(10).await, scene.standbys().await), (10, vec![1, 2]));
}

#[tokio::test(start_paused = true)]
async fn standby_that_refuses_a_saved_version_is_replaced() {
    for is_closed in [false, true] {
        let mut scene = Scene::new("aaaa").await;
        let late = scene.standbys().await[1];
        scene.set_latency(late, SLOW_SYNC);
        scene.world.machines().all[late].drive.locked().is_full = true;
        scene.write().await.expect("saved");

        let checkout = (!is_closed).then_some(scene.checkout);
        for _ in 0..30 {
            sleep(Duration::from_secs(1)).await;
            if let Some(checkout) = &checkout {
                checkout.maintain(false).await.expect("maintained");
            }
        }
        let machines = scene.world.machines();
        let root = |machine| stored(&machines, machine, 0)?.head.filter(|head| head.changes >= 5)?.root;
        assert_eq!((0..4).filter(|machine| *machine != late).filter_map(root).count(), 3, "{is_closed}");
    }
}

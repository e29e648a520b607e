use super::checker::{Checked, Invariant};
use super::faults::{FAULTS, Fault, Run};
use super::site::{self, NODES, Site, Visit, id_of, pass};
use crate::{RefreshError, RestoreError, RestoreOutcome, RestoreRequest, TakeOverError};
use ringway_backup::test_util::MemoryBucket;
use ringway_backup::{Role, rules};
use ringway_runtime::MutexExt;
use ringway_state::decide::rules as state_rules;
use ringway_state::{StateError, operations};
use std::sync::Arc;
use tokio::time::Instant;

fn run_seed(seed: u64, faults: &[Fault], count: usize) -> Checked {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(Box::pin(Run::seeded(seed, faults, count)))
}

/// `RINGWAY_WORLDS=0..100` runs more seeds.
#[test]
fn backup_keeps_the_invariants() {
    let range = std::env::var("RINGWAY_WORLDS").unwrap_or("0..4".to_owned());
    let (first, end) = range.split_once("..").expect("FIRST..END");
    for seed in first.parse().expect("a number")..end.parse().expect("a number") {
        assert_eq!(run_seed(seed, &FAULTS, 5), Ok(()), "seed {seed}");
    }
}

#[track_caller]
fn assert_trips(fault: Fault, invariant: Invariant) {
    let trips = |seed| run_seed(seed, &[fault], 2).is_err_and(|(broken, _)| broken == invariant);
    assert!((0..60).any(trips), "no seed breaks {invariant:?}");
}

#[test]
fn planted_faults_in_the_states_trip_the_checker() {
    for (rule, fault) in [
        (state_rules::Rule::AskIfAbsent, Fault::LostDisks),
        (state_rules::Rule::AskAfterLoss, Fault::StaleSurvivor),
        (state_rules::Rule::AskAfterRestart, Fault::OldDisks),
    ] {
        state_rules::DISABLED.set(Some(rule));
        assert_trips(fault, Invariant::ReadsNewest);
    }
}

#[test]
fn planted_faults_in_the_backup_trip_the_checker() {
    for (rule, fault, invariant) in [
        (rules::Rule::Object, Fault::SecondCluster, Invariant::SparesLivingCluster),
        (rules::Rule::Disown, Fault::SecondCluster, Invariant::SparesLivingCluster),
        (rules::Rule::GracePeriod, Fault::SecondCluster, Invariant::SparesLivingCluster),
        (rules::Rule::DeleteOutdated, Fault::OldDisks, Invariant::StaysDeleted),
        (rules::Rule::CompareVersions, Fault::StaleSurvivor, Invariant::SuccessIsTrue),
    ] {
        rules::DISABLED.set(Some(rule));
        assert_trips(fault, invariant);
    }
}

async fn write(site: &Site, caller: u8, number: u64) {
    Visit::begin(site.node(0), caller).await.expect("opened").write(number).await.expect("saved");
}

async fn read(site: &Site, caller: u8) -> Result<Option<u64>, StateError> {
    Ok(Visit::begin(site.node(0), caller).await?.read())
}

/// Returns a site in which caller 0 has written 1 and then 2.
async fn backed_up() -> (Arc<MemoryBucket>, Site) {
    let bucket = MemoryBucket::new();
    let mut site = Site::new(&bucket, 0);
    site.start(NODES).await;
    for number in [1, 2] {
        write(&site, 0, number).await;
        assert!(site.wait_for_uploads().await);
        pass(5).await;
    }
    (bucket, site)
}

#[tokio::test(start_paused = true)]
async fn only_a_complete_cluster_admits_new_callers_without_the_store() {
    let (_, mut site) = backed_up().await;
    site.network().is_down = true;
    site.kill("a").await;
    site.start("a").await;
    assert_eq!(read(&site, 1).await.expect("the cluster is complete"), None);

    site.kill(NODES).await;
    site.start(NODES).await;
    assert!(matches!(read(&site, 2).await, Err(StateError::Backup(_))));
    let began = Instant::now();
    assert_eq!(
        (read(&site, 0).await.expect("the cluster holds the state"), began.elapsed().as_secs()),
        (Some(2), 0)
    );
}

#[tokio::test(start_paused = true)]
async fn successor_restores_without_a_call_and_becomes_complete() {
    let (_, mut site) = backed_up().await;
    site.replace().await;
    pass(15).await;
    site.network().is_down = true;
    assert_eq!((read(&site, 0).await.ok(), read(&site, 1).await.ok()), (Some(Some(2)), Some(None)));
}

#[tokio::test(start_paused = true)]
async fn reading_writes_nothing_to_the_store() {
    let (bucket, site) = backed_up().await;
    let before = bucket.objects.locked().clone();
    for node in site.nodes() {
        Visit::begin(node, 0).await.expect("opened").write(2).await.expect("saved");
        pass(4).await;
    }
    assert!(bucket.objects.locked().keys().all(|name| before.contains_key(name)));
}

#[tokio::test(start_paused = true)]
async fn take_over_locks_the_former_writer_out() {
    let (bucket, production) = backed_up().await;
    let mut other = Site::new(&bucket, 1);
    other.start("st").await;
    write(&other, 0, 7).await;
    write(&production, 0, 3).await;
    pass(15).await;
    assert!(other.nodes().all(|node| node.election.role() == Role::LockedOut));
    assert!(!other.node(1).list(true).await.expect("a list").problems.is_empty());
    let restored = site::restore(other.node(0), 0, RestoreRequest::default()).await;
    assert!(matches!(restored, Err(RestoreError::ChangedInBoth)), "{restored:?}");

    other.node(1).election.take_over().await.expect("no fault");
    assert!(other.wait_for_uploads().await);
    assert!(production.nodes().all(|node| node.election.role() == Role::LockedOut));
    assert_eq!(read(&production, 0).await.ok(), Some(Some(3)));
    other.kill("st").await;
    other.cluster.wipe("st");
    other.start("s").await;
    assert_eq!(read(&other, 0).await.ok(), Some(Some(7)));
}

#[tokio::test(start_paused = true)]
async fn kept_snapshots_return_only_for_an_operator() {
    let (_, mut site) = backed_up().await;
    operations::delete_keeping_backup(&site.node(0).states, id_of(0), async { Ok(()) })
        .await
        .expect("deleted");
    assert!(site.wait_for_uploads().await);
    site.replace().await;
    pass(15).await;
    let all = site::restore(site.node(0), 0, RestoreRequest::default()).await;
    assert!(matches!(all, Ok(RestoreOutcome::Present)), "{all:?}");
    assert!(site.node(0).states.holder().head(id_of(0)).is_none());

    let by_name = RestoreRequest { overwrites: true, ..RestoreRequest::default() };
    site::restore(site.node(0), 0, by_name).await.expect("restored");
    assert!(site.wait_for_uploads().await);
    site.replace().await;
    assert_eq!(read(&site, 0).await.ok(), Some(Some(2)));
}

#[tokio::test(start_paused = true)]
async fn only_an_operator_falls_back_to_an_earlier_snapshot() {
    for position_from_end in [10, usize::MAX] {
        let (bucket, mut site) = backed_up().await;
        site.kill(NODES).await;
        {
            let mut objects = bucket.objects.locked();
            let (object, _) = objects.values_mut().next_back().expect("the tip");
            let mut data = object.to_vec();
            data[object.len().saturating_sub(position_from_end)] ^= 1;
            *object = data.into();
        }
        site.replace().await;
        let refusal = read(&site, 0).await.expect_err("the newest snapshot is unreadable");
        assert!(refusal.to_string().contains("ringway backup restore"), "{refusal}");

        let outcome = site::restore(site.node(0), 0, RestoreRequest::default()).await;
        assert!(matches!(outcome, Ok(RestoreOutcome::Restored { fallback: Some(_), .. })), "{outcome:?}");
        assert!(site.wait_for_uploads().await);
        site.replace().await;
        assert_eq!(read(&site, 0).await.ok(), Some(Some(1)));
    }
}

#[tokio::test(start_paused = true)]
async fn earlier_time_corrects_an_automatic_recovery_once() {
    let (bucket, mut site) = backed_up().await;
    let request = RestoreRequest { at_s: Some(bucket.now_s() - 9), ..RestoreRequest::default() };
    site.replace().await;
    write(&site, 0, 3).await;
    assert!(matches!(site::restore(site.node(0), 0, request).await, Ok(RestoreOutcome::Restored { .. })));
    assert!(matches!(site::restore(site.node(0), 0, request).await, Ok(RestoreOutcome::Present)));
    assert_eq!(read(&site, 0).await.ok(), Some(Some(1)));
}

/// Returns a successor that has changed the state 0 and deleted the state 1, and the disks of its predecessor.
async fn recovered_and_changed() -> (Site, tempfile::TempDir) {
    let (_, mut site) = backed_up().await;
    write(&site, 1, 1).await;
    assert!(site.wait_for_uploads().await);
    let old_disks = site.cluster.copy_disks();
    site.replace().await;
    write(&site, 0, 3).await;
    site::delete(site.node(0), 1).await.expect("deleted");
    assert!(site.wait_for_uploads().await);
    (site, old_disks)
}

#[tokio::test(start_paused = true)]
async fn old_cluster_continues_from_its_successor() {
    let (mut site, old_disks) = recovered_and_changed().await;

    site.kill(NODES).await;
    site.cluster.replace_disks(&old_disks, NODES);
    site.start(NODES).await;
    assert_eq!((read(&site, 0).await.ok(), read(&site, 1).await.ok()), (Some(Some(3)), Some(None)));
}

#[tokio::test(start_paused = true)]
async fn node_from_before_a_recovery_changes_nothing() {
    for disasters in [1, 2] {
        let (mut site, old_disks) = recovered_and_changed().await;
        if disasters == 2 {
            site.replace().await;
            pass(20).await;
        }

        site.kill("a").await;
        site.cluster.replace_disks(&old_disks, "a");
        site.start("a").await;
        pass(5).await;
        assert_eq!((read(&site, 0).await.ok(), read(&site, 1).await.ok()), (Some(Some(3)), Some(None)));
    }
}

#[tokio::test(start_paused = true)]
async fn planned_move_takes_the_old_clusters_last_changes() {
    let (bucket, mut old) = backed_up().await;
    write(&old, 1, 1).await;
    assert!(old.wait_for_uploads().await);
    let mut new = Site::new(&bucket, 1);
    new.start(NODES).await;
    assert_eq!((read(&new, 0).await.ok(), read(&new, 1).await.ok()), (Some(Some(2)), Some(Some(1))));
    let server = tokio::spawn(Visit::begin(new.node(1), 0).await.expect("no fault").idle());

    write(&old, 0, 3).await;
    site::delete(old.node(0), 1).await.expect("deleted");
    write(&old, 2, 1).await;
    assert!(old.wait_for_uploads().await);
    old.kill(NODES).await;
    new.node(0).take_over().await.expect("no fault");
    assert!(server.is_finished());
    for (caller, expected) in [(0, Some(3)), (1, None), (2, Some(1))] {
        assert_eq!(read(&new, caller).await.ok(), Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn former_writer_finds_the_callers_of_its_successor() {
    let (bucket, former) = backed_up().await;
    let mut successor = Site::new(&bucket, 1);
    successor.start("s").await;
    successor.node(0).election.take_over().await.expect("no fault");
    write(&successor, 1, 7).await;
    assert!(successor.wait_for_uploads().await);
    assert_eq!(read(&former, 1).await.ok(), Some(Some(7)));
}

#[tokio::test(start_paused = true)]
async fn old_disks_that_were_only_read_catch_up_when_the_store_returns() {
    let (_, mut site) = backed_up().await;
    write(&site, 1, 1).await;
    write(&site, 2, 1).await;
    let old_disks = site.cluster.copy_disks();
    write(&site, 0, 3).await;
    for caller in [1, 2] {
        site::delete(site.node(0), caller).await.expect("deleted");
    }
    assert!(site.wait_for_uploads().await);
    site.kill(NODES).await;
    site.cluster.replace_disks(&old_disks, NODES);
    site.network().is_down = true;
    site.start(NODES).await;
    assert_eq!((read(&site, 0).await.ok(), read(&site, 1).await.ok()), (Some(Some(2)), Some(Some(1))));
    write(&site, 2, 4).await;

    site.network().is_down = false;
    assert!(site.wait_for_uploads().await);
    assert_eq!(site.node(0).list(true).await.expect("a list").problems.len(), 1, "one state has forked");
    site.replace().await;
    for (caller, expected) in [(0, Some(3)), (1, None), (2, None)] {
        assert_eq!(read(&site, caller).await.ok(), Some(expected));
    }
}

/// Returns a site without its store, whose disks lack the 3 that caller 0 has written. The state 1 lacks nothing.
async fn on_old_disks() -> Site {
    let (_, mut site) = backed_up().await;
    write(&site, 1, 1).await;
    let old_disks = site.cluster.copy_disks();
    write(&site, 0, 3).await;
    assert!(site.wait_for_uploads().await);
    site.kill(NODES).await;
    site.cluster.replace_disks(&old_disks, NODES);
    site.network().is_down = true;
    site.start(NODES).await;
    site
}

#[tokio::test(start_paused = true)]
async fn old_disks_that_were_read_before_a_write_supersede_nothing() {
    let mut site = on_old_disks().await;
    assert_eq!(read(&site, 0).await.ok(), Some(Some(2)));
    write(&site, 0, 4).await;

    site.network().is_down = false;
    assert!(site.wait_for_uploads().await);
    assert_eq!(site.node(0).list(true).await.expect("a list").problems.len(), 1, "the state has forked");
    site.replace().await;
    assert_eq!(read(&site, 0).await.ok(), Some(Some(3)));
}

#[tokio::test(start_paused = true)]
async fn caller_is_told_of_a_fork_once() {
    for has_server in [false, true] {
        let site = on_old_disks().await;
        write(&site, 1, 4).await;
        let mut visit = Visit::begin(site.node(1), 0).await.expect("opened");
        visit.write(4).await.expect("saved");
        let server = has_server.then(|| tokio::spawn(visit.idle()));

        site.network().is_down = false;
        for (caller, is_told) in [(0, true), (0, false), (1, false)] {
            assert!(site.wait_for_uploads().await);
            assert!(server.as_ref().is_none_or(|server| server.is_finished()));
            let mut visit = Visit::begin(site.node(2), caller).await.expect("opened");
            assert_eq!((visit.read(), visit.is_told_of_loss()), (Some(4), is_told), "caller {caller}");
            visit.write(4).await.expect("saved");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn take_over_fails_until_the_node_knows_all_states() {
    let (_, mut site) = backed_up().await;
    site.kill("a").await;
    write(&site, 1, 1).await;
    site.kill("bc").await;

    site.start("a").await;
    let outcome = site.node(0).take_over().await;
    assert!(matches!(outcome, Err(TakeOverError::Outdated(RefreshError::Uninformed))), "{outcome:?}");
    site.start("bc").await;
    site.node(0).take_over().await.expect("all nodes are back");
}

#[tokio::test(start_paused = true)]
async fn take_over_names_a_state_that_stays_in_use() {
    let (bucket, old) = backed_up().await;
    let mut new = Site::new(&bucket, 1);
    new.start("s").await;
    let _hung_server = Visit::begin(new.node(0), 0).await.expect("opened");
    write(&old, 0, 3).await;
    assert!(old.wait_for_uploads().await);

    let error = new.node(0).take_over().await.expect_err("the state is outdated");
    assert!(matches!(error, TakeOverError::Outdated(RefreshError::InUse(id)) if id == id_of(0)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn upload_of_a_cut_off_owner_leaves_the_next_server_running() {
    let (_, site) = backed_up().await;
    let mut former = Visit::begin(site.node(0), 0).await.expect("opened");
    site.cluster.cut_off('a');
    let mut next = Visit::begin(site.node(1), 0).await.expect("opened");
    former.write(3).await.expect_err("no standby");
    pass(10).await;
    let lookup = site.node(1).repository.look_up(id_of(0)).await.expect("no fault");
    assert_eq!(Some(lookup.select(None, None).expect("a snapshot").root()), former.root());

    tokio::select! {
        biased;
        () = next.evicted() => panic!("the server was stopped"),
        _ = crate::refresh::refresh(site.node(1), id_of(0)) => {}
    }
    assert_eq!(next.read(), Some(2));
    next.write(4).await.expect("saved");
    crate::refresh::refresh(site.node(1), id_of(0)).await.expect("up to date");
}

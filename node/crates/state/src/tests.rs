mod archives;
mod returns;
mod rollouts;

use super::maintenance::Maintenance;
use super::operations::Export;
use super::test_util::{Cluster, ROUTE, file, id};
use super::*;
use ringway_config::StatePolicy;
use std::fs;
use std::io::{Cursor, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub(super) fn noise(len: usize, seed: u8) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
    bytes
}

async fn write(checkout: &mut Checkout, content: impl AsRef<[u8]>) -> Result<()> {
    fs::write(file(checkout), content)?;
    let mut save = checkout.begin_save().await;
    save.scan(Arc::new(crate::test_util::ThisProcess), false).await?;
    save.commit(None, false).await
}

impl Cluster {
    async fn write(&self, node: char, content: impl AsRef<[u8]>) -> Checkout {
        let mut checkout = self.check_out(node).await.expect("open");
        write(&mut checkout, content).await.expect("saved");
        self.finish_transfers().await;
        checkout
    }

    async fn export(&self, node: char) -> Vec<u8> {
        let mut archive = Vec::new();
        let export = Export::from_cluster(self.node(node), id(), false).await.expect("readable");
        export.write_to(&mut archive).expect("written");
        archive
    }

    fn pack(&self, node: char) -> PathBuf {
        self.disk(node).join(format!("store-1/{}.state", id()))
    }

    fn holders(&self, among: &str) -> String {
        among.chars().filter(|node| self.node(*node).holder().copy(id()).status().stored.has_data).collect()
    }

    async fn maintain(&self, nodes: &str) {
        let mut running: tokio::task::JoinSet<_> =
            nodes.chars().map(|node| Maintenance::run(self.node(node).clone())).collect();
        tokio::time::sleep(Duration::from_secs(30)).await;
        running.shutdown().await;
    }
}

#[test]
fn caller_state_id_is_stable() {
    assert_eq!(id().to_string(), "1d7893346520b092f461915e444bfc6a");
}

#[tokio::test(start_paused = true)]
async fn eviction_stops_a_server_that_was_waiting_to_start() {
    let cluster = Cluster::new("a");
    let running = cluster.write('a', "one").await;
    let volume = running.volume.clone();
    let serve = |checkout: Checkout| async move { checkout.evicted().await };
    let waiting =
        async { serve(Checkout::new(cluster.node('a'), volume.clone()).await.expect("open")).await };

    let all = async { tokio::join!(biased; waiting, volume.evict(), serve(running)) };
    assert!(tokio::time::timeout(Duration::from_secs(60), Box::pin(all)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn save_survives_loss_of_two_nodes_and_restart() {
    let mut cluster = Cluster::allowing_one_copy("abc");
    cluster.write('a', "one").await;
    cluster.kill("ab").await;
    assert_eq!(cluster.read('c').await, "one");
    cluster.write('c', "two").await;
    cluster.kill("c").await;
    cluster.start("c");
    assert_eq!(cluster.read('c').await, "two");
}

#[tokio::test(start_paused = true)]
async fn last_node_is_read_only_until_peers_are_forgotten() {
    let mut cluster = Cluster::new("abc");
    cluster.write('a', "one").await;
    cluster.kill("bc").await;
    let mut checkout = cluster.check_out('a').await.expect("open");
    checkout.begin_save().await.commit(None, false).await.expect("nothing has changed");
    for _ in 0..2 {
        let refusal = write(&mut checkout, "two").await.expect_err("one copy").to_string();
        assert!(refusal.contains("b, c") && refusal.contains("min_state_copies"), "{refusal}");
    }
    cluster.network_state().forgotten = "bc".into();
    write(&mut checkout, "two").await.expect("saved");
}

#[tokio::test(start_paused = true)]
async fn restart_with_an_intact_disk_writes_no_state() {
    for (nodes, restarted) in [("abc", "c"), ("abcde", "a"), ("abc", "abc"), ("a", "a")] {
        let mut cluster = Cluster::new(nodes);
        cluster.write('a', "one").await;
        cluster.maintain(nodes).await;
        let contents = |cluster: &Cluster| {
            nodes.chars().map(|node| fs::read(cluster.pack(node)).ok()).collect::<Vec<_>>()
        };
        let before = contents(&cluster);
        cluster.kill(restarted).await;
        cluster.start(restarted);
        cluster.maintain(nodes).await;
        assert!(contents(&cluster) == before, "{restarted} of {nodes}");
        let survey = cluster.node('a').client.survey(id()).await.expect("a survey");
        assert_eq!(survey.reports.iter().filter(|report| report.is_current).count(), nodes.len().min(3));
    }
}

#[tokio::test(start_paused = true)]
async fn save_waits_for_a_restarted_holder_that_may_continue_alone() {
    let mut cluster = Cluster::allowing_one_copy("abc");
    cluster.write('a', "one").await;
    cluster.kill("c").await;
    cluster.start("c");
    cluster.maintain("c").await;
    cluster.network_state().silent.push('c');
    let mut checkout = cluster.check_out('a').await.expect("open");
    assert!(matches!(write(&mut checkout, "two").await, Err(StateError::Stalled(_))));
}

#[tokio::test(start_paused = true)]
async fn export_of_a_possibly_old_copy_must_be_forced() {
    let cluster = with_stale_disks().await;
    let export = |is_forced| Export::from_cluster(cluster.node('a'), id(), is_forced);
    assert!(matches!(export(false).await, Err(StateError::MayBeOld(reason)) if reason.contains(": c;")));
    assert!(export(true).await.is_ok());
    assert!(matches!(operations::delete(cluster.node('a'), id()).await, Err(StateError::AwaitingNodes(_))));
}

#[tokio::test(start_paused = true)]
async fn list_names_the_absent_holders_of_a_known_state() {
    let mut cluster = Cluster::new("abcde");
    cluster.write('a', "one").await;
    cluster.maintain("abcde").await;
    let holders = cluster.holders("abcde");
    let other = "abcde".chars().find(|node| !holders.contains(*node)).expect("three holders");
    let missing = async |cluster: &Cluster| {
        let mut listing = crate::listing::Listing::new(cluster.node(other));
        while listing.next_page().await.is_some() {}
        listing.missing_nodes().iter().map(|name| name.as_str()).collect::<String>()
    };
    cluster.kill(&holders[..1]).await;
    assert_eq!(missing(&cluster).await, "");
    cluster.kill(&holders).await;
    assert_eq!(missing(&cluster).await, holders);
    cluster.start("fgh");
    assert_eq!(missing(&cluster).await, holders, "new nodes don't have the state");
}

#[tokio::test(start_paused = true)]
async fn delete_fails_while_seeds_are_missing() {
    let cluster = Cluster::new("a");
    cluster.network_state().misses_seeds = true;
    assert!(matches!(operations::delete(cluster.node('a'), id()).await, Err(StateError::MissingSeeds)));
}

#[tokio::test(start_paused = true)]
async fn delete_covers_a_first_version_that_is_not_saved_yet() {
    for operator in ['a', 'b'] {
        let cluster = Cluster::new("abc");
        let mut checkout = cluster.check_out('a').await.expect("open");
        let save_at_exit = async move {
            checkout.evicted().await;
            write(&mut checkout, "private").await.expect("saved");
        };
        let delete = async { operations::delete(cluster.node(operator), id()).await.expect("deleted") };
        tokio::join!(save_at_exit, delete);
        assert_eq!(cluster.read('c').await, "");
    }
}

#[tokio::test(start_paused = true)]
async fn damage_in_an_idle_state_is_repaired() {
    let mut cluster = Cluster::new("ab");
    cluster.write('a', "precious").await;
    let file = fs::File::options().write(true).open(cluster.pack('b')).expect("a file");
    let offset =
        fs::read(cluster.pack('b')).expect("a file").windows(8).position(|bytes| bytes == b"precious");
    file.write_all_at(b"x", offset.expect("the chunk") as u64).expect("written");
    let both = ['a', 'b'].map(|node| cluster.spawn_maintenance(node));
    tokio::time::sleep(Duration::from_secs(60)).await;
    drop(both);
    cluster.kill("a").await;
    assert_eq!(cluster.read('b').await, "precious");
}

/// Returns a cluster in which `a` and `b` have "old", and the stopped `c` has "new".
async fn with_stale_disks() -> Cluster {
    let mut cluster = Cluster::allowing_one_copy("abc");
    cluster.write('a', "old").await;
    cluster.kill("ab").await;
    cluster.write('c', "new").await;
    cluster.kill("c").await;
    cluster.start("ab");
    cluster
}

#[tokio::test(start_paused = true)]
async fn stale_nodes_wait_for_node_with_newer_copy() {
    let mut cluster = with_stale_disks().await;
    cluster.maintain("ab").await;
    assert!(cluster.read('a').await.starts_with("AwaitingNodes"));
    cluster.start("c");
    assert_eq!(cluster.read('a').await, "new");
}

#[tokio::test(start_paused = true)]
async fn returning_forgotten_node_sets_its_copy_aside() {
    let mut cluster = with_stale_disks().await;
    cluster.network_state().forgotten.push('c');
    assert_eq!(cluster.read('a').await, "old, incomplete");
    cluster.write('a', "other").await;
    // While alone, `c` claims the state in a higher term.
    cluster.kill("ab").await;
    cluster.start("c");
    cluster.maintain("c").await;
    cluster.start("ab");
    cluster.maintain("abc").await;
    assert_eq!(cluster.read('c').await, "other");

    let files = cluster.node('c').store().files().expect("a store");
    let kept =
        files.iter().find(|path| path.extension().is_some_and(|end| end == "kept")).expect("a kept copy");
    let mut archive = Vec::new();
    Export::from_file(kept).expect("readable").write_to(&mut archive).expect("written");
    operations::import(cluster.node('b'), id(), None, Cursor::new(archive)).await.expect("imported");
    assert_eq!(cluster.read('a').await, "new");
}

#[tokio::test(start_paused = true)]
async fn former_owner_is_fenced() {
    let mut cluster = Cluster::new("abc");
    let mut former = cluster.write('a', "one").await;
    assert!(cluster.read('b').await.starts_with("OwnedBy"));
    cluster.kill("a").await; // `a` keeps running, but the others consider it dead
    let next = cluster.check_out('b').await.expect("open");
    assert!(matches!(write(&mut former, "late").await, Err(StateError::Fenced)));
    cluster.network_state().thawed.push('a');
    assert!(matches!(write(&mut former, "alone").await, Err(StateError::Fenced)));
    drop(next);
    assert_eq!(cluster.read('c').await, "one");
}

#[tokio::test(start_paused = true)]
async fn reborn_owner_confirms_no_read_until_it_hears_the_holders() {
    let mut cluster = Cluster::new("abc");
    let former = cluster.write('a', "one").await;
    cluster.kill("a").await;
    cluster.write('b', "two").await;
    cluster.network_state().thawed.push('a');
    let mut draft = former.volume.draft().await;
    assert!(matches!(draft.save_head().await, Err(StateError::AwaitingNodes(_))));
    cluster.network_state().thawed.clear();
    assert!(matches!(draft.save_head().await, Err(StateError::Fenced)));
}

#[tokio::test(start_paused = true)]
async fn exactly_one_concurrent_claim_wins() {
    let cluster = Cluster::new("abc");
    let (a, b, c) = tokio::join!(cluster.check_out('a'), cluster.check_out('b'), cluster.check_out('c'));
    assert_eq!([a, b, c].iter().flatten().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn rejected_claim_does_not_fence_the_owner() {
    let cluster = Cluster::new("abc");
    cluster.write('c', "one").await;
    // `b` hears from `a` before `a` opens the state, and from `c` afterwards.
    cluster.network_state().slow.push('c');
    let opening = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.network_state().slow.clear();
        cluster.check_out('a').await.expect("open")
    };
    let (rejected, mut owner) = tokio::join!(cluster.node('b').try_open(id(), OpenMode::Existing), opening);
    assert!(matches!(rejected, Err(StateError::Fenced)));
    write(&mut owner, "two").await.expect("saved");
}

#[tokio::test(start_paused = true)]
async fn only_a_node_that_writes_alone_reads_alone() {
    for (mut cluster, expected) in
        [(Cluster::new("abc"), "AwaitingNodes"), (Cluster::allowing_one_copy("abc"), "one")]
    {
        cluster.write('a', "one").await;
        cluster.kill("ab").await;
        assert!(cluster.read('c').await.starts_with(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn last_writer_needs_no_other_holder_until_the_next_claim() {
    for (is_claimed, expected) in [(false, "one"), (true, "AwaitingNodes")] {
        let mut cluster = Cluster::new("abc");
        cluster.write('a', "one").await;
        if is_claimed {
            cluster.check_out('b').await.expect("open");
        }
        cluster.kill("bc").await;
        assert!(cluster.read('a').await.starts_with(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn save_needs_a_standby_and_drops_a_failing_one() {
    let mut cluster = Cluster::allowing_one_copy("abc");
    let mut checkout = cluster.write('a', "one").await;
    cluster.network_state().silent = "bc".into();
    assert!(matches!(write(&mut checkout, "two").await, Err(StateError::Stalled(_))));
    assert!(cluster.node('a').holder().copy(id()).status().is_unconfirmed);
    cluster.network_state().silent = "c".into();
    assert!(write(&mut checkout, "three").await.is_err(), "c considers itself current");
    cluster.network_state().silent.clear();
    cluster.network_state().refusing = "c".into();
    write(&mut checkout, "three").await.expect("saved");
    assert!(!cluster.node('a').holder().copy(id()).status().is_unconfirmed);
    drop(checkout);
    cluster.kill("ab").await;
    assert!(cluster.read('c').await.starts_with("AwaitingNodes"));
}

#[tokio::test(start_paused = true)]
async fn state_never_starts_empty_while_holders_are_down() {
    let mut cluster = Cluster::new("abcde");
    cluster.write('a', "one").await;
    let holders = cluster.holders("abcde");
    cluster.kill(&holders).await;
    let other = "abcde".chars().find(|node| !holders.contains(*node)).expect("three holders");
    assert!(cluster.read(other).await.starts_with("AwaitingNodes"));

    cluster.kill("abcde").await;
    cluster.network_state().misses_seeds = true;
    cluster.start("fg");
    assert_eq!(cluster.read('f').await, "MissingSeeds");
    cluster.network_state().misses_seeds = false;
    cluster.write('f', "other").await;
    cluster.start("a");
    cluster.maintain("afg").await;
    assert_eq!(cluster.read('f').await, "one, incomplete");
}

#[tokio::test(start_paused = true)]
async fn emptied_state_dir_is_not_saved_as_a_change() {
    let cluster = Cluster::new("ab");
    let mut checkout = cluster.write('a', "one").await;
    fs::remove_file(cluster.pack('a')).expect("a file");
    assert!(matches!(write(&mut checkout, "").await, Err(StateError::FolderGone)));
    drop(checkout);
    assert_eq!(cluster.read('a').await, "one");
}

#[tokio::test(start_paused = true)]
async fn every_change_restarts_the_retention() {
    let cluster = Cluster::new("ab");
    let mut checkout = cluster.check_out('a').await.expect("open");
    checkout.volume.draft().await.head.used_s = 0; // as if created alone, by a clock that is behind
    write(&mut checkout, "one").await.expect("saved");
    assert!(cluster.node('b').holder().head(id()).expect("a copy").used_s > 0);
}

#[tokio::test(start_paused = true)]
async fn deleted_pack_file_is_recreated() {
    let mut cluster = Cluster::new("a");
    cluster.write('a', "one").await;
    fs::remove_file(cluster.pack('a')).expect("a file");
    cluster.write('a', "two").await;
    cluster.kill("a").await;
    cluster.start("a");
    assert_eq!(cluster.read('a').await, "two");
}

#[tokio::test(start_paused = true)]
async fn idle_state_keeps_three_copies() {
    let mut cluster = Cluster::new("a");
    cluster.write('a', "one").await;
    cluster.start("bc");
    cluster.maintain("abc").await;
    cluster.kill("a").await;
    cluster.start("d");
    cluster.maintain("bcd").await;
    assert_eq!(cluster.holders("bcd"), "bcd");
    cluster.start("a");
    cluster.maintain("abcd").await;
    assert_eq!(cluster.holders("abcd").len(), 3);
    assert_eq!(cluster.read('a').await, "one");
}

fn start_zone(cluster: &mut Cluster, nodes: &str) {
    cluster.network_state().zone = nodes.parse().ok();
    cluster.start(nodes);
}

#[tokio::test(start_paused = true)]
async fn write_survives_the_loss_of_its_zone() {
    let mut cluster = Cluster::new("");
    for zone in ["abcdefg", "m", "x"] {
        start_zone(&mut cluster, zone);
    }
    cluster.write('a', "one").await;
    assert_eq!(cluster.holders("abcdefgmx"), "amx");
    cluster.kill("abcdefg").await;
    assert_eq!(cluster.read('x').await, "one");
}

#[tokio::test(start_paused = true)]
async fn idle_state_spreads_to_a_new_zone() {
    let mut cluster = Cluster::new("");
    start_zone(&mut cluster, "abc");
    cluster.write('a', "one").await;
    start_zone(&mut cluster, "x");
    cluster.maintain("abcx").await;
    cluster.kill("abc").await;
    cluster.network_state().forgotten = "abc".into();
    assert_eq!(cluster.read('x').await, "one, incomplete");
}

#[tokio::test(start_paused = true)]
async fn own_zone_holds_the_standby_while_other_zones_fail() {
    let mut cluster = Cluster::new("");
    for zone in ["ab", "m", "x"] {
        start_zone(&mut cluster, zone);
    }
    let mut checkout = cluster.write('a', "one").await;
    cluster.network_state().refusing = "mx".into();
    write(&mut checkout, "two").await.expect("saved");
    assert_eq!(cluster.holders("b"), "b");
}

#[tokio::test(start_paused = true)]
async fn stale_disk_does_not_resurrect_deleted_state() {
    let mut cluster = Cluster::new("abc");
    cluster.write('a', "one").await;
    cluster.kill("c").await;
    operations::delete(cluster.node('b'), id()).await.expect("deleted");
    cluster.start("c");
    assert_eq!(cluster.read('c').await, "");
    cluster.maintain("abc").await;
    assert_eq!(cluster.holders("abc"), "");
}

#[tokio::test(start_paused = true)]
async fn state_does_not_expire_while_in_use_or_unconfigured() {
    let cluster = Cluster::new("ab");
    cluster.write('a', "one").await;
    let scope = Some(ringway_config::StateScope::Caller);
    for (scope, wanted, holders) in [(None, None, "ab"), (scope, Some(id()), "ab"), (scope, None, "")] {
        let policy =
            StatePolicy { scope, retention: Some(Duration::from_secs(10)), ..StatePolicy::default() };
        cluster.node('a').set_policy(ROUTE, policy);
        let volume = cluster.node('a').open(id(), OpenMode::Existing).await.expect("open");
        let mut draft = volume.draft().await;
        draft.head.used_s -= 11;
        draft.head.retention_s = Some(10);
        draft.replenish_standbys(Duration::ZERO).await.expect("saved");
        drop(draft);
        drop(volume);
        cluster.node('b').holder().set_in_use(wanted.into_iter().collect());
        cluster.maintain("ab").await;
        assert_eq!(cluster.holders("ab"), holders);
    }
}

#[tokio::test(start_paused = true)]
async fn head_is_fresh_until_it_needs_a_touch_or_is_deleted() {
    let cluster = Cluster::new("ab");
    let is_fresh = || cluster.node('a').holder().fresh_head(id()).is_some();
    assert!(!is_fresh());
    cluster.write('a', "one").await;
    assert!(is_fresh());

    let volume = cluster.node('a').open(id(), OpenMode::Existing).await.expect("open");
    let mut draft = volume.draft().await;
    draft.head.used_s -= crate::timers::TOUCH_INTERVAL_S + 1;
    draft.save_head().await.expect("saved");
    assert!(!is_fresh());

    draft.touch();
    draft.delete().await.expect("deleted");
    assert!(!is_fresh());
}

#[tokio::test(start_paused = true)]
async fn damage_is_healed_from_another_copy_or_reported() {
    for (nodes, expected) in [("ab", "precious"), ("a", "Damaged")] {
        for range in [0..8_192, 8_192..8_196, 8_230..8_231] {
            let mut cluster = Cluster::new(nodes);
            cluster.write('a', "precious").await;
            cluster.kill("a").await;
            let file = fs::File::options().write(true).open(cluster.pack('a')).expect("a file");
            file.write_all_at(&vec![0xff; range.len()], range.start as u64).expect("written");
            cluster.start("a");
            assert_eq!(cluster.read('a').await, expected, "{range:?}");
            operations::delete(cluster.node('a'), id()).await.expect("deleted");
            assert_eq!(cluster.read('a').await, "");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn small_change_replicates_few_bytes() {
    let cluster = Cluster::new("abc");
    let mut checkout = cluster.check_out('a').await.expect("open");
    let mut data = noise(4_000_000, 0);
    write(&mut checkout, &data).await.expect("saved");
    cluster.network_state().sent_len = 0;
    data.insert(1_000, 1);
    write(&mut checkout, &data).await.expect("saved");
    assert!((1..200_000).contains(&cluster.network_state().sent_len));

    let export = cluster.export('c').await;
    let mut archive = tar::Archive::new(&export[..]);
    let mut exported = Vec::new();
    let mut entry = archive.entries().expect("tar").flatten().next().expect("a file");
    entry.read_to_end(&mut exported).expect("whole");
    assert!(exported == data);
}

#[tokio::test(start_paused = true)]
async fn old_versions_are_compacted_away() {
    let cluster = Cluster::new("ab");
    for node in "ab".chars() {
        cluster.node(node).set_policy(ROUTE, StatePolicy { history: None, ..StatePolicy::default() });
    }
    let mut checkout = cluster.check_out('a').await.expect("open");
    for seed in 0..20 {
        write(&mut checkout, noise(300_000, seed)).await.expect("saved");
    }
    drop(checkout);
    assert!("ab".chars().all(|node| fs::metadata(cluster.pack(node)).expect("a file").len() < 2_000_000));
    assert!(
        fs::read(file(&cluster.check_out('b').await.expect("open"))).expect("a file") == noise(300_000, 19)
    );
}

#[tokio::test(start_paused = true)]
async fn lowered_size_limit_applies_only_after_state_shrinks() {
    let cluster = Cluster::new("a");
    let mut checkout = cluster.write('a', noise(50_000, 0)).await;
    cluster.node('a').set_policy(ROUTE, StatePolicy { len_max: 10_000, ..StatePolicy::default() });
    write(&mut checkout, noise(60_000, 0)).await.expect("saved");
    write(&mut checkout, "small").await.expect("saved");
    assert!(matches!(write(&mut checkout, noise(20_000, 0)).await, Err(StateError::TooLarge(10_000))));
}

#[tokio::test(start_paused = true)]
async fn late_pointer_keeps_the_chunks_that_a_new_owner_has_fetched() {
    let mut cluster = Cluster::new("abc");
    drop(cluster.write('a', "text").await);
    cluster.start("d");
    let copy = cluster.node('d').holder().copy(id());
    copy.record_pointer(cluster.node('a').holder().head(id()).expect("a head"));

    let checkout = cluster.check_out('d').await.expect("open");
    copy.store_pointer().expect("stored");
    checkout.begin_save().await.commit(None, false).await.expect("saved");
}

#[tokio::test(start_paused = true)]
async fn returning_owner_waits_for_a_claim_in_progress() {
    let cluster = Cluster::new("abc");
    let checkout = cluster.write('a', "one").await;
    let claiming = cluster.node('b').holder().take_ownership(id());
    cluster.network_state().lapsed = "a".into();
    let mut draft = checkout.volume.draft().await;
    assert!(matches!(draft.check_ownership().await, Err(StateError::AwaitingNodes(_))));
    drop(claiming);
    draft.check_ownership().await.expect("no rival");
}

#[tokio::test(start_paused = true)]
async fn failed_creation_is_no_loss() {
    let mut cluster = Cluster::new("abcd");
    cluster.maintain("abcd").await;
    cluster.kill("d").await; // a cluster that has never lost a node prefers the older creation
    let mut former = cluster.check_out('a').await.expect("open");
    cluster.network_state().silent = "bc".into();
    write(&mut former, "unacknowledged").await.expect_err("no standby");
    drop(former);
    cluster.network_state().silent.clear();

    let absent = cluster.network_state().running.remove(&'a').expect("a node");
    cluster.write('b', "one").await;
    cluster.network_state().running.insert('a', absent);
    for node in ['b', 'a'] {
        assert_eq!(cluster.read(node).await, "one");
    }
}

#[tokio::test(start_paused = true)]
async fn late_version_of_a_dead_owner_leaves_its_holders_current() {
    let mut cluster = Cluster::new("abc");
    let mut checkout = cluster.write('a', "one").await;
    cluster.network_state().running.remove(&'a');
    write(&mut checkout, "two").await.expect("saved");
    drop(checkout);
    cluster.kill("a").await;
    assert_eq!(cluster.read('b').await, "two");
}

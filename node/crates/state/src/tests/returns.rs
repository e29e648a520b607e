//! Nodes that return after an outage, or after a lapse of their lease.

use super::*;
use crate::decide::expiry::is_outdated;
use proto::id::{Incarnation, NodeRef, Nonce, Tag};
use proto::wire::{GoneReason, Refusal, StateContent, StateHead, StateLabel, StateVersion};

fn session_label(content: StateContent) -> StateLabel {
    let opener = NodeRef { tag: Tag(1), inc: Incarnation(1) };
    StateLabel { session: Some((Nonce([1; 12]), opener)), content, ..StateLabel::default() }
}

#[tokio::test(start_paused = true)]
async fn deleted_state_reopens_unless_the_client_ended_its_session() {
    for is_session_deleted in [false, true] {
        let mut cluster = Cluster::new("abc");
        let label = session_label(StateContent::Folder);
        let volume = cluster.node('b').open(id(), OpenMode::New(&label)).await.expect("open");
        volume.draft().await.save(Manifest::default()).await.expect("saved");
        cluster.kill("a").await;
        volume.draft().await.head.is_session_deleted = is_session_deleted;
        volume.draft().await.delete().await.expect("deleted");
        drop(volume);
        cluster.kill("bc").await;
        cluster.start("abc");

        let holder = cluster.node('b').network().me().name;
        for mode in [OpenMode::StoredAt(&label, &holder), OpenMode::OrCreate(&label)] {
            let refusal = cluster.node('a').open(id(), mode).await.err().map(|error| error.to_refusal());
            assert_eq!(refusal, is_session_deleted.then_some(Refusal::Gone(GoneReason::Deleted)));
        }
    }
}

#[test]
fn recreated_record_only_state_reports_no_loss() {
    let version = |history| StateVersion { history, term: history, seq: 1 };
    let head =
        |content| StateHead { version: version(2), label: session_label(content), ..StateHead::default() };
    assert!(head(StateContent::Folder).lacks_changes_of(version(1)));
    assert!(!head(StateContent::RecordOnly).lacks_changes_of(version(1)));
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_tombstone_outlasts_an_outage() {
    let mut cluster = Cluster::new("ab");
    let label = session_label(StateContent::Folder);
    let volume = cluster.node('a').open(id(), OpenMode::New(&label)).await.expect("open");
    volume.draft().await.save(Manifest::default()).await.expect("saved");
    cluster.kill("b").await;
    assert!(matches!(volume.draft().await.delete().await, Err(StateError::Unconfirmed(_))));

    let tombstone = cluster.node('a').holder().head(id()).expect("a tombstone");
    assert_eq!(tombstone.root, None);
    assert!(!is_outdated(&tombstone, tombstone.saved_s + 3_600));
}

#[tokio::test(start_paused = true)]
async fn seeds_with_empty_disks_do_not_overwrite_existing_state() {
    for (seeds, holders) in [("a", "bc"), ("abc", "def")] {
        let mut cluster = Cluster::new(holders);
        cluster.write(holders.chars().next().expect("a node"), "real").await;
        cluster.kill(holders).await;
        cluster.start(seeds);
        cluster.write('a', "meanwhile").await;
        cluster.start(holders);
        cluster.maintain(&format!("{seeds}{holders}")).await;
        assert_eq!(cluster.read('a').await, "real, incomplete");
    }
}

#[tokio::test(start_paused = true)]
async fn first_read_of_the_earlier_state_reports_the_loss() {
    let mut cluster = Cluster::new("def");
    cluster.write('d', "real").await;
    cluster.kill("def").await;
    cluster.start("abc");
    cluster.write('a', "meanwhile").await;
    cluster.start("def");
    assert_eq!(cluster.read('d').await, "real, incomplete");
}

#[tokio::test(start_paused = true)]
async fn earlier_deletion_spares_a_state_of_wiped_seeds() {
    for reader in ['a', 'd'] {
        let mut cluster = Cluster::new("def");
        cluster.write('d', "deleted").await;
        operations::delete(cluster.node('d'), id()).await.expect("deleted");
        cluster.kill("def").await;
        cluster.start("abc");
        cluster.write('a', "new").await;
        cluster.start("def");
        cluster.maintain("abcdef").await;
        assert_eq!(cluster.read(reader).await, "new");
        cluster.write(reader, "newer").await;
        assert_eq!(cluster.read('e').await, "newer");
    }
}

#[tokio::test(start_paused = true)]
async fn unacknowledged_creation_does_not_overwrite_existing_state() {
    let mut cluster = Cluster::new("abc");
    cluster.maintain("abc").await;
    cluster.network_state().refusing.push_str("bc");
    let mut checkout = cluster.check_out('a').await.expect("open");
    assert!(matches!(write(&mut checkout, "unacknowledged").await, Err(StateError::Unconfirmed(_))));
    drop(checkout);
    cluster.kill("a").await;
    cluster.network_state().refusing.clear();

    cluster.write('b', "real").await;
    cluster.start("a");
    cluster.maintain("abc").await;
    assert!(cluster.read('a').await.starts_with("real"));
}

#[tokio::test(start_paused = true)]
async fn next_server_does_not_inherit_a_superseded_claim() {
    let cluster = Cluster::new("a");
    let former = cluster.write('a', "old").await;
    let label = former.volume.draft().await.head.label.clone();
    let states = cluster.node('a');
    let stop_former = async {
        tokio::task::yield_now().await;
        former.volume.retire();
        drop(former);
    };
    let (next, ()) = tokio::join!(states.open_for_next_server(id(), OpenMode::OrCreate(&label)), stop_former);
    next.expect("open").check_claim().await.expect("a new claim");
}

#[tokio::test(start_paused = true)]
async fn former_owner_without_its_chunks_is_fenced() {
    let cluster = Cluster::new("a");
    let checkout = cluster.write('a', "old").await;
    let mut draft = checkout.volume.draft().await;
    let mut deletion = StateHead { root: None, ..draft.head.clone() };
    deletion.version.term += 1;
    let role = crate::copy::CopyRole::Standby { current_in: None };
    draft.copy.commit(deletion, None, role, Vec::new()).expect("saved");
    draft.unload();
    assert!(matches!(draft.manifest().await, Err(StateError::Fenced)));
}

#[tokio::test(start_paused = true)]
async fn holders_of_an_idle_server_become_current_again() {
    let mut cluster = Cluster::new("abc");
    let checkout = cluster.write('a', "one").await;
    checkout.maintain(false).await.expect("saved");

    cluster.network_state().lapsed.push_str("bc");
    cluster.start("d");
    cluster.maintain("abcd").await;
    let is_current = |node| cluster.node(node).holder().reports(vec![id()])[0].1.is_current;
    assert_eq!(['b', 'c'].map(is_current), [false; 2]);
    checkout.maintain(false).await.expect("saved");
    cluster.finish_transfers().await;
    assert_eq!(['b', 'c'].map(is_current), [true; 2]);
}

#[tokio::test(start_paused = true)]
async fn history_outlasts_a_start_with_an_unreadable_state() {
    let mut cluster = Cluster::new("a");
    cluster.write('a', "one").await;
    let folder = cluster.node('a').store().dir().expect("a folder").to_owned();
    let [state, history] = ["state", "history.tmp"].map(|suffix| folder.join(format!("{}.{suffix}", id())));
    cluster.kill("a").await;
    std::fs::write(&history, "versions").expect("written");
    std::fs::write(&state, "unreadable").expect("written");
    cluster.start("a");
    assert!(history.exists());

    operations::delete(cluster.node('a'), id()).await.expect("deleted");
    assert!(!history.exists());
}

//! Seeded runs: a cluster writes under faults and is destroyed, and a second one takes over its backup.

use super::world::{HISTORY, Node, Version, World, pass};
use crate::claims::Claims;
use crate::{Comparison, SourceVersion};
use futures_util::TryStreamExt;
use proto::wire::StateId;
use ringway_chaos::dice::SeededRng;
use ringway_runtime::MutexExt;
use std::collections::BTreeSet;
use std::time::Duration;

const ID: StateId = StateId([1; 16]);
const YEAR_S: i64 = 365 * 24 * 3_600;

struct Run {
    world: World,
    rng: SeededRng,
    /// The first node is the owner. The others may still have an earlier version, and upload it.
    nodes: Vec<Node>,
    state: Version,
    deletes: bool,
}

#[test]
fn invariants_hold_under_faults() {
    let seeds = std::env::var("BACKUP_SEEDS").map_or(12, |count| count.parse().expect("a number"));
    for seed in 0..seeds {
        println!("seed {seed}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime");
        runtime.block_on(run_seed(seed));
        runtime.block_on(run_with_old_disk(seed));
    }
}

async fn run_seed(seed: u64) {
    let mut run = Run::new(seed);
    run.start_cluster(2_000);
    run.inject_faults(120).await;
    if seed.is_multiple_of(2) {
        run.heal().await;
    }

    // The new cluster's clocks, and so its terms, may be behind.
    run.start_cluster(if seed.is_multiple_of(3) { 1_000 } else { 3_000 });
    run.inject_faults(20).await;
    let is_restored = run.restore().await;
    run.inject_faults(40).await;
    run.heal().await;

    // A new owner removes what late requests have left behind.
    run.nodes = vec![run.world.start_node(0)];
    run.nodes[0].store(ID, &run.state);
    pass(HISTORY.as_secs() + 100).await;
    run.check_caught_up().await;
    run.nodes[0].election.take_over().await.expect("no fault");
    pass(100).await;
    let tip = run.world.repository().read_tip(ID).await.expect("a tip");
    assert_eq!(tip.garbage, []);
    if is_restored {
        let roots: Vec<_> = tip.catalog.snapshots().map(|snapshot| snapshot.root).collect();
        assert_eq!(roots, run.state.head.root.as_slice());
        assert_eq!(tip.catalog.generations[tip.catalog.main].version, run.state.head.version);
    }
}

/// The cluster returns to an earlier version of its disks, and an operator restores the newer data.
async fn run_with_old_disk(seed: u64) {
    let mut run = Run { deletes: false, ..Run::new(seed) };
    run.start_cluster(1_000);
    run.inject_faults(10).await;
    let old_disk = run.state.clone();
    let roots = |run: &Run| run.world.checker.ledgers.locked()[&ID].written.keys().copied().collect();
    let old_roots: BTreeSet<_> = roots(&run);
    run.write();
    run.inject_faults(10).await;
    run.heal().await;
    let (newest, abandoned) = (run.state.head.root, &roots(&run) - &old_roots);
    run.world.checker.ledgers.locked().entry(ID).or_default().abandoned = abandoned;

    run.state = old_disk;
    for term in [2_000, 3_000] {
        run.nodes = [0, 0].map(|skew_s| run.world.start_node(skew_s)).into();
        run.state.resume(term);
        run.inject_faults(10).await;
    }
    run.heal().await;
    assert!(run.restore().await);
    assert_eq!(run.state.head.root, newest);
    run.inject_faults(10).await;
    run.heal().await;
    assert!(!run.restore().await);
    assert_eq!(run.world.repository().list(0).await.expect("a list").states.len(), 1);
}

impl Run {
    fn new(seed: u64) -> Self {
        let (world, rng) = (World::new(seed), SeededRng::new(!seed));
        Self { world, rng, nodes: Vec::new(), state: Version::default(), deletes: true }
    }

    fn start_cluster(&mut self, term: u64) {
        self.world.begin_cluster();
        self.nodes = [0, YEAR_S, -YEAR_S].map(|skew_s| self.world.start_node(skew_s)).into();
        self.state = Version::new(term);
        self.write();
    }

    async fn inject_faults(&mut self, steps: usize) {
        self.world.network().is_faulty = true;
        for _ in 0..steps {
            let node = self.rng.below(self.nodes.len());
            match self.rng.below(40) {
                0 if self.deletes => self.delete(),
                1 => self.world.network().is_down = true,
                2..=6 => self.world.network().is_down = false,
                7..=12 => self.take_over(node),
                13 => self.nodes[node].disk.states.locked().clear(),
                14..=15 => {
                    let states = self.nodes[node].disk.states.locked().clone();
                    self.nodes[node] = self.world.start_node((node as i64 - 1) * YEAR_S);
                    *self.nodes[node].disk.states.locked() = states;
                }
                16 => pass(70).await,
                _ => self.write(),
            }
            self.nodes[0].store(ID, &self.state);
            let is_flushed = tokio::time::timeout(self.rng.duration(Duration::from_secs(5)), async {
                if node > 0 {
                    std::future::pending::<()>().await;
                }
                self.nodes[0].uploader.flush().await;
            });
            if is_flushed.await.is_ok() {
                self.check_caught_up().await;
            }
        }
    }

    fn write(&mut self) {
        // A large chunk needs a bundle.
        let len = if self.rng.below(12) == 0 { 140_000 } else { 10 };
        let version = self.state.write(self.rng.below(6), len);
        let content = (version.head.lineage_id(), version.chunks().iter().copied().collect());
        let mut ledgers = self.world.checker.ledgers.locked();
        ledgers.entry(ID).or_default().written.insert(version.head.root.expect("written"), content);
    }

    fn delete(&mut self) {
        let tombstone = self.state.delete().head.clone();
        let mut ledgers = self.world.checker.ledgers.locked();
        let ledger = ledgers.entry(ID).or_default();
        let erased = ledger
            .written
            .iter()
            .filter(|(_, (lineage, _))| ledger.is_restored || *lineage == tombstone.lineage_id());
        let roots = erased.map(|(root, _)| *root).collect();
        ledger.deletions.push((tombstone, roots));
    }

    fn take_over(&mut self, node: usize) {
        self.nodes.swap(0, node);
        let head = &mut self.state.head;
        head.version.term += 1;
        head.takeover_term = Some(head.version.term);
        if self.rng.below(4) == 0 {
            head.lineage = head.continued_lineage();
            head.version.history = head.version.term;
        }
    }

    /// Restores the first cluster's state, unless that has been deleted. Returns whether it did.
    async fn restore(&mut self) -> bool {
        let repository = self.world.repository();
        let selection = self.world.select(ID, None).await.ok();
        let Some(selection) = selection.filter(|found| !found.is_continued_by(&self.state.head)) else {
            return false;
        };
        let chunks =
            repository.download(&selection).await.expect("an index").try_concat().await.expect("chunks");
        self.state.head.lineage.restored = Some(selection.restore_mark(self.state.head.version));
        self.state.replace(Some(selection.root()), chunks);

        let mut ledgers = self.world.checker.ledgers.locked();
        let ledger = ledgers.entry(ID).or_default();
        ledger.is_restored = true;
        // The first cluster's last deletion may arrive after the operator has restored the content.
        for (_, roots) in &mut ledger.deletions {
            roots.retain(|root| *root != selection.root());
        }
        true
    }

    async fn heal(&mut self) {
        self.world.network().is_down = false;
        self.world.network().is_faulty = false;
        pass(400).await;
        self.check_caught_up().await;
        assert!(self.nodes.iter().all(|node| node.uploader.lag_s() == 0));
    }

    async fn check_caught_up(&self) {
        assert_eq!(*self.world.checker.violation.locked(), None);
        let head = &self.state.head;
        let catalog = self.world.repository().read_tip(ID).await.expect("a tip").catalog;
        if !head.resumptions.is_empty()
            && catalog.compare(Some(head), None, &Claims::default()) == Comparison::Behind
        {
            return; // an unchanged copy from an old disk is not uploaded
        }
        let own = catalog
            .generations
            .iter()
            .rfind(|generation| generation.lineage_id == head.lineage_id())
            .expect("uploaded");
        assert_eq!((own.version, own.snapshots.last().map(|last| last.root)), (head.version, head.root));
    }
}

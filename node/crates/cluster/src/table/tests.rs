use super::entries::PAGE_LEN;
use super::*;
use crate::queries::Wait;
use crate::test_network::{Network, node};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Longer than any timeout and retry together.
const SETTLE: Duration = Duration::from_secs(60);
const EVERYWHERE: usize = 0;
const LEN_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Row<const HOLDERS: usize> {
    key: u64,
    qualifier: u64,
    time: u64,
    is_unused: bool,
    is_expired: bool,
    /// Travels as so many spaces.
    #[serde(serialize_with = "write_padding", deserialize_with = "read_padding")]
    padding: usize,
}

fn write_padding<S: serde::Serializer>(len: &usize, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&" ".repeat(*len))
}

fn read_padding<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
    String::deserialize(deserializer).map(|padding| padding.len())
}

impl<const HOLDERS: usize> Entry for Row<HOLDERS> {
    type Message = Request<Self>;
    const NAME: &'static str = "rows";
    const SINCE: Feature = Feature::since(0, 9);
    const PLACE: Place = if HOLDERS == EVERYWHERE { Place::Everywhere } else { Place::Ring(HOLDERS) };
    const LEN_MAX: usize = LEN_MAX;

    fn key(&self) -> u64 {
        self.key
    }

    fn time(&self) -> u64 {
        self.time
    }

    fn qualifier(&self) -> u64 {
        self.qualifier
    }

    fn is_expired(&self) -> bool {
        self.is_expired
    }

    fn is_unused(&self) -> bool {
        self.is_unused
    }

    fn renew(&mut self) {
        self.is_unused = false;
    }
}

/// Returns a row whose key is scattered over the ring.
fn row<const HOLDERS: usize>(number: u64) -> Row<HOLDERS> {
    Row { key: number.wrapping_mul(0x9e37_79b9_7f4a_7c15), time: number, ..Row::default() }
}

struct Nodes<const HOLDERS: usize> {
    network: Arc<Network>,
    tables: Vec<Arc<Table<Row<HOLDERS>>>>,
}

impl<const HOLDERS: usize> Nodes<HOLDERS> {
    async fn start(count: usize) -> Self {
        let mut nodes = Self { network: Arc::default(), tables: Vec::new() };
        for _ in 0..count {
            nodes.join();
        }
        sleep(SETTLE).await;
        nodes
    }

    fn join(&mut self) {
        let table = self.network.join(self.tables.len() as u32, |nodes, services| {
            let table = Table::new(nodes);
            services.add_table(&table);
            table
        });
        self.tables.push(table);
    }

    fn holders(&self, key: u64) -> Vec<u32> {
        let topology = self.tables.last().expect("a node").nodes.cluster().topology();
        holders::<Row<HOLDERS>>(&topology, key).iter().map(|node| node.tag.0).collect()
    }

    /// Returns a node that does not hold the key.
    fn stranger(&self, key: u64) -> &Table<Row<HOLDERS>> {
        let holders = self.holders(key);
        &self.tables
            [(0..).find(|number| !holders.contains(number)).expect("more nodes than holders") as usize]
    }

    fn assert_held(&self, rows: &[Row<HOLDERS>]) {
        for row in rows {
            for holder in self.holders(row.key) {
                assert_eq!(self.tables[holder as usize].get(row.key), [*row], "at node {holder}");
            }
        }
    }

    async fn put_rows(&self, count: u64) -> Vec<Row<HOLDERS>> {
        let rows = Vec::from_iter((0..count).map(row));
        for row in &rows {
            assert!(self.tables[0].put(*row).all().await);
        }
        rows
    }
}

#[tokio::test(start_paused = true)]
async fn entries_follow_joins_and_deaths() {
    async fn replace_all_nodes<const HOLDERS: usize>() {
        let mut nodes = Nodes::<HOLDERS>::start(3).await;
        let rows = nodes.put_rows(2 * PAGE_LEN as u64).await;
        for number in 0..4 {
            nodes.join();
            sleep(SETTLE).await;
            nodes.assert_held(&rows);
            nodes.network.set_phase(number, Phase::Dead);
            sleep(SETTLE).await;
            nodes.assert_held(&rows);
        }
    }
    replace_all_nodes::<2>().await;
    replace_all_nodes::<EVERYWHERE>().await;
}

#[tokio::test(start_paused = true)]
async fn silent_holder_gets_its_entries_when_it_returns() {
    let mut nodes = Nodes::<EVERYWHERE>::start(3).await;
    nodes.network.set_frozen(2, true);
    let began = Instant::now();
    assert!(nodes.tables[0].put(row(1)).first().await);
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert!(!nodes.tables[0].put(row(2)).all().await);

    // The sources of a new node are silent too.
    nodes.join();
    nodes.network.report_silent(&[0, 1, 2]);
    sleep(SETTLE).await;
    assert_eq!(nodes.tables[2].all().len() + nodes.tables[3].all().len(), 0);

    nodes.network.set_frozen(2, false);
    nodes.network.report_silent(&[]);
    sleep(SETTLE).await;
    nodes.assert_held(&[row(1), row(2)]);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_to_an_older_or_a_dead_holder() {
    let nodes = Nodes::<3>::start(3).await;
    nodes.network.set_version(1, "0.8.0");
    nodes.network.set_frozen(2, true);
    assert!(!nodes.tables[0].put(row(1)).first().await);

    nodes.network.set_phase(2, Phase::Dead);
    sleep(SETTLE).await;
    assert_eq!(nodes.network.queries_to(1), 0);
    assert!(nodes.tables[0].queues.locked().is_empty());
}

#[tokio::test(start_paused = true)]
async fn draining_node_hands_over_even_late_entries() {
    let nodes = Nodes::<1>::start(3).await;
    let mut rows = nodes.put_rows(50).await;
    nodes.network.set_phase(0, Phase::Draining);
    nodes.network.services(0).hand_over().await;
    nodes.assert_held(&rows);

    rows.push(row(50));
    assert_eq!(
        nodes.tables[1].request(node(0), Request::Store(vec![row(50)]), Wait::UntilJudged).await,
        Ok(vec![])
    );
    sleep(SETTLE).await;
    nodes.assert_held(&rows);
}

#[tokio::test(start_paused = true)]
async fn search_tells_absence_from_silence() {
    let nodes = Nodes::<2>::start(3).await;
    let (present, absent) = (row(1), row::<2>(2));
    assert!(nodes.tables[nodes.holders(present.key)[0] as usize].put(present).all().await);
    assert_eq!(nodes.stranger(present.key).find(present.key).await, Lookup::Found(vec![present]));

    let mut results = vec![nodes.stranger(absent.key).find(absent.key).await];
    for holder in nodes.holders(absent.key) {
        nodes.network.set_frozen(holder, true);
        results.push(nodes.stranger(absent.key).find(absent.key).await);
    }
    assert_eq!(results, [Lookup::Absent, Lookup::Unconfirmed, Lookup::Unknown]);
}

#[tokio::test(start_paused = true)]
async fn search_prefers_the_holders_to_a_stale_copy() {
    let nodes = Nodes::<2>::start(3).await;
    let (first, later) = (row(1), Row { time: 9, ..row(1) });
    let stranger = nodes.stranger(first.key);
    assert!(stranger.put(first).all().await);
    assert!(nodes.tables[nodes.holders(first.key)[0] as usize].put(later).all().await);

    assert_eq!(stranger.find(first.key).await, Lookup::Found(vec![later]));
    stranger.refresh(first.key).await;
    assert_eq!(stranger.get(first.key), [later]);
}

#[tokio::test(start_paused = true)]
async fn earlier_writer_answers_no_search_with_its_stale_copy() {
    let nodes = Nodes::<2>::start(4).await;
    for number in 1..20 {
        let (first, later) = (row(number), Row { time: 99, ..row(number) });
        let holders = nodes.holders(first.key);
        let strangers = Vec::from_iter((0..4).filter(|number| !holders.contains(number)));
        let [writer, reader] = [0, 1].map(|index| &nodes.tables[strangers[index] as usize]);
        assert!(writer.put(first).all().await && nodes.tables[holders[0] as usize].put(later).all().await);

        // The first holder's answer is late, and the second one's is lost.
        nodes.network.set_delayed(holders[0], true);
        nodes.network.set_frozen(holders[1], true);
        assert_eq!(reader.find(first.key).await, Lookup::Found(vec![later]));
        nodes.network.set_delayed(holders[0], false);
        nodes.network.set_frozen(holders[1], false);
    }
}

#[tokio::test(start_paused = true)]
async fn large_entries_hold_back_no_others() {
    let nodes = Nodes::<2>::start(2).await;
    let rows = Vec::from_iter((1..600).map(|number| Row { padding: 1_000, ..row(number) }));
    let oversized = nodes.tables[0].put(Row { padding: 200_000, ..row(0) });
    let confirmations = Vec::from_iter(rows.iter().map(|row| nodes.tables[0].put(*row)));
    assert!(!oversized.first().await);
    for confirmations in confirmations {
        assert!(confirmations.all().await);
    }
    nodes.assert_held(&rows);
    sleep(SETTLE).await;
    assert!(nodes.tables[0].queues.locked().is_empty());
}

#[test]
fn later_entry_wins_in_any_order() {
    let (first, later, other) = (row::<1>(1), Row { time: 2, ..row(1) }, Row { qualifier: 1, ..row(1) });
    for order in [[first, later, other], [other, later, first]] {
        let mut entries = Entries::new();
        order.into_iter().for_each(|row| _ = entries.merge(row));
        assert_eq!(Vec::from_iter(entries.with_key(first.key).copied()), [later, other]);
    }
}

#[test]
fn full_table_drops_its_earliest_entries() {
    let mut entries = Entries::<Row<1>>::new();
    let last = LEN_MAX as u64;
    (0..=last).rev().for_each(|number| _ = entries.merge(row(number)));
    assert_eq!([0, 1, last].map(|number| entries.with_key(row::<1>(number).key).count()), [0, 1, 1]);
}

#[test]
fn unused_entries_displace_no_used_one() {
    let mut entries = Entries::<Row<1>>::new();
    let unused = |number| Row { is_unused: true, ..row(number) };
    entries.merge(unused(0));
    entries.renew(unused(0).key);
    (1..LEN_MAX as u64 + 9).for_each(|number| _ = entries.merge(unused(number)));
    assert_eq!((entries.renew(unused(0).key).len(), entries.len()), (1, LEN_MAX + 1));
}

#[test]
fn expired_entries_take_no_room() {
    let mut entries = Entries::<Row<1>>::new();
    (0..100).for_each(|number| _ = entries.merge(Row { is_expired: number < 99, ..row(number) }));
    assert_eq!(entries.len(), 1);
}

#[test]
fn page_ends_between_keys() {
    let mut entries = Entries::<Row<1>>::new();
    for number in 0..3 * PAGE_LEN as u64 {
        entries.merge(Row { key: number / 3, qualifier: number % 3, ..Row::default() });
    }
    let first = entries.page(None);
    assert_eq!(first.len(), PAGE_LEN.next_multiple_of(3));
    assert_eq!(entries.page(first.last().map(Row::key))[0].key, first.len() as u64 / 3);
}

use super::*;

fn seats(cluster: &TestCluster, at: u32) -> Vec<u32> {
    let electorate = cluster.nodes[&node(at)].electorate().expect("a small cluster");
    electorate.seats.iter().map(|tag| tag.0).collect()
}

fn serving(cluster: &TestCluster) -> Vec<u32> {
    let nodes = cluster.live_nodes().into_iter().filter(|node| cluster.nodes[node].may_serve(cluster.now));
    nodes.map(|node| node.tag.0).collect()
}

/// Silences a node, and waits for its verdict if the others can reach one.
fn lose(cluster: &mut TestCluster, tag: u32) {
    cluster.ended.insert(node(tag));
    cluster.sync_nodes_with_deaths();
    cluster.wait_for_ended(5_000);
}

impl TestCluster {
    fn sync_nodes_with_deaths(&mut self) {
        let phase = |node| if self.ended.contains(node) { Phase::Dead } else { Phase::Active };
        let all: Vec<_> = self.nodes.keys().map(|node| (*node, phase(node))).collect();
        for lease in self.nodes.values_mut() {
            lease.set_nodes(all.iter().copied(), true, self.now);
        }
    }
}

#[test]
fn minority_is_parked_after_gradual_losses() {
    let mut cluster = TestCluster::with_nodes(5);
    lose(&mut cluster, 5);
    lose(&mut cluster, 4);
    assert_eq!(serving(&cluster), [1, 2, 3]);
    lose(&mut cluster, 3);
    assert_eq!(serving(&cluster), [0; 0]);
    assert_eq!(cluster.nodes[&node(1)].missing_nodes(cluster.now), [3, 4, 5].map(Tag).into());

    for tag in [4, 5] {
        cluster.nodes.get_mut(&node(1)).expect("a node").forget(node(tag), cluster.now);
    }
    cluster.advance(1_000);
    assert_eq!(serving(&cluster), [1, 2]);
}

#[test]
fn each_new_name_replaces_one_dead_node() {
    let mut cluster = TestCluster::with_nodes(7);
    for tag in [5, 6, 7] {
        lose(&mut cluster, tag);
    }
    cluster.join(8);
    cluster.join(9);
    cluster.sync_nodes_with_deaths();
    cluster.advance(3_000);
    assert_eq!(seats(&cluster, 1), [1, 2, 3, 4, 7, 8, 9]);
}

#[test]
fn absent_seat_ends_only_if_the_seeds_expect_no_node() {
    for (nodes, withdrawn, expected) in [
        (5, &[][..], &[1, 2, 3, 4, 5][..]),
        (5, &[5], &[1, 2, 3, 4]),
        (5, &[4, 5], &[1, 2, 3]),
        (3, &[3], &[1, 2, 3]),
    ] {
        let mut cluster = TestCluster::with_nodes(nodes);
        for lease in cluster.nodes.values_mut() {
            lease.set_seed_roster(SeedRoster {
                nodes: 1,
                withdrawn: withdrawn.iter().copied().map(Tag).collect(),
            });
        }
        (3..nodes).for_each(|lost| lose(&mut cluster, lost + 1));
        if nodes == 3 {
            lose(&mut cluster, 3);
        }
        assert_eq!(seats(&cluster, 1), expected);
    }
}

#[test]
fn seat_that_gossip_has_dropped_ends_unless_a_seed_stands_for_it() {
    for (seeded, expected) in [(4, &[1, 2, 3, 4][..]), (2, &[1, 2, 3])] {
        let mut cluster = TestCluster::with_nodes(4);
        for lease in cluster.nodes.values_mut() {
            lease.set_seed_roster(SeedRoster { nodes: seeded, ..SeedRoster::default() });
        }
        lose(&mut cluster, 4);
        assert_eq!(seats(&cluster, 1), [1, 2, 3, 4]);
        cluster.nodes.remove(&node(4));
        cluster.sync_nodes();
        cluster.advance(1_000);
        assert_eq!(seats(&cluster, 1), expected);
    }
}

#[test]
fn crashed_node_keeps_its_seat_while_a_majority_remains() {
    let mut cluster = TestCluster::with_nodes(3);
    for (tag, expected) in [(3, &[1, 2, 3][..]), (2, &[1])] {
        cluster.ended.insert(node(tag));
        for lease in cluster.nodes.values_mut() {
            lease.record_exit(node(tag), cluster.now);
        }
        cluster.advance(2_000);
        assert_eq!(seats(&cluster, 1), expected);
        assert!(serving(&cluster).contains(&1));
    }
}

#[test]
fn tie_break_waits_for_a_settled_view() {
    for (is_settled, expected) in [(true, &[1][..]), (false, &[])] {
        let mut cluster = TestCluster::with_nodes(1);
        cluster.join(2);
        for lease in cluster.nodes.values_mut() {
            lease.set_nodes(
                [1, 2].map(|tag| (node(tag), Phase::Active)).into_iter(),
                is_settled,
                cluster.now,
            );
        }
        cluster.advance(2_000);
        cluster.ended.insert(node(2));
        cluster.advance(2_000);
        assert_eq!(serving(&cluster), expected);
    }
}

#[test]
fn seats_do_not_count_where_some_nodes_are_no_witnesses() {
    for (zones, counts) in
        [("abc", true), ("aabbc", true), ("aaab", true), ("aabc", false), ("abcabcab", false)]
    {
        let mut cluster = TestCluster::with_nodes(zones.len() as u32);
        cluster.configure(|info| info.zone = zones[info.node.tag.0 as usize - 1..][..1].parse().ok());
        assert_eq!(cluster.nodes[&node(1)].electorate().is_some(), counts, "{zones}");
    }
}

#[test]
fn application_that_overtakes_gossip_parks_nobody() {
    let mut cluster = TestCluster::with_nodes(1);
    let now = cluster.now;
    let mut applicant = Lease::new(node(2), now, LeaseRules::ALL);
    applicant.set_nodes([(node(1), Phase::Active)].into_iter(), false, now);
    applicant.apply_for_seat(now);
    cluster.nodes.insert(node(2), applicant);
    cluster.deliver();
    assert_eq!(seats(&cluster, 1), [1, 2]);
    assert!(!cluster.nodes[&node(1)].is_parked(now));
}

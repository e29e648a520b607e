//! Tests of the replica that an affinity key picks.

use super::*;
use proptest::prelude::*;
use ringway_config::{Upstream, UpstreamUrl};

const KEYS: usize = 2_000;

fn backend(ports: &[u16]) -> Backend {
    let url = |port| UpstreamUrl::parse(&format!("http://127.0.0.1:{port}/mcp")).expect("a URL");
    let upstreams: Vec<_> = ports.iter().map(|port| Upstream::Http(url(port).into())).collect();
    Backend {
        offers: Offers::default(),
        replicas: Replicas::new(
            &upstreams,
            ringway_host::stdio::output::run_command,
            None,
            Default::default(),
        ),
        session_turn: AtomicUsize::default(),
        turn: AtomicUsize::default(),
    }
}

fn keys() -> impl Iterator<Item = Position> {
    (0..KEYS).map(|number| Position::for_key(format!("key-{number}").as_bytes()))
}

/// Returns the ports in the order in which each key tries them.
fn orders(ports: &[u16]) -> Vec<Vec<u16>> {
    let backend = backend(ports);
    let all = backend.replicas.current();
    let port = |replica: &Arc<Replica>| {
        ports[all.iter().position(|other| Arc::ptr_eq(other, replica)).expect("listed")]
    };
    keys().map(|key| backend.order_for_key(key).iter().map(port).collect()).collect()
}

/// Returns whether `count` is within six standard deviations of one of `parts` equal parts of `total`.
fn is_fair_share(count: usize, total: usize, parts: usize) -> bool {
    let expected = total as f64 / parts as f64;
    (count as f64 - expected).abs() <= 6.0 * expected.sqrt()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    /// Read backwards, this also covers adding a replica.
    #[test]
    fn removing_a_replica_spreads_only_its_keys(
        ports in proptest::collection::btree_set(1u16.., 2..8).prop_map(Vec::from_iter).prop_shuffle(),
    ) {
        let removed = ports[0];
        let mut rest = ports[1..].to_vec();
        rest.sort_unstable();
        let mut heirs = Vec::new();
        for (mut before, after) in orders(&ports).into_iter().zip(orders(&rest)) {
            if before[0] == removed {
                heirs.push(before[1]);
            }
            before.retain(|port| *port != removed);
            prop_assert_eq!(before, after);
        }

        prop_assert!(is_fair_share(heirs.len(), KEYS, ports.len()), "{} keys moved", heirs.len());
        for port in &rest {
            let inherited = heirs.iter().filter(|heir| *heir == port).count();
            prop_assert!(is_fair_share(inherited, heirs.len(), rest.len()), "{inherited} of {}", heirs.len());
        }
    }
}

#[test]
fn replica_order_is_the_same_in_every_build() {
    let first: Vec<_> = orders(&[1, 2, 3]).iter().map(|order| order[0]).collect();
    assert_eq!(first[..12], [3, 3, 1, 2, 1, 1, 2, 3, 3, 2, 2, 2], "golden: nodes must agree on it");
}

#[test]
fn affinity_key_tries_fallbacks_last_and_skips_retired_replicas() {
    let backend = backend(&[1, 2, 3]);
    let all = backend.replicas.current();
    all[0].set_priority(10);
    all[1].set_retired(true);
    for key in keys().take(20) {
        let order = backend.order_for_key(key);
        assert!(order.iter().map(|replica| replica.tag()).eq([all[2].tag(), all[0].tag()]));
    }
}

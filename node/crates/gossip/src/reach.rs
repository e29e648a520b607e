//! Gossip about each node's readiness and client addresses. Earlier versions neither read nor announce these keys.

use super::nodes;
use chitchat::{Chitchat, NodeState};
use proto::id::{ClusterName, NodeRef};
use proto::wire::NodeInfo;
use std::net::{IpAddr, SocketAddr};

const ADDRESSES: &str = "client_addresses";
pub(super) const PARKED: &str = "parked";
pub(super) const EMPTY: &str = "empty";

/// The readiness and client addresses of one process, which its [`NodeInfo`] does not include.
#[derive(Clone, Debug)]
pub struct NodeReachability {
    pub node: NodeRef,
    pub is_parked: bool,
    /// The node's client-facing addresses.
    pub addresses: Vec<IpAddr>,
}

pub(super) fn announce_addresses(own_state: &mut NodeState, addresses: &[SocketAddr]) {
    let addresses: Vec<_> = addresses.iter().map(|address| address.ip().to_string()).collect();
    own_state.set(ADDRESSES, addresses.join(" "));
}

pub(super) fn announce_parked(own_state: &mut NodeState, is_parked: bool) {
    own_state.set(PARKED, is_parked);
}

/// Returns the reachability of all announced processes, including this one.
pub(super) fn collect_all(chitchat: &Chitchat, cluster: &ClusterName) -> Vec<NodeReachability> {
    let all = chitchat.node_states().iter().filter_map(|(id, state)| {
        let (info, _) = nodes::parse_node(cluster, id, state)?;
        Some(read(&info, state))
    });
    all.collect()
}

pub(super) fn collect_flagged(chitchat: &Chitchat, cluster: &ClusterName, flag: &str) -> Vec<NodeRef> {
    let flagged = chitchat.node_states().iter().filter(|(_, state)| has_flag(state, flag));
    flagged.filter_map(|(id, state)| Some(nodes::parse_node(cluster, id, state)?.0.node)).collect()
}

fn has_flag(state: &NodeState, flag: &str) -> bool {
    state.get(flag) == Some("true")
}

fn read(info: &NodeInfo, state: &NodeState) -> NodeReachability {
    let announced = state.get(ADDRESSES).unwrap_or_default().split(' ');
    let mut addresses: Vec<IpAddr> = announced.filter_map(|address| address.parse().ok()).collect();
    if addresses.is_empty() {
        addresses.push(info.listen.ip());
    }
    let is_parked = has_flag(state, PARKED);
    NodeReachability { node: info.node, is_parked, addresses }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chitchat::ChitchatId;
    use proto::wire::Phase;

    fn address(address: &str) -> SocketAddr {
        address.parse().expect("an address")
    }

    #[test]
    fn wildcard_becomes_the_peer_address() {
        for (listen, peer, expected) in [
            ("0.0.0.0:8080", "10.0.0.1:7400", "10.0.0.1:8080"),
            ("[::]:8080", "10.0.0.1:7400", "10.0.0.1:8080"),
            ("[::]:8080", "[fd00::1]:7400", "[fd00::1]:8080"),
            ("0.0.0.0:8080", "[fd00::1]:7400", "0.0.0.0:8080"),
            ("192.0.2.1:8080", "10.0.0.1:7400", "192.0.2.1:8080"),
        ] {
            assert_eq!(nodes::client_address(address(listen), address(peer)), address(expected));
        }
    }

    #[test]
    fn v0_1_node_is_reached_at_its_peer_address() {
        let mut state = NodeState::for_test();
        let keys = [("incarnation", "1"), ("phase", "active"), ("version", "0.1.0")];
        for (key, value) in keys.into_iter().chain([("listen", "0.0.0.0:8080"), ("admin", "127.0.0.1:9400")])
        {
            state.set(key, value);
        }
        let id = ChitchatId::new("a", 1, address("10.0.0.1:7400"));
        let (info, _) = nodes::parse_node(&ClusterName::default(), &id, &state).expect("complete");
        assert_eq!((info.listen, info.phase), (address("10.0.0.1:8080"), Phase::Active));
        let reach = read(&info, &state);
        assert_eq!((reach.addresses, reach.is_parked), (vec![info.listen.ip()], false));

        let stated = [address("192.0.2.1:443"), address("[2001:db8::1]:443")];
        announce_addresses(&mut state, &stated);
        announce_parked(&mut state, true);
        let reach = read(&info, &state);
        assert_eq!((reach.addresses, reach.is_parked), (stated.map(|address| address.ip()).to_vec(), true));
    }
}

//! Decides from the results of probing the seeds whether the membership is complete, and when a node may start alone.

use proto::id::Tag;
use proto::wire::Ms;
use std::collections::BTreeSet;

/// How long silent seeds are waited for. A silent seed may be partitioned and still serving, or permanently gone.
/// Longer than a restart and most network outages.
pub const SILENT_SEED_TIMEOUT: Ms = 60_000;

/// How long a node that finds no peer waits before starting alone, so that nodes started together find each other.
pub const STARTUP_WAIT: Ms = 5_000;
/// How long a seed name without an address is waited for. A Kubernetes Service without ready pods has none, and
/// NodeLocal DNSCache caches that for 5 s. The wait is bounded, since the pods may be waiting for each other.
pub const UNRESOLVED_SEED_TIMEOUT: Ms = 10_000;
/// How long a node waits for a name server. Long enough for an operator to notice, but bounded, since a single node needs
/// no other.
pub const NAME_SERVER_TIMEOUT: Ms = 300_000;

/// The result of probing one seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeedProbe {
    Pending,
    /// This node itself, or a known peer.
    Joined,
    /// Connections are refused: no node is running there.
    Refused,
    /// The name has no address.
    NoAddress,
    NoNameServer,
    /// The address does not respond.
    Silent,
    /// The listener does not speak the peer protocol.
    NotRingway,
    /// A node with another secret, or of a cluster with another name.
    OtherCluster,
    /// A node that speaks another version of the protocol between nodes.
    OtherVersion(u8),
    /// A node whose release is too old for this node's cluster.
    Outdated,
    /// A node that responds over TCP but not over UDP.
    NoUdp,
    /// A node that responds, but can't reach this one.
    OneWay,
}

impl SeedProbe {
    /// Returns whether this result rules out an undiscovered node at the seed.
    fn is_known(self) -> bool {
        matches!(self, Self::Joined | Self::Refused)
    }

    /// Returns whether a node may run at the seed without having answered. A hung node looks like another program.
    pub fn is_silent(self) -> bool {
        matches!(self, Self::Pending | Self::Silent | Self::NotRingway)
    }

    /// Returns the machine-readable name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "looking",
            Self::Joined => "member",
            Self::Refused => "nobody",
            Self::NoAddress => "no_address",
            Self::NoNameServer => "no_name_server",
            Self::Silent => "silent",
            Self::NotRingway => "no_node",
            Self::OtherCluster => "other_cluster",
            Self::OtherVersion(_) | Self::Outdated => "other_version",
            Self::NoUdp => "no_udp",
            Self::OneWay => "one_way",
        }
    }
}

/// The result of probing a peer that the node had before its restart, and has not seen leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormerPeerProbe {
    Pending,
    /// Nothing listens at the peer's address, or another node does.
    Absent,
    Silent,
    Running,
}

/// Returns how long a node waits before starting alone, or `None` if a live node exists that it can't join: it would
/// report ready without serving that node's sessions.
pub fn start_alone_delay(seeds: &[SeedProbe], former_peers: &[FormerPeerProbe]) -> Option<Ms> {
    let as_seed = |probe: &FormerPeerProbe| match probe {
        FormerPeerProbe::Pending => SeedProbe::Pending,
        FormerPeerProbe::Absent => SeedProbe::Refused,
        FormerPeerProbe::Silent => SeedProbe::Silent,
        FormerPeerProbe::Running => SeedProbe::OneWay,
    };
    let former_peers = Vec::from_iter(former_peers.iter().map(as_seed));
    // Counted apart, since wrong seeds that refuse connections say nothing about a partition.
    Some(delay_for(seeds)?.max(delay_for(&former_peers)?))
}

fn delay_for(probes: &[SeedProbe]) -> Option<Ms> {
    probes.iter().try_fold(STARTUP_WAIT, |longest, probe| {
        let wait = match probe {
            SeedProbe::Joined | SeedProbe::Refused => STARTUP_WAIT,
            SeedProbe::NoAddress => UNRESOLVED_SEED_TIMEOUT,
            SeedProbe::Pending | SeedProbe::Silent | SeedProbe::NotRingway => SILENT_SEED_TIMEOUT,
            SeedProbe::NoNameServer => NAME_SERVER_TIMEOUT, // one name may stand for the whole cluster
            SeedProbe::OtherCluster
            | SeedProbe::OtherVersion(_)
            | SeedProbe::Outdated
            | SeedProbe::NoUdp
            | SeedProbe::OneWay => {
                return None;
            }
        };
        Some(longest.max(wait))
    })
}

/// The seeds and former peers at which no node has been found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct MissingSeeds {
    pub all: usize,
    /// Those at which a part of the cluster may be running. A new cluster needs more nodes than this.
    pub silent: usize,
}

impl MissingSeeds {
    /// After `elapsed`, a new cluster may have as many nodes as there are silent seeds, as one machine of two does.
    pub fn after(self, elapsed: Ms) -> Self {
        Self { silent: self.silent.saturating_sub((elapsed >= SILENT_SEED_TIMEOUT).into()), ..self }
    }

    /// Returns whether no wait lets a node start alone.
    pub fn outnumber_one_node(self) -> bool {
        self.after(Ms::MAX).silent > 0
    }
}

/// What the seeds say about the nodes that a cluster should have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SeedRoster {
    /// The number of nodes that the seeds name, counting this one.
    pub nodes: usize,
    /// The nodes whose address has left a seed's DNS name, as that of a deleted pod does.
    pub withdrawn: BTreeSet<Tag>,
}

/// How many of the seeds have been identified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SeedCounts {
    pub all: usize,
    /// Seeds that have joined or refuse connections.
    pub known: usize,
}

impl SeedCounts {
    pub fn from_probes(probes: &[SeedProbe]) -> Self {
        Self { all: probes.len(), known: probes.iter().filter(|probe| probe.is_known()).count() }
    }

    /// Returns whether undiscovered nodes can be ruled out after probing for `elapsed`. The minority side of a
    /// partition never concludes that.
    pub fn is_complete(self, elapsed: Ms) -> bool {
        let (known, all) = (self.known + 1, self.all + 1); // including this node
        known == all || (elapsed >= SILENT_SEED_TIMEOUT && known * 2 >= all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_complete(known: usize, all: usize, elapsed: Ms) -> bool {
        SeedCounts { all, known }.is_complete(elapsed)
    }

    #[test]
    fn membership_is_complete_once_all_seeds_are_identified() {
        assert!(is_complete(0, 0, 0), "there are none");
        assert!(is_complete(2, 2, 0));
        assert!(!is_complete(1, 2, 0));
    }

    #[test]
    fn node_never_starts_alone_if_a_live_seed_is_unjoinable() {
        use SeedProbe::{Joined, NoUdp, OneWay, OtherCluster, OtherVersion, Outdated, Refused, Silent};
        for living in [OtherCluster, OtherVersion(2), Outdated, NoUdp, OneWay] {
            assert_eq!(start_alone_delay(&[Refused, living, Joined], &[]), None, "{living:?}");
            assert_eq!(start_alone_delay(&[living, Silent], &[]), None, "{living:?}");
        }
    }

    #[test]
    fn start_alone_delay_grows_with_uncertainty() {
        use SeedProbe::{Joined, NoAddress, NoNameServer, NotRingway, Pending, Refused, Silent};
        for (probes, wait) in [
            ([].as_slice(), STARTUP_WAIT),
            (&[Refused, Refused], STARTUP_WAIT),
            (&[Joined], STARTUP_WAIT), // its own address
            (&[NoAddress], UNRESOLVED_SEED_TIMEOUT),
            (&[Silent], SILENT_SEED_TIMEOUT), // one machine of two
            (&[NotRingway, Refused], SILENT_SEED_TIMEOUT),
            (&[Pending, Refused], SILENT_SEED_TIMEOUT),
            (&[NoNameServer], NAME_SERVER_TIMEOUT),
        ] {
            assert_eq!(start_alone_delay(probes, &[]), Some(wait), "{probes:?}");
        }
    }

    #[test]
    fn former_peers_count_whatever_the_seeds_answer() {
        use FormerPeerProbe::{Absent, Pending, Running, Silent};
        for (former_peers, wait) in [
            ([Absent, Running], None),
            ([Absent, Absent], Some(STARTUP_WAIT)),
            ([Absent, Pending], Some(SILENT_SEED_TIMEOUT)),
            ([Absent, Silent], Some(SILENT_SEED_TIMEOUT)),
        ] {
            for seeds in [[].as_slice(), &[SeedProbe::Refused; 3]] {
                assert_eq!(start_alone_delay(seeds, &former_peers), wait, "{former_peers:?} {seeds:?}");
            }
        }
    }

    #[test]
    fn silent_seed_is_ignored_after_timeout() {
        assert!(!is_complete(1, 2, SILENT_SEED_TIMEOUT - 1));
        assert!(is_complete(1, 2, SILENT_SEED_TIMEOUT));
        assert!(is_complete(0, 1, SILENT_SEED_TIMEOUT), "one of two");
    }

    #[test]
    fn minority_partition_never_assumes_complete_membership() {
        assert!(!is_complete(0, 2, Ms::MAX));
        assert!(!is_complete(1, 4, Ms::MAX));
        assert!(is_complete(2, 4, Ms::MAX));
    }
}

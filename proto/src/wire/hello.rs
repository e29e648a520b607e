//! The greeting that opens every connection between nodes.

use crate::id::{NodeName, NodeRef};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The traffic class of a connection. Long-lived streams are separate, so that call connections keep a small stream
/// limit. Gossip is separate, so that a busy data path does not delay it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Lane {
    Control,
    Calls,
    Streams,
}

impl Lane {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Calls => "calls",
            Self::Streams => "streams",
        }
    }
}

/// The dialling node's identity and peer address. On a lifeline both ends send this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub lane: Lane,
    pub name: NodeName,
    pub node: NodeRef,
    pub advertise: SocketAddr,
}

/// The accepting node's identity. `known_inc` is the highest incarnation that it has seen under the dialling node's
/// name, so that a node whose clock was set back can move above it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloAck {
    pub name: NodeName,
    pub node: NodeRef,
    pub known_inc: u64,
}

wire_messages!(Hello, HelloAck);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, Tag};
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn greetings_match_golden_bytes() {
        let node = NodeRef { tag: Tag(0x0102_0304), inc: Incarnation(5) };
        let name: NodeName = "a".parse().expect("a plain name");
        let advertise = "127.0.0.1:7400".parse().expect("an address");
        let hello = Hello { lane: Lane::Streams, name: name.clone(), node, advertise };
        assert_golden(&hello, "010100000011020161fc0403020105007f000001fbe81c");
        assert_golden(&HelloAck { name, node, known_inc: 4 }, "0102000000090161fc040302010504");
    }
}

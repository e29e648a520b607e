//! The member sessions of a merged session (docs/merging.md), as stored in its record, and the members' known lists.

use super::{Field, Record};
use crate::id::Nonce;
use serde::{Deserialize, Serialize};

/// The session that a merged session has at one of its member routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSession {
    /// The member route's path.
    pub route: String,
    /// The sealed session id; `None` if the member's server uses no sessions.
    pub id: Option<String>,
    /// The MCP revision that the member's server chose.
    pub revision: String,
    /// The server's capabilities, as a set of the bits below.
    pub capabilities: u32,
    /// A Bloom filter of the tools and prompts that the member has listed; empty if there is none.
    pub names: Vec<u8>,
}

impl MemberSession {
    pub const TOOLS: u32 = 1;
    pub const PROMPTS: u32 = 1 << 1;
    pub const RESOURCES: u32 = 1 << 2;
    pub const SUBSCRIPTIONS: u32 = 1 << 3;
    pub const COMPLETIONS: u32 = 1 << 4;
    pub const LOGGING: u32 = 1 << 5;

    pub fn offers(&self, capability: u32) -> bool {
        self.capabilities & capability != 0
    }
}

impl Record {
    /// Returns the member sessions; empty unless the session is merged.
    pub fn members(&self) -> Vec<MemberSession> {
        self.fields.get(Field::Members).unwrap_or_default()
    }

    pub fn set_members(&mut self, members: &[MemberSession]) {
        self.fields.set(Field::Members, &members);
    }

    /// Returns the merged session whose host this member session shares.
    pub fn leader(&self) -> Option<Nonce> {
        self.fields.get(Field::Leader)
    }

    pub fn set_leader(&mut self, leader: Nonce) {
        self.fields.set(Field::Leader, &leader);
    }
}

/// A part of one member's known lists, in the merge crate's encoding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreLists {
    pub part: Vec<u8>,
    /// Whether another part follows on the stream.
    pub has_more: bool,
}

impl StoreLists {
    pub const PART_LEN_MAX: usize = 32 << 10;
    pub const TOTAL_LEN_MAX: usize = 32 << 20;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListsStored {}

wire_messages!(StoreLists, ListsStored);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::ExtensionFields;
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn list_messages_match_golden_bytes() {
        assert_golden(&StoreLists { part: vec![7], has_more: true }, "012d00000003010701");
        assert_golden(&ListsStored {}, "012e00000000");
    }

    #[test]
    fn members_field_matches_golden_bytes() {
        let member = MemberSession {
            route: "/a".into(),
            id: Some("i".into()),
            revision: "r".into(),
            capabilities: MemberSession::TOOLS | MemberSession::LOGGING,
            names: vec![7],
        };
        let mut fields = ExtensionFields::default();
        fields.set(Field::Members, &[member].as_slice());
        assert_eq!(fields.bytes(), b"\x0a\x0c\x01\x02/a\x01\x01i\x01r\x21\x01\x07");
    }
}

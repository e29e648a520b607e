//! Puts member sessions under their merged session.

use proto::id::{NodeRef, Nonce};
use proto::wire::SessionReport;
use std::collections::{BTreeMap, BTreeSet};

/// A session with its member sessions, each with its owner.
#[derive(Debug)]
pub struct SessionGroup {
    pub head: (NodeRef, SessionReport),
    pub members: Vec<(NodeRef, SessionReport)>,
}

/// Groups sessions, keeping their order. A member whose merged session is not among them forms its own group.
pub fn group_sessions(sessions: Vec<(NodeRef, SessionReport)>) -> Vec<SessionGroup> {
    let named: BTreeSet<Nonce> = sessions.iter().flat_map(|(_, session)| &session.members).copied().collect();
    let (members, heads): (Vec<_>, Vec<_>) =
        sessions.into_iter().partition(|(_, session)| named.contains(&session.nonce));
    let mut members: BTreeMap<_, _> = members.into_iter().map(|member| (member.1.nonce, member)).collect();
    let groups = heads.into_iter().map(|head| SessionGroup {
        members: head.1.members.iter().filter_map(|nonce| members.remove(nonce)).collect(),
        head,
    });
    groups.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_queries::tests::{entry, node};
    use proto::wire::SessionRole;

    #[test]
    fn member_sessions_are_listed_under_their_merged_session() {
        let mut sessions = [1, 2, 3, 4].map(|nonce| (node(1), entry(nonce, 1, SessionRole::Own)));
        sessions[2].1.members = [4, 9, 1].map(|nonce| Nonce([nonce; 12])).into();
        let nonces = |group: SessionGroup| -> Vec<_> {
            [group.head].iter().chain(&group.members).map(|(_, session)| session.nonce.0[0]).collect()
        };
        let groups: Vec<_> = group_sessions(sessions.into()).into_iter().map(nonces).collect();
        assert_eq!(groups, [vec![2], vec![3, 4, 1]]);
    }
}

//! The messages with which a new node fetches the cluster's verdicts.

use super::Verdict;
use crate::id::NodeRef;
use serde::{Deserialize, Serialize};

/// Requests the next page of verdicts, in the order of the ended nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchVerdicts {
    pub after: Option<NodeRef>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerdictsFetched {
    pub verdicts: Vec<Verdict>,
    pub has_more: bool,
}

wire_messages!(FetchVerdicts, VerdictsFetched);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, Tag};
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn messages_match_golden_bytes() {
        let node = NodeRef { tag: Tag(2), inc: Incarnation(6) };
        assert_golden(&FetchVerdicts { after: Some(node) }, "013100000003010206");
        let verdicts = vec![Verdict { over: node, heirs: vec![node] }];
        assert_golden(&VerdictsFetched { verdicts, has_more: true }, "01320000000701020601020601");
    }
}

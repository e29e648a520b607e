//! The acceptor role of single-decree Paxos (Lamport, 2001), which witnesses use to agree on a verdict. Accepting a
//! proposal fences the node.

use proto::id::NodeRef;
use proto::wire::Ballot;

/// A witness's Paxos state for the verdict on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Acceptor {
    promised: Option<Ballot>,
    accepted: Option<(Ballot, Vec<NodeRef>)>,
}

impl Acceptor {
    /// Returns whether this witness has permanently stopped acknowledging the node's beats.
    pub(super) fn is_fencing(&self) -> bool {
        self.accepted.is_some()
    }

    /// Promises to accept no ballot below `ballot`, and returns the proposal accepted so far.
    ///
    /// # Errors
    /// Returns the higher ballot that was already promised.
    pub(super) fn prepare(&mut self, ballot: Ballot) -> Result<Option<(Ballot, Vec<NodeRef>)>, Ballot> {
        match self.promised {
            Some(promised) if promised > ballot => Err(promised),
            Some(_) | None => {
                self.promised = Some(ballot);
                Ok(self.accepted.clone())
            }
        }
    }

    /// Accepts that the node has ended with these heirs, and fences it from now on.
    ///
    /// # Errors
    /// Returns the higher ballot that was already promised.
    pub(super) fn accept(
        &mut self,
        ballot: Ballot,
        heirs: &[NodeRef],
        keeps_promises: bool,
    ) -> Result<(), Ballot> {
        match self.promised {
            Some(promised) if promised > ballot && keeps_promises => Err(promised),
            Some(_) | None => {
                self.promised = self.promised.max(Some(ballot));
                self.accepted = Some((ballot, heirs.to_vec()));
                Ok(())
            }
        }
    }
}

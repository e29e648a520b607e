//! The sealed part of an event id with which a client fetches the response to its call.
//!
//! The format is base64url of `version and key id (1) | nonce (12) | sealed`, where the sealed part is
//! `entry node (4) | call (8)`. The route, the caller and the session are authenticated too. A receipt can't be guessed,
//! which is all that protects a call without a session or a caller.

use super::{Nonce, Principal, RouteId, SealKeys, Tag};
use data_encoding::BASE64URL_NOPAD;

/// Differs from the first byte of all other contexts.
const CONTEXT: &[u8] = b"k";

/// Names a call whose response a node keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallReceipt {
    /// The node that has received the call from its client.
    pub entry: Tag,
    /// See [`ForwardHead::uid`](crate::wire::ForwardHead::uid).
    pub uid: u64,
}

/// Who may use a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiptScope {
    pub route: RouteId,
    pub principal: Principal,
    pub session: Option<Nonce>,
}

impl ReceiptScope {
    fn context(&self) -> Vec<u8> {
        let session = self.session.as_ref().map_or(&[][..], |nonce| &nonce.0);
        [CONTEXT, &self.route.0.to_be_bytes(), &self.principal.0, session].concat()
    }
}

impl SealKeys {
    /// Returns 55 characters.
    pub fn seal_receipt(&self, scope: &ReceiptScope, receipt: CallReceipt) -> String {
        let plain = [&receipt.entry.0.to_be_bytes()[..], &receipt.uid.to_be_bytes()].concat();
        BASE64URL_NOPAD.encode(&self.seal_deterministically(&scope.context(), &plain))
    }

    /// Returns `None` unless this cluster has sealed `text` for `scope`.
    pub fn open_receipt(&self, scope: &ReceiptScope, text: &str) -> Option<CallReceipt> {
        let sealed = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
        let (_, plain) = self.open_deterministic(&scope.context(), &sealed)?;
        let (entry, uid) = plain.split_first_chunk()?;
        Some(CallReceipt {
            entry: Tag(u32::from_be_bytes(*entry)),
            uid: u64::from_be_bytes(*uid.first_chunk()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ClusterSecret;

    const RECEIPT: CallReceipt = CallReceipt { entry: Tag(0x0102_0304), uid: 7 };
    const SCOPE: ReceiptScope =
        ReceiptScope { route: RouteId(1), principal: Principal([2; 16]), session: Some(Nonce([3; 12])) };
    const GOLDEN: &str = "GF3Lj6287bwfF_b9WwiSTJOABFh_PIohngs3CXc8pA1PJUB8dHZMPas";

    fn keys(seeds: &[u8]) -> SealKeys {
        let secrets = Vec::from_iter(seeds.iter().map(|seed| ClusterSecret::from_entropy([*seed; 32])));
        SealKeys::new(&secrets, "ringway")
    }

    #[test]
    fn receipt_matches_golden_value_and_survives_a_rotation() {
        assert_eq!(keys(&[1]).seal_receipt(&SCOPE, RECEIPT), GOLDEN);
        assert_eq!(keys(&[2, 1]).open_receipt(&SCOPE, GOLDEN), Some(RECEIPT));
        assert_eq!(keys(&[2]).open_receipt(&SCOPE, GOLDEN), None);
    }

    #[test]
    fn receipt_opens_in_no_other_scope() {
        for scope in [
            ReceiptScope { route: RouteId(2), ..SCOPE },
            ReceiptScope { principal: Principal::ANYONE, ..SCOPE },
            ReceiptScope { session: Some(Nonce([4; 12])), ..SCOPE },
            ReceiptScope { session: None, ..SCOPE },
        ] {
            assert_eq!(keys(&[1]).open_receipt(&scope, GOLDEN), None, "{scope:?}");
        }
    }
}

//! What operators have taken out of service.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

/// An upstream that an operator has retired: all of its replicas, or only the one at `address`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RetiredUpstream {
    /// The URL as displayed to operators.
    pub url: Arc<str>,
    pub address: Option<SocketAddr>,
    /// The Unix time in milliseconds from which the remaining users move. Without one, they stay.
    pub deadline_ms: Option<u64>,
}

/// Returns the retirement that applies to a replica. Of several, that is the one with the earliest deadline.
pub(crate) fn find<'a>(
    all: &'a BTreeSet<RetiredUpstream>,
    url: &str,
    address: Option<SocketAddr>,
) -> Option<&'a RetiredUpstream> {
    all.iter()
        .filter(|entry| *entry.url == *url && entry.address.is_none_or(|own| address == Some(own)))
        .min_by_key(|entry| entry.deadline_ms.unwrap_or(u64::MAX))
}

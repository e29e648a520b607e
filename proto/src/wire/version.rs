//! The versions of the wire format.

use serde::{Deserialize, Serialize};

/// A version of the wire format. Each connection uses the highest that both ends support. Data for all nodes uses a
/// version only once every node supports it (`View::wire`).
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
pub struct WireVersion(pub u8);

impl WireVersion {
    /// Ringway 0.1.0: rejects any bytes after the part of a message that it knows.
    pub const FIRST: Self = Self(1);
    /// Since Ringway 0.2.0: messages, records and session ids may have [fields](super::ExtensionFields).
    pub const FIELDS: Self = Self(2);
    /// Since Ringway 0.3.0: task ids and request states may carry cookies.
    pub const WRAPPED_COOKIES: Self = Self(3);
    /// Since Ringway 0.3.0: nodes store durable state for each other.
    pub const DURABLE_STATE: Self = Self(3);
    /// Since Ringway 0.3.0: event ids may name the call whose response their stream carries.
    pub const CALL_EVENT_IDS: Self = Self(3);
    /// The highest version that this program reads.
    pub const NEWEST: Self = Self::WRAPPED_COOKIES;

    /// All versions that this program reads, the newest first.
    pub fn all() -> impl Iterator<Item = Self> {
        (Self::FIRST.0..=Self::NEWEST.0).rev().map(Self)
    }

    /// Whether nodes of this version skip unknown fields.
    pub fn has_fields(self) -> bool {
        self >= Self::FIELDS
    }
}

//! Seals a login's state to its route, so that browsers and clients can carry the state from node to node.

use arc_swap::ArcSwap;
use proto::id::{
    Incarnation, NodeRef, Principal, RouteId, SealKeys, Tag, UpstreamTag, WrapKind, WrappedValue,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::{Arc, Weak};

/// A value that can be sealed. Its JSON form is exchanged between versions.
pub trait Sealable: Serialize + DeserializeOwned {
    /// Takes the place of a caller in the seal, so that a value opens neither as another type nor as a request state.
    const PURPOSE: &[u8; 16];
}

#[derive(Clone, Copy, Debug)]
pub struct LoginSeal<'a> {
    pub keys: &'a ArcSwap<SealKeys>,
    pub route: RouteId,
}

/// Identifies a route and the cluster's secrets at one time. A text that has opened still opens while both are the same.
#[derive(Clone, Debug)]
pub(crate) struct SealStamp(RouteId, Weak<SealKeys>);

/// Returns whether `text` has the form of a sealed value.
pub(crate) fn is_sealed(text: &str) -> bool {
    text.starts_with(WrapKind::State.prefix())
}

impl LoginSeal<'_> {
    pub(crate) fn stamp(self) -> SealStamp {
        SealStamp(self.route, Arc::downgrade(&self.keys.load()))
    }

    pub(crate) fn has_stamp(self, SealStamp(route, keys): &SealStamp) -> bool {
        *route == self.route && keys.as_ptr() == Arc::as_ptr(&self.keys.load())
    }

    pub fn seal<T: Sealable>(self, value: &T) -> String {
        let wrapped = WrappedValue {
            opener: NodeRef { tag: Tag(0), inc: Incarnation(0) },
            upstream: UpstreamTag(0),
            value: serde_json::json!(value).to_string(),
            cookies: Vec::new(),
        };
        self.keys.load().wrap(WrapKind::State, self.route, Principal(*T::PURPOSE), &wrapped)
    }

    pub fn open<T: Sealable>(self, text: &str) -> Option<T> {
        let wrapped =
            self.keys.load().open_wrapped(WrapKind::State, self.route, Principal(*T::PURPOSE), text)?;
        serde_json::from_str(&wrapped.value).ok()
    }
}

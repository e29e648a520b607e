//! Seals a login's state to its route, so that browsers and clients can carry the state from node to node.

use arc_swap::ArcSwap;
use proto::id::{
    Incarnation, NodeRef, Principal, RouteId, SealKeys, Tag, UpstreamTag, WrapKind, WrappedValue,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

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

impl LoginSeal<'_> {
    pub fn seal<T: Sealable>(self, value: &T) -> String {
        let wrapped = WrappedValue {
            home: NodeRef { tag: Tag(0), inc: Incarnation(0) },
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

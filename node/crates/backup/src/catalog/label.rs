//! A generation's label. It is stored as a JSON string, so that later versions can add fields.

use super::WholeCommits;
use proto::wire::{StateLabel, StateVersion};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// In a generation that 0.4.0 wrote last, this is only the state's own label.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Label {
    /// The fields of the state's label, and those of later versions.
    #[serde(flatten)]
    state: serde_json::Map<String, serde_json::Value>,
    /// The [cluster](crate::claims) that has begun the generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) writer: Option<u64>,
    /// The state's [`changes`](proto::wire::StateHead::changes).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) changes: Option<u64>,
    /// The state is deleted, and only an operator restores its snapshots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_kept: bool,
    /// The generations that were the default before this one, the oldest first. Only the main generation has any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) superseded: Vec<Superseded>,
    /// Set only in the main generation of a [stored](super::Catalog::to_stored) catalog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) whole: Option<WholeCommits>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Superseded {
    pub(crate) generation: usize,
    /// The generation's version at that time.
    pub(crate) version: StateVersion,
    /// Unix time, by the store's clock.
    pub(crate) at_s: u64,
    /// Whether the generation's snapshots have been copied or deleted by its successor.
    pub(crate) is_obsolete: bool,
}

impl Label {
    pub(crate) fn state(&self) -> Option<StateLabel> {
        serde_json::from_value(self.state.clone().into()).ok()
    }

    pub(crate) fn set_state(&mut self, label: &StateLabel) {
        self.state = serde_json::from_value(serde_json::json!(label)).expect("a label is an object");
    }

    /// Removes the route and the caller.
    pub(super) fn clear_state(&mut self) {
        self.state.clear();
    }
}

pub(super) fn serialize<S: Serializer>(label: &Label, serializer: S) -> Result<S::Ok, S::Error> {
    serde_json::to_string(label).expect("a label is JSON").serialize(serializer)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Label, D::Error> {
    let json = String::deserialize(deserializer)?;
    if json.is_empty() {
        Ok(Label::default())
    } else {
        serde_json::from_str(&json).map_err(serde::de::Error::custom)
    }
}

//! Durable state of stdio servers: its identifiers, and the head that describes one version (docs/state.md).

use super::{Field, Lineage, Record, RecordFetched, RecordUpdate, Resumption, codec};
use crate::id::{Fingerprint, NodeName, NodeRef, Nonce, Principal, RouteId};
use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::Arc;

/// The id of a durable state: random for a session's, and derived from route and caller for a caller's.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
#[display("{}", HEX.encode(&self.0))]
pub struct StateId(pub [u8; 16]);

impl FromStr for StateId {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        HEX.decode(text.as_bytes()).map_err(drop)?.try_into().map(Self).map_err(drop)
    }
}

/// The BLAKE3 hash of a chunk.
pub type ChunkHash = [u8; 32];

/// The version of a durable state. Each owner writes in a higher term than all owners before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StateVersion {
    /// Identifies the branch of versions: the last term whose owner may have started without the latest version. A
    /// higher value always wins, even if a forgotten node continues to write on an older branch.
    pub history: u64,
    pub term: u64,
    pub seq: u64,
}

/// Identifies the route, caller and session that a durable state belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateLabel {
    pub route: String,
    pub caller: Option<Principal>,
    /// The caller's name, for operators. Since 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caller_name: Option<String>,
    /// The value of the route's `caller_claim`. Since 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caller_alias: Option<super::CallerAlias>,
    /// The session's nonce and opener. `None` for a caller's state.
    pub session: Option<(Nonce, NodeRef)>,
    pub content: StateContent,
    /// `None` if `caller` is no affinity key, or if the state was last saved by 0.8.0 or earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_derivation: Option<KeyDerivation>,
}

/// How a principal was derived from an affinity key. The principal is a hash, which does not show that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyDerivation {
    /// Whether the caller was hashed together with the key.
    pub is_per_caller: bool,
    /// The principal of the same request under the opposite `affinity_per_caller`. `None` if the caller is anonymous.
    pub counterpart: Option<Principal>,
}

impl StateLabel {
    /// Longer names are truncated.
    pub const NAME_CHARS_MAX: usize = super::CallerNamesListed::NAME_CHARS_MAX;

    /// No route's path or `state_name` begins like this.
    const ACCOUNT_PREFIX: &str = "account:";

    /// Labels a caller's account at a route. Its content is one that is kept out of lists and backups.
    pub fn of_account(route: &str, caller: Principal) -> Self {
        let route = format!("{}{route}", Self::ACCOUNT_PREFIX);
        Self { route, caller: Some(caller), content: StateContent::RecordOnly, ..Self::default() }
    }

    pub fn account_route(&self) -> Option<&str> {
        self.route.strip_prefix(Self::ACCOUNT_PREFIX).filter(|_| self.content == StateContent::RecordOnly)
    }

    pub fn is_account(&self) -> bool {
        self.account_route().is_some()
    }

    /// Returns whether the state only has a session's record, which the session's owner can store anew.
    pub fn is_session_record(&self) -> bool {
        self.content == StateContent::RecordOnly && !self.is_account()
    }

    pub fn set_caller_name(&mut self, name: &str) {
        self.caller_name = Some(name.chars().take(Self::NAME_CHARS_MAX).collect());
    }

    /// Records the names that a node has reported for the caller.
    pub fn update_names(&mut self, known: super::CallerName) {
        self.set_caller_name(&known.name);
        self.caller_alias = known.alias.max(self.caller_alias.take());
    }

    pub fn clear_names(&mut self) {
        (self.caller_name, self.caller_alias) = (None, None);
    }

    /// Returns the caller's name for lists.
    pub fn readable_caller_name(&self) -> Option<&str> {
        self.caller_alias.as_ref().map(|alias| alias.text.as_str()).or(self.caller_name.as_deref())
    }

    /// Returns the caller's name, unless it may be truncated.
    pub fn whole_caller_name(&self) -> Option<&str> {
        self.caller_name.as_deref().filter(|name| name.chars().count() < Self::NAME_CHARS_MAX)
    }
}

/// What a state consists of, besides its session's record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateContent {
    /// Files, and perhaps a text.
    #[default]
    Folder,
    /// A text that the server exports.
    Text,
    /// Nothing: the session uses its caller's state.
    RecordOnly,
}

/// The metadata of one version of a durable state. Stored and sent as JSON, so later versions can add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateHead {
    pub version: StateVersion,
    pub label: StateLabel,
    /// The nodes that store this version, the owner first. Only they can have continued from it.
    pub holders: Vec<NodeName>,
    /// The chunk that lists the manifest's chunks. `None` once the state is deleted.
    pub root: Option<ChunkHash>,
    pub len: u64,
    /// The size limit in force when this version was saved.
    pub len_max: u64,
    /// How often the files or the text have changed.
    pub changes: u64,
    /// Unix time of the last change.
    pub saved_s: u64,
    /// Unix time from which the retention counts.
    pub used_s: u64,
    /// The retention in force when the state was last used; `None` if unlimited.
    pub retention_s: Option<u64>,
    /// The version from which this version's history began.
    pub origin: StateVersion,
    #[serde(default, skip_serializing_if = "Lineage::is_empty")]
    pub lineage: Lineage,
    /// The latest resumptions, the oldest first. Only nodes with a backup record them. Since 0.4.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resumptions: Vec<Resumption>,
    /// The last term that began without a report from each former holder. Such a holder may still upload a version that
    /// was never acknowledged, unless the backup learns of this term. Since 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takeover_term: Option<u64>,
    /// The term of the last owner that has used the state, if only repairs have followed. Since 0.9.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repaired_after: Option<u64>,
    /// The state has continued from its holders' disks, and has yet to be compared with the backup. Since 0.5.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unchecked: bool,
    /// Acknowledged changes may be missing. The next owner must notify the client.
    pub is_incomplete: bool,
    /// An operator has replaced the content, and the client has not been notified yet. Since 0.4.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_replaced: bool,
    /// The users of a shared state who know of its latest replacement, once the first of them does. Since 0.8.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replacement_notices: Option<ReplacementNotices>,
    /// A digest of the version that an operator has moved here, so that a repeated move changes nothing. Since 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_from: Option<u64>,
    /// Links this version to the earlier ones. Since 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Arc<StateTimeline>>,
    /// A node other than the holders may have a copy.
    pub has_strays: bool,
    /// All nodes were told that this caller's state exists. Since 0.4.0.
    #[serde(default)]
    pub is_announced: bool,
    /// The client has deleted the session, unlike an operator who deletes only its state. Since 0.4.0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_session_deleted: bool,
}

impl StateHead {
    /// Returns the Unix time of the last change, in milliseconds.
    pub fn saved_ms(&self) -> u64 {
        self.timeline.as_ref().map_or(self.saved_s.saturating_mul(1_000), |timeline| timeline.saved_ms)
    }

    /// Returns the term of the last owner that was not a repair.
    pub fn last_use_term(&self) -> u64 {
        self.repaired_after.unwrap_or(self.version.term)
    }

    pub fn timeline_id(&self) -> Option<TimelineId> {
        self.timeline.as_ref().map(|timeline| timeline.id)
    }

    /// Returns whether `other` is on an abandoned branch, with changes that this version lacks.
    pub fn lacks_changes_of(&self, other: StateVersion) -> bool {
        // A session's owner may store its record anew while the former holders are down, which loses nothing.
        self.label.content != StateContent::RecordOnly
            && other.history < self.version.history
            && (other.history != self.origin.history || other > self.origin)
            && (self.lineage.restored.and_then(|mark| mark.supersedes))
                .is_none_or(|(_, restored)| other.history != restored.history || other > restored)
    }
}

/// The users who were told that an operator has replaced a shared state. Every other user is told at its next tool call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacementNotices {
    /// The Unix time from which no user is told.
    until_s: u64,
    /// The first bytes of each user's [`Principal`].
    told: BTreeSet<u32>,
}

impl ReplacementNotices {
    /// A state does not know its users, so newcomers are told too, and the notices must end.
    const DURATION_S: u64 = 7 * 24 * 3_600;
    /// Each takes 11 bytes of every head.
    const USERS_MAX: usize = 1_024;

    pub fn new(now_s: u64) -> Self {
        Self { until_s: now_s.saturating_add(Self::DURATION_S), told: BTreeSet::new() }
    }

    pub fn is_over(&self, now_s: u64) -> bool {
        now_s >= self.until_s || self.told.len() >= Self::USERS_MAX
    }

    pub fn has_told(&self, user: Principal) -> bool {
        self.told.contains(&Self::abbreviate(user))
    }

    pub fn tell(&mut self, user: Principal) {
        self.told.insert(Self::abbreviate(user));
    }

    fn abbreviate(Principal([a, b, c, d, ..]): Principal) -> u32 {
        u32::from_le_bytes([a, b, c, d])
    }
}

/// Identifies the versions between a state's creation and its deletion. A caller's next state has the same [`StateId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineId(pub StateVersion);

/// Links a version to the earlier versions of its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateTimeline {
    pub id: TimelineId,
    pub saved_ms: u64,
    /// The version before the last change, if the holders should keep it.
    pub previous: Option<PastVersion>,
}

/// An earlier version of a state. All times are Unix times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastVersion {
    pub root: ChunkHash,
    pub len: u64,
    pub saved_ms: u64,
    /// When the next version was saved.
    pub ended_ms: u64,
    /// The same moment by the cluster's fastest clock. The version's age counts from here, so that a slow clock does
    /// not make it expire early.
    pub ages_from_ms: u64,
    /// The route's `state_history` at that moment.
    pub keep_s: u64,
    /// Whether an operator's command has ended this version.
    pub is_replaced: bool,
}

/// A reference from a session's record to its durable state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateRef {
    pub id: StateId,
    pub content: StateContent,
    /// A node that has stored the state.
    pub holder: NodeName,
    /// The [`Record::settings_digest`] of the record that is stored with the state.
    pub settings: u64,
    /// Reserved, like `mirrored`. Stored records have both numbers, and requests in JSON have both keys.
    pub legacy: u64,
    pub mirrored: u64,
}

impl StateRef {
    pub fn new(id: StateId, content: StateContent, holder: NodeName) -> Self {
        Self { id, content, holder, settings: 0, legacy: 0, mirrored: 0 }
    }
}

impl Record {
    pub fn label(&self, route: String, content: StateContent) -> StateLabel {
        let caller = Some(self.birth.principal).filter(|principal| *principal != Principal::ANYONE);
        StateLabel {
            route,
            caller,
            caller_name: None,
            caller_alias: None,
            session: Some((self.nonce, self.birth.opener)),
            content,
            key_derivation: None,
        }
    }

    /// Encodes the record for storage with its `state`, omitting the fields that change between owners.
    pub fn to_stored(&self, state: &StateRef) -> Option<Arc<[u8]>> {
        let mut record = Self {
            epoch: 1,
            rev: 0,
            current_upstream: None,
            renewals: 0,
            fields: Default::default(),
            ..self.clone()
        };
        record.set_state(&StateRef::new(state.id, state.content, state.holder.clone()));
        codec::encode_frame(&RecordFetched { item: Some(RecordUpdate::Live(record.into())) })
            .ok()
            .map(Arc::from)
    }

    pub fn from_stored(frame: &[u8]) -> Option<Self> {
        let RecordUpdate::Live(record) = codec::read::<RecordFetched>(frame).ok()?.item? else { return None };
        Some(Arc::unwrap_or_clone(record))
    }

    pub fn has_state(&self) -> bool {
        !self.fields.is_empty() && self.state().is_some()
    }

    pub fn state(&self) -> Option<StateRef> {
        self.fields.get(Field::State)
    }

    pub fn set_state(&mut self, state: &StateRef) {
        // Version 0.8.0 would replace the state with these fields, unless `legacy` is their hash.
        self.fields.remove(Field::SavedText);
        self.fields.remove(Field::FolderCopy);
        self.fields.set(Field::State, &StateRef { legacy: 0, mirrored: 0, ..state.clone() });
    }

    /// Returns a hash of the client's log level and subscriptions, or 0 if it has set neither.
    pub fn settings_digest(&self) -> u64 {
        if self.log_level.is_none() && self.subscriptions.is_empty() {
            0
        } else {
            digest(&(&self.log_level, &self.subscriptions))
        }
    }
}

fn digest(value: &impl Serialize) -> u64 {
    let mut bytes = Vec::new();
    crate::encoding::encode_into(&mut bytes, value);
    Fingerprint::from_bytes(&bytes).0
}

/// Opens a bidirectional stream about durable state. Frames follow, each prefixed with a four-byte length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateStream {
    /// A stream to the node's state store.
    Store,
    /// A stream to a server. The id is that of the route's state name for a caller's or a shared server, and otherwise
    /// that of the route's path.
    Server(RouteId),
}

wire_messages!(StateStream);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Birth, Incarnation, Tag};

    fn record() -> Record {
        let opener = NodeRef { tag: Tag(1), inc: Incarnation(2) };
        Record::new(Nonce([9; 12]), Birth::new(3, opener, RouteId(4)), b"{}".as_slice().into(), 60)
    }

    fn state() -> StateRef {
        StateRef::new(StateId([7; 16]), StateContent::Text, "a".parse().expect("a plain name"))
    }

    #[test]
    fn stored_record_matches_golden_bytes() {
        const GOLDEN: &str = "01100000004c010009090909090909090909090903010204000000000000000000000000000000000001000000027b7d0000003c021c01001809160707070707070707070707070707070701016100000000";
        assert_eq!(HEX.encode(&record().to_stored(&state()).expect("a short record")), GOLDEN);
        let stored = Record::from_stored(&HEX.decode(GOLDEN.as_bytes()).expect("hex")).expect("a record");
        assert_eq!((stored.birth.clone(), stored.state()), (record().birth, Some(state())));
    }

    #[test]
    fn new_state_leaves_nothing_to_import() {
        let mut inherited = record();
        inherited.fields.set(Field::SavedText, &(5, "text"));
        inherited.fields.set(Field::FolderCopy, &(1, 2, 3, 4));
        inherited.set_state(&StateRef { legacy: 6, mirrored: 1, ..state() });

        let mut expected = record();
        expected.fields.set(Field::State, &state());
        assert_eq!(inherited, expected);
    }
}

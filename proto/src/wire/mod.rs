//! Layer 1: the messages between nodes.
//!
//! Every message is one frame ([`codec`]); its number is in [`FrameKind`]. A `Forward` or `Answer` frame is followed by the
//! raw body, until its stream ends.
//!
//! Nodes of all versions interoperate (docs/compatibility.md): the 0.1.0 encoding of a message never changes, and later
//! additions follow it as [`ExtensionFields`].

mod call_limit;
pub mod codec;
mod control;
mod forward;
mod hello;
mod history;
mod kinds;
mod listing;
mod manifest;
mod members;
mod phase;
#[cfg(test)]
mod properties;
mod record;
mod refusal;
#[cfg(test)]
mod released;
mod replicas;
mod saved;
mod state;
mod upstreams;
mod version;

pub use crate::encoding::{ExtensionFields, Field};
pub use call_limit::{CallTaken, TakeCall};
pub use codec::{CodecError, FRAME_HEAD_LEN, FrameHead, WireMessage};
pub use control::{Ballot, Ms, Note, Say, Verdict, WhyNot, WitnessSet};
pub use forward::{Affinity, Answer, Caller, Forward, Headers, NotHere, NotHereWhy, RequestKind};
pub use hello::{Hello, HelloAck, Lane};
pub use history::{AskHistory, History, HistoryLine};
pub use kinds::{CloseCode, FrameKind, StreamCode};
pub use listing::{
    CLIENT_LEN_MAX, Came, Count, Counted, End, EndAnswer, EndOutcome, Explain, Explained, Forwards,
    LISTED_LEN_MAX, List, Listed, NEWS_LEN_MAX, News, Seen, ServerSeen, SessionState, Whose,
};
pub use manifest::{Extent, FileEntry, FileKind, Manifest};
pub use members::MemberSession;
pub use phase::Phase;
pub use record::{
    Give, INITIALIZE_LEN_MAX, Item, Keep, Kept, ON_RECORD_LEN_MAX, RECORDS_LEN_MAX, RECORDS_PER_MESSAGE,
    Recall, Recalled, Record, Taken,
};
pub use refusal::{GoneWhy, Limit, Reason, Refusal};
pub use replicas::{ListReplicas, ListedReplica, ReplicasListed};
pub use saved::{CopyVersion, FetchFolder, FolderCopy, FolderFetched, SAVED_TEXT_LEN_MAX, SavedText};
pub use state::{
    ChunkHash, StateContent, StateHead, StateId, StateLabel, StateRef, StateStream, StateVersion,
};
pub use upstreams::{ErrorSeen, ListUpstreams, ReplicaKey, ReplicaSeen, ReplicaState, UpstreamsListed};
pub use version::WireVersion;

//! The 0.2.0 format for the state of a stdio server: a text in the session's record, and a tar archive of its folder,
//! which nodes fetch from each other.

use super::{Field, Record};
use crate::id::Nonce;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The size limit of a saved text, chosen so that the largest record still fits a message.
pub const SAVED_TEXT_LEN_MAX: usize = 48 * 1024;

/// The version of a folder copy: the owner's epoch, and that owner's count of copies.
pub type CopyVersion = (u32, u32);

/// The state that a server has exported as text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedText {
    /// When the text last changed, in seconds since the Unix epoch.
    pub at_s: u32,
    pub text: Arc<str>,
}

/// The metadata of a copy of a session's state folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderCopy {
    pub version: CopyVersion,
    /// The length of the copy in bytes.
    pub len: u64,
    /// When the folder last changed, in seconds since the Unix epoch.
    pub at_s: u32,
}

impl Record {
    pub fn saved_text(&self) -> Option<SavedText> {
        self.fields.get(Field::SavedText)
    }

    pub fn save_text(&mut self, saved: &SavedText) {
        self.fields.set(Field::SavedText, saved);
    }

    /// Returns the metadata of the newest copy of the session's state folder.
    pub fn folder_copy(&self) -> Option<FolderCopy> {
        self.fields.get(Field::FolderCopy)
    }

    pub fn set_folder_copy(&mut self, copy: &FolderCopy) {
        self.fields.set(Field::FolderCopy, copy);
    }
}

/// Requests a copy of a session's state folder in at least this version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchFolder {
    pub nonce: Nonce,
    pub version: CopyVersion,
}

/// The response to [`FetchFolder`], followed by the archive; `copy` is `None` if the node has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderFetched {
    pub copy: Option<FolderCopy>,
}

wire_messages!(FetchFolder, FolderFetched);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Birth, Incarnation, NodeRef, Principal, RouteId, Tag};
    use crate::wire::codec::tests::assert_golden;
    use crate::wire::codec::{self, PAYLOAD_LEN_MAX};
    use crate::wire::{HandOverSession, INITIALIZE_LEN_MAX, ON_RECORD_LEN_MAX, WireVersion};

    #[test]
    fn folder_messages_match_golden_bytes() {
        let (nonce, version) = (Nonce([9; 12]), (2, 300));
        assert_golden(&FetchFolder { nonce, version }, "01200000001009090909090909090909090902fb2c01");
        let copy = Some(FolderCopy { version, len: 5, at_s: 6 });
        assert_golden(&FolderFetched { copy }, "0121000000070102fb2c010506");
    }

    #[test]
    fn largest_record_fits_message() {
        let opener = NodeRef { tag: Tag(1), inc: Incarnation(2) };
        let route = RouteId(4);
        let principal = Principal::ANYONE;
        let birth =
            Birth { minted_s: 3, opener, route, principal, upstream: None, fields: Default::default() };
        let mut record =
            Record::new(Nonce([9; 12]), birth, vec![b'x'; INITIALIZE_LEN_MAX].as_slice().into(), 60);
        record.subscriptions = ["s".repeat(ON_RECORD_LEN_MAX / 2).into()].into();
        record.repeatable = Arc::new(["t".repeat(ON_RECORD_LEN_MAX)].into());

        let text = "\u{e4}".repeat(SAVED_TEXT_LEN_MAX / 2).into();
        record.save_text(&SavedText { at_s: 7, text });
        record.set_folder_copy(&FolderCopy { version: (1, 2), len: 3, at_s: 4 });
        let handover = HandOverSession {
            from: opener,
            to: opener,
            record: record.into(),
            expected: Vec::new(),
            idle_ms: None,
        };
        let frame = codec::encode_frame(&handover, WireVersion::FIELDS).expect("short enough");
        assert!(frame.len() < PAYLOAD_LEN_MAX - 16 * 1024, "{} bytes", frame.len());
        assert_eq!(codec::read::<HandOverSession>(&frame).expect("a message"), handover);
    }
}

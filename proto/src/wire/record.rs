//! Session records, and the messages that replicate them. The messages use streams, since they are large and must arrive.

use super::{ExtensionFields, Field, FieldReader, FieldWriter, FrameKind, GoneReason, Verdict, WireMessage};
use crate::id::{Birth, NodeRef, Nonce, UpstreamBirth};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A longer `initialize` is not recorded: the session can be reattached, but not reinitialized.
pub const INITIALIZE_LEN_MAX: usize = 16 * 1024;
/// The size limit for a session's recorded subscriptions and repeatable tools.
pub const ON_RECORD_LEN_MAX: usize = 16 * 1024;
/// Limits on the number and total size of the records in one message. One record has at most 4 x 16 KiB plus its
/// upstream's address, so every message fits a 128 KiB frame.
pub const RECORDS_PER_MESSAGE: usize = 64;
pub const RECORDS_LEN_MAX: usize = 64 * 1024;

/// The data, beyond its id, that a session needs to continue after its owner's death. Only the owner changes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub nonce: Nonce,
    pub birth: Birth,
    /// How many nodes have owned the session.
    pub epoch: u32,
    /// The sequence number; increases with each change, across owners.
    pub rev: u32,
    /// The current upstream, and its id for the session.
    pub current_upstream: Option<UpstreamBirth>,
    /// How many times the session was reinitialized. Event ids of earlier upstream sessions are invalid.
    pub renewals: u32,
    /// The client's `initialize`, unchanged; empty if it was too long.
    pub initialize: Arc<[u8]>,
    /// The value of the client's last `logging/setLevel`.
    pub log_level: Option<Arc<str>>,
    /// The URIs that the client has subscribed to.
    pub subscriptions: BTreeSet<Arc<str>>,
    /// Tools that the upstream has marked as safe to call twice.
    pub repeatable: Arc<BTreeSet<String>>,
    /// How long a backup retains the record without a refresh; 0 if the session ends with its owner.
    pub ttl_s: u32,
    /// Extension fields, preserved by nodes that do not know them.
    #[serde(skip)]
    pub fields: ExtensionFields,
}

impl Record {
    pub fn new(nonce: Nonce, birth: Birth, initialize: Arc<[u8]>, keep_s: u32) -> Self {
        Self {
            nonce,
            epoch: 1,
            rev: 0,
            current_upstream: birth.upstream.clone(),
            birth,
            renewals: 0,
            initialize,
            log_level: None,
            subscriptions: BTreeSet::new(),
            repeatable: Arc::default(),
            ttl_s: keep_s,
            fields: ExtensionFields::default(),
        }
    }

    /// The approximate length on the wire.
    pub fn wire_len(&self) -> usize {
        let subscriptions: usize = self.subscriptions.iter().map(|uri| uri.len() + 2).sum();
        let repeatable: usize = self.repeatable.iter().map(|name| name.len() + 2).sum();
        let births = [&self.birth.upstream, &self.current_upstream].into_iter().flatten();
        let upstreams: usize = births.map(|birth| birth.url.len() + birth.session.len()).sum();
        let fields = self.fields.len() + self.birth.fields.len();
        128 + self.initialize.len() + subscriptions + repeatable + upstreams + fields
    }

    /// Returns the record for its next owner. The epoch always increases, even if `epoch` was computed without the
    /// verdict or handover that changed the owner.
    pub fn for_next_owner(&self, epoch: u32) -> Self {
        Self { epoch: epoch.max(self.epoch + 1), ..self.clone() }
    }

    /// Returns `(epoch, rev)`, which orders a record's versions across owners.
    pub fn version(&self) -> (u32, u32) {
        (self.epoch, self.rev)
    }
}

/// An update about one session, sent from an owner to a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordUpdate {
    Live(Arc<Record>),
    Ended {
        nonce: Nonce,
        why: GoneReason,
    },
    /// Other nodes are the backups now: copies up to this version can be dropped.
    Elsewhere {
        nonce: Nonce,
        version: (u32, u32),
    },
}

/// A request from an owner to a backup to store these updates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreRecords {
    pub from: NodeRef,
    /// Ignored if the receiver is another incarnation by now.
    pub to: NodeRef,
    pub items: Vec<RecordUpdate>,
}

/// A backup's acknowledgement that it has stored all items, or newer ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordsStored {}

/// Hands a session from a draining node to its next owner. The record already has the new epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOverSession {
    pub from: NodeRef,
    /// Ignored if the receiver is another incarnation by now.
    pub to: NodeRef,
    pub record: Arc<Record>,
    /// The verdicts expected at the end of the drains of the sender and of the nodes that drain before it.
    #[serde(skip)]
    pub expected: Vec<Verdict>,
    /// For how long the session has been unused. `None` if it may be in use.
    #[serde(skip)]
    pub idle_ms: Option<u64>,
}

/// Acknowledges a [`HandOverSession`]: the recipient owns the session now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionAccepted {}

/// Requests a session's record, for a new owner that has no copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchRecord {
    pub nonce: Nonce,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordFetched {
    pub item: Option<RecordUpdate>,
}

/// A record's index in the message, its extension fields, and those of its session id.
pub(super) type RecordFields = (u32, ExtensionFields, ExtensionFields);

fn write_record_fields<'a>(
    fields: &mut FieldWriter<'_>,
    records: impl Iterator<Item = Option<&'a Arc<Record>>>,
) {
    let mut record_fields = Vec::<RecordFields>::new();
    for (index, record) in (0..).zip(records) {
        if let Some(record) = record
            && !(record.fields.is_empty() && record.birth.fields.is_empty())
        {
            record_fields.push((index, record.fields.clone(), record.birth.fields.clone()));
        }
    }

    if !record_fields.is_empty() {
        fields.add(Field::OfRecords, &record_fields);
    }
}

fn apply_record_fields<'a>(
    fields: FieldReader<'_>,
    records: impl Iterator<Item = Option<&'a mut Arc<Record>>>,
) {
    let mut all =
        fields.get::<Vec<RecordFields>>(Field::OfRecords).unwrap_or_default().into_iter().peekable();
    for (index, record) in (0..).zip(records) {
        if let Some((_, record_fields, id_fields)) = all.next_if(|(record_index, ..)| *record_index == index)
            && let Some(record) = record
        {
            let record = Arc::make_mut(record);
            record.fields = record_fields;
            record.birth.fields = id_fields;
        }
    }
}

impl RecordUpdate {
    fn record(&self) -> Option<&Arc<Record>> {
        match self {
            Self::Live(record) => Some(record),
            Self::Ended { .. } | Self::Elsewhere { .. } => None,
        }
    }

    fn record_mut(&mut self) -> Option<&mut Arc<Record>> {
        match self {
            Self::Live(record) => Some(record),
            Self::Ended { .. } | Self::Elsewhere { .. } => None,
        }
    }
}

impl WireMessage for StoreRecords {
    const KIND: FrameKind = FrameKind::StoreRecords;

    fn write_fields(&self, fields: &mut FieldWriter<'_>) {
        write_record_fields(fields, self.items.iter().map(RecordUpdate::record));
    }

    fn apply_fields(&mut self, fields: FieldReader<'_>) {
        apply_record_fields(fields, self.items.iter_mut().map(RecordUpdate::record_mut));
    }
}

impl WireMessage for HandOverSession {
    const KIND: FrameKind = FrameKind::HandOverSession;

    fn write_fields(&self, fields: &mut FieldWriter<'_>) {
        write_record_fields(fields, [Some(&self.record)].into_iter());
        if !self.expected.is_empty() {
            fields.add(Field::ExpectedVerdicts, &self.expected);
        }
        if let Some(idle_ms) = self.idle_ms {
            fields.add(Field::IdleTime, &idle_ms);
        }
    }

    fn apply_fields(&mut self, fields: FieldReader<'_>) {
        apply_record_fields(fields, [Some(&mut self.record)].into_iter());
        self.expected = fields.get(Field::ExpectedVerdicts).unwrap_or_default();
        self.idle_ms = fields.get(Field::IdleTime);
    }
}

wire_messages!(RecordsStored, SessionAccepted, FetchRecord);

impl WireMessage for RecordFetched {
    const KIND: FrameKind = FrameKind::RecordFetched;

    fn write_fields(&self, fields: &mut FieldWriter<'_>) {
        write_record_fields(fields, self.item.iter().map(RecordUpdate::record));
    }

    fn apply_fields(&mut self, fields: FieldReader<'_>) {
        apply_record_fields(fields, self.item.iter_mut().map(RecordUpdate::record_mut));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, RouteId, Tag};
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn records_match_golden_bytes() {
        let opener = NodeRef { tag: Tag(1), inc: Incarnation(2) };
        let upstream = UpstreamBirth { url: "u".into(), session: "s".into() };
        let record = Arc::new(Record {
            nonce: Nonce([9; 12]),
            birth: Birth { upstream: Some(upstream.clone()), ..Birth::new(3, opener, RouteId(4)) },
            epoch: 2,
            rev: 5,
            current_upstream: Some(upstream),
            renewals: 1,
            initialize: b"{}".as_slice().into(),
            log_level: Some("info".into()),
            subscriptions: ["a:b".into()].into(),
            repeatable: Arc::new(["echo".to_owned()].into()),
            ttl_s: 60,
            fields: ExtensionFields::default(),
        });
        let items = vec![
            RecordUpdate::Live(record.clone()),
            RecordUpdate::Ended { nonce: Nonce([8; 12]), why: GoneReason::Deleted },
        ];
        assert_golden(
            &StoreRecords { from: opener, to: opener, items },
            "010b00000056010201020200090909090909090909090909030102040000000000000000000000000000000001017501730205010175017301027b7d0104696e666f0103613a6201046563686f3c0108080808080808080808080803",
        );
        assert_golden(&RecordsStored {}, "010c00000000");
        assert_golden(
            &HandOverSession {
                from: opener,
                to: opener,
                record: record.clone(),
                expected: Vec::new(),
                idle_ms: None,
            },
            "010d0000004601020102090909090909090909090909030102040000000000000000000000000000000001017501730205010175017301027b7d0104696e666f0103613a6201046563686f3c",
        );
        assert_golden(&SessionAccepted {}, "010e00000000");
        assert_golden(&FetchRecord { nonce: Nonce([9; 12]) }, "010f0000000c090909090909090909090909");
        assert_golden(
            &RecordFetched { item: Some(RecordUpdate::Live(record)) },
            "0110000000440100090909090909090909090909030102040000000000000000000000000000000001017501730205010175017301027b7d0104696e666f0103613a6201046563686f3c",
        );
    }
}

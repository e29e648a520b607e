//! A session's record, and the messages by which copies of it travel: on streams, since they are long and
//! must arrive.

use super::{Field, Fields, GoneWhy, Kind, Message};
use crate::id::{Birth, NodeRef, Nonce, UpstreamBirth};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, sync::Arc};

/// A longer `initialize` is not recorded: the session can be reattached, but not reinitialized.
pub const INITIALIZE_LEN_MAX: usize = 16 * 1024;
/// The most that is recorded of a session's subscriptions and repeatable tools.
pub const ON_RECORD_LEN_MAX: usize = 16 * 1024;
/// The most records in one message, and their total length. A single record has at most 3 x 16 KiB and its
/// upstream's address, so that every message fits into a frame of 128 KiB.
pub const RECORDS_AT_ONCE: usize = 64;
pub const RECORDS_LEN_MAX: usize = 64 * 1024;

/// What a session needs to continue after its owner's death, and what its id does not say. Only the owner
/// changes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub nonce: Nonce,
    pub birth: Birth,
    /// How many nodes have owned the session.
    pub epoch: u32,
    /// Grows with each change, whoever makes it.
    pub rev: u32,
    /// Its current upstream, and the id by which that knows it.
    pub lives: Option<UpstreamBirth>,
    /// How often it was reinitialized: event ids of earlier upstream sessions are invalid.
    pub renewals: u32,
    /// The client's `initialize`, unchanged; empty if it was too long.
    pub initialize: Arc<[u8]>,
    /// The value of the client's last `logging/setLevel`.
    pub log_level: Option<Arc<str>>,
    /// The URIs that the client has subscribed to.
    pub subscriptions: BTreeSet<Arc<str>>,
    /// Tools that the upstream says may be called twice.
    pub repeatable: Arc<BTreeSet<String>>,
    /// How long a backup keeps it without hearing from the owner; 0 if the session ends with its owner.
    pub keep_s: u32,
    /// Later versions' fields; kept by nodes that do not know them.
    #[serde(skip)]
    pub fields: Fields,
}

impl Record {
    /// The record of a new session, by its first owner.
    pub fn new(nonce: Nonce, birth: Birth, initialize: Arc<[u8]>, keep_s: u32) -> Self {
        Self {
            nonce,
            epoch: 1,
            rev: 0,
            lives: birth.upstream.clone(),
            birth,
            renewals: 0,
            initialize,
            log_level: None,
            subscriptions: BTreeSet::new(),
            repeatable: Arc::default(),
            keep_s,
            fields: Fields::default(),
        }
    }

    /// The approximate length on the wire.
    pub fn wire_len(&self) -> usize {
        let subscriptions: usize = self.subscriptions.iter().map(|uri| uri.len() + 2).sum();
        let repeatable: usize = self.repeatable.iter().map(|name| name.len() + 2).sum();
        let births = [&self.birth.upstream, &self.lives].into_iter().flatten();
        let upstreams: usize = births.map(|birth| birth.url.len() + birth.session.len()).sum();
        let fields = self.fields.len() + self.birth.fields.len();
        128 + self.initialize.len() + subscriptions + repeatable + upstreams + fields
    }

    /// The record under its next owner. Its version is higher than the previous owner's, even for a node that
    /// knows neither the verdict nor the gift by which the owner changed.
    pub fn owned_in(&self, epoch: u32) -> Self {
        Self { epoch: epoch.max(self.epoch + 1), ..self.clone() }
    }

    /// Orders the versions of a session's record, across owners.
    pub fn version(&self) -> (u32, u32) {
        (self.epoch, self.rev)
    }
}

/// What an owner tells a backup about a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    Live(Arc<Record>),
    Ended {
        nonce: Nonce,
        why: GoneWhy,
    },
    /// Other nodes are the backups now: copies up to this version can be dropped.
    Elsewhere {
        nonce: Nonce,
        version: (u32, u32),
    },
}

/// From an owner to a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keep {
    pub from: NodeRef,
    /// Ignored if the receiver is another incarnation by now.
    pub to: NodeRef,
    pub items: Vec<Item>,
}

/// From the backup to the owner: it has stored all of them, or newer ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {}

/// From a draining node to the session's next owner; the record has the new epoch already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Give {
    pub from: NodeRef,
    /// Ignored if the receiver is another incarnation by now.
    pub to: NodeRef,
    pub record: Arc<Record>,
}

/// The answer: it owns the session now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {}

/// From a new owner without a copy: asks for the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    pub nonce: Nonce,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recalled {
    pub item: Option<Item>,
}

/// A record's position in the message, its own fields, and those of its session's id.
pub(super) type OfRecord = (u32, Fields, Fields);

fn fields_of<'a>(records: impl Iterator<Item = Option<&'a Arc<Record>>>) -> Fields {
    let of = |(at, record): (u32, Option<&'a Arc<Record>>)| {
        let Record { fields, birth, .. } = &**record?;
        let any = !fields.is_empty() || !birth.fields.is_empty();
        any.then(|| (at, fields.clone(), birth.fields.clone()))
    };
    let all: Vec<OfRecord> = (0..).zip(records).filter_map(of).collect();
    let mut fields = Fields::default();
    if !all.is_empty() {
        fields.set(Field::OfRecords, &all);
    }
    fields
}

fn give_fields<'a>(fields: &Fields, records: impl Iterator<Item = Option<&'a mut Arc<Record>>>) {
    let mut all = fields.get::<Vec<OfRecord>>(Field::OfRecords).unwrap_or_default().into_iter().peekable();
    for (at, record) in (0..).zip(records) {
        if let Some((_, own, of_id)) = all.next_if(|(of, ..)| *of == at)
            && let Some(record) = record
        {
            let record = Arc::make_mut(record);
            (record.fields, record.birth.fields) = (own, of_id);
        }
    }
}

impl Item {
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

impl Message for Keep {
    const KIND: Kind = Kind::Keep;

    fn fields(&self) -> Fields {
        fields_of(self.items.iter().map(Item::record))
    }

    fn take_fields(&mut self, fields: &Fields) {
        give_fields(fields, self.items.iter_mut().map(Item::record_mut));
    }
}

impl Message for Kept {
    const KIND: Kind = Kind::Kept;
}

impl Message for Give {
    const KIND: Kind = Kind::Give;

    fn fields(&self) -> Fields {
        fields_of([Some(&self.record)].into_iter())
    }

    fn take_fields(&mut self, fields: &Fields) {
        give_fields(fields, [Some(&mut self.record)].into_iter());
    }
}

impl Message for Taken {
    const KIND: Kind = Kind::Taken;
}

impl Message for Recall {
    const KIND: Kind = Kind::Recall;
}

impl Message for Recalled {
    const KIND: Kind = Kind::Recalled;

    fn fields(&self) -> Fields {
        fields_of(self.item.iter().map(Item::record))
    }

    fn take_fields(&mut self, fields: &Fields) {
        give_fields(fields, self.item.iter_mut().map(Item::record_mut));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, Principal, RouteId, Tag};
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn records_are_golden() {
        let home = NodeRef { tag: Tag(1), inc: Incarnation(2) };
        let upstream = UpstreamBirth { url: "u".into(), session: "s".into() };
        let record = Arc::new(Record {
            nonce: Nonce([9; 12]),
            birth: Birth {
                minted_s: 3,
                home,
                route: RouteId(4),
                principal: Principal::ANYONE,
                upstream: Some(upstream.clone()),
                fields: Fields::default(),
            },
            epoch: 2,
            rev: 5,
            lives: Some(upstream),
            renewals: 1,
            initialize: b"{}".as_slice().into(),
            log_level: Some("info".into()),
            subscriptions: ["a:b".into()].into(),
            repeatable: Arc::new(["echo".to_owned()].into()),
            keep_s: 60,
            fields: Fields::default(),
        });
        let items =
            vec![Item::Live(record.clone()), Item::Ended { nonce: Nonce([8; 12]), why: GoneWhy::Deleted }];
        assert_golden(
            &Keep { from: home, to: home, items },
            "010b00000056010201020200090909090909090909090909030102040000000000000000000000000000000001017501730205010175017301027b7d0104696e666f0103613a6201046563686f3c0108080808080808080808080803",
            &mut Vec::new(),
        );
        assert_golden(&Kept {}, "010c00000000", &mut Vec::new());
        assert_golden(
            &Give { from: home, to: home, record: record.clone() },
            "010d0000004601020102090909090909090909090909030102040000000000000000000000000000000001017501730205010175017301027b7d0104696e666f0103613a6201046563686f3c",
            &mut Vec::new(),
        );
        assert_golden(&Taken {}, "010e00000000", &mut Vec::new());
        assert_golden(
            &Recall { nonce: Nonce([9; 12]) },
            "010f0000000c090909090909090909090909",
            &mut Vec::new(),
        );
        assert_golden(
            &Recalled { item: Some(Item::Live(record)) },
            "0110000000440100090909090909090909090909030102040000000000000000000000000000000001017501730205010175017301027b7d0104696e666f0103613a6201046563686f3c",
            &mut Vec::new(),
        );
    }
}

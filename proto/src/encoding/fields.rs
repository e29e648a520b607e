//! Extension fields: numbered values appended to the base encoding of messages, records and session ids. A node skips
//! unknown fields, and preserves them in records.
//!
//! A number in [`Field`] is never reused.

use super::{Malformed, decode, decode_prefix, encode_into};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// The largest integer that bincode encodes as one byte.
const SINGLE_BYTE_MAX: u8 = 250;

/// A field's number, and its encoded value.
type EncodedField<'a> = (u32, &'a [u8]);

/// The numbers of all extension fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Field {
    /// In any message: the complete message, whose base encoding is only a substitute. Version 0.8.0 sends some refusals
    /// in this form.
    Whole = 1,
    /// In `StoreRecords`, `HandOverSession` and `RecordFetched`: the extension fields of the records and their ids.
    OfRecords = 2,
    /// In a record and in a session id: an [`UpstreamPlace`](crate::id::UpstreamPlace), with a hash of its upstream
    /// session.
    UpstreamPlace = 3,
    /// In `ForwardHead`: the client's address, and whether the entry node wants to know the upstream.
    Entry = 4,
    /// In `ForwardResponseHead`: the upstream that responded.
    Upstream = 5,
    /// Reserved, like `FolderCopy`. The record of a long-lived session may still have both.
    SavedText = 6,
    FolderCopy = 7,
    /// In `SessionsListed`: the [status](crate::wire::ServerReport) of the sessions' servers.
    Servers = 8,
    /// In a record: the [durable state](crate::wire::StateRef) of the session.
    State = 9,
    /// In a record: the [member sessions](crate::wire::MemberSession) of a merged session.
    Members = 10,
    /// In `HandOverSession`: the verdicts that draining nodes will get.
    ExpectedVerdicts = 11,
    /// In `SessionsListed`: the nonces of the merged sessions' member sessions.
    ListedMembers = 12,
    /// In a session id: the session's server exports its state, although the route has no `state` setting.
    ExportsState = 13,
    /// In `ForwardHead`: `true` if the receiver should open a translated session at a server without sessions.
    WantsTranslation = 14,
    /// In `ForwardHead`: the [values](crate::wire::CallerValueMap) that the route takes from the request.
    CallerValues = 15,
    /// In `HandOverSession`: for how many milliseconds the session has been unused.
    IdleTime = 16,
    /// In `CallerNamesListed`: the callers' aliases.
    CallerAliases = 17,
    /// In `ForwardResponseHead`: `true` if the whole body follows at once.
    BodyIsReady = 18,
    /// In a beat and in its acknowledgement: the requested and the promised `takeover_after`, in milliseconds.
    TakeoverAfter = 19,
    /// In `StderrListed`: the caller of each line's server.
    StderrCallers = 20,
    /// In a record: the node through which the session's replica is reached, with a hash of its upstream session.
    ReplicaNode = 21,
    /// In `ForwardHead`: the tag of the receiver's replica that gets the request as it is.
    Replica = 22,
    /// In a record: the memory that the session has used, with the record's `renewals` at that time.
    MemoryUse = 23,
    /// In a session id: the path at which the session was opened, if that is below its route's.
    PathBelow = 24,
    /// In a lease message: `true` if the sender is draining.
    IsDraining = 25,
    /// In a lease message: the sender's [`Seating`](crate::wire::Seating).
    Seating = 26,
    /// In `ForwardHead`: the [client](crate::wire::PlainClient) of a plain HTTP route.
    PlainClient = 27,
    /// In `ForwardResponseHead`: `true` if the body is framed, so that it can end with trailers.
    BodyIsFramed = 28,
    /// In a record: the [loss](crate::wire::MemoryLoss) that the client has not been told of.
    UnreportedLoss = 29,
    /// In a record: the nonce of the merged session whose host this member session shares.
    Leader = 30,
    /// In a session id: the fingerprint of the secret that has sealed it.
    SealedWith = 31,
    /// In a session id: the lists that the session's HTTP server has declared as changing, one bit for each.
    ChangingLists = 32,
    /// In a record: the latest epoch in which the session had left nothing at its HTTP server.
    UnusedInEpoch = 33,
    /// In `SessionsListed`: the extension fields of the sessions' ids.
    ListedIds = 34,
    /// In `ForwardHead`: for how many milliseconds the request has waited at its entry node.
    Waited = 35,
    /// In `SessionsListed`: the names of the sessions' replicas.
    ListedReplicas = 36,
}

/// A set of encoded extension fields, known or not. An empty set, the usual case, takes one word.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ExtensionFields(Option<Arc<Vec<u8>>>);

impl ExtensionFields {
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes().len()
    }

    /// The value of a field; `None` if it is missing or can't be decoded.
    pub fn get<'a, T: Deserialize<'a>>(&'a self, field: Field) -> Option<T> {
        FieldReader(self.bytes()).get(field)
    }

    /// Sets a field; replaces an earlier value.
    pub fn set(&mut self, field: Field, value: &impl Serialize) {
        self.set_number(field as u32, value);
    }

    pub(crate) fn remove(&mut self, field: Field) {
        if FieldReader(self.bytes()).find(field).is_some() {
            self.store(self.encode_without(field as u32));
        }
    }

    pub(crate) fn set_number(&mut self, number: u32, value: &impl Serialize) {
        let mut bytes = self.encode_without(number);
        FieldWriter(&mut bytes).add_number(number, value);
        self.store(bytes);
    }

    fn encode_without(&self, number: u32) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.len() + 64);
        for (other, value) in FieldReader(self.bytes()).iter().filter(|(other, _)| *other != number) {
            encode_into(&mut bytes, &(other, RawBytes(value)));
        }
        bytes
    }

    fn store(&mut self, mut bytes: Vec<u8>) {
        bytes.shrink_to_fit(); // a record lasts as long as its session
        self.0 = (!bytes.is_empty()).then(|| Arc::new(bytes));
    }

    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |bytes| bytes)
    }

    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        FieldReader::parse(bytes)?;
        Ok(Self((!bytes.is_empty()).then(|| Arc::new(bytes.to_vec()))))
    }
}

/// Reads encoded fields in place.
#[derive(Clone, Copy, Debug)]
pub struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    /// Checks that `bytes` consist entirely of fields.
    #[inline]
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut rest = bytes;
        while !rest.is_empty() {
            (_, rest) = split_field(rest)?;
        }
        Ok(Self(bytes))
    }

    /// The value of a field; `None` if it is missing or can't be decoded.
    pub fn get<T: Deserialize<'a>>(self, field: Field) -> Option<T> {
        decode(self.find(field)?).ok()
    }

    #[inline]
    fn find(self, field: Field) -> Option<&'a [u8]> {
        self.iter().find(|(number, _)| *number == field as u32).map(|(_, value)| value)
    }

    #[inline]
    pub(crate) fn iter(mut self) -> impl Iterator<Item = EncodedField<'a>> {
        std::iter::from_fn(move || {
            if self.0.is_empty() {
                return None;
            }
            let (field, rest) = split_field(self.0).ok()?;
            self.0 = rest;
            Some(field)
        })
    }
}

/// Returns the first field, and the bytes after it.
#[inline]
fn split_field(bytes: &[u8]) -> Result<(EncodedField<'_>, &[u8]), Malformed> {
    // Every forwarded call has such fields, and bincode would take five times as long.
    if let [number @ ..=SINGLE_BYTE_MAX, len @ ..=SINGLE_BYTE_MAX, rest @ ..] = bytes {
        let (value, rest) = rest.split_at_checked(usize::from(*len)).ok_or(Malformed)?;
        return Ok(((u32::from(*number), value), rest));
    }
    decode_prefix(bytes)
}

/// Appends fields to a message's encoding.
#[derive(Debug)]
pub struct FieldWriter<'a>(pub(crate) &'a mut Vec<u8>);

impl FieldWriter<'_> {
    /// Adds a field, which must not have been added before.
    pub fn add(&mut self, field: Field, value: &impl Serialize) {
        self.add_number(field as u32, value);
    }

    fn add_number(&mut self, number: u32, value: &impl Serialize) {
        let bytes = &mut *self.0;
        let start = bytes.len();
        bytes.extend_from_slice(&[0; 2]); // the number and the length, which mostly take a byte each
        encode_into(bytes, value);

        let len = bytes.len() - start - 2;
        match (u8::try_from(number), u8::try_from(len)) {
            (Ok(number @ ..=SINGLE_BYTE_MAX), Ok(len @ ..=SINGLE_BYTE_MAX)) => {
                bytes[start..start + 2].copy_from_slice(&[number, len]);
            }
            _ => {
                let mut head = Vec::new();
                encode_into(&mut head, &(number, len));
                bytes.splice(start..start + 2, head);
            }
        }
    }
}

impl fmt::Debug for ExtensionFields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lens = FieldReader(self.bytes()).iter().map(|(number, value)| (number, value.len()));
        f.debug_map().entries(lens).finish()
    }
}

/// Serializes as one byte string, for nesting in other values.
impl Serialize for ExtensionFields {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(self.bytes())
    }
}

impl<'de> Deserialize<'de> for ExtensionFields {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::parse(<&[u8]>::deserialize(from)?).map_err(serde::de::Error::custom)
    }
}

/// Serializes a slice as bytes; serde would write it as a sequence, byte by byte.
struct RawBytes<'a>(&'a [u8]);

impl Serialize for RawBytes<'_> {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn sets_replaces_and_skips_fields() {
        let mut fields = ExtensionFields::default();
        assert!(fields.is_empty() && fields.get::<u32>(Field::Whole).is_none());
        fields.set(Field::Whole, &300u32);
        fields.set_number(7_000, &"text");
        fields.set(Field::Whole, &301u32);
        assert_eq!(fields.get(Field::Whole), Some(301u32));
        assert_eq!(FieldReader(fields.bytes()).iter().next(), Some((7_000, b"\x04text".as_slice())));
        assert_eq!(fields.get::<&str>(Field::Whole), None, "not a text");
        assert_eq!(ExtensionFields::parse(fields.bytes()), Ok(fields.clone()));
        let cut = &fields.bytes()[..fields.bytes().len() - 1];
        assert_eq!(ExtensionFields::parse(cut), Err(Malformed));
    }

    proptest! {
        #[test]
        fn short_forms_agree_with_bincode(number in 245..260_u32, len in 240..260_usize) {
            let (value, mut encoded_value, mut expected) = (vec![7_u8; len], Vec::new(), Vec::new());
            encode_into(&mut encoded_value, &value);
            encode_into(&mut expected, &(number, RawBytes(&encoded_value)));

            let mut written = Vec::new();
            FieldWriter(&mut written).add_number(number, &value);
            prop_assert_eq!(&written, &expected);
            prop_assert_eq!(split_field(&written), decode_prefix(&written));
        }

        #[test]
        fn parsed_fields_preserve_their_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            if let Ok(fields) = ExtensionFields::parse(&bytes) {
                prop_assert_eq!(fields.bytes(), &bytes[..]);
            }
        }
    }
}

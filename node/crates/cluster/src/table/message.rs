//! What the nodes say to each other about a table.

use super::Entry;
use crate::queries::Query;
use crate::version::Feature;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Each request is answered with a list of entries.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request<E> {
    /// Answered with no entries.
    Store(Vec<E>),
    Find(u64),
    /// Asks for the entries with the next keys. Only a table that is [everywhere](super::Place::Everywhere) sends this.
    List {
        after: Option<u64>,
    },
}

/// The query that carries a table's requests.
pub trait Message<E>: Query<Answer: Answer<E>> {
    /// Limit on the entries in one [`Request::Store`]. The table sends fewer if they don't fit a frame.
    const ENTRIES_MAX: usize = super::outbox::BATCH_LEN;

    /// Returns `None` if the table's encoding lacks such a request.
    fn from_request(request: Request<E>) -> Option<Self>;

    fn into_request(self) -> Request<E>;
}

/// The answer to a table's [`Message`].
pub trait Answer<E> {
    fn from_entries(entries: Vec<E>) -> Self;

    fn into_entries(self) -> Vec<E>;
}

impl<E: Entry + Serialize + DeserializeOwned> Query for Request<E> {
    type Answer = Vec<E>;
    const NAME: &'static str = E::NAME;
    const SINCE: Feature = E::SINCE;
}

impl<E: Entry + Serialize + DeserializeOwned> Message<E> for Request<E> {
    fn from_request(request: Self) -> Option<Self> {
        Some(request)
    }

    fn into_request(self) -> Self {
        self
    }
}

impl<E> Answer<E> for Vec<E> {
    fn from_entries(entries: Self) -> Self {
        entries
    }

    fn into_entries(self) -> Self {
        self
    }
}

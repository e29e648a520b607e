//! The envelope of operator queries that need no message of their own. Nodes before 0.6.0 do not respond.

use serde::{Deserialize, Serialize};

/// A query in JSON, so that later versions can add queries and fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JsonQuery {
    pub json: String,
}

/// One part of the response, which may exceed a frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JsonAnswer {
    pub part: Vec<u8>,
    pub has_more: bool,
}

impl JsonAnswer {
    pub fn split(json: &[u8]) -> impl Iterator<Item = Self> {
        let parts = json.chunks(super::LISTED_LEN_MAX);
        let count = parts.len();
        parts.zip(1..).map(move |(part, number)| Self { part: part.to_vec(), has_more: number < count })
    }
}

wire_messages!(JsonQuery, JsonAnswer);

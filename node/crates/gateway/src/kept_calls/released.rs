//! The query with which release 0.8.0 reads kept calls, for a cluster that is being upgraded.

use super::fetch::{CallReply, Part, ReadResponse};
use super::{CallKey, KeptCalls};
use data_encoding::BASE64;
use proto::id::Tag;
use ringway_cluster::queries::{NoAnswer, Query, Responder};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReadCall {
    uid: u64,
    offset: u64,
    part: Part,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    /// In base64.
    Data(String),
    #[serde(untagged)]
    Other(CallReply),
}

impl Query for ReadCall {
    type Answer = Reply;
    const NAME: &'static str = "read_call";
}

impl KeptCalls {
    pub(super) async fn ask_released(&self, node: Tag, query: ReadResponse) -> Result<CallReply, NoAnswer> {
        let ReadResponse { key: CallKey::Request(uid), offset, part } = query else {
            return Ok(CallReply::Absent);
        };
        match self.nodes.ask_process(node, &ReadCall { uid, offset, part }).await? {
            Reply::Data(text) => {
                Ok(CallReply::Data(BASE64.decode(text.as_bytes()).map_err(|_| NoAnswer::Failed)?.into()))
            }
            Reply::Other(reply) => Ok(reply),
        }
    }
}

impl Responder<ReadCall> for KeptCalls {
    async fn respond(&self, ReadCall { uid, offset, part }: ReadCall) -> Option<Reply> {
        let reply = self.read_here(ReadResponse { key: CallKey::Request(uid), offset, part }).await;
        if let CallReply::Data(data) = &reply {
            return Some(Reply::Data(BASE64.encode(data)));
        }
        Some(Reply::Other(if matches!(reply, CallReply::Dropped) { CallReply::Absent } else { reply }))
    }
}

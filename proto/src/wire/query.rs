//! Queries between nodes. Those since 0.6.0 mostly travel in JSON; the others have frames of their own.

use super::WireMessage;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A query that has a frame of its own, and is answered with one frame.
pub trait FramedQuery: WireMessage + Serialize + DeserializeOwned {
    type Answer: WireMessage + Serialize + DeserializeOwned;
    const NAME: &'static str;
    /// The major and minor version of the first release that answers.
    const SINCE: [u32; 2];
}

macro_rules! framed_queries {
    ($($query:ident -> $answer:ident since $since:expr,)+) => {
        $(impl FramedQuery for super::$query {
            type Answer = super::$answer;
            const NAME: &'static str = stringify!($query);
            const SINCE: [u32; 2] = $since;
        })+
    };
}

framed_queries! {
    FetchRecord -> RecordFetched since [0, 1],
    ListSessions -> SessionsListed since [0, 1],
    ExplainSession -> SessionExplained since [0, 1],
    EndSession -> EndSessionResponse since [0, 1],
    GetLoad -> LoadReport since [0, 1],
    ListUpstreams -> UpstreamsListed since [0, 2],
    AcquireCall -> AcquireCallResponse since [0, 2],
    GetHistory -> History since [0, 2],
    ListReplicas -> ReplicasListed since [0, 3],
    StoreCallCounts -> CallCountsStored since [0, 4],
    GetRouteCalls -> RouteCallsListed since [0, 4],
    GetStderr -> StderrListed since [0, 4],
    GetCallerNames -> CallerNamesListed since [0, 4],
    GetUsage -> UsageReport since [0, 5],
    FetchVerdicts -> VerdictsFetched since [0, 5],
    FindUnusedRoutes -> UnusedRoutes since [0, 5],
    OfferReplicas -> ReplicasOffered since [0, 7],
}

/// A query in JSON, so that later versions can add queries and fields. Nodes before 0.6.0 do not respond.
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

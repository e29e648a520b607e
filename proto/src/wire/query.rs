//! Queries between nodes. A new query travels in JSON; some released ones have frames of their own.

use super::WireMessage;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A query that has a frame of its own, and is answered with one frame.
pub trait FramedQuery: WireMessage + Serialize + DeserializeOwned {
    type Answer: WireMessage + Serialize + DeserializeOwned;
    const NAME: &'static str;
}

macro_rules! framed_queries {
    ($($query:ident -> $answer:ident,)+) => {
        $(impl FramedQuery for super::$query {
            type Answer = super::$answer;
            const NAME: &'static str = stringify!($query);
        })+
    };
}

framed_queries! {
    FetchRecord -> RecordFetched,
    ListSessions -> SessionsListed,
    ExplainSession -> SessionExplained,
    EndSession -> EndSessionResponse,
    GetLoad -> LoadReport,
    ListUpstreams -> UpstreamsListed,
    AcquireCall -> AcquireCallResponse,
    GetHistory -> History,
    ListReplicas -> ReplicasListed,
    StoreCallCounts -> CallCountsStored,
    GetRouteCalls -> RouteCallsListed,
    GetStderr -> StderrListed,
    GetCallerNames -> CallerNamesListed,
    GetUsage -> UsageReport,
    FetchVerdicts -> VerdictsFetched,
    FindUnusedRoutes -> UnusedRoutes,
    OfferReplicas -> ReplicasOffered,
}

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

//! Remembers the tools that each route's server has listed last, before any rule hides some.
//!
//! A route can be useless without a request that fails. [`Offers::flaws`] therefore compares the lists with the present rules.

mod flaws;

pub use flaws::{OfferFlaw, TOOLS_MAX};

use crate::backends::results::READ_LEN_MAX;
use crate::timers::STATUS_INTERVAL;
use bytes::Bytes;
use proto::id::RouteId;
use ringway_config::Route;
use ringway_http::body::{BodyError, BodyStream, Stage, StageEffect};
use ringway_http::headers::ACCOUNT;
use ringway_http::response::Response;
use ringway_mcp::{self as mcp, edit};
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

#[derive(Default, derive_more::Debug)]
#[debug("Offers")]
pub struct Offers(Mutex<HashMap<RouteId, Arc<Offer>>>);

struct Offer {
    /// The route as it was when its server sent the list.
    route: Arc<Route>,
    list: ToolList,
    /// Whether the server is of no use without tools. `None` until it has listed some, or a check has found out.
    needs_tools: Option<bool>,
    response_len: usize,
    at: Instant,
}

/// The names in the first page of a list.
pub(crate) struct ToolList {
    names: Vec<String>,
    has_more: bool,
}

impl ToolList {
    /// Returns `None` unless `message` is a successful response to `tools/list`.
    pub(crate) fn parse(message: &[u8]) -> Option<Self> {
        mcp::value_at(message, &["result", "tools"])?;
        let tools = edit::elements(message, &["result", "tools"]).into_iter();
        Some(Self {
            names: tools.filter_map(|tool| edit::string_at(tool.as_bytes(), &["name"])).collect(),
            has_more: edit::string_at(message, &["result", "nextCursor"])
                .is_some_and(|cursor| !cursor.is_empty()),
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names.is_empty() && !self.has_more
    }
}

impl Offers {
    /// Reads the response to a `tools/list` as it passes. `request` is that message.
    pub(crate) fn watch(
        self: &Arc<Self>,
        route: &Arc<Route>,
        request: &[u8],
        response: Response,
    ) -> Response {
        let is_later_page = edit::string_at(request, &["params", "cursor"]).is_some();
        // The stand-in of an account answers in the server's place.
        if is_later_page || response.headers().contains_key(ACCOUNT) || mcp::is_compressed(response.headers())
        {
            return response;
        }
        if let Some(body) = response.body().as_full() {
            self.record_response(route, body);
            return response;
        }
        let stage = ListWatch { offers: self.clone(), route: route.clone(), received: Vec::new() };
        response.map(|body| body.through(stage))
    }

    fn record_response(&self, route: &Arc<Route>, body: &[u8]) {
        let known = self.get(route);
        // A server repeats its list for every client.
        if known.as_ref().is_some_and(|it| it.response_len == body.len() && it.at.elapsed() < STATUS_INTERVAL)
        {
            return;
        }
        let in_events = || mcp::split_events(body).find_map(|event| ToolList::parse(&event.data));
        let Some(list) = ToolList::parse(body).or_else(in_events) else { return };
        let needs_tools =
            if list.is_empty() { known.and_then(|known| known.needs_tools) } else { Some(true) };
        self.insert(Offer {
            route: route.clone(),
            list,
            needs_tools,
            response_len: body.len(),
            at: Instant::now(),
        });
    }

    pub(crate) fn record_check(&self, route: &Arc<Route>, list: ToolList, needs_tools: bool) {
        let has_listed_tools = self.get(route).is_some_and(|known| known.needs_tools == Some(true));
        let needs_tools = Some(needs_tools || has_listed_tools);
        self.insert(Offer { route: route.clone(), list, needs_tools, response_len: 0, at: Instant::now() });
    }

    fn insert(&self, offer: Offer) {
        self.0.locked().insert(offer.route.id, Arc::new(offer));
    }

    /// Returns the route's offer, unless a reload may have changed the server that made it.
    fn get(&self, route: &Route) -> Option<Arc<Offer>> {
        let offer = self.0.locked().get(&route.id)?.clone();
        // A merged route's list also depends on its members' settings.
        let is_current = std::ptr::eq(&raw const *offer.route, route)
            || (!route.is_merged() && offer.route.upstreams == route.upstreams);
        is_current.then_some(offer)
    }
}

/// Collects a streamed response.
struct ListWatch {
    offers: Arc<Offers>,
    route: Arc<Route>,
    received: Vec<u8>,
}

impl Stage for ListWatch {
    const EFFECT: StageEffect = StageEffect::Observes;

    fn on_chunk(&mut self, chunk: Bytes, _: &mut BodyStream) -> Result<Bytes, BodyError> {
        let room = READ_LEN_MAX - self.received.len();
        self.received.extend_from_slice(&chunk[..chunk.len().min(room)]);
        Ok(chunk)
    }
}

impl Drop for ListWatch {
    fn drop(&mut self) {
        self.offers.record_response(&self.route, &self.received);
    }
}

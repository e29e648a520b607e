//! Settings for the tests of this crate and of the crates above it.

use crate::route::BODY_LEN_MAX_DEFAULT;
use crate::{AffinityKey, Protocol, Route, Upstream, UpstreamUrl};
use proto::id::RouteId;
use proto::protocol::OnLoss;
use std::time::Duration;

/// A route at `/x` with two HTTP upstreams.
pub fn route(protocol: Protocol, key: Option<AffinityKey>) -> Route {
    let url = |port: u16| format!("http://127.0.0.1:{port}/mcp");
    let upstreams = [1, 2].map(|port| Upstream::Http(UpstreamUrl::parse(&url(port)).expect("a URL").into()));
    Route {
        id: RouteId::from_path("/x"),
        path: "/x".into(),
        covers_below: false,
        account_texts: crate::AccountTexts::default(),
        protocol,
        key,
        sets_replica_cookie: false,
        upstreams: upstreams.into(),
        members: Vec::new(),
        listens_to_all: false,
        on_loss: OnLoss::Reinitialize,
        idle_timeout: Duration::from_secs(1),
        sessions_max: 1,
        sessions_per_client_max: 1,
        body_len_max: BODY_LEN_MAX_DEFAULT,
        upload_len_max: None,
        trust_annotations: true,
        is_stateless: false,
        needs_quorum: crate::NeedsQuorum::Always,
        call_timeout: None,
        list_timeout: None,
        sessionless: None,
        auth: None,
        is_public: false,
        required_claims: Default::default(),
        asks_consent: false,
        rechecks_streams: false,
        caller_values: Default::default(),
        tools: None,
        has_written_state_name: false,
        audits_arguments: false,
    }
}

/// An MCP route at `/mcp` whose sessions expire when their server is lost.
pub fn route_without_upstreams() -> Route {
    Route {
        id: RouteId::from_path("/mcp"),
        path: "/mcp".into(),
        upstreams: Vec::new(),
        on_loss: OnLoss::Expire,
        body_len_max: 1,
        ..route(Protocol::Mcp, None)
    }
}

//! A request to an upstream, and the removal of hop-by-hop headers.

use hyper::Method;
use proto::id::{Nonce, Principal};
use proto::wire::{KeyDerivation, MemberSession, StateRef};
use ringway_config::Route;
use ringway_http::client_link::ClientLink;
use ringway_http::headers::{Headers, NameSet, name};
use ringway_http::payload::RequestBody;
use std::net::IpAddr;
use std::sync::Arc;

/// Headers that apply to one connection and are never forwarded (RFC 9110, 7.6.1).
const HOP_BY_HOP: NameSet = NameSet::new(&[
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
]);

/// Removes hop-by-hop headers, including those that `Connection` lists.
pub fn strip_hop_by_hop(headers: &mut Headers) {
    // Most messages have none.
    if !headers.contains_any(&HOP_BY_HOP) {
        return;
    }

    let lists = headers.get_all(name::CONNECTION).filter_map(|value| value.to_str().ok());
    let names = lists.flat_map(|list| list.split(',')).map(str::trim);
    // Most lists hold only `keep-alive`, which is removed anyway.
    let names = names.filter(|name| !name.eq_ignore_ascii_case("keep-alive"));
    let mut listed: Vec<_> = names.map(str::to_ascii_lowercase).collect();
    listed.sort_unstable(); // there may be thousands
    headers.retain(|name| {
        !HOP_BY_HOP.contains(name)
            && listed.binary_search_by(|listed_name| listed_name.as_bytes().cmp(name.as_bytes())).is_err()
    });
}

/// A request to an upstream.
#[derive(Debug)]
pub struct UpstreamRequest<'a> {
    pub route: &'a Route,
    pub method: Method,
    /// Path and query as a client would send them to the route.
    pub target: &'a str,
    pub headers: Headers,
    pub body: &'a RequestBody,
    /// Whether this node has validated the body as JSON, so that a bridge need not.
    pub is_valid_json: bool,
    /// The caller, if each caller has its own server.
    pub caller: Option<Principal>,
    /// Set if `caller` stands for an affinity key that selects a saved state.
    pub key_derivation: Option<KeyDerivation>,
    /// The durable state from which a new server for the session continues.
    pub state: Option<&'a StateRef>,
    /// Set if the request may start a merger.
    pub merger: Option<&'a MergerStart>,
    pub start: StartReason,
    /// Set on a plain HTTP route.
    pub client_link: Option<&'a Arc<ClientLink>>,
    pub client: Option<ClientSession>,
}

/// The session in which a client has sent a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientSession {
    pub session: Nonce,
    pub principal: Principal,
}

/// What a new stdio server would be started for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartReason {
    /// The client's own request.
    #[default]
    Request,
    /// An existing session needs another server.
    Recovery,
    /// Like `Recovery`, but no request waits, so the start yields to calls.
    Listener,
}

/// What a merger needs besides the client's `initialize`.
#[derive(Clone, Debug, Default)]
pub struct MergerStart {
    /// The merged session.
    pub session: Option<Nonce>,
    /// The member sessions to continue.
    pub members: Vec<MemberSession>,
    pub client_ip: Option<IpAddr>,
}

//! Fuzz target for URLs: upstreams, `Location`, the `endpoint` event of HTTP+SSE, request targets and admin queries.

use hyper::Uri;
use hyper::http::uri::PathAndQuery;
use ringway_admin::{lookup, retired, sessions, upstreams};
use ringway_bridge::http_sse::endpoint;
use ringway_config::{UpstreamUrl, redacted};
use ringway_gateway::front::request::read::has_dot_segment;
use ringway_gateway::routed_request::key;
use std::collections::BTreeMap;

pub(super) const TOKENS: &[&str] = &[
    "http://a.test",
    "https://",
    "unix:/",
    "/mcp",
    "/",
    "/..",
    "%2e",
    "%",
    "?",
    "#",
    "@",
    ":",
    "[",
    " ",
    "\r\n",
    "&",
    "&key=k",
    "&session=s",
    "&scope=cluster",
    "&limit=1",
    "&after=________________",
    "&upstream=u",
    "&address=[::1]:1",
];

pub fn urls(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else { return };
    assert!(redacted(text).split_once('?').is_none_or(|(_, query)| query == "..."), "a query may hold a key");
    if let Ok(url) = UpstreamUrl::parse(text) {
        assert_origin_form(&url.target("/mcp", "/mcp/x?y"));
    }

    let server = UpstreamUrl::parse("http://a.test/mcp").expect("a URL");
    if let Some(target) = endpoint::message_target(&server, text) {
        assert_origin_form(&target);
    }

    check_location(&server, text);
    if let Ok(target) = format!("/route/{text}").parse::<PathAndQuery>()
        && !has_dot_segment(target.path())
    {
        let sent = server.target("/route", target.as_str());
        let path = sent.split('?').next().unwrap_or_default();
        assert!(path.starts_with("/mcp/") && !path.replace("%2e", ".").contains("/../"), "{sent}");
    }
    assert!(
        key::query_value(text, "key").is_none_or(|value| text.contains("key=") && !value.contains(&b'&'))
    );
    check_admin_query(text);
}

/// Asserts that the target can be written to a request line unescaped.
fn assert_origin_form(target: &str) {
    assert!(target.starts_with('/') && !target.contains([' ', '\r', '\n', '#']), "{target:?}");
}

fn check_location(server: &UpstreamUrl, text: &str) {
    let Some(target) = server.location_target(text) else {
        assert!(!text.starts_with("/mcp"), "{text} is at the same server");
        return;
    };
    assert!(target.starts_with('/'), "{target}");
    if let Ok(uri) = text.parse::<Uri>() {
        assert!(uri.host().is_none_or(|host| host.eq_ignore_ascii_case("a.test")), "{text}");
    }
    assert!(server.to_client_path("/route", target).is_none_or(|path| path.starts_with("/route")));
}

/// Checks the admin API's query parsers. The last value of a repeated key wins.
fn check_admin_query(query: &str) {
    let pairs: BTreeMap<_, _> = form_urlencoded::parse(query.as_bytes()).collect();
    let has_only = |known: &[&str]| pairs.keys().all(|key| known.contains(&&**key));
    let has_one_selector = pairs.contains_key("session") != pairs.contains_key("key");
    assert_eq!(lookup::lookup_query(query).is_ok(), has_one_selector);
    if sessions::list_query(query).is_ok() {
        assert!(has_only(&["scope", "limit", "after", "full"]));
        assert!(pairs.get("limit").is_none_or(|limit| limit.parse().is_ok_and(|limit: u16| limit > 0)));
    }

    if let Ok(is_for_all) = upstreams::is_cluster_scope(query) {
        assert!(
            has_only(&["scope"]) && is_for_all == pairs.get("scope").is_none_or(|scope| scope == "cluster")
        );
    }

    if retired::parse_restore_query(query).is_some() {
        assert!(has_only(&["upstream", "address"]) && pairs.contains_key("upstream"));
    }
}

//! The route settings `protocol`, `affinity` and `replica_cookie`. The last two tie requests to a node or a replica.

use super::Route;
use super::raw::{ConfigErrors, ConfigTable, Located, StringOrPair};
use hyper::header::HeaderName;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// MCP. Requests with a session go to its owner, whatever the affinity.
    Mcp,
    /// Any other HTTP service: includes the paths below the route's, and streams bodies.
    Http,
}

/// The affinity key of requests without a session: those with the same value go to the same node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AffinityKey {
    /// The authenticated caller.
    Principal,
    /// The client's IP address.
    Address,
    Header(HeaderName),
    Cookie(String),
    Query(String),
}

/// Headers that mirror values of the body (2026-07-28, Streamable HTTP, "Request Metadata").
const MIRRORED: [&str; 2] = ["mcp-name", "mcp-method"];
const MIRRORED_PARAM: &str = "mcp-param-";
const EXPECTED: &str = "\"none\", { principal = true }, { address = true }, { header = \"...\" }, { cookie = \"...\" } or { query = \"...\" }";
const REPLICA_COOKIE_MISPLACED: &str =
    "replica_cookie needs protocol = \"http\" without affinity, or a cookie or the address as affinity";

enum AffinitySetting {
    None,
    By(AffinityKey),
}

pub(super) fn read(table: &mut ConfigTable<'_>, route: &mut Route, errors: &mut ConfigErrors) {
    let protocol = table.take_string("protocol", errors);
    let affinity = table.take_string_or_pair("affinity", errors);
    let location = affinity.as_ref().and_then(|setting| setting.location);
    let affinity = affinity.and_then(|setting| parse_affinity(setting, errors));
    let implied = implied_protocol(affinity.as_ref());
    let protocol = match protocol {
        None => implied,
        Some(setting) => match setting.value.as_str() {
            "mcp" => Protocol::Mcp,
            "http" => Protocol::Http,
            other => {
                errors.add(setting.location, format!("protocol {other:?} is neither \"mcp\" nor \"http\""));
                implied
            }
        },
    };
    let contradiction = match (protocol, &affinity) {
        (Protocol::Mcp, Some(AffinitySetting::None)) => Some(
            "affinity \"none\" is for routes that are not MCP; to spread the calls of clients without a session, \
             write stateless = true",
        ),
        (Protocol::Mcp, Some(AffinitySetting::By(AffinityKey::Address))) => {
            Some("{ address = true } is for routes that are not MCP; use { principal = true }")
        }
        (Protocol::Http, Some(AffinitySetting::By(AffinityKey::Principal))) => {
            Some("{ principal = true } is for MCP routes; use { header = \"Authorization\" }")
        }
        (Protocol::Http, Some(AffinitySetting::By(AffinityKey::Header(name)))) if is_mirrored(name) => {
            Some("MCP's headers are for MCP routes: on other routes nothing checks them against the body")
        }
        (Protocol::Mcp, None | Some(AffinitySetting::By(_))) | (Protocol::Http, _) => None,
    };
    if let Some(contradiction) = contradiction {
        errors.add(location, contradiction);
    }

    let allows_cookie = protocol == Protocol::Http && follows_client(affinity.as_ref());
    route.sets_replica_cookie = match table.take_boolean("replica_cookie", errors) {
        Some(Located { value: true, location }) if !allows_cookie => {
            errors.add(location, REPLICA_COOKIE_MISPLACED);
            false
        }
        Some(setting) => setting.value,
        None => allows_cookie,
    };
    route.protocol = protocol;
    route.key = match affinity {
        Some(AffinitySetting::By(key)) => Some(key),
        Some(AffinitySetting::None) | None => None,
    };
}

/// Returns whether all requests of one client belong to one replica. A key in a header or a query can name something else,
/// such as a job or a room, of which one client uses several.
fn follows_client(affinity: Option<&AffinitySetting>) -> bool {
    matches!(affinity, None | Some(AffinitySetting::By(AffinityKey::Cookie(_) | AffinityKey::Address)))
}

/// Returns the protocol of a route that doesn't specify one.
fn implied_protocol(affinity: Option<&AffinitySetting>) -> Protocol {
    match affinity {
        None | Some(AffinitySetting::By(AffinityKey::Principal)) => Protocol::Mcp,
        Some(AffinitySetting::By(AffinityKey::Header(name))) if is_mirrored(name) => Protocol::Mcp,
        Some(
            AffinitySetting::None
            | AffinitySetting::By(
                AffinityKey::Address
                | AffinityKey::Header(_)
                | AffinityKey::Cookie(_)
                | AffinityKey::Query(_),
            ),
        ) => Protocol::Http,
    }
}

/// Whether a header mirrors a value of the body; servers check that the two are equal.
pub fn is_mirrored(name: &HeaderName) -> bool {
    MIRRORED.contains(&name.as_str()) || name.as_str().starts_with(MIRRORED_PARAM)
}

fn parse_affinity(setting: Located<StringOrPair>, errors: &mut ConfigErrors) -> Option<AffinitySetting> {
    let key = match setting.value {
        StringOrPair::Word(word) if word == "none" => return Some(AffinitySetting::None),
        StringOrPair::Flag(kind, true) if kind == "principal" => AffinityKey::Principal,
        StringOrPair::Flag(kind, true) if kind == "address" => AffinityKey::Address,
        StringOrPair::Pair(kind, name) if name.is_empty() && (kind == "cookie" || kind == "query") => {
            errors.add(setting.location, format!("affinity: the {kind} has no name"));
            return None;
        }
        StringOrPair::Pair(kind, name) if kind == "cookie" => AffinityKey::Cookie(name),
        StringOrPair::Pair(kind, name) if kind == "query" => AffinityKey::Query(name),
        StringOrPair::Pair(kind, name) if kind == "header" => match name.parse() {
            Ok(name) => AffinityKey::Header(name),
            Err(_) => {
                errors.add(setting.location, format!("affinity: {name:?} is not a header's name"));
                return None;
            }
        },
        StringOrPair::Word(other) | StringOrPair::Pair(other, _) | StringOrPair::Flag(other, _) => {
            errors.add(setting.location, format!("affinity {other:?} is not {EXPECTED}"));
            return None;
        }
    };
    Some(AffinitySetting::By(key))
}

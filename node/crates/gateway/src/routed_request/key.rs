//! The affinity key of a request: requests with the same key go to the same node.

use super::RoutedRequest;
use crate::web::callers::CallerId;
use data_encoding::BASE64URL_NOPAD;
use hyper::header::AUTHORIZATION;
use proto::id::Principal;
use proto::wire::{Caller, KeyDerivation};
use ringway_config::{AffinityKey, Route, is_mirrored};
use ringway_decisions::ring::Position;
use ringway_http::headers::Headers;
use ringway_http::{client_network, cookies};
use ringway_mcp::modern;
use serde::Deserialize;
use std::net::IpAddr;

/// Returns the ring position for a request without a session, if its route has an affinity key.
pub(crate) fn affinity_position(
    route: &Route,
    target: &str,
    headers: &Headers,
    caller: Caller,
) -> Option<Position> {
    key_text(route, target, headers, caller).map(|key| Position::for_key(&key))
}

/// Returns the ring position of a caller on a route without an affinity key: that of its credential, or else of its address.
pub(super) fn caller_position(
    headers: &Headers,
    caller: Caller,
    client_ip: Option<IpAddr>,
) -> Option<Position> {
    match (caller, headers.get(AUTHORIZATION)) {
        (Caller::Known(principal), _) => Some(Position::for_key(&principal.0)),
        (_, Some(credential)) => Some(credential_position(credential.as_bytes())),
        (_, None) => Some(Position::for_key(&client_principal(headers, client_ip?).0)),
    }
}

/// Returns the position of an `Authorization` that only the server checks.
pub(crate) fn credential_position(authorization: &[u8]) -> Position {
    Position::for_key(&token_subject(authorization).unwrap_or_else(|| hash_principal(authorization)).0)
}

/// Returns what a request's position stands for.
pub(crate) fn caller_id(request: &RoutedRequest) -> CallerId {
    let RoutedRequest { route, target, headers, caller, client_ip, .. } = request;
    let has_key = affinity_position(route, target, headers, *caller).is_some();
    match (caller, client_ip) {
        _ if has_key && route.key != Some(AffinityKey::Principal) => CallerId::Key,
        (Caller::Known(principal), _) => CallerId::Principal(*principal),
        (_, Some(address)) if !has_key && !headers.contains_key(AUTHORIZATION) => CallerId::Address(*address),
        (Caller::Anyone | Caller::Counted(_), _) => CallerId::Credential,
    }
}

/// Returns whom a JWT names, which stays the same when the token is renewed. Only the server verifies the token, so the
/// result may choose a replica, but grants nothing.
fn token_subject(authorization: &[u8]) -> Option<Principal> {
    #[derive(Deserialize)]
    struct Claims {
        #[serde(default)]
        iss: String,
        sub: Option<String>,
        client_id: Option<String>,
    }
    let payload = authorization.split(|byte| *byte == b'.').nth(1)?;
    let Claims { iss, sub, client_id } =
        serde_json::from_slice(&BASE64URL_NOPAD.decode(payload).ok()?).ok()?;
    Some(hash_principal(format!("{iss} {}", sub.or(client_id)?).as_bytes()))
}

/// Returns the caller that the affinity key identifies. A ring position can't serve as identity, since collisions are
/// easy to find.
pub(super) fn key_principal(
    route: &Route,
    target: &str,
    headers: &Headers,
    caller: Caller,
) -> Option<Principal> {
    let key = || key_text(route, target, headers, caller);
    let is_per_caller = || route.command().is_some_and(|command| command.has_affinity_per_caller);
    match (route.routing_key(), caller) {
        (Some(AffinityKey::Principal), Caller::Known(principal)) => Some(principal),
        (_, Caller::Known(principal)) if is_per_caller() => Some(hash_per_caller(principal, &key()?)),
        _ => Some(hash_principal(&key()?)),
    }
}

/// Returns how [`key_principal`] is derived, if a key that the client chooses selects a saved state.
pub(super) fn key_derivation(
    route: &Route,
    target: &str,
    headers: &Headers,
    caller: Caller,
) -> Option<KeyDerivation> {
    if !route.keeps_state() || *route.routing_key()? == AffinityKey::Principal {
        return None;
    }
    let key = key_text(route, target, headers, caller)?;
    let Caller::Known(principal) = caller else {
        return Some(KeyDerivation { is_per_caller: false, counterpart: None });
    };
    let is_per_caller = route.command()?.has_affinity_per_caller;
    let counterpart = if is_per_caller { hash_principal(&key) } else { hash_per_caller(principal, &key) };
    Some(KeyDerivation { is_per_caller, counterpart: Some(counterpart) })
}

fn hash_per_caller(caller: Principal, key: &[u8]) -> Principal {
    hash_principal(&[&caller.0[..], key].concat())
}

fn key_text(route: &Route, target: &str, headers: &Headers, caller: Caller) -> Option<Vec<u8>> {
    match route.routing_key()? {
        AffinityKey::Principal => match caller {
            Caller::Known(principal) => Some(principal.0.to_vec()), // stable across token renewals
            Caller::Anyone | Caller::Counted(_) => Some(derive_principal(headers).0.to_vec()),
        },
        // Decode the header, so that the key does not depend on the client's encoding.
        AffinityKey::Header(name) if is_mirrored(name) => {
            Some(modern::decode_header(headers.get(name)?).into_owned())
        }
        AffinityKey::Header(name) => match (headers.get(name), caller) {
            (Some(value), _) => Some(value.as_bytes().to_vec()),
            // The entry node has removed the caller's API key.
            (None, Caller::Known(principal)) if name == AUTHORIZATION && !route.speaks_mcp() => {
                Some(principal.0.to_vec())
            }
            (None, _) => None,
        },
        AffinityKey::Address => None,
        AffinityKey::Cookie(name) => cookies::sent_value(headers, name).map(Vec::from),
        AffinityKey::Query(name) => query_value(target, name),
    }
}

/// Identifies the caller on a route without authentication by its `Authorization` header.
fn derive_principal(headers: &Headers) -> Principal {
    headers.get(AUTHORIZATION).map_or(Principal::ANYONE, |credentials| hash_principal(credentials.as_bytes()))
}

/// Identifies a client for session limits: by its credentials or, without any, by its network.
pub(crate) fn client_principal(headers: &Headers, from: IpAddr) -> Principal {
    match derive_principal(headers) {
        Principal::ANYONE => hash_principal(client_network(from).to_string().as_bytes()),
        known => known,
    }
}

/// Identifies all clients in the network of `address`, regardless of credentials.
pub(crate) fn network_principal(address: IpAddr) -> Principal {
    hash_principal(format!("all at {}", client_network(address)).as_bytes())
}

fn hash_principal(bytes: &[u8]) -> Principal {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    Principal(*digest.as_ref().first_chunk().expect("a SHA-256 digest has 32 bytes"))
}

/// Returns the position of the key that a response gives its client.
pub(crate) fn issued_position(route: &Route, response: &Headers) -> Option<Position> {
    match route.key.as_ref()? {
        AffinityKey::Header(name) => Some(Position::for_key(response.get(name)?.as_bytes())),
        AffinityKey::Cookie(name) => {
            Some(Position::for_key(cookies::issued_value(response, name)?.as_bytes()))
        }
        AffinityKey::Principal | AffinityKey::Address | AffinityKey::Query(_) => None,
    }
}

pub fn query_value(target: &str, name: &str) -> Option<Vec<u8>> {
    let (_, query) = target.split_once('?')?;
    query
        .split('&')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=').map(|value| value.as_bytes().to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routed_request::tests::headers;
    use hyper::header::{COOKIE, HeaderName, HeaderValue};
    use ringway_config::Protocol;
    use ringway_config::test_util::route;

    fn key_of(key_source: Option<AffinityKey>, target: &str, headers: &Headers) -> Option<Position> {
        affinity_position(&route(Protocol::Http, key_source), target, headers, Caller::Anyone)
    }

    #[test]
    fn counterpart_is_the_principal_under_the_opposite_setting() {
        let (headers, caller) = (headers([("k", "7")]), Caller::Known(Principal([1; 16])));
        let derive = |is_per_caller: bool| {
            let text = format!(
                "[[route]]\npath = '/mcp'\nprotocol = 'mcp'\nsandbox = false\n\
                 command = ['sh']\nstate = true\nauth = {{ header = 'user' }}\n\
                 affinity = {{ header = 'k' }}\naffinity_per_caller = {is_per_caller}"
            );
            let config = ringway_config::load(Some(("ringway.toml".as_ref(), &text)), Default::default());
            let route = &config.expect("valid").routes[0];
            let derivation = key_derivation(route, "/mcp", &headers, caller).expect("a key");
            assert_eq!(derivation.is_per_caller, is_per_caller);
            (key_principal(route, "/mcp", &headers, caller), derivation.counterpart)
        };
        let (per_caller, common) = (derive(true), derive(false));
        assert_eq!(per_caller, (common.1, common.0));
        assert_ne!(per_caller.0, common.0);
    }

    fn header(name: &'static str) -> Option<AffinityKey> {
        Some(AffinityKey::Header(HeaderName::from_static(name)))
    }

    #[test]
    fn reads_key_from_header_cookie_or_query() {
        let mut headers = headers([("x-job-id", "7")]);
        headers.insert(COOKIE, HeaderValue::from_static("other=1; sid=7"));
        let expected = Some(Position::for_key(b"7"));
        assert_eq!(key_of(header("x-job-id"), "/jobs", &headers), expected);
        assert_eq!(key_of(Some(AffinityKey::Cookie("sid".into())), "/jobs", &headers), expected);
        assert_eq!(key_of(Some(AffinityKey::Query("sid".into())), "/jobs?a=1&sid=7", &headers), expected);

        for absent in [
            None,
            header("x-other"),
            Some(AffinityKey::Cookie("si".into())),
            Some(AffinityKey::Query("si".into())),
        ] {
            assert_eq!(key_of(absent.clone(), "/jobs?sid=7", &headers), None, "{absent:?}");
        }
    }

    #[test]
    fn only_mirrored_headers_are_decoded() {
        let plain = key_of(header("mcp-param-city"), "/x", &headers([("mcp-param-city", "Bern")]));
        let encoded = headers([("mcp-param-city", "=?base64?QmVybg==?=")]);
        assert_eq!(plain, Some(Position::for_key(b"Bern")));
        assert_eq!(key_of(header("mcp-param-city"), "/x", &encoded), plain);
        let other = headers([("x-city", "=?base64?QmVybg==?=")]);
        assert_ne!(key_of(header("x-city"), "/x", &other), plain, "only mirrored headers are encoded");
    }

    #[test]
    fn principal_key_depends_only_on_credentials() {
        let key_for = |headers: Headers| {
            key_of(Some(AffinityKey::Principal), "/x", &headers).expect("every caller has a key")
        };
        let of_token = |token| key_for(headers([("authorization", token)]));
        assert_eq!(of_token("Bearer a"), of_token("Bearer a"));
        assert_ne!(of_token("Bearer a"), of_token("Bearer b"));
        assert_eq!(key_for(Headers::new()), key_for(headers([("x-other", "1")])));
    }

    #[test]
    fn authenticated_key_survives_token_renewal() {
        let route = route(Protocol::Mcp, Some(AffinityKey::Principal));
        let key_for = |token, caller| {
            let headers = headers([("authorization", token)]);
            (affinity_position(&route, "/x", &headers, caller), key_principal(&route, "/x", &headers, caller))
        };
        let [one, other] = [1, 2].map(|byte| Caller::Known(Principal([byte; 16])));
        assert_eq!(key_for("Bearer a", one), key_for("Bearer b", one));
        assert_ne!(key_for("Bearer a", one), key_for("Bearer a", other));
        assert_ne!(key_for("Bearer a", one), key_for("Bearer a", Caller::Anyone));
    }

    #[test]
    fn caller_is_its_credential_or_else_its_address() {
        let position = |authorization: Option<String>, address: &str| {
            let value = authorization.map(|text| HeaderValue::try_from(text).expect("a header"));
            let headers = value.map(|value| (AUTHORIZATION, value)).into_iter().collect();
            caller_position(&headers, Caller::Anyone, address.parse().ok()).expect("a position")
        };
        let jwt = |claims: &str| Some(format!("Bearer e30.{}.x", BASE64URL_NOPAD.encode(claims.as_bytes())));

        let ann = position(jwt(r#"{"iss":"a","sub":"ann","exp":1}"#), "10.0.0.1");
        assert_eq!(ann, position(jwt(r#"{"iss":"a","sub":"ann","exp":2}"#), "10.0.0.2"));
        assert_ne!(ann, position(jwt(r#"{"iss":"a","sub":"bob","exp":1}"#), "10.0.0.1"));
        assert_ne!(ann, position(jwt(r#"{"iss":"b","sub":"ann","exp":1}"#), "10.0.0.1"));
        assert_ne!(position(jwt(r#"{"jti":"1"}"#), "10.0.0.1"), position(jwt(r#"{"jti":"2"}"#), "10.0.0.1"));
        assert_ne!(
            position(Some("Bearer a".into()), "10.0.0.1"),
            position(Some("Bearer b".into()), "10.0.0.1")
        );
        assert_ne!(position(None, "10.0.0.1"), position(None, "10.0.0.2"));
        assert_eq!(position(None, "2001:db8::1"), position(None, "2001:db8::2"));
    }

    #[test]
    fn ring_collision_does_not_merge_callers() {
        let [one, other] = ["=?base64?uTlC6ntzgmc9UpYJO7xWrw==?=", "=?base64?uTlC6ntzgmA6UpYJO7xWrw==?="]
            .map(|name| headers([("mcp-param-user", name)]));
        let key_source = || header("mcp-param-user");
        assert_eq!(key_of(key_source(), "/x", &one), key_of(key_source(), "/x", &other), "an XXH3 collision");
        let caller_of =
            |headers| key_principal(&route(Protocol::Mcp, key_source()), "/x", headers, Caller::Anyone);
        assert!(caller_of(&one).is_some());
        assert_ne!(caller_of(&one), caller_of(&other));
    }

    #[test]
    fn sessions_are_counted_by_ipv6_network() {
        let [one, same, other] = ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"].map(|text| {
            let address = text.parse().expect("an address");
            (client_principal(&Headers::new(), address), network_principal(address))
        });
        assert_eq!(one, same);
        assert!(one.0 != other.0 && one.1 != other.1);
    }
}

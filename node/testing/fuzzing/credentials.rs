//! Fuzz target for bearer tokens, claims, key sets, and the API key and admin token files.

use hyper::header::{AUTHORIZATION, HeaderValue};
use ringway_auth::claims::Claims;
use ringway_auth::{KeySet, api_keys, bearer};
use ringway_config::parse_admin_token;
use ringway_http::headers::Headers;
use ringway_text::{BYTE_ORDER_MARK, is_unprintable};
use serde_json::Value;

pub(super) const TOKENS: &[&str] = &[
    "Bearer ",
    "rwkey1.",
    " sha256:",
    "# ",
    "\n",
    " ",
    "[",
    "]",
    "{\"a\":",
    "}",
    "null",
    "1e999",
    "\"aud\":\"tools\",",
    "\"a.b\":1,",
    "\"typ\":\"ID\",",
    "\"token_use\":\"id\",",
    "\"scp\":[\"a b\"],",
    "{\"kty\":\"oct\",\"k\":\"AA\"},",
];

pub fn credentials(input: &[u8]) {
    check_key_files(input);
    if let Ok(value) = HeaderValue::from_bytes(input)
        && let Ok(token) = bearer::extract_token(&Headers::from_iter([(AUTHORIZATION, value)]))
    {
        assert!(input[..7].eq_ignore_ascii_case(b"bearer ") && token.len() <= 16 * 1024);
        assert_eq!(token.as_bytes(), input[7..].trim_ascii());
    }

    let keys = KeySet::parse(input);
    let claims = serde_json::from_slice::<Claims>(input);
    let Ok(json @ Value::Object(_)) = serde_json::from_slice(input) else { return };
    if let Ok(keys) = keys {
        let listed = json["keys"].as_array().expect("a key set has a list");
        let public = listed.iter().filter(|key| key["kty"] != "oct" && key["use"] != "enc");
        assert!((1..=public.count().min(100)).contains(&keys.len()));
    }

    if let Ok(claims) = claims {
        check_claims(&claims, &json);
    }
}

fn check_claims(claims: &Claims, json: &Value) {
    let has_audience =
        |claim: &Value| claim == "tools" || claim.as_array().is_some_and(|all| all.contains(&"tools".into()));
    let is_cognito = json.get("aud").is_none() && json["token_use"] == "access";
    let audience_claim = if is_cognito { "client_id" } else { "aud" };
    assert_eq!(claims.has_audience(&["tools".to_owned()]), has_audience(&json[audience_claim]));
    assert!(!claims.may_be_access_token() || (json["typ"] != "ID" && json["token_use"] != "id"));
    assert!(claims.scopes().iter().all(|scope| !scope.is_empty() && !scope.contains(' ')));
    let selected = claims.select(&["sub", "a.b"].map(str::to_owned).into());
    assert_eq!(selected.get("sub"), json.get("sub"));
    let expected = [&json["a.b"], &json["a"]["b"]].into_iter().find(|value| !value.is_null());
    assert_eq!(selected.get("a.b").filter(|value| !value.is_null()), expected);
}

fn check_key_files(input: &[u8]) {
    let keys = api_keys::parse(input).digests;
    let token = parse_admin_token(input).ok();
    let mut names = keys.values().map(|caller| &caller.identity.name);
    assert!(names.all(|name| (1..=64).contains(&name.len()) && !name.contains(is_unprintable)));
    assert!(token.as_ref().is_none_or(|token| token.len() >= 16 && HeaderValue::from_str(token).is_ok()));

    if let Ok(text) = std::str::from_utf8(input)
        && !input.starts_with(BYTE_ORDER_MARK)
    {
        let from_windows = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n")).into_bytes();
        assert_eq!(
            (api_keys::parse(&from_windows).digests, parse_admin_token(&from_windows).ok()),
            (keys, token)
        );
    }
}

//! Fuzz target for login forms and redirect URIs: no input may pass another grant, client or scope to the issuer, or
//! send a code to another site.

use hyper::Uri;
use ringway_auth::login::forms::{LoginForm, Registration};
use ringway_auth::login::redirects;
use ringway_auth::scopes::Scopes;
use std::collections::BTreeMap;

pub(super) const TOKENS: &[&str] = &[
    "&grant_type=client_credentials",
    "&grant_type=refresh_token",
    "&response_type=token",
    "&client_secret=x",
    "&scope=",
    "+api://other/call",
    "+openid",
    "&",
    "=",
    "%",
    "%2e",
    "/..",
    "\\",
    "@",
    "#",
    "?",
    ":",
    "*",
    "other.test/",
    ".corp.test",
];

pub fn logins(input: &[u8]) {
    check_forms(&LoginForm::parse(input));
    if let Ok(text) = std::str::from_utf8(input) {
        check_redirect(text);
    }
}

fn check_forms(form: &LoginForm) {
    let scopes = &Scopes::new(&["api://tools/call".to_owned()], &[], &[]);
    let route = Registration {
        client_id: "app",
        callback: "cb".to_owned(),
        audiences: &[],
        scopes,
        rule_scopes: &[],
        login_params: &BTreeMap::new(),
    };

    for pairs in [form.authorization_params(&route), form.token_params(&route), form.result_params()]
        .into_iter()
        .flatten()
    {
        let distinct: BTreeMap<_, _> = pairs.iter().cloned().collect();
        assert_eq!(distinct.len(), pairs.len(), "a parameter is repeated");
        for (name, value) in distinct {
            let is_own = |scope: &str| {
                scope.starts_with("api://tools/")
                    || matches!(scope, "openid" | "profile" | "email" | "offline_access")
            };
            let is_right = match name {
                "grant_type" => value == "authorization_code" || value == "refresh_token",
                "response_type" => value == "code",
                "client_id" => value == "app",
                "redirect_uri" => value == "cb",
                "scope" => value.split_whitespace().all(is_own),
                "client_secret" | "resource" | "audience" | "request_uri" => false,
                _ => !value.is_empty(),
            };
            assert!(is_right, "{name}={value}");
        }
    }
}

/// Checks an allowed redirect URI against hyper's URI parser.
fn check_redirect(text: &str) {
    if !redirects::is_allowed(&["https://*.corp.test/cb/*".to_owned()], text) {
        return;
    }
    assert!(!text.contains(['\\', '#', '\t', '\n']), "{text}");

    // Browsers encode these characters; hyper rejects them.
    let uri: Uri = text.replace(['<', '>', '`', '"'], "%20").parse().expect("a URI");
    assert!(uri.authority().is_some_and(|authority| !authority.as_str().contains('@')), "{text}");
    let host = uri.host().unwrap_or_default().to_ascii_lowercase();
    if uri.scheme_str() == Some("http") {
        assert!(matches!(&*host, "localhost" | "127.0.0.1" | "[::1]"), "{text}");
    } else {
        assert!(host.ends_with(".corp.test") && uri.port_u16().is_none_or(|port| port == 443), "{text}");
        assert!(uri.path().starts_with("/cb/") && !uri.path().contains("/../"), "{text}");
    }
}

//! The `auth` and `trusted_proxies` settings.

use super::paths::resolve_path;
use super::raw::{ConfigErrors, ConfigTable, Located, Location, StringOrTable, parse_file};
use super::url::redacted;
use crate::addresses::is_loopback;
use crate::auth_settings::{Auth, Jwks, Jwt};
use crate::{claims, login};
use hyper::Uri;
use hyper::header::HeaderName;
use ipnet::IpNet;
use ringway_http::tls::client::Authorities;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Validates the files that `auth` names, whose formats this crate does not know.
#[derive(Clone, Copy, Debug)]
pub struct KeyFileChecks {
    pub api_keys: fn(&[u8]) -> CheckResult,
    pub key_set: fn(&[u8]) -> CheckResult,
    pub client_secret: fn(&Path) -> CheckResult,
}

type CheckResult = Result<(), Box<dyn std::error::Error>>;

impl KeyFileChecks {
    pub const NONE: Self = Self { api_keys: |_| Ok(()), key_set: |_| Ok(()), client_secret: |_| Ok(()) };
}

/// An explicit `auth` setting; `auth` is `None` for "none".
#[derive(Clone)]
pub(super) struct AuthSetting {
    pub(super) auth: Option<Arc<Auth>>,
}

const EXPECTED: &str = "\"none\", { jwt = { issuer = \"...\", audience = \"...\" } }, { api_keys = \"...\" }, or \
                     { header = \"...\" }";

/// Reads `auth`. Relative paths start at `base_dir`, and "inherit" stands for `top_level`.
pub(super) fn read(
    table: &mut ConfigTable<'_>,
    top_level: Option<&Arc<Auth>>,
    base_dir: Option<&Path>,
    checks: KeyFileChecks,
    errors: &mut ConfigErrors,
) -> Option<AuthSetting> {
    let Located { value, location } = table.take_string_or_table("auth", "auth", errors)?;
    let mut table = match value {
        StringOrTable::Word(word) if word == "none" => {
            return Some(AuthSetting { auth: None });
        }
        StringOrTable::Word(word) if word == "inherit" => {
            if top_level.is_none() {
                errors.add(location, "auth = \"inherit\" is for a route in a file that has a top-level auth");
            }
            return Some(AuthSetting { auth: top_level.cloned() });
        }
        StringOrTable::Word(word) => {
            errors.add(location, format!("auth {word:?} is not {EXPECTED}"));
            return None;
        }
        StringOrTable::Table(table) => table,
    };
    let header = table.take_string("header", errors);
    let jwt = table.take_string_or_table("jwt", "auth's jwt", errors);
    let keys = table.take_string("api_keys", errors);
    let has_header = header.is_some();
    let has_other = jwt.is_some() || keys.is_some();
    table.finish(errors);
    if has_header == has_other {
        let problem = if has_other { "a header and another method" } else { "no method" };
        errors.add(location, format!("auth names {problem}: write {EXPECTED}"));
        return None;
    }
    if let Some(header) = header {
        return Some(AuthSetting { auth: Some(Arc::new(Auth::Header(parse_header(header, errors)?))) });
    }

    let jwt = match jwt {
        Some(Located { value: StringOrTable::Table(table), location }) => {
            Some(read_jwt(table, location, base_dir, checks, errors)?)
        }
        Some(Located { value: StringOrTable::Word(_), location }) => {
            errors.add(location, "jwt: expected { issuer = \"...\", audience = \"...\" }");
            return None;
        }
        None => None,
    };
    let auth = match (keys, jwt) {
        (Some(file), jwt) => {
            Auth::ApiKeys(check_key_file("api_keys", &file, base_dir, checks.api_keys, errors), jwt)
        }
        (None, jwt) => Auth::Jwt(jwt?),
    };
    Some(AuthSetting { auth: Some(Arc::new(auth)) })
}

/// Reads `trusted_proxies`, which defaults to loopback.
pub(super) fn read_trusted_proxies(
    raw: Option<Located<Vec<Located<String>>>>,
    errors: &mut ConfigErrors,
) -> Vec<IpNet> {
    let Some(raw) = raw else {
        let loopback = IpNet::new(IpAddr::from(Ipv4Addr::LOCALHOST), 8).ok().map(|net| net.trunc());
        return loopback.into_iter().chain([IpNet::from(IpAddr::from(Ipv6Addr::LOCALHOST))]).collect();
    };
    let mut proxies = Vec::new();
    for Located { value, location } in raw.value {
        let net = value.parse::<IpNet>().or_else(|_| value.parse::<IpAddr>().map(IpNet::from));
        match net {
            Ok(net) if net.trunc() != net => errors.add(
                location,
                format!("trusted_proxies: {value:?} has bits beyond its prefix: write {:?}", net.trunc().to_string()),
            ),
            Ok(net) => proxies.push(net),
            Err(_) => errors.add(
                location,
                format!("trusted_proxies: {value:?} is not an address such as 10.0.0.5, or addresses such as 10.0.1.0/24"),
            ),
        }
    }
    proxies
}

/// Returns the path of an invalid file too, so that routes are not also reported for lacking `auth`.
fn check_key_file(
    key: &str,
    setting: &Located<String>,
    base_dir: Option<&Path>,
    check: fn(&[u8]) -> CheckResult,
    errors: &mut ConfigErrors,
) -> PathBuf {
    let file = resolve_path(base_dir, &setting.value);
    if let Err(error) = parse_file(&file, check) {
        errors.add(setting.location, format!("{key} {}: {error}", file.display()));
    }
    file
}

fn parse_header(setting: Located<String>, errors: &mut ConfigErrors) -> Option<HeaderName> {
    let Ok(name) = setting.value.parse::<HeaderName>() else {
        errors.add(setting.location, format!("auth: {:?} is not a header's name", setting.value));
        return None;
    };
    // Clients send these headers for other purposes.
    let others = ["authorization", "cookie", "host", "content-length", "content-type", "accept", "origin"];
    if name.as_str().starts_with("mcp-") || others.contains(&name.as_str()) {
        errors.add(
            setting.location,
            format!("auth: {name} is not a header in which a proxy can name the caller"),
        );
        return None;
    }
    Some(name)
}

fn read_jwt(
    mut table: ConfigTable<'_>,
    location: Option<Location>,
    base_dir: Option<&Path>,
    checks: KeyFileChecks,
    errors: &mut ConfigErrors,
) -> Option<Jwt> {
    let issuer = table.take_string("issuer", errors);
    let audience = table.take_strings("audience", errors);
    let required_scopes = read_scopes(table.take_strings("required_scopes", errors), errors);
    let mut scopes = read_scopes(table.take_strings("scopes", errors), errors);
    if scopes.is_empty() {
        scopes.clone_from(&required_scopes);
    }

    let jwks = table.take_string("jwks", errors);
    let ca = table.take_string("ca", errors);
    let client = login::read_client(&mut table, issuer.as_ref(), base_dir, checks, errors);
    if client.as_ref().is_some_and(|client| client.uses_id_token) {
        if !required_scopes.is_empty() {
            errors.add(
                location,
                "an ID token has no scopes: with use_id_token, replace required_scopes by require",
            );
        } else if scopes.is_empty() {
            scopes = ["openid", "email"].map(str::to_owned).into();
        } else if !scopes.iter().any(|scope| scope == "openid") {
            errors.add(location, "use_id_token needs \"openid\" in scopes");
        }
    }

    let required_claims = claims::read_required(&mut table, errors);
    let caller_claim = table.take_string("caller_claim", errors);
    if let Some(empty) = caller_claim.as_ref().filter(|setting| setting.value.trim().is_empty()) {
        errors.add(empty.location, "caller_claim is empty: name a claim, such as \"email\"");
    }
    table.finish(errors);
    for (key, is_set) in [
        ("issuer", issuer.as_ref().is_some_and(|setting| !setting.value.is_empty())),
        ("audience", audience.as_ref().is_some_and(|setting| !setting.value.is_empty())),
    ] {
        if !is_set {
            errors.add(location, format!("jwt names no {key}"));
        }
    }

    let audiences: Vec<_> = audience?.value.into_iter().map(|setting| setting.value).collect();
    if audiences.iter().any(String::is_empty) {
        errors.add(location, "jwt: an audience is empty");
    }

    let ca = ca.and_then(|setting| {
        let path = resolve_path(base_dir, &setting.value);
        Authorities::read(&path)
            .map_err(|error| errors.add(setting.location, format!("ca {}: {error}", path.display())))
            .ok()?;
        Some(Located { value: path, location: setting.location })
    });
    let jwks = match jwks {
        Some(setting) => parse_jwks(setting, base_dir, checks, errors)?,
        None => discovered_jwks(issuer.as_ref()?, errors)?,
    };
    if let (Jwks::File(_), None, Some(Located { location, .. })) = (&jwks, &client, &ca) {
        errors.add(*location, "ca is for keys from a URL, but jwks names a file");
    }

    Some(Jwt {
        issuer: issuer?.value,
        audiences,
        scopes,
        required_scopes,
        required_claims: required_claims.map(|setting| setting.value).unwrap_or_default(),
        caller_claim: caller_claim.map(|setting| setting.value),
        client,
        jwks,
        ca: ca.map(|setting| setting.value),
    })
}

fn discovered_jwks(issuer: &Located<String>, errors: &mut ConfigErrors) -> Option<Jwks> {
    let url = issuer.value.parse().ok().filter(|_| is_protected_url(&issuer.value));
    if url.is_none() {
        errors.add(
            issuer.location,
            "jwt names no jwks, and issuer is not an https:// URL at which to find the keys",
        );
    }
    url.map(Jwks::Discovered)
}

/// Returns whether nobody on the network can alter what is fetched from `url`.
pub fn is_protected_url(url: &str) -> bool {
    url.starts_with("https://") || (url.starts_with("http://") && is_loopback_url(url))
}

pub fn is_loopback_url(url: &str) -> bool {
    let Ok(url) = url.parse::<Uri>() else { return false };
    url.host().is_some_and(|host| is_loopback(host.trim_matches(['[', ']'])))
}

fn read_scopes(raw: Option<Located<Vec<Located<String>>>>, errors: &mut ConfigErrors) -> Vec<String> {
    // Scopes are sent as a quoted, space-separated list (RFC 6749, 3.3).
    let is_scope = |text: &str| {
        !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic() && b != b'"' && b != b'\\')
    };
    let mut scopes = Vec::new();
    for Located { value, location } in raw.into_iter().flat_map(|setting| setting.value) {
        if !is_scope(&value) {
            errors.add(
                location,
                format!("jwt: {value:?} is not a scope: write one in each string, such as \"openid\""),
            );
        }
        scopes.push(value);
    }
    scopes
}

fn parse_jwks(
    setting: Located<String>,
    base_dir: Option<&Path>,
    checks: KeyFileChecks,
    errors: &mut ConfigErrors,
) -> Option<Jwks> {
    if !setting.value.contains("://") {
        return Some(Jwks::File(check_key_file("jwks", &setting, base_dir, checks.key_set, errors)));
    }

    let describe = |problem: &str| format!("jwks {:?} {problem}", redacted(&setting.value));
    let uri = match setting.value.parse::<Uri>() {
        Ok(uri) => uri,
        Err(error) => {
            errors.add(setting.location, describe(&format!("is not a URL: {error}")));
            return None;
        }
    };
    let authority = uri.authority().map_or("", |authority| authority.as_str());
    let is_loopback = is_loopback_url(&setting.value);
    let problem = match uri.scheme_str() {
        _ if authority.contains('@') => "holds a user name or password, which would end up in logs",
        Some("https") => return Some(Jwks::Url(uri)),
        Some("http") if is_loopback => return Some(Jwks::Url(uri)),
        Some("http") => "is sent in clear, so others on the network could replace the keys: use https",
        _ => "is neither https:// nor a file",
    };
    errors.add(setting.location, describe(problem));
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Flags, load};

    const KEYS: &str =
        r#"{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;

    fn read(name: &str, text: &str) -> Result<Config, Vec<(Option<usize>, String)>> {
        let folder = std::env::temp_dir().join(format!("ringway-auth-{}-{name}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("a folder");
        std::fs::write(folder.join("jwks.json"), KEYS).expect("written");
        let read = load(Some((&folder.join("node.toml"), text)), Flags::default());
        std::fs::remove_dir_all(&folder).expect("it is ours");
        read.map_err(|errors| {
            errors
                .0
                .into_iter()
                .map(|error| (error.location.and_then(Location::line), error.message))
                .collect()
        })
    }

    #[test]
    fn route_auth_overrides_node_auth() {
        let config = read(
            "asks",
            r#"
            auth = { jwt = { issuer = "https://id.example", audience = "https://gw.example/mcp", jwks = "jwks.json" } }
            trusted_proxies = ["10.0.0.5", "10.0.1.0/24", "::1"]
            upstream = ["http://127.0.0.1:1/mcp"]
            [[route]]
            path = "/open"
            auth = "none"
            upstream = "http://127.0.0.1:1/mcp"
            [[route]]
            path = "/named"
            auth = { header = "X-Forwarded-User" }
            upstream = "http://127.0.0.1:1/mcp"
            [[route]]
            path = "/plain"
            affinity = "none"
            upstream = "http://127.0.0.1:1"
            [[route]]
            path = "/other"
            upstream = "http://127.0.0.1:1/mcp"
            [route.auth.jwt]
            issuer = "i"
            audience = ["a", "b"]
            scopes = ["openid", "api://x/mcp.read"]
            jwks = "https://id.example/jwks.json"
            "#,
        )
        .expect("valid");
        let [open, named, plain, other, short] = config.routes.as_slice() else { panic!("five routes") };
        assert_eq!((&open.auth, &plain.auth), (&None, &short.auth));

        let header = Auth::Header(HeaderName::from_static("x-forwarded-user"));
        assert_eq!(named.auth.as_deref(), Some(&header));
        let Some(Auth::Jwt(jwt)) = short.auth.as_deref() else { panic!("the node's") };
        assert!(matches!(&jwt.jwks, Jwks::File(path) if path.ends_with("jwks.json")), "{jwt:?}");
        let Some(Auth::Jwt(jwt)) = other.auth.as_deref() else { panic!("its own") };
        assert_eq!((jwt.audiences.len(), &jwt.issuer), (2, &"i".to_owned()));
        assert_eq!(jwt.scopes, ["openid", "api://x/mcp.read"]);

        let trusts = |address: &str| {
            let address: IpAddr = address.parse().expect("an address");
            config.trusted_proxies.iter().any(|net| net.contains(&address))
        };
        for (address, expected) in
            [("10.0.0.5", true), ("10.0.0.6", false), ("10.0.1.9", true), ("::1", true), ("127.0.0.1", false)]
        {
            assert_eq!(trusts(address), expected, "{address}");
        }
    }

    #[test]
    fn loopback_proxies_are_trusted_by_default() {
        let config = read("default", "").expect("valid");
        let trusts = |address: &str| {
            let address: IpAddr = address.parse().expect("an address");
            config.trusted_proxies.iter().any(|net| net.contains(&address))
        };
        assert!(trusts("127.0.0.1") && trusts("127.9.9.9") && trusts("::1"));
        assert!(!trusts("10.0.0.1") && !trusts("::2"));
        assert!(read("nobody", "trusted_proxies = []").expect("valid").trusted_proxies.is_empty());
    }

    #[test]
    fn bad_key_file_is_the_only_error() {
        let route = "[[route]]\npath = '/a'\nupstream = 'http://a'\ntools = [{ name = '*', caller = 'ann' }]";
        for auth in ["api_keys = 'missing'", "jwt = { issuer = 'i', audience = 'a', jwks = 'missing' }"] {
            let errors = read("bad-key-file", &format!("auth.{auth}\n{route}")).expect_err(auth);
            assert!(matches!(&errors[..], [(_, error)] if error.contains("missing")), "{errors:?}");
        }
    }

    #[test]
    fn auth_errors_name_their_line() {
        let jwt =
            |jwks: &str| format!("auth = {{ jwt = {{ issuer = \"i\", audience = \"a\", jwks = {jwks} }} }}");
        for (index, (raw, part)) in [
            ("auth = \"some\"".to_owned(), "auth \"some\" is not"),
            ("auth = 7".to_owned(), "expected a string or a table"),
            ("auth = {}".to_owned(), "auth names no method"),
            ("auth = { header = \"a b\" }".to_owned(), "not a header's name"),
            ("auth = { header = \"Authorization\" }".to_owned(), "not a header in which"),
            ("auth = { header = \"X\", jwt = {} }".to_owned(), "auth names a header and another method"),
            ("auth = { jwt = \"x\" }".to_owned(), "jwt: expected"),
            ("auth = { header = \"X\", hedaer = \"Y\" }".to_owned(), "unknown key \"hedaer\""),
            (jwt("\"absent.json\""), "absent.json"),
            (jwt("\"http://id.example/jwks\""), "in clear"),
            (jwt("\"ftp://id.example/jwks\""), "neither https"),
            (jwt("\"https://a:b@id.example/jwks\""), "password"),
            (jwt("\"https://id.example/jwks\", ca = \"absent.pem\""), "absent.pem"),
            (jwt("\"https://id.example/jwks\", aud = \"x\""), "unknown key \"aud\""),
            (jwt("\"https://id.example/jwks\", scopes = [\"a b\"]"), "\"a b\" is not a scope"),
            ("auth = { jwt = { audience = \"a\", jwks = \"jwks.json\" } }".to_owned(), "no issuer"),
            ("auth = { jwt = { issuer = \"i\", jwks = \"jwks.json\" } }".to_owned(), "no audience"),
            ("auth = { jwt = { issuer = \"i\", audience = \"a\" } }".to_owned(), "no jwks"),
            ("trusted_proxies = [\"proxy.example\"]".to_owned(), "not an address"),
            ("trusted_proxies = [\"10.0.0.1/24\"]".to_owned(), "write \"10.0.0.0/24\""),
        ]
        .into_iter()
        .enumerate()
        {
            let errors = read(&format!("mistake{index}"), &format!("\n{raw}\n")).expect_err(&raw);
            assert_eq!(errors.len(), 1, "{raw}: {errors:?}");
            assert!(errors[0].0 == Some(2) && errors[0].1.contains(part), "{raw}: {errors:?}");
        }
    }
}

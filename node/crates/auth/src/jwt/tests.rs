//! Tests of JWT verification.

use super::super::bearer::TOKEN_LEN_MAX;
use super::super::keys::tests::fixed;
use super::super::scopes::tests::words;
use super::super::signatures;
use super::*;
use arc_swap::ArcSwap;
use data_encoding::BASE64URL_NOPAD;
use hyper::header::{AUTHORIZATION, HeaderValue};
use proptest::prelude::*;
use proto::id::{DEVELOPMENT_SECRET, Principal, RouteId, SealKeys};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair};
use ringway_http::headers::Headers;
use serde_json::{Value, json};
use std::sync::LazyLock;

const ISSUER: &str = "https://id.example";
const AUDIENCE: &str = "https://gw.example/mcp";

/// A generated signing key of the issuer.
pub(crate) enum TestKey {
    Ed(Ed25519KeyPair),
    Ec(EcdsaKeyPair),
}

impl TestKey {
    pub(crate) fn ed() -> Self {
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).expect("random");
        Self::Ed(Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).expect("its own"))
    }

    fn ec() -> Self {
        let kind = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(kind, &random).expect("random");
        Self::Ec(EcdsaKeyPair::from_pkcs8(kind, pkcs8.as_ref(), &random).expect("its own"))
    }

    fn alg(&self) -> &'static str {
        match self {
            Self::Ed(_) => "EdDSA",
            Self::Ec(_) => "ES256",
        }
    }

    pub(crate) fn jwk(&self, kid: &str) -> Value {
        match self {
            Self::Ed(pair) => {
                let x = BASE64URL_NOPAD.encode(pair.public_key().as_ref());
                json!({"kty": "OKP", "crv": "Ed25519", "x": x, "kid": kid, "use": "sig", "alg": "EdDSA"})
            }
            Self::Ec(pair) => {
                let point = pair.public_key().as_ref();
                let [x, y] = [&point[1..33], &point[33..]].map(|part| BASE64URL_NOPAD.encode(part));
                json!({"kty": "EC", "crv": "P-256", "x": x, "y": y, "kid": kid})
            }
        }
    }

    fn sign(&self, message: &[u8]) -> Vec<u8> {
        match self {
            Self::Ed(pair) => pair.sign(message).as_ref().to_vec(),
            Self::Ec(pair) => pair.sign(&SystemRandom::new(), message).expect("signed").as_ref().to_vec(),
        }
    }

    pub(crate) fn token(&self, kid: &str, claims: &Value) -> String {
        let message = message(&json!({"alg": self.alg(), "typ": "at+jwt", "kid": kid}), claims);
        let signature = BASE64URL_NOPAD.encode(&self.sign(message.as_bytes()));
        format!("{message}.{signature}")
    }
}

fn message(header: &Value, claims: &Value) -> String {
    [header, claims].map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".")
}

fn claims() -> Value {
    json!({"iss": ISSUER, "aud": AUDIENCE, "sub": "alice", "exp": now_s() + 300, "iat": now_s()})
}

/// Returns the default claims with one replaced, or removed if `value` is null.
fn claims_with(name: &str, value: Value) -> Value {
    let mut claims = claims();
    if value.is_null() {
        claims.as_object_mut().expect("an object").remove(name);
    } else {
        claims[name] = value;
    }
    claims
}

fn tokens(keys: &[Value]) -> TokenVerifier {
    signatures::install_provider();
    TokenVerifier::with_keys(ISSUER.to_owned(), vec![AUDIENCE.to_owned()], fixed(&json!({"keys": keys})))
}

pub(crate) fn tokens_for(audiences: &[&str]) -> TokenVerifier {
    let keys = fixed(&json!({"keys": [TestKey::ed().jwk("1")]}));
    TokenVerifier::with_keys(
        ISSUER.to_owned(),
        audiences.iter().map(|&audience| audience.to_owned()).collect(),
        keys,
    )
}

pub(crate) fn bearer(token: &str) -> Headers {
    let value = HeaderValue::from_str(&format!("Bearer {token}")).expect("a value");
    Headers::from_iter([(AUTHORIZATION, value)])
}

pub(crate) fn seal(route: &str) -> LoginSeal<'static> {
    static KEYS: LazyLock<ArcSwap<SealKeys>> =
        LazyLock::new(|| ArcSwap::from_pointee(SealKeys::new(&[DEVELOPMENT_SECRET], "ringway")));
    LoginSeal { keys: &KEYS, route: RouteId::from_path(route) }
}

fn check(tokens: &TokenVerifier, token: &str) -> Result<Principal, Denied> {
    authenticate(tokens, token).map(|caller| caller.principal)
}

fn authenticate(tokens: &TokenVerifier, token: &str) -> Result<Caller, Denied> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(tokens.check(&bearer(token), seal("/mcp")))
}

#[test]
fn principal_is_stable_across_tokens_and_keys() {
    let ed = TestKey::ed();
    let ec = TestKey::ec();
    let tokens = tokens(&[ed.jwk("1"), ec.jwk("2")]);
    let alice = check(&tokens, &ed.token("1", &claims())).expect("good");
    for claims in [
        claims_with("exp", json!(now_s() + 9)),
        claims_with("exp", json!(now_s() - 30)),
        claims_with("nbf", json!(now_s() + 30)),
        claims_with("aud", json!(["other", AUDIENCE])),
        claims_with("scope", json!("x")),
    ] {
        assert_eq!(check(&tokens, &ed.token("1", &claims)), Ok(alice), "{claims}");
        assert_eq!(check(&tokens, &ec.token("2", &claims)), Ok(alice), "{claims}");
    }

    let bob = check(&tokens, &ed.token("1", &claims_with("sub", json!("bob")))).expect("good");
    assert_ne!(alice, bob);
    assert_ne!(bob, Principal::ANYONE);
    let unnamed = message(&json!({"alg": "ES256"}), &claims());
    let unnamed = format!("{unnamed}.{}", BASE64URL_NOPAD.encode(&ec.sign(unnamed.as_bytes())));
    assert_eq!(check(&tokens, &unnamed), Ok(alice), "a token need not name its key");
}

#[test]
fn rejects_invalid_claims() {
    let pair = TestKey::ed();
    let tokens = tokens(&[pair.jwk("1")]);
    for (name, value) in [
        ("iss", Value::Null),
        ("iss", json!("https://id.example/")),
        ("iss", json!([ISSUER])),
        ("iss", json!([ISSUER, "https://other.example"])),
        ("aud", Value::Null),
        ("aud", json!("https://gw.example/mcp/")),
        ("aud", json!("https://GW.example/mcp")),
        ("aud", json!(["other"])),
        ("aud", json!([])),
        ("aud", json!(7)),
        ("sub", Value::Null),
        ("sub", json!("")),
        ("sub", json!(7)),
        ("sub", json!(["alice"])),
        ("exp", Value::Null),
        ("exp", json!(now_s() - 90)),
        ("exp", json!("99999999999")),
        ("exp", json!(-1)),
        ("exp", json!([])),
        ("nbf", json!(now_s() + 90)),
        ("nbf", json!("0")),
        ("nbf", json!(1e300)),
    ] {
        let denied = check(&tokens, &pair.token("1", &claims_with(name, value.clone())));
        assert!(matches!(denied, Err(Denied::BadCredentials(_))), "{name} = {value}: {denied:?}");
    }

    // A duplicate claim is rejected, because parsers could disagree on its value.
    let twice = claims().to_string().replacen('{', "{\"sub\":\"bob\",", 1);
    let header = BASE64URL_NOPAD.encode(json!({"alg": "EdDSA", "kid": "1"}).to_string().as_bytes());
    let message = format!("{header}.{}", BASE64URL_NOPAD.encode(twice.as_bytes()));
    let token = format!("{message}.{}", BASE64URL_NOPAD.encode(&pair.sign(message.as_bytes())));
    assert!(check(&tokens, &token).is_err());
}

#[test]
fn rejects_tokens_not_signed_by_issuer() {
    let ed = TestKey::ed();
    let ec = TestKey::ec();
    let stranger = TestKey::ed();
    let tokens = tokens(&[ed.jwk("1"), ec.jwk("2")]);
    let public = |pair: &TestKey| match pair {
        TestKey::Ed(pair) => pair.public_key().as_ref().to_vec(),
        TestKey::Ec(pair) => pair.public_key().as_ref().to_vec(),
    };
    let with_secret = |header: &Value, secret: &[u8]| {
        let message = message(header, &claims());
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), message.as_bytes());
        format!("{message}.{}", BASE64URL_NOPAD.encode(tag.as_ref()))
    };
    let mut invalid = vec![
        stranger.token("1", &claims()),
        stranger.token("3", &claims()),
        ed.token("2", &claims()), // the other key's id
        // The public key used as an HMAC secret.
        with_secret(&json!({"alg": "HS256", "kid": "1"}), &public(&ed)),
        with_secret(&json!({"alg": "HS256", "kid": "2"}), &public(&ec)),
        with_secret(&json!({"alg": "HS256"}), ed.jwk("1").to_string().as_bytes()),
        // An algorithm that doesn't match the key.
        format!("{}.{}", message(&json!({"alg": "ES256", "kid": "1"}), &claims()), "AA"),
    ];
    for alg in ["none", "None", "NONE", "nOnE", "", "HS256", "RS256", "ES512", "EdDSA "] {
        let unsigned = message(&json!({"alg": alg, "kid": "1"}), &claims());
        invalid.extend([format!("{unsigned}."), unsigned.clone(), format!("{unsigned}.AAAA")]);
        // A key embedded in the token.
        let header = json!({"alg": alg, "kid": "1", "jwk": stranger.jwk("1"), "jku": "http://127.0.0.1:1/"});
        invalid.push(format!("{}.{}", message(&header, &claims()), "AAAA"));
    }

    let header = json!({"alg": "EdDSA", "jwk": stranger.jwk("3"), "kid": "3"});
    let signed = message(&header, &claims());
    invalid.push(format!("{signed}.{}", BASE64URL_NOPAD.encode(&stranger.sign(signed.as_bytes()))));
    for token in invalid {
        assert!(check(&tokens, &token).is_err(), "{token}");
    }
}

#[test]
fn requires_single_bearer_token_within_size_limit() {
    let pair = TestKey::ed();
    let tokens = tokens(&[pair.jwk("1")]);
    let good = pair.token("1", &claims());
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let check_headers = |values: &[&str]| {
        let mut headers = Headers::new();
        for value in values {
            headers.append(AUTHORIZATION, HeaderValue::from_str(value).expect("a value"));
        }
        runtime.block_on(tokens.check(&headers, seal("/mcp")))
    };
    assert!(check_headers(&[&format!("Bearer {good}")]).is_ok());
    assert!(check_headers(&[&format!("bearer {good}")]).is_ok());

    let two = format!("Bearer {good}");
    let huge = pair.token("1", &claims_with("pad", json!("x".repeat(TOKEN_LEN_MAX))));
    for invalid in [
        &[][..],
        &[""],
        &["Bearer"],
        &["Bearer "],
        &["Basic YTpi"],
        &[&good],
        &[&two, &two],
        &[&two, "Bearer x"],
        &[&format!("Bearer {good} {good}")],
        &[&format!("Bearer {huge}")],
    ] {
        assert!(matches!(check_headers(invalid), Err(Denied::BadCredentials(_))), "{invalid:?}");
    }
}

#[test]
fn cache_entry_ends_on_key_change_or_expiry() {
    let (old, new) = (TestKey::ed(), TestKey::ed());
    let tokens = tokens(&[old.jwk("old")]);
    let token = old.token("old", &claims());
    let caller = authenticate(&tokens, &token).expect("good");
    let alice = caller.principal;
    assert_eq!(check(&tokens, &token), Ok(alice), "remembered");
    tokens.keys.replace(&json!({"keys": [old.jwk("old"), new.jwk("new")]}));
    assert_eq!(check(&tokens, &token), Ok(alice));
    assert_eq!(check(&tokens, &new.token("new", &claims())), Ok(alice));
    tokens.keys.replace(&json!({"keys": [new.jwk("new")]}));
    assert!(check(&tokens, &token).is_err(), "its key was withdrawn");

    let mut name = [0; 32];
    let version = tokens.keys.snapshot().version;
    tokens.cache_token(
        name,
        CachedToken { caller: caller.clone(), until_s: now_s() + 9, version, stamp: None },
    );
    assert_eq!(tokens.cached_caller(&name, version, None), Some(caller.clone()));
    tokens.cache_token(
        name,
        CachedToken { caller: caller.clone(), until_s: now_s() - 1, version, stamp: None },
    );
    assert_eq!(tokens.cached_caller(&name, version, None), None);
    for filled in 0..VERIFIED_MAX + 10 {
        name[..8].copy_from_slice(&filled.to_be_bytes());
        tokens.cache_token(
            name,
            CachedToken { caller: caller.clone(), until_s: now_s() + 9, version, stamp: None },
        );
    }
    assert_eq!(tokens.verified.lock().expect("whole").len(), VERIFIED_MAX);
}

#[test]
fn required_scopes_match_in_any_claim_format() {
    let pair = TestKey::ed();
    let tokens =
        TokenVerifier { scopes: Scopes::new(&[], &words("read write"), &[]), ..tokens(&[pair.jwk("1")]) };
    for (name, value, is_enough) in [
        ("scope", json!("openid write read"), true),
        ("scp", json!("read write"), true),
        ("scp", json!(["read", "write"]), true),
        ("scope", json!("read writes"), false),
        ("scope", json!({"read": true, "write": true}), false),
        ("scp", json!(["read"]), false),
        ("iat", json!(1), false),
    ] {
        let checked = check(&tokens, &pair.token("1", &claims_with(name, value.clone())));
        assert_eq!(checked.is_ok(), is_enough, "{name} = {value}: {checked:?}");
        assert!(is_enough || checked == Err(Denied::InsufficientScope), "{name} = {value}: {checked:?}");
    }
}

#[test]
fn identity_has_name_and_tracked_claims() {
    let pair = TestKey::ed();
    let tokens = tokens(&[pair.jwk("1")]);
    let token = pair.token("1", &claims_with("groups", json!(["admins"])));
    let identity = |token: &str| authenticate(&tokens, token).expect("good").identity;
    assert_eq!((identity(&token).issuer.as_deref(), &*identity(&token).name), (Some(ISSUER), "alice"));
    assert!(identity(&token).claims.is_empty());
    tokens.track_claims(&["groups".to_owned(), "sub".to_owned()].into());
    assert_eq!(identity(&token).claims.get("groups"), Some(&json!(["admins"])));
    tokens.track_claims(&["iat".to_owned()].into());
    assert_eq!(identity(&token).claims.len(), 3, "requests under the earlier rules need their claims");
}

#[test]
fn rejects_non_access_tokens() {
    let pair = TestKey::ed();
    let tokens = tokens(&[pair.jwk("1")]);
    let with_typ = |typ: Value| {
        let message = message(&json!({"alg": "EdDSA", "typ": typ, "kid": "1"}), &claims());
        format!("{message}.{}", BASE64URL_NOPAD.encode(&pair.sign(message.as_bytes())))
    };
    for typ in ["JWT", "jwt", "at+jwt", "application/AT+JWT"] {
        assert!(check(&tokens, &with_typ(json!(typ))).is_ok(), "{typ}");
    }

    for typ in ["logout+jwt", "application/secevent+jwt", "DPoP+JWT"] {
        let checked = check(&tokens, &with_typ(json!(typ)));
        assert_eq!(checked, Err(Denied::BadCredentials(NOT_ACCESS_TOKEN)), "{typ}");
    }
    for (name, value) in
        [("events", json!({})), ("typ", json!("Refresh")), ("typ", json!("ID")), ("token_use", json!("id"))]
    {
        assert!(check(&tokens, &pair.token("1", &claims_with(name, value))).is_err(), "{name}");
    }
    assert!(check(&tokens, &pair.token("1", &claims_with("typ", json!("Bearer")))).is_ok());
}

#[test]
fn cognito_client_id_replaces_a_missing_audience() {
    let pair = TestKey::ed();
    let tokens = tokens(&[pair.jwk("1")]);
    for (aud, client_id, token_use, is_valid) in [
        (None, AUDIENCE, Some("access"), true),
        (Some(AUDIENCE), "other", Some("access"), true),
        (None, "other", Some("access"), false),
        (Some("other"), AUDIENCE, Some("access"), false),
        (None, AUDIENCE, None, false),
    ] {
        let mut claims = claims_with("aud", json!(aud));
        claims["client_id"] = json!(client_id);
        claims["token_use"] = json!(token_use);
        assert_eq!(check(&tokens, &pair.token("1", &claims)).is_ok(), is_valid, "{claims}");
    }
}

#[test]
fn entra_scopes_match_in_both_spellings() {
    let pair = TestKey::ed();
    let scopes = Scopes::new(&words("api://tools/call"), &[], &[]);
    let tokens = TokenVerifier { scopes, ..tokens(&[pair.jwk("1")]) };
    let has = |claim, needed| {
        let caller = authenticate(&tokens, &pair.token("1", &claims_with(claim, json!("write"))));
        caller.expect("valid").identity.has_scopes(&words(needed))
    };
    assert!(has("scp", "write api://tools/write"));
    assert!(
        !has("scp", "api://other/write") && !has("scp", "admin/write") && !has("scp", "api://tools/call")
    );
    assert!(!has("scope", "api://tools/write"));
}

#[test]
fn key_may_be_replaced_under_the_same_id() {
    let file = std::env::temp_dir().join(format!("ringway-same-kid-{}", std::process::id()));
    let publish = |pair: &TestKey| std::fs::write(&file, json!({"keys": [pair.jwk("1")]}).to_string());
    let (old, new) = (TestKey::ed(), TestKey::ed());
    publish(&old).expect("a temporary file");
    let keys = IssuerKeys::new(&ringway_config::Jwks::File(file.clone()), None).expect("keys");
    let tokens = TokenVerifier { keys, ..tokens(&[old.jwk("1")]) };
    publish(&new).expect("a temporary file");
    assert!(check(&tokens, &new.token("1", &claims())).is_ok());
    std::fs::remove_file(&file).expect("it exists");
}

/// Test vector from RFC 7515, A.2: the only signature here that this file did not generate.
#[test]
fn verifies_rfc_7515_rsa_test_vector() {
    signatures::install_provider();
    let n = "ofgWCuLjybRlzo0tZWJjNiuSfb4p4fAkd_wWJcyQoTbji9k0l8W26mPddxHmfHQp-Vaw-4qPCJrcS2mJPMEzP1Pt0Bm4d4QlL-yRT-SFd2lZS-pCgNMsD1W_YpRPEwOWvG6b32690r2jZ47soMZo9wGzjb_7OMg0LOL-bSf63kpaSHSXndS5z5rexMdbBYUsLA9e-KXBdQOS-UTo7WTBEMa2R2CapHg665xsmtdVMTBQY4uDZlxvb3qCo5ZwKh9kG4LT6_I5IhlJH7aGhyxXFvUK-DWNmoudF8NAco9_h9iaGNj8q2ethFkMLs91kzk2PAcDTW9gb54h4FRWyuXpoQ";
    let signed = "eyJhbGciOiJSUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";
    let signature = "cC4hiUPoj9Eetdgtv3hF80EGrhuB__dzERat0XF9g2VtQgr9PJbu3XOiZj5RZmh7AAuHIm4Bh-0Qc_lF5YKt_O8W2Fp5jujGbds9uJdbF9CUAr7t1dnZcAcQjbKBYNX4BAynRFdiuB--f_nZLgrnbyTyWzO75vRK5h6xBArLIARNPvkSjtQBMHlb1L07Qe7K0GarZRmB_eSN9383LcOLn6_dO--xi12jzDwusC-eOkHWEsqtFZESc6BfI7noOPqvhJ1phCnvWh6IeYI2w9QOYEUipUTI8np6LbgGY9Fs98rqVt5AXLIhWkWywlVmtVrBp0igcN_IoypGlUPQGe77Rw";
    // "AAAA" encodes three leading zero bytes.
    let keys = ["", "AAAA"].map(|zeros| json!({"kty": "RSA", "n": format!("{zeros}{n}"), "e": "AQAB"}));
    let set = json!({ "keys": keys });
    let set = KeySet::parse(set.to_string().as_bytes()).expect("a key");
    let is_good = |signed: &str, algorithm| {
        let verify = |key| jsonwebtoken::crypto::verify(signature, signed.as_bytes(), key, algorithm);
        set.candidates(None, algorithm).all(|key| verify(&key.key).expect("a verifier"))
    };
    assert!(is_good(signed, jsonwebtoken::Algorithm::RS256));
    assert!(!is_good(signed, jsonwebtoken::Algorithm::RS384));
    assert!(!is_good(signed, jsonwebtoken::Algorithm::PS256));
    assert!(!is_good(&signed.replace('Q', "R"), jsonwebtoken::Algorithm::RS256));
}

proptest! {
    #[test]
    fn rejects_any_altered_token(index in any::<prop::sample::Index>(), shift in 1u8..64, is_ec in any::<bool>()) {
        let pair = if is_ec { TestKey::ec() } else { TestKey::ed() };
        let tokens = tokens(&[pair.jwk("1")]);
        let token = pair.token("1", &claims());
        const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let mut altered = token.clone().into_bytes();
        let index = index.index(altered.len());
        altered[index] = match ALPHABET.iter().position(|letter| *letter == altered[index]) {
            Some(position) => ALPHABET[(position + usize::from(shift)) % 64],
            None => b'A', // one of the dots
        };
        let altered = String::from_utf8(altered).expect("ASCII");
        prop_assert!(check(&tokens, &altered).is_err(), "{altered}");
        prop_assert!(check(&tokens, &token[..index]).is_err());
        prop_assert!(check(&tokens, &token).is_ok());
    }

    #[test]
    fn rejects_arbitrary_text_without_panic(text in "[ -~]{0,200}") {
        let tokens = tokens_for(&[AUDIENCE]);
        signatures::install_provider();
        prop_assert!(check(&tokens, &text).is_err());
    }
}

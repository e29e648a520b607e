//! Tests the login proxy against the requirements of MCP's "Authorization" and "Security Best Practices".

mod binding;
mod clients;
mod issuers;
mod released;
mod site;

use super::authorization::STEP_TIME_MAX_S;
use super::*;
use crate::timers::ENDPOINTS_TTL;
use ringway_runtime::MutexExt;
use site::{REDIRECT, SECRET, Site, URL};

const OWN_CLIENT: &str = "client_id=gateway&code_verifier=v";
const HOSTED: &str = "https://claude.ai/api/mcp/auth_callback";

#[tokio::test]
async fn metadata_advertises_pkce_and_iss() {
    let reply = Site::new("").await.send(LoginStep::Metadata, "", &[]).await;
    assert_eq!(reply.field("issuer"), URL);
    for part in [r#""code_challenge_methods_supported":["S256"]"#, r#"iss_parameter_supported":true"#] {
        assert!(reply.text.contains(part), "{reply:?}");
    }
}

#[tokio::test]
async fn consent_page_shows_the_request_as_text_and_cannot_be_framed() {
    let site = Site::new("scopes = ['read', 'write']").await;
    let client = site.register("<b>\"A&B\u{202e}", &[HOSTED]).await.field("client_id");
    let page = site.authorize(&client, HOSTED).await;
    for text in ["&lt;b&gt;&quot;A&amp;B", "read write", HOSTED, URL] {
        assert!(page.text.contains(text) && !page.text.contains('\u{202e}'), "{page:?}");
    }
    assert!(page.header("content-security-policy").contains("frame-ancestors 'none'"));
    assert_eq!((page.header("x-frame-options"), page.header("cache-control")), ("DENY", "no-store"));
}

#[tokio::test]
async fn consent_form_cannot_be_forged() {
    let site = Site::new("").await;
    let (page, other) =
        (site.authorize("gateway", REDIRECT).await, site.authorize("gateway", REDIRECT).await);
    site.decide(&page, "allow", &[other.cookie()]).await.assert_refused("another browser");
    for foreign in [("sec-fetch-site", "same-site"), ("origin", "https://gw.tes"), ("origin", "null")] {
        site.decide(&page, "allow", &[page.cookie(), foreign]).await.assert_refused("another site");
    }
    let own = [other.cookie(), page.cookie(), ("origin", "https://gw.test")];
    assert!(site.decide(&page, "allow", &own).await.query().contains_key("code_challenge"));
}

#[tokio::test]
async fn denial_returns_to_the_client_without_a_code() {
    let site = Site::new("").await;
    let page = site.authorize("gateway", REDIRECT).await;
    let query = site.decide(&page, "deny", &[page.cookie()]).await.query();
    assert_eq!(["error", "state", "iss"].map(|name| &query[name]), ["access_denied", "own", URL]);
    assert!(!query.contains_key("code") && site.issuer.locked().requests.is_empty());
}

#[tokio::test]
async fn callback_needs_a_recent_approval_in_the_same_browser() {
    let mut site = Site::new("").await;
    let page = site.authorize("gateway", REDIRECT).await;
    let (approval, other) = (site.decide(&page, "allow", &[page.cookie()]).await, site.approve().await);
    let (state, cookie) = (&approval.query()["state"], approval.header("set-cookie"));
    assert!(cookie.starts_with("__Host-") && cookie.ends_with("HttpOnly; SameSite=Lax; Secure"), "{cookie}");
    site.call_back(state, &[page.cookie(), other.cookie()]).await.assert_refused("another browser");

    let without_consent = Site::new("consent = false").await.authorize("gateway", REDIRECT).await.query();
    for unapproved in ["", page.form_request(), &without_consent["state"]] {
        site.call_back(unapproved, &[page.cookie(), approval.cookie()])
            .await
            .assert_refused("not started here");
    }

    let done = site.call_back(state, &[approval.cookie()]).await;
    assert!(
        cookie.starts_with(done.cookie().1) && done.header("set-cookie").contains("Max-Age=0"),
        "{done:?}"
    );
    site.now_s += STEP_TIME_MAX_S + 1;
    site.call_back(state, &[approval.cookie()]).await.assert_refused("expired");
}

#[tokio::test]
async fn code_is_bound_to_client_verifier_and_redirect() {
    let site = Site::new("").await;
    let code = site.get_code().await;
    for rest in [
        "client_id=b&code_verifier=v",
        "client_id=gateway&code_verifier=w",
        &format!("{OWN_CLIENT}&redirect_uri=x"),
    ] {
        site.redeem(&code, rest).await.assert_refused("invalid_grant");
    }
    site.redeem("issued", OWN_CLIENT).await.assert_refused("invalid_grant");
    assert_eq!(site.redeem(&code, OWN_CLIENT).await.status, 200);
    assert_eq!(site.last_request()["code"], "issued");
    assert!(site.reports.locked().is_empty());
}

#[tokio::test]
async fn redirect_must_equal_a_registered_and_allowed_one() {
    let site = Site::new("redirects = 'https://app.test/*'").await;
    let client = site.register("a", &["https://app.test/a", REDIRECT, HOSTED]).await.field("client_id");
    for uri in ["https://app.test/a", "http://127.0.0.1:2/cb"] {
        assert_eq!(site.authorize(&client, uri).await.status, 200, "{uri}");
    }
    for uri in ["https://app.test/a/", "https://app.test:443/a", "http://127.0.0.1:1/other", HOSTED] {
        site.authorize(&client, uri).await.assert_refused(uri);
    }
    site.authorize("unknown", REDIRECT).await.assert_refused("invalid_client");
    Site::new("").await.authorize(&client, "https://app.test/a").await.assert_refused("route's redirects");
}

#[tokio::test]
async fn popular_clients_register_only_with_consent() {
    let (with, without) = (Site::new("").await, Site::new("consent = false").await);
    for uri in [
        "https://vscode.dev/redirect",
        "cursor://anysphere.cursor-mcp/oauth/callback",
        "https://claude.ai/api/mcp/auth_callback",
    ] {
        assert_eq!(with.register("a", &[uri]).await.status, 201);
        without.register("a", &[uri]).await.assert_refused(uri);
    }
    assert_eq!(without.register("a", &[HOSTED, REDIRECT]).await.field("client_id"), "gateway");
}

#[tokio::test]
async fn operator_chooses_the_issuers_parameters() {
    for (settings, name, at_login, at_refresh) in [
        ("", "prompt", Some("consent"), None),
        ("login_params.prompt = ''", "prompt", None, None),
        ("login_params.prompt = 'login'", "prompt", Some("login"), None),
        ("login_params.audience = 'api'", "audience", Some("api"), None),
        ("login_params.resource = 'api'", "resource", Some("api"), Some("api")),
        ("scopes = 'api://a/b'", "prompt", None, None),
        ("scopes = 'api://a/b'", "scope", Some("api://a/b"), Some("api://a/b")),
        ("scopes = 'read'", "scope", Some("read"), None),
    ] {
        let site = Site::new(settings).await;
        assert_eq!(site.approve().await.query().remove(name).as_deref(), at_login, "{settings}");
        site.refresh("r").await;
        assert_eq!(site.last_request().remove(name).as_deref(), at_refresh, "{settings}");
    }
}

/// Logs in at an issuer whose ID token has `claims`.
async fn log_in_by_id_token(claims: Value) -> (Site, site::Reply) {
    let site =
        Site::new("use_id_token = true\nrequire.email = ['ann@corp.test', 'b']\ncaller_claim = 'email'")
            .await;
    let tokens =
        json!({ "access_token": "is opaque", "id_token": site.sign(claims), "refresh_token": "lasting" });
    site.issuer.locked().token_response = (200, tokens);
    let reply = site.redeem(&site.get_code().await, OWN_CLIENT).await;
    (site, reply)
}

#[tokio::test]
async fn id_token_is_sealed_to_its_route() {
    let (mut site, tokens) = log_in_by_id_token(json!({ "aud": "gateway" })).await;
    assert!(tokens.text.contains(r#""expires_in":600"#) && !tokens.text.contains("is opaque"), "{tokens:?}");
    let [access, refresh] = ["access_token", "refresh_token"].map(|name| tokens.field(name));
    assert!(site.authenticate(&site.refresh(&refresh).await.field("access_token")).await.is_ok());
    assert_eq!(site.last_request()["refresh_token"], "lasting");
    for other in [&refresh, &site.sign(json!({ "aud": "gateway" })), &site.sign(json!({ "aud": URL }))] {
        assert!(site.authenticate(other).await.is_err());
    }

    site.path = "/other";
    assert!(site.authenticate(&access).await.is_err());
    site.refresh(&refresh).await.assert_refused("invalid_grant");
    assert_eq!(log_in_by_id_token(json!({ "aud": "another client" })).await.1.status, 502);
}

#[tokio::test]
async fn unverified_email_matches_nothing() {
    for (mut claims, is_verified) in [
        (json!({ "email_verified": true }), true),
        (json!({ "email_verified": "true" }), true),
        (json!({ "email_verified": false }), false),
        (json!({}), false),
    ] {
        (claims["aud"], claims["email"]) = ("gateway".into(), "ann@corp.test".into());
        let (site, tokens) = log_in_by_id_token(claims).await;
        let caller = site.authenticate(&tokens.field("access_token")).await.expect("valid");
        let uses = [
            caller.find_unmet(&site.route).is_none(),
            caller.alias().is_some(),
            caller.claims.contains_key("email"),
        ];
        assert_eq!(uses, [is_verified; 3]);
    }
}

#[tokio::test]
async fn issuers_errors_name_their_cause_and_no_secret() {
    let site = Site::new("").await;
    let error =
        |code| json!({ "error": code, "error_description": format!("{SECRET} the%2Fsecret refresh-token") });
    for (response, status, cause) in [
        ((401, error("invalid_client")), 502, "client_secret_file: invalid_client: *** *** ***"),
        ((403, error("invalid_grant")), 400, "invalid_grant: *** *** ***"),
        ((429, error("slow_down")), 502, "unavailable"),
        ((503, json!("a page")), 502, "503"),
        ((200, json!({ "access_token": "opaque" })), 200, "use_id_token"),
        ((200, json!({ "access_token": site.sign(json!({ "aud": "other" })) })), 200, "another audience"),
    ] {
        site.issuer.locked().token_response = response;
        let reply = site.refresh("refresh-token").await;
        assert!(reply.status == status && !reply.text.contains("secret"), "{reply:?}");
        let report = site.reports.locked().pop().expect(cause);
        assert!(report.contains(cause), "{report}");
    }
}

#[tokio::test]
async fn logins_share_a_failed_discovery_and_keep_known_endpoints() {
    let site = Site::new("").await;
    site.issuer.locked().lacks_metadata = true;
    let (first, second) = tokio::join!(site.refresh("r"), site.refresh("r"));
    assert_eq!((first.status, second.status, site.issuer.locked().requests.len()), (502, 502, 2));

    for lacks_metadata in [false, true] {
        site.issuer.locked().lacks_metadata = lacks_metadata;
        assert_eq!(site.refresh("r").await.status, 200);
        tokio::time::pause();
        tokio::time::advance(ENDPOINTS_TTL).await;
        tokio::time::resume();
    }
}

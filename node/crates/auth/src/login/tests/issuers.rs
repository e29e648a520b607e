//! Tests Ringway as the issuer's client.

use super::site::{Reply, Site, to_headers};
use crate::login::LoginStep;
use crate::login::forms::LoginForm;
use ringway_runtime::MutexExt;
use serde_json::json;

async fn call_back(site: &Site, result: &str) -> Reply {
    let approval = site.approve().await;
    let query = format!("{result}&state={}", approval.query()["state"]);
    site.send(LoginStep::Callback, &query, &[approval.cookie()]).await
}

#[tokio::test]
async fn secret_goes_where_the_issuer_wants_it() {
    let (basic, post) = ("client_secret_basic", "client_secret_post");
    for (listed, wants_basic, misses) in [
        (json!([basic]), true, 0),
        (json!([basic]), false, 1),
        (json!([basic, post]), false, 0),
        (json!([basic, post]), true, 1),
        (json!(null), false, 0),
        (json!(null), true, 1),
        (json!(["none"]), false, 0),
    ] {
        let site = Site::new("").await;
        site.issuer.locked().metadata = json!({ "token_endpoint_auth_methods_supported": listed });
        site.issuer.locked().wants_basic = wants_basic;
        assert_eq!([site.refresh("r").await.status, site.refresh("r").await.status], [200; 2], "{listed}");
        assert_eq!(site.last_request().contains_key("client_secret"), !wants_basic);
        assert_eq!(site.issuer.locked().requests.len(), 2 + misses, "{listed}");
    }
}

#[tokio::test]
async fn grant_that_may_be_spent_is_sent_once() {
    for (status, code) in [(400, "invalid_grant"), (401, "invalid_grant"), (500, "server_error")] {
        let site = Site::new("").await;
        site.issuer.locked().token_response = (status, json!({ "error": code }));
        site.refresh("r").await;
        assert_eq!(site.issuer.locked().requests.len(), 2, "the metadata and one attempt");
    }
}

#[tokio::test]
async fn callback_must_name_the_issuer() {
    for (is_promised, iss, is_accepted) in [
        (true, "OWN", true),
        (true, "alias", true),
        (true, "", false),
        (false, "", true),
        (false, "OWNx", false),
    ] {
        let site = Site::new("").await;
        site.issuer.locked().metadata =
            json!({ "issuer": "alias", "authorization_response_iss_parameter_supported": is_promised });
        let result = format!("code=issued&iss={}", iss.replace("OWN", &site.verifier.issuer));
        assert_eq!(call_back(&site, &result).await.status == 302, is_accepted, "{result}");

        let proxy = site.proxy(&|_| {});
        let begun = Reply::new(proxy.begin_own_login().await.expect("a redirect"));
        let query = LoginForm::parse(format!("{result}&state={}", begun.query()["state"]).as_bytes());
        let login = proxy.find_own_login(&query).expect("an own login");
        let finished = proxy.finish_own_login(&login, &query, &to_headers(&[begun.cookie()])).await;
        assert_eq!(finished.is_ok(), is_accepted, "{result}");
    }
}

#[tokio::test]
async fn refusal_names_a_missing_resource() {
    for (settings, has_hint) in [("", true), ("login_params.resource = 'api'", false)] {
        let site = Site::new(settings).await;
        call_back(&site, "error=access_denied").await;
        assert_eq!(site.reports.locked()[0].contains("resource"), has_hint);
    }
}

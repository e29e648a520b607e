//! Pins the values that clients and browsers hold. `released_0_5_0.txt` has those of one login as 0.5.0 issues them
//! under the development secret, and must never change.

use super::site::{REDIRECT, Site};
use crate::jwt::tests::seal;
use crate::login::LoginStep;
use crate::login::tokens::IdToken;

fn released(name: &str) -> &'static str {
    let mut lines = include_str!("released_0_5_0.txt").lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).expect(name)
}

#[tokio::test]
async fn continues_each_step_of_a_released_login() {
    let mut site = Site::new("").await;
    site.now_s = released("time").parse().expect("a number");
    let client = released("client_id");
    assert_eq!(site.register("Editor", &[REDIRECT]).await.field("client_id"), client);
    assert!(site.authorize(client, REDIRECT).await.text.contains("Editor"));

    let form = format!("request={}&decision=allow", released("consent"));
    let approval = site.send(LoginStep::Consent, &form, &[("cookie", released("consent_cookie"))]).await;
    assert_eq!(approval.query()["prompt"], "consent");

    let result = site.call_back(released("state"), &[("cookie", released("state_cookie"))]).await.query();
    assert_eq!(result["state"], "own");
    for code in [released("code"), &result["code"]] {
        let reply =
            site.redeem(code, &format!("client_id={client}&code_verifier=v&redirect_uri={REDIRECT}")).await;
        assert_eq!((reply.status, &*site.last_request()["code"]), (200, "issued"));
    }
}

#[tokio::test]
async fn opens_released_tokens() {
    let settings = "use_id_token = true\nrequire.sub = 'id-1'";
    for site in [Site::new(&format!("{settings}\nbind_tokens = false")).await, Site::new(settings).await] {
        site.refresh(released("refresh_token")).await;
        assert_eq!(site.last_request()["refresh_token"], "lasting");
    }

    let IdToken(token) = seal("/mcp").open(released("access_token")).expect("an ID token");
    assert_eq!(token, released("id_token"));
}

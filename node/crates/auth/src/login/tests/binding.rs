//! Tests `bind_tokens`.

use super::OWN_CLIENT;
use super::site::{Site, URL};
use proto::id::{ClusterSecret, DEVELOPMENT_SECRET, SealKeys};
use ringway_runtime::MutexExt;
use serde_json::json;

/// Returns the issuer's token, and the client's access and refresh tokens.
async fn log_in(site: &Site) -> [String; 3] {
    let issued = site.sign(json!({ "aud": [URL, "gateway"] }));
    site.issuer.locked().token_response.1 =
        json!({ "access_token": issued, "id_token": issued, "refresh_token": "lasting", "expires_in": 600 });
    let reply = site.redeem(&site.get_code().await, OWN_CLIENT).await;
    assert!(!reply.text.contains(&issued) && reply.text.contains(r#""expires_in":600"#), "{reply:?}");
    [issued, reply.field("access_token"), reply.field("refresh_token")]
}

#[tokio::test]
async fn tokens_work_only_for_their_route_and_client() {
    for settings in ["", "use_id_token = true\nrequire.sub = 'id-1'"] {
        let mut site = Site::new(settings).await;
        let [_, access, refresh] = log_in(&site).await;
        assert!(site.authenticate(&access).await.is_ok() && site.authenticate(&refresh).await.is_err());
        assert_eq!(site.refresh(&refresh).await.status, 200);
        assert_eq!(site.last_request()["refresh_token"], "lasting");
        for client in ["other", ""] {
            site.refresh_as(client, &refresh).await.assert_refused("another client_id");
        }

        site.path = "/other";
        assert!(site.authenticate(&access).await.is_err());
        site.refresh(&refresh).await.assert_refused("invalid_grant");
    }
}

#[tokio::test]
async fn sealed_token_is_opened_once_and_yields_the_issuers() {
    let site = Site::new("").await;
    let [issued, access, _] = log_in(&site).await;
    let first = site.authenticate(&access).await.expect("valid");
    assert!(std::sync::Arc::ptr_eq(&first, &site.authenticate(&access).await.expect("cached")));
    assert_eq!(first.unsealed_authorization.as_ref().expect("a header"), &format!("Bearer {issued}"));
    assert!(!format!("{first:?}").contains(&issued));
    assert_eq!(site.authenticate(&issued).await.expect("the issuer's own").unsealed_authorization, None);
}

#[tokio::test]
async fn refresh_follows_the_setting_in_both_directions() {
    let (binding, plain) = (Site::new("").await, Site::new("bind_tokens = false").await);
    let bound = binding.refresh("lasting").await.field("refresh_token");
    plain.refresh_as("other", &bound).await.assert_refused("another client_id");
    assert_eq!(plain.refresh(&bound).await.field("refresh_token"), "lasting");

    binding.issuer.locked().token_response.1["access_token"] = plain.sign(json!({ "aud": URL })).into();
    assert!(plain.authenticate(&binding.refresh(&bound).await.field("access_token")).await.is_ok());
}

#[tokio::test]
async fn refresh_moves_a_login_to_the_new_cluster_secret() {
    let site = Site::new("").await;
    let [_, access, refresh] = log_in(&site).await;
    let new = || ClusterSecret::from_entropy([7; 32]);
    site.seal_keys.store(SealKeys::new(&[new(), DEVELOPMENT_SECRET], "ringway").into());
    assert!(site.authenticate(&access).await.is_ok());
    let moved = site.refresh(&refresh).await;

    site.seal_keys.store(SealKeys::new(&[new()], "ringway").into());
    assert!(site.authenticate(&access).await.is_err());
    site.refresh(&refresh).await.assert_refused("invalid_grant");
    assert!(site.authenticate(&moved.field("access_token")).await.is_ok());
    assert_eq!(site.refresh(&moved.field("refresh_token")).await.status, 200);
}

//! Tests which clients can log in.

use super::HOSTED;
use super::site::{REDIRECT, Site};
use crate::login::LoginStep;
use crate::timers::CLIENT_DOCUMENT_TTL;
use ringway_runtime::MutexExt;
use serde_json::json;

const FOREIGN: &str = "https://other.test/cb";

/// Publishes a metadata document, and returns its URL.
async fn publish(settings: &str) -> (Site, String) {
    let site = Site::new(settings).await;
    let id = format!("{}document", site.verifier.issuer);
    let uris = ["http://127.0.0.1/cb", FOREIGN];
    site.issuer.locked().document =
        (200, json!({ "client_id": id, "client_name": "Editor", "redirect_uris": uris }));
    (site, id)
}

#[tokio::test]
async fn admits_chatgpt_and_documents_by_default() {
    for (site, admits) in [
        (Site::new("").await, true),
        (Site::new(&format!("redirects = '{HOSTED}'\nclient_hosts = []")).await, false),
    ] {
        assert_eq!(site.register("a", &[HOSTED]).await.status, 201);
        for path in ["connector_platform_oauth_redirect", "connector/oauth/a1"] {
            assert_eq!(
                site.register("a", &[&format!("https://chatgpt.com/{path}")]).await.status == 201,
                admits
            );
        }
        let metadata = site.send(LoginStep::Metadata, "", &[]).await.text;
        assert_eq!(metadata.contains(r#""client_id_metadata_document_supported":true"#), admits);
    }
}

#[tokio::test]
async fn document_names_the_client_and_limits_its_redirects() {
    let (site, id) = publish("client_hosts = 'HOST'").await;
    let page = site.authorize(&id, REDIRECT).await;
    assert!(page.text.contains("Editor</dd><dt>Described by</dt><dd>127.0.0.1<"), "{page:?}");
    site.authorize(&id, HOSTED).await.assert_refused("has not registered");
    site.authorize(&id, FOREIGN).await.assert_refused("route's redirects");
    assert_eq!(site.issuer.locked().requests.len(), 1);

    let approval = site.decide(&page, "allow", &[page.cookie()]).await;
    let result = site.call_back(&approval.query()["state"], &[approval.cookie()]).await.query();
    assert_eq!(site.redeem(&result["code"], &format!("client_id={id}&code_verifier=v")).await.status, 200);
}

#[tokio::test]
async fn unlisted_host_is_not_contacted() {
    let (site, id) = publish("").await;
    site.authorize(&id, REDIRECT).await.assert_refused("client_hosts");
    assert!(site.issuer.locked().requests.is_empty());
}

#[tokio::test]
async fn wrong_document_is_refused() {
    let (site, id) = publish("client_hosts = 'HOST'").await;
    site.authorize(&format!("{id}2"), REDIRECT).await.assert_refused("another client_id");
    for (status, cause) in [(302, "302"), (404, "404"), (200, "not JSON")] {
        site.issuer.locked().document = (status, json!("a page"));
        site.authorize(&id, REDIRECT).await.assert_refused(cause);
    }
}

#[tokio::test]
async fn unavailable_document_vouches_for_nothing_new() {
    let (site, id) = publish("client_hosts = 'HOST'").await;
    for (status, padding, expected) in [
        (403, 0, "no name given</em></dd>\n"),
        (200, 9_000, "no name given"),
        (200, 0, "Editor"),
        (503, 0, "Editor"),
        (404, 0, "invalid_client"),
        (503, 0, "no name given"),
    ] {
        site.issuer.locked().document.0 = status;
        site.issuer.locked().document.1["padding"] = " ".repeat(padding).into();
        assert!(site.authorize(&id, REDIRECT).await.text.contains(expected), "{status}: {expected}");
        site.authorize(&id, FOREIGN).await.assert_refused("route's redirects");
        tokio::time::pause();
        tokio::time::advance(CLIENT_DOCUMENT_TTL).await;
        tokio::time::resume();
    }
}

//! Tests which HTTP routes the top-level `auth` covers, and which servers get the caller's token.

use cluster_tests::real::issuer::{self, Issuer};
use cluster_tests::real::mcp::{self, POST_HEADERS};
use cluster_tests::real::{Cluster, HttpResponse, Plan, http};
use serde_json::json;

use super::upstreams::{json_response, server};

/// Starts two nodes whose server tells whether it has got a token.
async fn start(top: &str) -> Cluster {
    let upstream = server(|request| {
        let result = json!({ "has_token": request.headers().contains_key("authorization") });
        async { json_response(200, mcp::result(&json!(1), result).to_string()) }
    })
    .await;
    let routes = [
        ("/mcp", ""),
        ("/trusted", "authorization = 'pass'"),
        ("/tenants", "affinity = { header = 'X-Tenant' }"),
        ("/public", "affinity = 'none'\nauth = 'none'"),
    ];
    let routes = routes
        .map(|(path, settings)| format!("[[route]]\npath = '{path}'\nupstream = '{upstream}'\n{settings}\n"));
    Plan::nodes(2).config(format!("{top}{}", routes.concat())).start().await.unwrap()
}

async fn call(url: &str, token: Option<&str>) -> HttpResponse {
    let bearer = token.map(|token| format!("Bearer {token}"));
    let mut headers = [&POST_HEADERS[..], &[("x-tenant", "one")]].concat();
    headers.extend(bearer.as_deref().map(|bearer| ("authorization", bearer)));
    http::request("POST", url, &headers, mcp::call(1, "any", json!({})).to_string()).await.unwrap()
}

#[tokio::test]
async fn auth_guards_all_routes_and_withholds_tokens() {
    let issuer = Issuer::new().unwrap();
    let cluster = start(&issuer::auth_config_for_file(&issuer.file)).await;
    for (path, status, has_token) in
        [("/mcp", 401, false), ("/trusted", 401, true), ("/tenants/1", 401, false), ("/public", 200, true)]
    {
        for url in cluster.urls_at(path) {
            assert_eq!(call(&url, None).await.status, status, "{url}");
            let reply = call(&url, Some(&issuer.token("ann"))).await.json().unwrap();
            assert_eq!(reply["result"]["has_token"], has_token, "{url}");
        }
    }

    // Clients and browsers can still find out how to call a plain route.
    let node = cluster.node("a");
    let metadata = http::get(&node.url("/.well-known/oauth-protected-resource/tenants")).await.unwrap();
    assert_eq!(metadata.json().unwrap()["authorization_servers"][0], issuer::ISSUER);
    let preflight = [("origin", "http://localhost"), ("access-control-request-method", "PUT")];
    assert_eq!(http::request("OPTIONS", &node.url("/tenants"), &preflight, "").await.unwrap().status, 204);
}

#[tokio::test]
async fn plain_route_is_closed_while_keys_are_unknown() {
    let issuer = Issuer::new().unwrap();
    let auth = issuer::auth_config(&issuer.serve().await.unwrap());
    issuer.start_outage();
    let cluster = start(&auth).await;
    assert_eq!(call(&cluster.node("a").url("/tenants"), Some(&issuer.token("ann"))).await.status, 503);
}

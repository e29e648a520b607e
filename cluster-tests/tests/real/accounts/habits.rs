//! Logins at issuers that depart from the usual, and the page that users see.

use cluster_tests::real::Route;

use super::oauth::{HOUR, route};
use super::vendor::parse;
use super::{Team, Vendor, assert_has, call};

#[tokio::test]
async fn defaults_give_a_lasting_grant_without_an_administrators_consent() {
    let vendor = Vendor::start(HOUR).await;
    vendor.books().has_habits = true;
    let (team, [mut ann]) = Team::start(1, "", &[route(&vendor, "/mcp")]).await;
    let url = team.cluster.url("a");
    let first = parse(ann.begin_login(&url, "/mcp").await.unwrap().as_bytes());
    assert_eq!(
        [&first["access_type"], &first["prompt"], &first["client_id"]],
        ["offline", "consent", "client-0"]
    );

    let refusal = format!("{}?state={}&error=consent_required", first["redirect_uri"], first["state"]);
    let second = ann.visit(&refusal).await.header("location").unwrap().to_owned();
    assert!(!second.contains("prompt"), "{second}");
    assert_eq!(ann.visit(&refusal).await.status, 502, "a login is repeated only once");
    assert_eq!(ann.visit(&vendor.approve(&second, "ann")).await.status, 303);
    assert_eq!(call(&ann.open(&url).await, &url, "whoami").await, "ann");
}

#[tokio::test]
async fn operator_chooses_the_parameters_and_what_the_page_says() {
    let vendor = Vendor::start(HOUR).await;
    let server = || Route::upstream(&format!("{}/mcp", vendor.url));
    let routes = [
        Route::merge(&[("/time", "t_"), ("/team-wiki", "w_"), ("/git", "g_")]),
        server().at("/time"),
        server().at("/team-wiki").toml("account", "{ login_params = { audience = 'api', resource = '' } }"),
        server()
            .at("/git")
            .toml("account", "{ type = 'token', title = 'R&D', help_url = 'https://git.example/new' }"),
    ];
    let (team, [mut ann]) = Team::start(1, "", &routes).await;
    let url = team.cluster.url("a");
    let login = ann.begin_login(&url, "/team-wiki").await.unwrap();
    assert!(login.contains("audience=api") && !login.contains("resource"), "{login}");
    assert_eq!(ann.visit(&vendor.approve(&login, "ann")).await.status, 303);
    assert!(!vendor.books().last_request.0.contains_key("resource"));

    let page = ann.visit(&format!("{url}/accounts")).await.text();
    let places =
        ["token for R&amp;D", "<h2>Team wiki", "needed for Time"].map(|text| page.find(text).expect(&page));
    assert!(places.is_sorted() && !page.contains(&vendor.url), "{page}");
    assert_has(&page, "https://git.example/new");
}

//! Tests consent in Chromium.

use cluster_tests::real::browser::{Browser, Viewport};
use cluster_tests::real::http::{self, Client};
use cluster_tests::real::{Cost, HttpResponse, Plan, Session, wait_for};
use data_encoding::BASE64URL_NOPAD;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::{Company, START_TIMEOUT, sign_in};

const NAME: &str = "<script>document.title = 'run'</script> & Co";
const VERIFIER: &str = "a-verifier-of-at-least-forty-three-characters";

/// A registered client of the merged route.
struct Application {
    url: String,
    id: String,
    /// Any page on loopback will do.
    redirect: String,
}

impl Application {
    async fn register(company: &Company) -> Application {
        let (url, redirect) = (company.urls[1].clone(), company.cluster.node("a").admin_url("/readyz"));
        let metadata = json!({"client_name": NAME, "redirect_uris": [redirect]}).to_string();
        let registered = http::request("POST", &format!("{url}/register"), &[], metadata).await.unwrap();
        Application {
            url,
            redirect,
            id: registered.json().unwrap()["client_id"].as_str().unwrap().to_owned(),
        }
    }

    fn login_url(&self) -> String {
        let Application { url, id, redirect } = self;
        let challenge = BASE64URL_NOPAD.encode(digest(&SHA256, VERIFIER.as_bytes()).as_ref());
        format!(
            "{url}/authorize?client_id={id}&redirect_uri={redirect}&code_challenge={challenge}&scope=mcp.read+mcp.write"
        )
    }

    async fn redeem(&self, query: &Value) -> HttpResponse {
        let code = query["code"].as_str().unwrap();
        let form = format!(
            "grant_type=authorization_code&client_id={}&code_verifier={VERIFIER}&code={code}",
            self.id
        );
        http::request("POST", &format!("{}/token", self.url), &[], form).await.unwrap()
    }
}

/// Waits until the browser is at `url`, and returns the query.
async fn arrive(browser: &mut Browser, url: &str) -> Value {
    wait_for(url, START_TIMEOUT, async || {
        let place = browser
            .evaluate(
                "[location.origin + location.pathname, Object.fromEntries(new URL(location).searchParams)]",
            )
            .await?;
        anyhow::ensure!(place[0] == url, "{place}");
        Ok(place[1].clone())
    })
    .await
}

#[tokio::test]
#[ignore = "needs Node.js and Chromium"]
async fn only_the_approving_browser_gets_a_token() {
    let _cpu = Cost::Core.reserve().await;
    let mut company = Company::start(Plan::nodes(5), "", "okta").await;
    let enter_at = |company: &Company, name| company.balancer.set_targets(vec![company.cluster.listen(name)]);
    let mut browser = Browser::start().await.unwrap();
    enter_at(&company, "a");
    let application = Application::register(&company).await;

    enter_at(&company, "b");
    browser.open(&application.login_url(), Viewport::PHONE).await.unwrap();
    let text = browser.text("main").await.unwrap().unwrap();
    assert!(
        [NAME, "mcp.read mcp.write", &application.redirect].iter().all(|part| text.contains(part)),
        "{text}"
    );
    assert_eq!(browser.check_accessibility().await.unwrap().0, [""; 0]);
    enter_at(&company, "c");
    browser.click("[value=allow]").await.unwrap();
    browser.fill("[name=login]", "").await.unwrap(); // waits for the issuer's page
    company.cluster.kill("c").await.unwrap();
    enter_at(&company, "d");
    sign_in(&mut browser, "ann").await;
    let result = arrive(&mut browser, &application.redirect).await;
    enter_at(&company, "e");
    let tokens = application.redeem(&result).await.json().unwrap();
    let client = Client::with_token(tokens["access_token"].as_str().unwrap());
    let session = Session::open_as(client, &application.url).await.unwrap();
    assert_eq!(
        session.call(&application.url, 1, "greet", json!({"name": "Ann"})).await.unwrap(),
        "Hello, Ann!"
    );

    // The user is still signed in at the issuer, and is asked again.
    browser.evaluate(&format!("setTimeout(() => location = {:?})", application.login_url())).await.unwrap();
    browser.click("[value=deny]").await.unwrap();
    let result = arrive(&mut browser, &application.redirect).await;
    assert!(result["error"] == "access_denied" && result["code"].is_null(), "{result}");

    // Somebody else approves, and sends the issuer's link to the user.
    let page = http::get(&application.login_url()).await.unwrap();
    let form = format!(
        "decision=allow&request={}",
        page.text().split('"').find(|part| part.starts_with("rws1.")).unwrap()
    );
    let cookie = [("cookie", page.header("set-cookie").unwrap())];
    let approval =
        http::request("POST", &format!("{}/consent", application.url), &cookie, form).await.unwrap();
    browser.open(approval.header("location").unwrap(), Viewport::DESKTOP).await.unwrap();
    sign_in(&mut browser, "ann").await;
    let stopped = arrive(&mut browser, &format!("{}/callback", application.url)).await;
    assert!(browser.text("main").await.unwrap().unwrap().contains("another browser"));
    assert_eq!(application.redeem(&stopped).await.json().unwrap()["error"], "invalid_grant");
}

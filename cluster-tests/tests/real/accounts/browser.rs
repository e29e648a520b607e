//! Two users connect their accounts in Chromium, and the official SDKs then act as those users.

use cluster_tests::real::browser::{Browser, Viewport};
use cluster_tests::real::ports::free_port;
use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{Balancer, Cost, Plan, Route, places, prepared, wait_for};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{TIMEOUT, assert_has};
use crate::logins::{self, User as SdkClient};

const DARK_PHONE: Viewport = Viewport { width: 390, height: 960, dark: true, scale: 1 };
const WIKI: &str = "[id='/wiki']";
const GIT: &str = "[id='/git']";
/// Stands for a result with the page's URL.
const LINK: &str = "the link";

/// A user with an open session of each SDK at the merged route.
struct Employee {
    name: &'static str,
    page: String,
    clients: [SdkClient; 2],
}

impl Employee {
    async fn log_in(name: &'static str, url: &str) -> Employee {
        let clients = logins::sdk_commands().map(|mut command| {
            command.env("ACT_AS", name);
            SdkClient::start(command, &[url.to_owned()])
        });
        let mut employee = Employee { name, page: format!("{url}/accounts"), clients };
        employee.check_round(&unconnected()).await;
        employee
    }

    async fn connect_accounts(&self, browser: &mut Browser, viewport: Viewport) {
        let name = self.name;
        browser.open(&self.page, viewport).await.unwrap();
        self.check_page(browser, "signed-out", "h1").await;
        browser.click("[value=log-in]").await.unwrap();
        logins::sign_in(browser, name).await;
        self.check_page(browser, "unconnected", &format!("{GIT} h2")).await;
        assert_has(&browser.text("main").await.unwrap().unwrap(), &format!("signed in as {name}"));

        browser.click(&format!("{WIKI} [value=connect]")).await.unwrap();
        logins::sign_in(browser, &format!("{name}-at-wiki")).await;
        browser.fill(&format!("{GIT} [name=token]"), &format!("token-of-{name}-at-git")).await.unwrap();
        browser.press("Enter").await.unwrap();
        self.check_page(browser, "connected", &format!("{GIT} :text-is('Connected.')")).await;
    }

    /// Waits for the text at `selector`, and leaves a screenshot in the target directory.
    async fn check_page(&self, browser: &mut Browser, step: &str, selector: &str) {
        browser.click(selector).await.unwrap();
        browser
            .screenshot(&places::target().join(format!("accounts-{}-{step}.png", self.name)))
            .await
            .unwrap();
        assert_eq!(browser.check_accessibility().await.unwrap().0, [""; 0]);
        assert_eq!(
            browser.evaluate("document.documentElement.scrollWidth > innerWidth").await.unwrap(),
            false
        );
    }

    /// `expected` has the result of every listed tool.
    async fn assert_results(&mut self, expected: &Value) {
        for client in &mut self.clients {
            client.start_round().await;
        }
        self.check_round(expected).await;
    }

    /// While a server starts, a merged route gives its previous list. Calls must follow the change at once.
    async fn await_results(&mut self, expected: &Value) {
        for client in &mut self.clients {
            wait_for("the list follows the accounts", TIMEOUT, async || {
                client.start_round().await;
                let results = read_results(client, &self.page).await;
                for (tool, text) in
                    results.as_object().unwrap().iter().filter(|(tool, _)| tool.ends_with("whoami"))
                {
                    assert_eq!(text, expected[tool].as_str().unwrap_or(LINK));
                }
                anyhow::ensure!(results == *expected, "{results}");
                Ok(())
            })
            .await;
        }
    }

    async fn check_round(&mut self, expected: &Value) {
        for client in &mut self.clients {
            assert_eq!(read_results(client, &self.page).await, *expected, "{}", self.name);
        }
    }
}

async fn read_results(client: &mut SdkClient, page: &str) -> Value {
    let mut results = client.read_line().await.remove(0);
    for text in results.as_object_mut().unwrap().values_mut() {
        if text.as_str().unwrap().contains(page) {
            *text = LINK.into();
        }
    }
    results
}

fn unconnected() -> Value {
    json!({ "wiki_connect_wiki_account": LINK, "git_connect_git_account": LINK })
}

fn connected(name: &str) -> Value {
    json!({ "wiki_whoami": format!("{name}-at-wiki"), "git_whoami": format!("{name}-at-git") })
}

/// The wiki has an OpenID provider of its own.
async fn start_vendors() -> ([Route; 3], [Process; 2]) {
    let (port, script) = (free_port().unwrap(), prepared::npm("login").unwrap().dir.join("vendor.mjs"));
    let issuer = logins::start_issuer(port, "open", &[]).await;
    let mut command = Command::new("node");
    command.arg(&script).arg(format!("http://localhost:{port}"));
    let dir = places::scratch("wiki").unwrap();
    let (wiki, ready) = Process::spawn("wiki", command, &dir, Ready::Stdout("ready"), TIMEOUT).await.unwrap();

    let git = Route::command(&["node".to_owned(), script.display().to_string()]);
    let routes = [
        Route::merge(&[("/wiki", "wiki_"), ("/git", "git_")]),
        Route::upstream(ready.split_whitespace().last().unwrap()).at("/wiki").text("account", "oauth"),
        git.at("/git").text("account", "token").env(&[("TOKEN", "${account:token}")]),
    ];
    (routes, [issuer, wiki])
}

#[tokio::test]
#[ignore = "needs Node.js, Python and Chromium"]
async fn sdk_clients_act_as_the_users_who_connected() {
    let _cpu = Cost::Core.reserve().await;
    let ([merged, wiki, git], _vendors) = start_vendors().await;
    let port = free_port().unwrap();
    let config = format!("{}{merged}{wiki}{git}", logins::auth_config(port));
    let cluster = Plan::nodes(3).config(config).start().await.unwrap();
    // Each request goes to the next node.
    let balancer = Balancer::for_browsers(cluster.listen_addrs()).unwrap();
    let url = balancer.url("/mcp");
    let _issuer = logins::start_issuer(port, "okta", std::slice::from_ref(&url)).await;
    let (mut ann, mut bob) = (Employee::log_in("ann", &url).await, Employee::log_in("bob", &url).await);

    let mut browser = Browser::start().await.unwrap();
    ann.connect_accounts(&mut browser, Viewport::DESKTOP).await;
    ann.await_results(&connected("ann")).await;
    bob.assert_results(&unconnected()).await;
    bob.connect_accounts(&mut browser, DARK_PHONE).await;
    bob.await_results(&connected("bob")).await;
    ann.assert_results(&connected("ann")).await;

    for server in [WIKI, GIT] {
        browser.click(&format!("{server} [value=disconnect]")).await.unwrap();
        browser.click(&format!("{server} :text-is('Not connected.')")).await.unwrap();
    }
    bob.await_results(&unconnected()).await;
    ann.assert_results(&connected("ann")).await;
}

//! Tests OAuth login with both SDKs at issuers without dynamic client registration, through any node and across a
//! node's death or upgrade.

mod browser;

use std::process::Stdio;
use std::time::Duration;

use cluster_tests::real::browser::Browser;
use cluster_tests::real::ports::free_port;
use cluster_tests::real::process::{Process, Ready, die_with_parent};
use cluster_tests::real::{Balancer, Cluster, Cost, Plan, Route, Upstream, binaries, http, places, prepared};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::released::full_stop::{self, Stop};

const START_TIMEOUT: Duration = Duration::from_secs(30);
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);

/// A running SDK client process.
pub(super) struct User {
    child: Child,
    stdout: Lines<BufReader<ChildStdout>>,
}

impl User {
    pub(super) fn start(mut command: Command, urls: &[String]) -> User {
        command.args(urls).stdin(Stdio::piped()).stdout(Stdio::piped());
        die_with_parent(&mut command);
        let mut child = command.spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap()).lines();
        User { child, stdout }
    }

    /// Returns one round's report for each route.
    pub(super) async fn read_line(&mut self) -> Vec<Value> {
        let line =
            tokio::time::timeout(ROUND_TIMEOUT, self.stdout.next_line()).await.expect("in time").unwrap();
        serde_json::from_str(&line.expect("it has ended")).unwrap()
    }

    /// Reads one round's two counts per route. The second call of each round must refresh the token.
    async fn read_round(&mut self) -> Vec<[u64; 2]> {
        let seen = self.read_line().await;
        assert!(seen.iter().all(|route| route["refreshed"] == 1), "{seen:?}");
        seen.iter().map(|route| [0, 1].map(|at| route["counts"][at].as_u64().unwrap())).collect()
    }

    pub(super) async fn start_round(&mut self) {
        self.child.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
    }
}

pub(super) fn sdk_commands() -> [Command; 2] {
    let mut typescript = Command::new("node");
    typescript.arg(prepared::npm("login").unwrap().dir.join("login.mjs"));
    let mut python = Command::new(prepared::python("python").unwrap());
    python.arg(places::client_sources().join("python").join("login.py"));
    [typescript, python]
}

/// Starts a real OpenID provider, whose registered client serves the routes at `urls`.
pub(super) async fn start_issuer(port: u16, kind: &str, urls: &[String]) -> Process {
    let mut command = Command::new("node");
    command.arg(prepared::npm("login").unwrap().dir.join("issuer.mjs")).arg(port.to_string()).arg(kind);
    command.args(urls.iter().map(|url| format!("{url}/callback")));
    let dir = places::scratch("issuer").unwrap();
    Process::spawn("issuer", command, &dir, Ready::Stdout("ready"), START_TIMEOUT).await.unwrap().0
}

pub(super) fn auth_config(issuer_port: u16) -> String {
    // For a browser, this is another site than the gateway.
    let issuer = format!("http://localhost:{issuer_port}");
    format!(
        "auth.jwt.issuer = {issuer:?}\nauth.jwt.audience = 'api-client-id'\nauth.jwt.jwks = '{issuer}/jwks'\n\
         auth.jwt.scopes = ['openid', 'offline_access', 'mcp.read']\nauth.jwt.required_scopes = ['mcp.read']\n\
         auth.jwt.client_id = 'registered-by-hand'\n"
    )
}

/// Fills in the provider's forms.
pub(super) async fn sign_in(browser: &mut Browser, name: &str) {
    browser.fill("[name=login]", name).await.unwrap();
    browser.fill("[name=password]", "any").await.unwrap();
    browser.click("button").await.unwrap();
    browser.click("button:has-text('Continue')").await.unwrap();
}

async fn assert_other_flows_rejected(url: &str) {
    let authorize = "authorize?code_challenge=c&redirect_uri=http://localhost";
    for (method, step, body, cause) in [
        ("POST", "token".to_owned(), "grant_type=client_credentials", "grant_type must be"),
        ("GET", format!("{authorize}&response_type=token"), "", "response_type must be"),
        ("GET", format!("{authorize}&redirect_uri=https://other.test"), "", "more than once"),
        ("GET", format!("{authorize}.other.test"), "", "not in the route's redirects"),
    ] {
        let response = http::request(method, &format!("{url}/{step}"), &[], body.to_owned()).await.unwrap();
        assert!(response.status == 400 && response.text().contains(cause), "{step}: {}", response.text());
    }
}

/// Three nodes behind a balancer, and a real OpenID provider. `/two` merges `/mcp`, whose `greet` needs a further scope.
struct Company {
    cluster: Cluster,
    balancer: Balancer,
    urls: [String; 2],
    _processes: (Upstream, Process),
}

impl Company {
    async fn start(plan: Plan, settings: &str, kind: &str) -> Company {
        let server = Upstream::fixture().await.unwrap();
        let route = Route::upstream(&server.url);
        Self::start_with_route(plan, settings, kind, free_port().unwrap(), server, route).await
    }

    /// The issuer listens on `port`.
    async fn start_with_route(
        plan: Plan,
        settings: &str,
        kind: &str,
        port: u16,
        server: Upstream,
        route: Route,
    ) -> Company {
        let own = route.toml("tools", "[{ name = 'greet', scope = 'mcp.write' }, { name = 'count' }]");
        let config = format!("{}{own}{}", auth_config(port), Route::merge(&[("/mcp", "")]).at("/two"));
        let cluster = plan.config(format!("{settings}{config}")).start().await.unwrap();
        let balancer = Balancer::for_browsers(cluster.listen_addrs()).unwrap();
        let urls = ["/mcp", "/two"].map(|path| balancer.url(path));
        let issuer = start_issuer(port, kind, &urls).await;
        Company { cluster, balancer, urls, _processes: (server, issuer) }
    }

    /// Logs in with both SDKs, and checks their first round.
    async fn log_in(&self) -> [User; 2] {
        let mut users = sdk_commands().map(|command| User::start(command, &self.urls));
        for user in &mut users {
            assert_eq!(user.read_round().await, [[1, 2]; 2]);
        }
        users
    }

    async fn check_round(&self, users: &mut [User], round: u64) {
        self.balancer.set_targets(self.cluster.listen_addrs());
        for user in users {
            user.start_round().await;
            assert_eq!(user.read_round().await, [[2 * round - 1, 2 * round]; 2]);
        }
    }
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn login_works_without_dynamic_client_registration() {
    let _cpu = Cost::Core.reserve().await;
    for (kind, settings) in [("entra", "auth.jwt.consent = false\n"), ("okta", "")] {
        let mut company = Company::start(Plan::nodes(3), settings, kind).await;
        assert_other_flows_rejected(&company.urls[0]).await;
        let mut users = company.log_in().await;
        let listed = company.cluster.admin_json("a", "/v1/sessions?scope=cluster").await.unwrap();
        company.cluster.kill(listed["sessions"][0]["owner"].as_str().unwrap()).await.unwrap();
        company.check_round(&mut users, 2).await;
    }
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn logins_of_0_4_0_last() {
    keep_logins("0.4.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn logins_of_0_5_0_last() {
    keep_logins("0.5.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn logins_of_0_6_0_last() {
    keep_logins("0.6.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn logins_of_0_7_0_last() {
    keep_logins("0.7.0").await;
}

/// The clients keep their registrations and tokens, and fail if they would have to log in again.
async fn keep_logins(version: &str) {
    let _cpu = Cost::Core.reserve().await;
    let plan = Plan::nodes(3).program(prepared::ringway(version).unwrap());
    let mut company = Company::start(plan, &full_stop::edition_line(version), "okta").await;
    // The sessions of a merged route end with their cluster.
    let mut users = sdk_commands().map(|command| User::start(command, &company.urls[..1]));
    for user in &mut users {
        assert_eq!(user.read_round().await, [[1, 2]]);
    }

    full_stop::upgrade(&mut company.cluster, Stop::Kill).await;
    company.balancer.set_targets(company.cluster.listen_addrs());
    // The first round trades the release's tokens for today's, and the second uses those.
    for counts in [[3, 4], [5, 6]] {
        for user in &mut users {
            user.start_round().await;
            assert_eq!(user.read_round().await, [counts]);
        }
    }
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn logins_survive_upgrade_from_0_8_0_and_rollback() {
    let _cpu = Cost::Core.reserve().await;
    let release = prepared::ringway("0.8.0").unwrap();
    let mut company =
        Company::start(Plan::nodes(3).program(release.clone()).name_edition(), "", "okta").await;
    let mut users = company.log_in().await;

    let mut round = 1;
    for program in [binaries::ringway().await.unwrap(), release] {
        company.cluster.set_program(program);
        for name in company.cluster.names() {
            company.cluster.terminate(&name, ROUND_TIMEOUT).await.unwrap();
            company.cluster.join(&name).await.unwrap();
            round += 1;
            company.check_round(&mut users, round).await;
            company.log_in().await; // its steps alternate between the versions
        }
    }
}

/// The server is another gateway, which has no `jwks` and finds the issuer's keys itself.
#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn server_gets_the_issuers_token_of_a_bound_login() {
    let _cpu = Cost::Core.reserve().await;
    let (server, port) = (Upstream::fixture().await.unwrap(), free_port().unwrap());
    let issuer = format!("http://localhost:{port}");
    let jwt = [("issuer", issuer.as_str()), ("audience", "api-client-id")];
    let checked = Route::upstream(&server.url).at("/checked").table("auth.jwt", &jwt);
    let checker = Plan::nodes(1).routes(&[checked]).start().await.unwrap();
    let route = Route::upstream(&checker.node("a").url("/checked")).text("authorization", "pass");
    Company::start_with_route(Plan::nodes(3), "", "okta", port, server, route).await.log_in().await;
}

#[tokio::test]
async fn each_login_has_its_metadata_at_its_public_path() {
    let paths = [("/first", "/first"), ("/stripped", "/prefix/stripped"), ("/", "")];
    let routes = paths.map(|(path, public)| {
        let (issuer, url) = ("http://127.0.0.1:1", format!("https://gw.test{public}"));
        let jwt = [("issuer", issuer), ("jwks", issuer), ("audience", &url), ("client_id", "c")];
        Route::upstream(issuer).at(path).table("auth.jwt", &jwt)
    });
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    for (_, public) in paths {
        let url = cluster.node("a").url(&format!("/.well-known/oauth-authorization-server{public}"));
        assert_eq!(
            http::get(&url).await.unwrap().json().unwrap()["issuer"],
            format!("https://gw.test{public}")
        );
    }
}

#[tokio::test]
#[ignore = "needs nginx, Node.js and Python"]
async fn login_works_below_a_stripped_prefix() {
    let _cpu = Cost::Core.reserve().await;
    let server = Upstream::fixture().await.unwrap();
    let port = free_port().unwrap();
    let config = format!("{}{}", auth_config(port), Route::upstream(&server.url));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let (_nginx, base) = cluster_tests::real::nginx::Nginx::below_prefix(cluster.listen("a")).await.unwrap();
    let urls = [format!("{base}/mcp")];
    let _issuer = start_issuer(port, "okta", &urls).await;
    for command in sdk_commands() {
        assert_eq!(User::start(command, &urls).read_round().await, [[1, 2]]);
    }
}

//! Tests of the `account` setting.

use super::*;
use crate::{AccountScope, OAuthSettings};

const AUTH: &str = "auth.jwt = { issuer = 'https://login.test', audience = 'gateway' }";
const UPSTREAM: &str = "upstream = 'https://vendor.test/mcp'";
const TOKEN_ENV: &str = "env.TOKEN = '${account:token}'";

fn file(top: &str, route: &str) -> String {
    let state_dir = std::env::temp_dir().join("ringway-unused-state");
    format!("sandbox = false\nstate_dir = {state_dir:?}\n{AUTH}\n{top}\n[[route]]\npath = '/a'\n{route}")
}

fn read_with_secret(top: &str, route: &str) -> Result<Config, ConfigErrors> {
    let secret = ClusterSecret::from_entropy([1; 32]);
    read_with([("RINGWAY_SECRET", &secret.to_text())], &file(top, route), Flags::default())
}

fn scope(route: &str) -> AccountScope {
    AccountScope::clone(read_with_secret("", route).expect(route).routes[0].account().expect(route))
}

#[track_caller]
fn assert_refused(result: Result<Config, ConfigErrors>, cause: &str) {
    let errors = result.expect_err(cause).to_string();
    assert!(errors.contains(cause), "{cause:?} is not in {errors}");
}

/// Each group must have one identity, which no other group has.
fn assert_identities(groups: &[&[&str]], route: fn(&str) -> String) {
    let identity = |text| scope(&format!("account = 'token'\n{}", route(text))).server;
    let mut seen = Vec::new();
    for group in groups {
        let first = identity(group[0]);
        for other in &group[1..] {
            assert_eq!(identity(other), first, "{other}");
        }
        assert!(!seen.contains(&first), "{} is taken for another server: {first}", group[0]);
        seen.push(first);
    }
}

#[test]
fn mistakes_name_their_cause() {
    let merged = format!("merge = [{{ route = '/b' }}]\n[[route]]\npath = '/b'\n{UPSTREAM}");
    for (settings, server, cause) in [
        (TOKEN_ENV, "command = ['sh']", "needs account = \"token\""),
        ("headers.X-Key = '${account:token}'", UPSTREAM, "needs account = \"token\""),
        ("account = 'password'", UPSTREAM, "is neither \"token\" nor \"oauth\""),
        ("account = true", UPSTREAM, "account"),
        ("account.audience = 'a'", UPSTREAM, "audience"),
        ("account.issuer = 'login.test'", UPSTREAM, "issuer must be a URL"),
        ("account.client_secret_file = 'f'", UPSTREAM, "client_secret_file needs client_id"),
        ("account = 'token'\naffinity = 'none'", UPSTREAM, "account is for MCP routes"),
        ("account = 'token'\nauth = 'none'", UPSTREAM, "account needs auth"),
        ("account = 'token'", &merged, "belongs on the members"),
        ("account = 'oauth'", "command = ['sh']", "can only be \"token\" for a command"),
        ("account = 'token'", "command = ['sh']", "needs a variable for the token"),
        ("account = 'token'\nstate = 'shared'\ncommand = ['sh']", TOKEN_ENV, "shared"),
        ("account = 'oauth'", "upstream = 'unix:/run/a.sock'", "needs an upstream with a host name"),
        ("account = 'token'\nheaders.Authorization = 'a'", UPSTREAM, "sets Authorization"),
        ("account = 'oauth'\nauthorization = 'pass'", UPSTREAM, "sets Authorization"),
    ] {
        assert_refused(read_with_secret("", &format!("{settings}\n{server}")), cause);
    }
}

#[test]
fn client_secret_file_is_checked() {
    let text = file("", &format!("{UPSTREAM}\naccount = {{ client_id = 'c', client_secret_file = 'app' }}"));
    let checks = KeyFileChecks {
        client_secret: |path| Err(format!("{} is empty", path.display()).into()),
        ..KeyFileChecks::NONE
    };
    let file = (Path::new("/gateway/node.toml"), text.as_bytes());
    assert_refused(load_file(Some(file), Flags::default(), checks), "/gateway/app is empty");
}

#[test]
fn node_needs_a_secret_and_its_cluster() {
    let route = format!("{UPSTREAM}\naccount = 'token'");
    assert_refused(read(&file("", &route)), "account needs a cluster secret");
    assert_refused(read_with_secret("isolated = true", &route), "isolated nodes can't share accounts");
}

#[test]
fn oauth_settings_are_read() {
    let table = "client_id = 'c', client_secret_file = '/app', scopes = ['a b', 'c'], issuer = 'https://i.test', login_params.prompt = ''";
    let expected = OAuthSettings {
        resource: "https://vendor.test/mcp".into(),
        ca: None,
        client_id: Some("c".into()),
        secret_file: Some("/app".into()),
        scopes: Some(["a", "b", "c"].map(Into::into).into()),
        issuer: Some("https://i.test".into()),
        login_params: [("prompt".into(), String::new())].into(),
    };
    assert_eq!(scope(&format!("{UPSTREAM}\naccount = {{ {table} }}")).oauth, Some(expected));
}

#[test]
fn upstream_identity_ignores_only_queries_and_order() {
    let groups: &[&[&str]] = &[
        &["'https://a.test/mcp'", "'https://a.test/mcp/'", "'https://a.test/mcp?tools=all'"],
        &["'https://b.test/mcp'"],
        &["'http://a.test/mcp'"],
        &["'https://a.test:8443/mcp'"],
        &["'https://a.test/mcp/other'"],
        &["['https://a.test/mcp', 'https://b.test/mcp']", "['https://b.test/mcp', 'https://a.test/mcp']"],
    ];
    assert_identities(groups, |urls| format!("upstream = {urls}"));
}

#[test]
fn command_identity_ignores_only_versions() {
    let groups: &[&[&str]] = &[
        &["npx -y @a/git", "npx -y @a/git@1.0.0", "npx -y @a/git@latest"],
        &["npx -y @b/git@1.0.0"],
        &["npx -y @a/git@npm:other@1.0.0"],
        &["npx -y @a/git@github:other/git"],
        &["npx -y @a/git@https://other.test/git.tgz"],
        &["npx -y @a/git ann@1.0.0"],
        &["npx -y @a/git ann@2.0.0"],
        &["npx --package=git@1.0.0 serve", "npx --package=git@2.0.0 serve"],
        &["npx git"],
        &["uvx git", "uvx git@1.0", "uvx git==2.0"],
        &["uvx --from git==1.0 serve", "uvx --from git>=2 serve"],
        &["uvx --from git@https://other.test/git.whl serve"],
        &["uvx --from other==1.0 serve"],
        &["sh git@1.0"],
        &["sh git@2.0"],
        &["/opt/git/server"],
        &["/opt/wiki/server"],
    ];
    assert_identities(groups, |line| format!("{TOKEN_ENV}\ncommand = {:?}", Vec::from_iter(line.split(' '))));
}

#[test]
fn texts_for_users_leave_the_accounts_as_they_are() {
    let with = |account| format!("{UPSTREAM}\naccount = {account}");
    assert_eq!(scope(&with("{ type = 'token', title = 'Wiki' }")), scope(&with("'token'")));
    assert_eq!(scope(&with("{ help = 'Your work account' }")), scope(&with("'oauth'")));
    for (account, cause) in [
        ("{ help_url = 'javascript:0' }", "help_url must be a URL"),
        ("{ type = 'token', client_id = 'c' }", "takes only title"),
        ("{ login_params.state = 's' }", "state can't be set"),
    ] {
        assert_refused(read_with_secret("", &with(account)), cause);
    }
}

#[test]
fn accounts_outlive_the_date_of_an_update() {
    let of = |words| scope(&format!("account = 'token'\n{TOKEN_ENV}\ncommand = ['npx', {words}]"));
    let updated = of("'--before=2027-01-02T03:04:05Z', 'a@2'");
    assert!(updated.has_accounts_of(&of("'a@1'")) && !updated.has_accounts_of(&of("'b@1'")));
}

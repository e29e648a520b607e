//! The `account` setting: each caller has an own account at the route's server.

use super::auth::KeyFileChecks;
use super::login::check_params;
use super::package::without_dates;
use super::paths::resolve_path;
use super::raw::{ConfigErrors, ConfigTable, Located, StringOrTable};
use super::template::{Segment, Template, ValueSource};
use super::{HeaderTemplate, Route, ServerAddress, ToolRule, Upstream};
use super::{decode_caller_values, encode_caller_values};
use hyper::header::AUTHORIZATION;
use proto::id::{ClusterSecret, DEVELOPMENT_SECRET, Principal, RouteId};
use ringway_http::headers::{CALLER_VALUES, FieldValue, Headers};
use std::array::from_fn;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use wildmatch::WildMatch;

/// The key of `${account:token}` among a request's values.
pub const ACCOUNT_KEY: &str = "account:token";

/// The server to which a route's accounts belong.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("AccountScope({path})")]
pub struct AccountScope {
    pub route: RouteId,
    pub path: String,
    /// The server's URLs, or its command line without versions. Stored with each account, which no other server gets.
    pub server: String,
    /// `None` if users paste a token.
    pub oauth: Option<OAuthSettings>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OAuthSettings {
    /// The server's URL.
    pub resource: String,
    pub ca: Option<PathBuf>,
    pub client_id: Option<String>,
    pub secret_file: Option<PathBuf>,
    pub scopes: Option<Vec<String>>,
    pub issuer: Option<String>,
    /// Parameters of the vendor's login that override Ringway's. An empty value removes the parameter.
    pub login_params: BTreeMap<String, String>,
}

/// What the page of accounts tells users about a route's server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccountTexts {
    pub title: Option<String>,
    pub help: Option<String>,
    pub help_url: Option<String>,
}

/// Stands for `${account:token}` in requests and between nodes, until the token is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccountHolder {
    pub caller: Principal,
    /// In a request, the id of the route that the client has called. At a process's start, the account's enrollment, so that
    /// another token means another process.
    pub tag: u64,
}

impl AccountScope {
    /// Returns whether the accounts that were connected under `other` apply here too.
    pub fn has_accounts_of(&self, other: &Self) -> bool {
        self.has_server(&other.server) && self.oauth.is_some() == other.oauth.is_some()
    }

    pub fn has_server(&self, stored: &str) -> bool {
        self.server == stored
            || without_dates(stored).is_some_and(|words| Some(words) == without_dates(&self.server))
    }

    /// Returns the name of the tool that tells how to connect. Members without prefixes need distinct names.
    pub fn tool_name(&self) -> String {
        let name = self.path.trim_matches('/').replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        format!("connect_{}_account", &name[name.len().saturating_sub(24)..])
    }
}

/// Every call writes and reads the text form, which therefore has a fixed length: one letter for each half of a byte.
impl AccountHolder {
    const TEXT_LEN: usize = 48;
    /// Precedes the text among a request's values. A string can't contain this, since its quotes are escaped.
    const PREFIX: &[u8; 17] = b"\"account:token\":\"";

    /// Avoids parsing all values.
    #[inline]
    pub fn find(headers: &Headers) -> Option<Self> {
        let values = headers.get(CALLER_VALUES)?.as_bytes();
        let start = (0..values.len()).find(|at| values[*at..].first_chunk() == Some(Self::PREFIX))?;
        Self::parse(values[start + Self::PREFIX.len()..].get(..Self::TEXT_LEN)?)
    }

    #[inline]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let halves = <[u8; Self::TEXT_LEN]>::try_from(text).ok()?.map(|letter| letter.wrapping_sub(b'a'));
        let byte = |index: usize| halves[index] << 4 | halves[Self::TEXT_LEN / 2 + index];
        let (caller, tag) = (from_fn(byte), from_fn(|index| byte(size_of::<Principal>() + index)));
        let is_valid = halves.iter().fold(0, |bits, half| bits | half) < 16;
        is_valid.then(|| Self { caller: Principal(caller), tag: u64::from_le_bytes(tag) })
    }

    #[inline]
    fn to_text(self) -> [u8; Self::TEXT_LEN] {
        let mut text = [0; Self::TEXT_LEN];
        let (high, low) = text.split_at_mut(Self::TEXT_LEN / 2);
        low[..size_of::<Principal>()].copy_from_slice(&self.caller.0);
        low[size_of::<Principal>()..].copy_from_slice(&self.tag.to_le_bytes());
        for (high, low) in high.iter_mut().zip(low) {
            (*high, *low) = (b'a' + (*low >> 4), b'a' + (*low & 15));
        }
        text
    }

    pub fn entry(self) -> Option<RouteId> {
        self.tag.try_into().ok().map(RouteId)
    }

    /// Makes the holder a request's only value.
    #[inline]
    pub(super) fn write_alone(self, headers: &mut Headers) {
        let json = [&b"{"[..], Self::PREFIX, &self.to_text(), b"\"}"].concat();
        headers.insert(CALLER_VALUES, FieldValue::new(&json).expect("letters and punctuation"));
    }

    pub fn write_to(self, headers: &mut Headers) {
        let mut values = decode_caller_values(headers);
        values.insert(ACCOUNT_KEY.to_owned(), Some(self.to_string()));
        encode_caller_values(&values, headers);
    }
}

impl fmt::Display for AccountHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_text().escape_ascii().fmt(f)
    }
}

impl Upstream {
    #[inline]
    pub fn account(&self) -> Option<&Arc<AccountScope>> {
        match self {
            Self::Http(server) | Self::HttpSse(server) => server.settings.account.as_ref(),
            Self::Stdio(command) => command.account.as_ref(),
            Self::Merged => None,
        }
    }
}

impl Route {
    #[inline]
    pub fn account(&self) -> Option<&Arc<AccountScope>> {
        self.upstreams.first()?.account()
    }

    /// Returns whether the route or one of its members has `account`.
    pub fn has_accounts(&self) -> bool {
        self.caller_values.0.contains(&ValueSource::Account)
    }

    /// Returns the environment variable in which a stdio server gets the token.
    pub fn token_variable(&self) -> Option<&str> {
        let (name, _) = self.command()?.env.iter().find(|(_, value)| value.contains(ACCOUNT_KEY))?;
        Some(name)
    }

    pub fn needs_state_dir(&self) -> bool {
        self.keeps_state() || self.saves_homes() || self.has_accounts()
    }
}

/// Reads the setting into a route that has its upstreams and its `auth`.
pub(super) fn read(
    table: &mut ConfigTable<'_>,
    route: &mut Route,
    base_dir: Option<&Path>,
    checks: KeyFileChecks,
    errors: &mut ConfigErrors,
) {
    let is_referenced = route.has_accounts();
    let Some(Located { value, location }) = table.take_string_or_table("account", "account", errors) else {
        if is_referenced {
            errors.add(
                None,
                format!("{}: ${{account:token}} needs account = \"token\" on this route", route.path),
            );
        }
        return;
    };
    let (kind, settings) = match value {
        StringOrTable::Word(word) => (Some(word), OAuthSettings::default()),
        StringOrTable::Table(mut table) => {
            route.account_texts = read_texts(&mut table, errors);
            let kind = table.take_choice("type", &["oauth", "token"].map(|word| (word, word)), errors);
            let kind = kind.map(|it| it.value.to_owned());
            (kind, read_oauth(table, base_dir, checks, errors))
        }
    };
    let oauth = match kind.as_deref() {
        Some("oauth") | None => Some(settings),
        Some("token") if settings == OAuthSettings::default() => None,
        Some("token") => {
            return errors.add(location, "account: type = \"token\" takes only title, help and help_url");
        }
        Some(word) => {
            return errors.add(location, format!("account {word:?} is neither \"token\" nor \"oauth\""));
        }
    };
    if let Some(conflict) = find_conflict(route, oauth.is_some()) {
        return errors.add(location, format!("account {conflict}"));
    }

    let scope = Arc::new(scope_of(route, oauth));
    route.caller_values.0.insert(ValueSource::Account);
    for upstream in &mut route.upstreams {
        match upstream {
            Upstream::Http(server) | Upstream::HttpSse(server) => {
                let settings = Arc::make_mut(&mut server.settings);
                settings.account = Some(scope.clone());
                settings.passes_authorization = settings.requires_authorization; // the company's token is not for a vendor
                if !is_referenced {
                    let bearer = vec![
                        Segment::Text("Bearer ".to_owned()),
                        Segment::Reference(ValueSource::Account, None),
                    ];
                    settings.headers.push((AUTHORIZATION, HeaderTemplate(Template(bearer))));
                }
            }
            Upstream::Stdio(command) => Arc::make_mut(command).account = Some(scope.clone()),
            Upstream::Merged => {}
        }
    }
}

fn read_texts(table: &mut ConfigTable<'_>, errors: &mut ConfigErrors) -> AccountTexts {
    let [title, help] = ["title", "help"].map(|key| table.take_string(key, errors).map(|it| it.value));
    AccountTexts { title, help, help_url: take_url(table, "help_url", errors) }
}

fn take_url(table: &mut ConfigTable<'_>, key: &'static str, errors: &mut ConfigErrors) -> Option<String> {
    let Located { value, location } = table.take_string(key, errors)?;
    if !value.starts_with("https://") && !value.starts_with("http://") {
        errors.add(location, format!("account: {key} must be a URL such as https://login.example"));
    }
    Some(value)
}

fn read_oauth(
    mut table: ConfigTable<'_>,
    base_dir: Option<&Path>,
    checks: KeyFileChecks,
    errors: &mut ConfigErrors,
) -> OAuthSettings {
    let [client_id, secret_file] =
        ["client_id", "client_secret_file"].map(|key| table.take_string(key, errors));
    let issuer = take_url(&mut table, "issuer", errors);
    let scopes = table.take_strings("scopes", errors);
    let params = table.take_string_table("login_params", errors);
    table.finish(errors);
    let secret_file = secret_file.map(|Located { value, location }| {
        let path = resolve_path(base_dir, &value);
        match (checks.client_secret)(&path) {
            _ if client_id.is_none() => errors.add(location, "account: client_secret_file needs client_id"),
            Err(error) => errors.add(location, error),
            Ok(()) => {}
        }
        path
    });
    OAuthSettings {
        client_id: client_id.map(|it| it.value),
        secret_file,
        scopes: scopes.map(|list| {
            list.value.iter().flat_map(|it| it.value.split_whitespace()).map(str::to_owned).collect()
        }),
        issuer,
        login_params: params.map(|table| check_params(table.value, errors)).unwrap_or_default(),
        ..OAuthSettings::default()
    }
}

fn find_conflict(route: &Route, is_oauth: bool) -> Option<&'static str> {
    Some(match route.upstreams.first()? {
        _ if !route.speaks_mcp() => "is for MCP routes",
        _ if route.auth.is_none() => "needs auth, which tells users apart",
        Upstream::Merged => "belongs on the members of a merged route",
        Upstream::Stdio(_) if is_oauth => {
            "can only be \"token\" for a command, since OAuth is for HTTP servers; in a table, write type = \"token\""
        }
        Upstream::Stdio(_) if !route.has_accounts() => {
            "needs a variable for the token: env = { NAME = \"${account:token}\" }"
        }
        Upstream::Stdio(_) => return None,
        Upstream::Http(server) | Upstream::HttpSse(server) => match &server.settings {
            _ if is_oauth && matches!(server.url.server(), ServerAddress::Unix(_)) => {
                "with OAuth needs an upstream with a host name"
            }
            settings
                if !route.has_accounts()
                    && (settings.requires_authorization
                        || settings.headers.iter().any(|(name, _)| name == AUTHORIZATION)) =>
            {
                "sets Authorization, as this route does too: remove that, or put ${account:token} into another header"
            }
            _ => return None,
        },
    })
}

fn scope_of(route: &Route, mut oauth: Option<OAuthSettings>) -> AccountScope {
    let servers = || route.upstreams.iter().filter_map(Upstream::server);
    if let Some((oauth, first)) = oauth.as_mut().zip(servers().next()) {
        (oauth.resource, oauth.ca) = (first.url.text().to_string(), first.settings.ca.clone());
    }
    let urls = || {
        let bare = servers()
            .map(|server| server.url.text().split('?').next().unwrap_or_default().trim_end_matches('/'));
        Vec::from_iter(BTreeSet::from_iter(bare))
    };
    let words = route.command().map_or_else(urls, |command| command.words_without_versions());
    AccountScope {
        route: route.id,
        path: route.path.clone(),
        server: serde_json::json!(words).to_string(),
        oauth,
    }
}

/// Lets every caller of a route with tool rules see how to connect. Those rules are about the server's own tools.
pub(super) fn allow_connect_tools(routes: &mut [Route]) {
    let scopes = Vec::from_iter(routes.iter().filter_map(|route| route.account().cloned()));
    for route in routes {
        let mounts =
            route.members.iter().map(|member| (&member.route, &*member.prefix)).chain([(&route.path, "")]);
        let tool = |(path, prefix): (&String, &str)| {
            Some(prefix.to_owned() + &scopes.iter().find(|it| it.path == *path)?.tool_name())
        };
        let names = Vec::from_iter(mounts.filter_map(tool).map(|name| WildMatch::new(&name)));
        if let Some(rules) = route.tools.as_mut().filter(|_| !names.is_empty()) {
            let (scopes, claims) = Default::default();
            rules.insert(
                0,
                ToolRule { names, callers: None, scopes, claims, denies: false, calls_per_minute: None },
            );
        }
    }
}

pub(super) fn check_node(
    routes: &[Route],
    secrets: Option<&[ClusterSecret]>,
    is_isolated: bool,
    errors: &mut ConfigErrors,
) {
    let Some(Route { path, .. }) = routes.iter().find(|route| route.account().is_some()) else { return };
    if is_isolated {
        errors.add(None, format!("{path}: isolated nodes can't share accounts"));
    } else if secrets.is_some_and(|secrets| secrets.iter().all(|secret| *secret == DEVELOPMENT_SECRET)) {
        errors.add(None, format!("{path}: account needs a cluster secret to seal the tokens: run `ringway secret`, and set secret_file"));
    }
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn holder_is_found_alone_and_beside_other_values(caller: [u8; 16], tag: u64) {
        let (holder, mut headers) = (AccountHolder { caller: Principal(caller), tag }, Headers::new());
        holder.write_alone(&mut headers);
        assert_eq!(AccountHolder::find(&headers), Some(holder));
        assert_eq!(decode_caller_values(&headers)[ACCOUNT_KEY], Some(holder.to_string()));

        let imitation = format!(r#"{{"{ACCOUNT_KEY}":"{}"}}"#, AccountHolder { tag: !tag, ..holder });
        encode_caller_values(&[("a".to_owned(), Some(imitation))].into(), &mut headers);
        assert_eq!(AccountHolder::find(&headers), None);
        holder.write_to(&mut headers);
        assert_eq!(AccountHolder::find(&headers), Some(holder));
    }
}

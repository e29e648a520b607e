//! Opens MCP clients with the user's flags and credentials.

use crate::admin::AdminClient;
use crate::args::parse_time;
use crate::local::{Logs, ServerArgs, Setup};
use crate::runtime::CliError;
use crate::timers::{SESSION_CLOSE_TIMEOUT, START_GRACE};
use clap::{Args, ValueEnum};
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue, InvalidHeaderValue};
use hyper::{HeaderMap, Method};
use ringway_client::{Client, Error, HttpTransport, RevisionFamily};
use ringway_config::{Auth, Route};
use ringway_text::{DecodeError, decode_text, join_list};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) type McpClient = Client<HttpTransport>;

#[derive(Debug, Args)]
pub(crate) struct ClientArgs {
    /// File with an API key or token. Routes that this command starts need none
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// A header for every request, as 'Name: value'; may be repeated
    #[arg(long = "header", short = 'H', value_name = "HEADER")]
    headers: Vec<String>,
    /// Call as this user on routes that this command starts, for tool rules that name callers
    #[arg(long, value_name = "NAME", conflicts_with = "key_file")]
    caller: Option<String>,
    /// The kind of MCP to speak [default: a session, if the server offers one]
    #[arg(long, value_enum)]
    protocol: Option<Protocol>,
    /// How long to wait for each response
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_time)]
    timeout: Duration,
    /// Show the logs of the nodes and servers that this command starts
    #[arg(long, short)]
    verbose: bool,
    /// Print JSON for scripts
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Protocol {
    /// Up to 2025-11-25, with `initialize`
    Session,
    /// 2026-07-28, without sessions
    Modern,
}

impl ClientArgs {
    fn parse_headers(&self) -> Result<HeaderMap, CliError> {
        let headers: Option<_> = self.headers.iter().map(|header| parse_header(header)).collect();
        headers.ok_or_else(|| CliError::usage("write --header 'Name: value'"))
    }

    /// Returns the values of `--header` by lower-case name. Repeated headers are joined.
    pub(crate) fn header_texts(&self) -> Result<BTreeMap<String, String>, CliError> {
        let headers = self.parse_headers()?;
        let joined = |name| {
            join_list(headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes())))
        };
        Ok(headers.keys().map(|name| (name.to_string(), joined(name))).collect())
    }

    /// `server` may have got its file by default, which clap can't know.
    pub(crate) fn check_caller(&self, server: &ServerArgs) -> Result<(), CliError> {
        if self.caller.is_some() && server.config.is_none() {
            return Err(CliError::usage(
                "--caller is for the routes of a file that this command starts; add --config",
            ));
        }
        Ok(())
    }

    pub(crate) fn logs(&self) -> Logs {
        if self.verbose { Logs::All } else { Logs::Hidden }
    }
}

#[derive(Clone)]
pub(crate) struct Connector {
    pub(crate) timeout: Duration,
    start_timeout: Duration,
    family: Option<RevisionFamily>,
    headers: HeaderMap,
    /// The callers of a local cluster, and their temporary keys unless the user has given credentials.
    callers: Vec<String>,
    keys: Vec<String>,
}

impl Connector {
    pub(crate) fn new(args: &ClientArgs) -> Result<Self, CliError> {
        let mut headers = args.parse_headers()?;
        if let Some(file) = &args.key_file {
            let key = read_key(file)
                .map_err(|error| CliError::usage(format!("--key-file {}: {error}", file.display())))?;
            headers.insert(AUTHORIZATION, key);
        }

        let family = args.protocol.map(|protocol| match protocol {
            Protocol::Session => RevisionFamily::Session,
            Protocol::Modern => RevisionFamily::Modern,
        });
        Ok(Self {
            timeout: args.timeout,
            start_timeout: args.timeout,
            family,
            headers,
            callers: Vec::new(),
            keys: Vec::new(),
        })
    }

    pub(crate) fn has_api_key(&self) -> bool {
        let mut headers =
            self.headers.get(AUTHORIZATION).map(|value| (AUTHORIZATION, value.clone())).into_iter().collect();
        ringway_auth::api_keys::strip_key(&mut headers).is_some()
    }

    /// Creates a connector for a local cluster, with `callers` test users unless the flags name a user.
    pub(crate) fn local(args: &ClientArgs, setup: &mut Setup, callers: usize) -> Result<Self, CliError> {
        let mut connector = Self::new(args)?;
        connector.callers = match &args.caller {
            Some(name) => vec![name.clone()],
            None => (1..=callers).map(|number| format!("ringway-test-{number}")).collect(),
        };
        if !connector.headers.contains_key(AUTHORIZATION) {
            connector.keys = setup.issue_keys(&connector.callers)?;
        }
        for command in setup.config.routes.iter().filter_map(|route| route.command()) {
            connector.start_timeout = connector.start_timeout.max(command.start_timeout + START_GRACE);
        }
        Ok(connector)
    }

    /// Connects to `url`. If `route` is known and has `auth`, the client is the test user with the index `caller`.
    pub(crate) async fn connect(
        &self,
        url: String,
        route: Option<&Route>,
        caller: usize,
    ) -> Result<McpClient, Error> {
        let transport = HttpTransport { urls: vec![url], headers: self.headers_for(route, caller) };
        with_timeout(self.start_timeout, Client::connect(transport, self.family)).await
    }

    /// Returns the credentials and other headers that [`Self::connect`] sends.
    pub(crate) fn headers_for(&self, route: Option<&Route>, caller: usize) -> HeaderMap {
        let caller = caller % self.callers.len().max(1);
        let credentials = match route.and_then(|route| route.auth.as_deref()) {
            Some(Auth::Header(header)) => self.callers.get(caller).map(|name| format!("{header}: {name}")),
            Some(Auth::Jwt(_) | Auth::ApiKeys(..)) => {
                self.keys.get(caller).map(|key| format!("authorization: Bearer {key}"))
            }
            None => None,
        };
        let mut headers = HeaderMap::from_iter(credentials.as_deref().and_then(parse_header));
        headers.extend(self.headers.clone());
        headers
    }
}

pub(crate) async fn with_timeout<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::time::timeout(limit, request).await.unwrap_or(Err(Error::Timeout(limit)))
}

/// Ends a session if possible. Servers need not support that.
pub(crate) async fn close(client: &mut McpClient) {
    let _ = with_timeout(SESSION_CLOSE_TIMEOUT, client.close()).await;
}

/// Describes an error with its remedy, or with the cause that the node has recorded for the route at `path`.
pub(crate) async fn explain(error: &Error, path: &str, admin: Option<&AdminClient>) -> String {
    let detail = match error {
        Error::Status { status: 401, .. } => Some(
            "give a valid API key or token with --key-file FILE, or a trusted proxy's header with --header"
                .to_owned(),
        ),
        Error::Timeout(_) if admin.is_some() => {
            Some("--timeout allows more time, as a package's first installation may need".to_owned())
        }
        Error::Timeout(_) => Some("--timeout allows more time".to_owned()),
        Error::Transport(_) => Some("check the URL, or start the route with --config FILE".to_owned()),
        Error::Status { .. } | Error::Rpc(_) | Error::Invalid(_) => last_error(path, admin).await,
        Error::Tool(_) | Error::RateLimited(_) | Error::Refused(_) => None,
    };
    let text = error.to_string();
    match detail {
        Some(detail) if !text.contains(&detail) => format!("{text}; {detail}"),
        _ => text,
    }
}

async fn last_error(path: &str, admin: Option<&AdminClient>) -> Option<String> {
    let list = admin?.fetch(Method::GET, "/v1/upstreams", String::new()).await.ok()?;
    let mut upstreams = list["upstreams"].as_array()?.iter().filter(|upstream| upstream["route"] == path);
    upstreams.find_map(|upstream| Some(upstream["last_error"]["what"].as_str()?.to_owned()))
}

fn parse_header(text: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = text.split_once(':')?;
    Some((name.trim().parse().ok()?, HeaderValue::from_bytes(value.trim().as_bytes()).ok()?))
}

#[derive(Debug, thiserror::Error)]
enum KeyFileError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    InvalidKey(#[from] InvalidHeaderValue),
    #[error("expected only the key; the `api_keys` file has digests, not keys")]
    NotOneKey,
}

fn read_key(file: &Path) -> Result<HeaderValue, KeyFileError> {
    let bytes = std::fs::read(file)?;
    match decode_text(&bytes)?.split_whitespace().collect::<Vec<_>>()[..] {
        [key] | ["Bearer", key] => Ok(HeaderValue::from_bytes(format!("Bearer {key}").as_bytes())?),
        _ => Err(KeyFileError::NotOneKey),
    }
}

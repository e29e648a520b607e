//! Credentials for an upstream: configured headers such as a token, and this node's client certificate. They are
//! reloaded when their files change. Headers may also come from a [command](HeadersCommand).

use super::headers_command::{CommandRunner, HeaderList, HeadersCommand};
use crate::account::AccountSource;
use arc_swap::ArcSwap;
use hyper::header::HeaderName;
use ringway_config::{AccountScope, HeaderError, HeaderTemplate, HttpServer, ServerAddress, ServerSettings};
use ringway_http::headers::name::AUTHORIZATION;
use ringway_http::headers::{CALLER_VALUES, Headers};
use ringway_http::tls::client::{Authorities, ClientIdentity, Connector};
use ringway_os::Fault;
use ringway_os::file_watch::WatchedFiles;
use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

const SETTING: &str = "upstream";

/// An upstream's headers and TLS settings, shared by all its replicas.
#[derive(Debug)]
pub(crate) struct Credentials {
    pub(super) settings: Arc<ServerSettings>,
    pub(super) command: Option<Arc<HeadersCommand>>,
    /// The route's account, if its token is all that differs between requests.
    pub(super) sole_account: Option<Arc<AccountScope>>,
    pub(super) accounts: Option<Arc<dyn AccountSource>>,
    is_tls: bool,
    current: ArcSwap<LoadedCredentials>,
    reload_task: OnceLock<AbortHandle>,
}

#[derive(Clone, Debug, Default)]
struct LoadedCredentials {
    headers: HeaderList,
    /// The parts from which `headers` were made.
    fixed_templates: Vec<(HeaderName, HeaderTemplate)>,
    /// The headers that depend on the request.
    templates: Vec<(HeaderName, HeaderTemplate)>,
    tls: Option<Connector>,
    faults: Vec<Fault>,
}

/// The setting that could not be loaded, with the cause.
#[derive(Debug)]
enum CredentialsError {
    Header(HeaderName, Box<dyn Error>),
    Authorities(PathBuf, Box<dyn Error>),
    Identity(Box<dyn Error>),
}

impl fmt::Display for CredentialsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name, cause) => write!(f, "header {name}: {cause}"),
            Self::Identity(cause) => write!(f, "{cause}"),
            Self::Authorities(file, cause) => write!(f, "{}: {cause}", file.display()),
        }
    }
}

impl LoadedCredentials {
    /// Reads each reference and the certificates separately, so that a mistake in one part can't delay a change of the
    /// others. Reports each fault, and returns whether there was none.
    fn update(&mut self, settings: &ServerSettings, is_tls: bool) -> bool {
        let mut errors = Vec::new();
        for (name, template) in &settings.headers {
            let causes = self.read_header(name, template);
            errors
                .extend(causes.into_iter().map(|cause| CredentialsError::Header(name.clone(), cause.into())));
        }
        if is_tls {
            errors.extend(self.read_tls(settings).err());
        }
        let report = |error| {
            Fault::report(
                SETTING,
                format!("an upstream's new setting can't be used; keeping its previous value: {error}"),
            )
        };
        self.faults = errors.into_iter().map(report).collect();
        self.faults.is_empty()
    }

    /// Returns the errors of the references that keep their previous value.
    fn read_header(&mut self, name: &HeaderName, template: &HeaderTemplate) -> Vec<HeaderError> {
        fn set<T>(list: &mut Vec<(HeaderName, T)>, name: &HeaderName, value: T) {
            list.retain(|(other, _)| other != name);
            list.push((name.clone(), value));
        }
        let is_per_request = template.is_per_request();
        let templates = if is_per_request { &mut self.templates } else { &mut self.fixed_templates };
        let mut errors = Vec::new();
        let loaded = match templates.iter().find(|(other, _)| other == name) {
            Some((_, previous)) => template.reload(previous, |error| errors.push(error)),
            None => template.load(),
        };
        let applied = loaded.and_then(|loaded| {
            if !is_per_request {
                set(&mut self.headers, name, loaded.read()?);
            }
            set(templates, name, loaded);
            Ok(())
        });
        errors.extend(applied.err());
        errors
    }

    fn read_tls(&mut self, settings: &ServerSettings) -> Result<(), CredentialsError> {
        let authorities = match &settings.ca {
            Some(file) => Authorities::read(file)
                .map_err(|error| CredentialsError::Authorities(file.clone(), error.into()))?,
            None => Authorities::system_roots(),
        };
        let identity = settings.identity.as_ref().map(ClientIdentity::read).transpose();
        let identity = identity.map_err(|error| CredentialsError::Identity(error.into()))?;
        let connector = Connector::new(&authorities, identity)
            .map_err(|error| CredentialsError::Identity(error.into()))?;
        self.tls = Some(connector);
        Ok(())
    }
}

impl Credentials {
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn without_command(server: &HttpServer) -> Arc<Self> {
        Self::for_server(server, |_, _| unreachable!("the test has no headers_command"), None)
    }

    pub(crate) fn for_server(
        server: &HttpServer,
        runner: CommandRunner,
        accounts: Option<Arc<dyn AccountSource>>,
    ) -> Arc<Self> {
        let settings = server.settings.clone();
        let is_tls = matches!(server.url.server(), ServerAddress::Tcp { is_tls: true, .. });
        // The watch begins first, so that it misses no change.
        let watched = WatchedFiles::read(settings.files());
        let mut current = LoadedCredentials::default();
        let watched = match (current.update(&settings, is_tls), watched) {
            (true, Ok((watched, _))) => watched,
            _ => WatchedFiles::unread(settings.files()),
        };

        let current = ArcSwap::from_pointee(current);
        let command =
            settings.headers_command.as_ref().map(|command| HeadersCommand::shared(command, runner));
        let reads_request = settings.headers.iter().any(|(_, template)| template.reads_request());
        let sole_account = settings.account.clone().filter(|_| command.is_none() && !reads_request);
        let credentials = Arc::new(Self {
            settings,
            command,
            sole_account,
            accounts,
            is_tls,
            current,
            reload_task: OnceLock::new(),
        });
        credentials.watch_files(watched.independent());
        credentials
    }

    pub(super) fn tls(&self) -> Option<Connector> {
        self.current.load().tls.clone()
    }

    /// Returns the configured name to verify in the server's certificate, if any.
    pub(super) fn tls_name(&self) -> Option<&str> {
        self.settings.tls_name.as_deref()
    }

    /// Returns whether every request gets the same headers, so that [`Self::apply_headers`] is enough.
    pub(super) fn has_static_headers(&self) -> bool {
        self.command.is_none() && !self.settings.headers.iter().any(|(_, template)| template.is_per_request())
    }

    /// Adds all configured headers to a copy of the request's. If one has no value, the client's is removed too.
    pub(super) fn expand_headers(&self, request: &Headers, account_token: Option<&str>) -> Headers {
        let mut headers = request.clone_to_extend();
        self.expand_into(&mut headers, request, account_token);
        headers
    }

    pub(super) fn expand_into(&self, headers: &mut Headers, request: &Headers, account_token: Option<&str>) {
        self.apply_headers(headers);
        for (name, _) in self.settings.headers.iter().filter(|(_, template)| template.is_per_request()) {
            let name = name.as_str().as_bytes();
            headers.retain(|other| !is_same_name(other.as_bytes(), name));
        }
        for (name, template) in &self.current.load().templates {
            if let Some(value) = template.value_for(request, account_token) {
                headers.insert(name, value);
            }
        }
    }

    /// Sets the fixed headers in a request, overriding the client's.
    #[inline]
    pub(super) fn apply_headers(&self, headers: &mut Headers) {
        headers.remove(CALLER_VALUES);
        let is_key =
            || headers.get(AUTHORIZATION).is_some_and(|value| ringway_config::has_api_key(value.as_bytes()));
        if !self.settings.passes_authorization || is_key() {
            headers.remove(AUTHORIZATION);
        }
        if !self.settings.headers.is_empty() {
            for (name, value) in &self.current.load().headers {
                headers.insert(name, value);
            }
        }
    }

    fn watch_files(self: &Arc<Self>, watched: WatchedFiles) {
        if watched.paths().next().is_some()
            && let Ok(runtime) = Handle::try_current()
        {
            let task = runtime.spawn(watch_files(Arc::downgrade(self), watched));
            self.reload_task.get_or_init(|| task.abort_handle());
        }
    }
}

impl Drop for Credentials {
    fn drop(&mut self) {
        if let Some(task) = self.reload_task.get() {
            task.abort();
        }
    }
}

/// Treats all punctuation alike, because CGI, WSGI and PHP servers can't tell `X_User` from `X-User`.
fn is_same_name(one: &[u8], other: &[u8]) -> bool {
    let normalize = |byte: &u8| if byte.is_ascii_alphanumeric() { *byte } else { b'-' };
    one.len() == other.len() && one.iter().map(normalize).eq(other.iter().map(normalize))
}

async fn watch_files(credentials: Weak<Credentials>, mut watched: WatchedFiles) {
    loop {
        watched.changed(SETTING).await;
        let Some(credentials) = credentials.upgrade() else { return };
        let mut current = Arc::unwrap_or_clone(credentials.current.load_full());
        let is_whole = current.update(&credentials.settings, credentials.is_tls);
        credentials.current.store(Arc::new(current));
        if is_whole {
            let files = ringway_text::join_list(watched.paths().map(|path| path.display()));
            tracing::info!(files, "the headers and certificates for an upstream were reloaded");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::Upstream;
    use std::fs;

    #[test]
    fn unreadable_file_hides_no_change_of_the_headers_other_file() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let [user, token] = ["user", "token"].map(|name| dir.path().join(name));
        fs::write(&user, "ann")?;
        fs::write(&token, "old")?;
        let value = format!("${{file:{}}}:${{file:{}}}", user.display(), token.display());
        let text =
            format!("[[route]]\npath = '/a'\nupstream = 'http://127.0.0.1:1'\nheaders.x-login = '{value}'");
        let config =
            ringway_config::load(Some(("a.toml".as_ref(), &text)), Default::default()).expect("valid");
        let Upstream::Http(server) = &config.routes[0].upstreams[0] else { panic!("an HTTP server") };
        let mut loaded = LoadedCredentials::default();
        assert!(loaded.update(&server.settings, false));

        fs::remove_file(&user)?;
        fs::write(&token, "new")?;
        assert!(!loaded.update(&server.settings, false));
        assert_eq!(loaded.headers[0].1, "ann:new");

        fs::write(&user, "bob")?;
        assert!(loaded.update(&server.settings, false));
        assert_eq!(loaded.headers[0].1, "bob:new");
        Ok(())
    }
}

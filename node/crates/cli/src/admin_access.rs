//! Finds a node's addresses and admin token in the flags, or else the environment, or else the configuration file.

use crate::args::AdminArgs;
use crate::local::loopback;
use crate::runtime::CliError;
use hyper::header::HeaderValue;
use ringway_config::{LocalAdmin, LocalListener, Variables, find_file, parse_admin_token};
use ringway_text::read_text;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

const DEFAULT_LISTEN: SocketAddr = loopback(8080);
const DEFAULT_ADMIN: SocketAddr = loopback(9400);
pub(super) const TOKEN_VARIABLE: &str = "RINGWAY_ADMIN_TOKEN";

#[derive(Clone, Debug, Default)]
pub(super) struct AdminAccess {
    pub(super) url: String,
    pub(super) bearer: Option<HeaderValue>,
    /// What the file has to do with `url`, for an error message. Empty, or in parentheses after a space.
    pub(super) url_note: String,
    /// Why a configured token is missing, in the same form.
    pub(super) token_note: String,
}

impl AdminAccess {
    pub(super) fn find(args: &AdminArgs) -> Result<Self, CliError> {
        let variables = Variables::from_env();
        let given_address = args.admin.as_deref().or_else(|| variables.get("admin"));
        let (settings, file_note) = read_file(&variables).unwrap_or_else(|error| {
            if given_address.is_none() {
                eprintln!("ringway: using http://{DEFAULT_ADMIN} instead of the address in {error}");
            }
            Default::default()
        });
        let configured_url = format!("http://{}", settings.address.map_or(DEFAULT_ADMIN, dialable));
        let mut access = match given_address {
            Some(address) => Self { url: to_url(address), ..Self::default() },
            None => Self { url: configured_url.clone(), url_note: file_note, ..Self::default() },
        };

        // The file's token goes only to the file's node.
        let token_file = settings.token_file.filter(|_| is_same_url(&access.url, &configured_url));
        let token_file = variables.path("admin_token_file").or(token_file);
        let mut token = explicit_token(args)?;
        if let Some(file) = token_file.filter(|_| token.is_none()) {
            match read_configured_token(&file) {
                Ok(configured) => token = Some(configured),
                // `ringway ready` needs no token, so only the node's refusal is an error.
                Err(error) => access.token_note = format!(" ({}: {error})", file.display()),
            }
        }

        let bearer =
            token.map(|token| HeaderValue::from_bytes(format!("Bearer {}", token.trim()).as_bytes()));
        access.bearer = bearer.transpose().map_err(|_| {
            CliError::usage(format!("the token in --token-file or {TOKEN_VARIABLE} must be a single line"))
        })?;
        Ok(access)
    }
}

/// Returns the admin address that commands use unless a flag or a variable names one.
pub(super) fn local_admin() -> SocketAddr {
    let configured = read_file(&Variables::from_env()).ok().and_then(|(settings, _)| settings.address);
    configured.map_or(DEFAULT_ADMIN, dialable)
}

/// Returns the address at which commands look for a route that has only a path, and whether that address has TLS.
pub(super) fn local_listener() -> (SocketAddr, bool) {
    let variables = Variables::from_env();
    let mut settings = LocalListener::default();
    if let Some(file) = find_file(&variables) {
        match LocalListener::read(&file, &variables) {
            Ok(configured) => settings = configured,
            Err(error) => eprintln!("ringway: not using the address in {}: {error}", file.display()),
        }
    }
    (settings.address.map_or(DEFAULT_LISTEN, dialable), settings.has_tls)
}

/// Returns the settings of the configuration file, and a note on its admin address. An error begins with the file's name.
fn read_file(variables: &Variables) -> Result<(LocalAdmin, String), String> {
    let Some(file) = find_file(variables) else { return Ok(Default::default()) };
    let settings = LocalAdmin::read(&file).map_err(|error| format!("{}: {error}", file.display()))?;
    let note = settings.address.map(|_| format!(" (the address in {})", file.display()));
    Ok((settings, note.unwrap_or_default()))
}

fn explicit_token(args: &AdminArgs) -> Result<Option<String>, CliError> {
    let Some(file) = &args.token_file else {
        return Ok(std::env::var(TOKEN_VARIABLE).ok().filter(|token| !token.is_empty()));
    };
    read_text(file)
        .map(Some)
        .map_err(|error| CliError::usage(format!("--token-file {}: {error}", file.display())))
}

fn read_configured_token(file: &Path) -> anyhow::Result<String> {
    Ok(parse_admin_token(&std::fs::read(file)?)?)
}

fn is_same_url(typed: &str, configured: &str) -> bool {
    typed.trim_end_matches('/').to_ascii_lowercase().replace("//localhost:", "//127.0.0.1:") == configured
}

/// Turns an admin address into a URL. Accepts a node's own setting, such as `0.0.0.0:9400`.
fn to_url(address: &str) -> String {
    match address.parse() {
        Ok(address) => format!("http://{}", dialable(address)),
        Err(_) if address.contains("://") => address.to_owned(),
        Err(_) => format!("http://{address}"),
    }
}

/// Returns the address at which this host reaches a listener.
fn dialable(listener: SocketAddr) -> SocketAddr {
    match listener {
        _ if !listener.ip().is_unspecified() => listener,
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, listener.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, listener.port()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT_URL: &str = "http://127.0.0.1:9400";

    #[test]
    fn admin_address_converts_to_url() {
        for (address, expected) in [
            ("http://10.0.0.1:9400", "http://10.0.0.1:9400"),
            ("10.0.0.1:9400", "http://10.0.0.1:9400"),
            ("0.0.0.0:9400", "http://127.0.0.1:9400"),
            ("[::]:9400", "http://[::1]:9400"),
            ("gateway-1:9400", "http://gateway-1:9400"),
        ] {
            assert_eq!(to_url(address), expected);
        }
    }

    #[test]
    fn only_the_configured_node_has_the_same_url() {
        for same in ["127.0.0.1:9400", "0.0.0.0:9400", "LOCALHOST:9400", "http://localhost:9400/"] {
            assert!(is_same_url(&to_url(same), DEFAULT_URL), "{same}");
        }
        for other in ["127.0.0.1:9401", "10.0.0.1:9400", "http://localhost:9400@gateway.example"] {
            assert!(!is_same_url(&to_url(other), DEFAULT_URL), "{other}");
        }
    }
}

//! The configuration file that commands use when nothing names another one.

use crate::addresses::parse_http_address;
use crate::edition::Defaults;
use crate::raw::{ConfigErrors, ConfigTable, resolve_path};
use crate::{Variables, is_own_ip};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub const DEFAULT_FILE: &str = "ringway.toml";

/// Returns the file in `RINGWAY_CONFIG`, or else [`DEFAULT_FILE`] if it exists and no variable gives the routes.
pub fn find_file(variables: &Variables) -> Option<PathBuf> {
    let in_directory =
        || (variables.get("route").is_none() && Path::new(DEFAULT_FILE).exists()).then_some(DEFAULT_FILE);
    variables.get("config").or_else(in_directory).map(PathBuf::from)
}

/// Returns whether the commands that start a temporary cluster use a [found](find_file) file. Its edition decides that.
pub fn supplies_trials(file: &Path, variables: &Variables) -> io::Result<bool> {
    let text = read_text(file)?;
    let errors = &mut ConfigErrors::default();
    let mut table = ConfigTable::parse(&text, crate::keys::NODE, variables, errors);
    Ok(Defaults::read(&mut table, None, errors).supplies_trials())
}

fn read_text(file: &Path) -> io::Result<String> {
    let bytes = std::fs::read(file)?;
    ringway_text::decode_text(&bytes).map(str::to_owned).map_err(io::Error::other)
}

/// How a command reaches the node that runs with a file on this host.
#[derive(Debug, Default, PartialEq)]
pub struct LocalNodeSettings {
    pub listen: Option<SocketAddr>,
    pub has_tls: bool,
    pub admin: Option<SocketAddr>,
    pub token_file: Option<PathBuf>,
}

impl LocalNodeSettings {
    /// Ignores the file's other errors, since `ringway status` must be able to report them. Refuses a file for another
    /// host, which could otherwise have any local file sent there as a token.
    pub fn read(file: &Path, variables: &Variables) -> io::Result<Self> {
        let settings = Self::parse(&read_text(file)?, file)?;
        Ok(Self {
            listen: variables.get("listen").and_then(parse_http_address).or(settings.listen),
            ..settings
        })
    }

    fn parse(text: &str, file: &Path) -> io::Result<Self> {
        let variables = Variables::default();
        let mut table = ConfigTable::parse(text, crate::keys::NODE, &variables, &mut ConfigErrors::default());
        let parse_own = |text: String| parse_http_address(&text).filter(|address| is_own_ip(address.ip()));
        let elsewhere = || io::Error::other("its admin is not an address of this host");
        Ok(Self {
            listen: table.discard("listen").and_then(parse_own),
            has_tls: table.has("tls"),
            admin: table.discard("admin").map(|text| parse_own(text).ok_or_else(elsewhere)).transpose()?,
            token_file: table.discard("admin_token_file").map(|path| resolve_path(file.parent(), &path)),
        })
    }
}

#[test]
fn settings_survive_errors_and_stay_on_this_host() {
    let parse = |admin, listen| {
        let text = format!("admin = '{admin}'\nlisten = '{listen}'\nadmin_token_file = 't'\n[[route");
        LocalNodeSettings::parse(&text, "/etc/a.toml".as_ref()).ok()
    };
    let local = |listen| LocalNodeSettings {
        listen,
        has_tls: false,
        admin: Some(([0, 0, 0, 0], 9).into()),
        token_file: Some("/etc/t".into()),
    };
    assert_eq!(parse("0.0.0.0:9", "LocalHost:8"), Some(local(Some(([127, 0, 0, 1], 8).into()))));
    assert_eq!(parse("0.0.0.0:9", "192.0.2.1:8"), Some(local(None)));
    assert_eq!(parse("192.0.2.1:9", "localhost:8"), None);
}

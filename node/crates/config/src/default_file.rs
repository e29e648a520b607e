//! The configuration file that commands use when nothing names another one.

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
    let bytes = std::fs::read(file)?;
    let text = ringway_text::decode_text(&bytes).map_err(io::Error::other)?;
    let errors = &mut ConfigErrors::default();
    let mut table = ConfigTable::parse(text, crate::keys::NODE, variables, errors);
    Ok(Defaults::read(&mut table, None, errors).supplies_trials())
}

/// How a command reaches the node that runs with a file on this host.
#[derive(Debug, Default, PartialEq)]
pub struct AdminSettings {
    pub address: Option<SocketAddr>,
    pub token_file: Option<PathBuf>,
}

impl AdminSettings {
    /// Ignores the file's errors, since `ringway status` must be able to report them. Also ignores a file for another
    /// host, which could otherwise have any local file sent there as a token.
    pub fn read(file: &Path) -> Option<Self> {
        Self::parse(ringway_text::decode_text(&std::fs::read(file).ok()?).ok()?, file)
    }

    fn parse(text: &str, file: &Path) -> Option<Self> {
        let variables = Variables::default();
        let mut table = ConfigTable::parse(text, crate::keys::NODE, &variables, &mut ConfigErrors::default());
        let address = table
            .discard("admin")
            .map(|address| address.replace("localhost", "127.0.0.1").parse::<SocketAddr>());
        let address = address.transpose().ok()?;
        let token_file = table.discard("admin_token_file").map(|path| resolve_path(file.parent(), &path));
        address.is_none_or(|address| is_own_ip(address.ip())).then_some(Self { address, token_file })
    }
}

#[test]
fn admin_settings_survive_errors_and_stay_on_this_host() {
    let parse = |admin| {
        AdminSettings::parse(
            &format!("admin = '{admin}'\nadmin_token_file = 't'\n[[route"),
            "/etc/a.toml".as_ref(),
        )
    };
    let local = AdminSettings { address: Some(([0, 0, 0, 0], 9).into()), token_file: Some("/etc/t".into()) };
    assert_eq!(parse("0.0.0.0:9"), Some(local));
    assert_eq!(parse("192.0.2.1:9"), None);
}

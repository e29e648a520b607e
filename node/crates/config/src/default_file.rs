//! The configuration file that commands use when nothing names another one.

use crate::addresses::parse_http_address;
use crate::paths::resolve_path;
use crate::raw::{ConfigErrors, ConfigTable};
use crate::{Variables, is_own_ip};
use ringway_text::read_text;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub const DEFAULT_FILE: &str = "ringway.toml";

/// Returns the file in `RINGWAY_CONFIG`, or else [`DEFAULT_FILE`] if it exists and no variable gives the routes.
pub fn find_file(variables: &Variables) -> Option<PathBuf> {
    // A dangling link counts as a file, so that its reader reports the error.
    let exists = || Path::new(DEFAULT_FILE).symlink_metadata().is_ok();
    let in_directory = || (variables.get("route").is_none() && exists()).then(|| DEFAULT_FILE.into());
    variables.path("config").or_else(in_directory)
}

/// The admin endpoint of the node that runs with a file on this host.
#[derive(Debug, Default, PartialEq)]
pub struct LocalAdmin {
    pub address: Option<SocketAddr>,
    pub token_file: Option<PathBuf>,
}

impl LocalAdmin {
    /// Ignores the file's other errors, since `ringway status` must be able to report them. Refuses a file for another
    /// host, which could otherwise have any local file sent there as a token.
    pub fn read(file: &Path) -> io::Result<Self> {
        Self::parse(&read_text(file)?, file)
    }

    fn parse(text: &str, file: &Path) -> io::Result<Self> {
        let variables = Variables::default();
        let mut table = ConfigTable::parse(text, crate::keys::NODE, &variables, &mut ConfigErrors::default());
        Ok(Self {
            address: take_own_address(&mut table, "admin")?,
            token_file: table.discard("admin_token_file").map(|path| resolve_path(file.parent(), &path)),
        })
    }
}

/// The client endpoint of the node that runs with a file on this host.
#[derive(Debug, Default)]
pub struct LocalListener {
    pub address: Option<SocketAddr>,
    pub has_tls: bool,
}

impl LocalListener {
    /// Ignores the file's other errors.
    pub fn read(file: &Path, variables: &Variables) -> io::Result<Self> {
        let text = read_text(file)?;
        let mut table = ConfigTable::parse(&text, crate::keys::NODE, variables, &mut ConfigErrors::default());
        let address = match variables.get("listen").and_then(parse_http_address) {
            Some(address) => Some(address),
            None => take_own_address(&mut table, "listen")?,
        };
        Ok(Self { address, has_tls: table.has("tls") })
    }
}

/// Returns `None` only if the file lacks the key.
fn take_own_address(table: &mut ConfigTable<'_>, key: &str) -> io::Result<Option<SocketAddr>> {
    if !table.has(key) {
        return Ok(None);
    }
    match table.discard(key).as_deref().and_then(parse_http_address) {
        Some(address) if is_own_ip(address.ip()) => Ok(Some(address)),
        Some(_) => Err(io::Error::other(format!("its {key} is not an address of this host"))),
        None => Err(io::Error::other(format!("its {key} is not an IP address with a port, in quotes"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(admin: &str) -> io::Result<LocalAdmin> {
        let text = format!("admin = {admin}\nlisten = 8\nadmin_token_file = 't'\n[[route");
        LocalAdmin::parse(&text, "/etc/a.toml".as_ref())
    }

    #[test]
    fn admin_survives_other_errors() {
        for (admin, ip) in [("'0.0.0.0:9'", [0, 0, 0, 0]), ("'LocalHost:9'", [127, 0, 0, 1])] {
            let expected = LocalAdmin { address: Some((ip, 9).into()), token_file: Some("/etc/t".into()) };
            assert_eq!(parse(admin).expect(admin), expected);
        }
    }

    #[test]
    fn unusable_admin_is_an_error() {
        for (admin, cause) in [
            ("'192.0.2.1:9'", "this host"),
            ("'127.0.0.1'", "with a port"),
            ("127.0.0.1:9511", "in quotes"),
            ("9511", "in quotes"),
        ] {
            let error = parse(admin).expect_err(admin).to_string();
            assert!(error.contains(cause), "{admin}: {error}");
        }
    }
}

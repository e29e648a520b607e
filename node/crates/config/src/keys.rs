//! The table of a node's settings, each of which has an environment variable. The keys of a route need no row: they
//! have no variable, and never need a restart. A test compares the table with the readers and `docs/configuration.md`.

use super::Config;
use std::fmt::Display;

pub(super) const KEYS: &[Key] = &[
    restart("cluster", |config| config.cluster.to_string()),
    restart("name", |config| config.name.to_string()),
    restart("zone", |config| list(&config.zone)),
    restart("listen", |config| config.listen.to_string()),
    restart("client_address", |config| list(config.client_addresses.iter().map(without_port_0))),
    restart("dns_name", |config| list(config.dns.iter().map(|dns| &dns.name))),
    restart("dns_servers", |config| list(config.dns.iter().flat_map(|dns| &dns.servers))),
    restart("dns_listen", |config| list(config.dns.iter().map(|dns| dns.listen))),
    restart("dns_ttl", |config| list(config.dns.iter().map(|dns| format!("{}s", dns.ttl_s)))),
    restart("peer", |config| config.peer.to_string()),
    restart("advertise", |config| list(&config.advertise)),
    restart("admin", |config| config.admin.to_string()),
    restart("admin_token_file", |config| list(&config.admin_token)),
    restart("seeds", |config| list(&config.seeds)),
    restart("secret_file", |config| list(config.secret_file.iter().map(|file| file.display()))),
    restart("tls", |config| list(config.tls.iter().flat_map(|tls| [tls.cert.display(), tls.key.display()]))),
    restart("peers_behind_proxy", |config| config.peers_behind_proxy.to_string()),
    restart("isolated", |config| config.isolated.to_string()),
    restart("threads", |config| list(config.threads)),
    restart("audit", |config| list(&config.audit)),
    restart("outgoing_proxy", |config| list(&config.outgoing_proxy)).confidential(),
    restart("no_proxy", |config| list(config.outgoing_proxy.iter().map(|proxies| proxies.no_proxy()))),
    restart("otlp", |config| list(&config.otlp)).confidential(),
    restart("otlp_sample", |config| config.otlp_sample.to_string()),
    restart("state_dir", |config| config.state_folders.parent.display().to_string()),
    restart("install_dir", |config| list(config.install_dir.iter().map(|dir| dir.display()))),
    restart("max_state_bytes", |config| config.state_folders.len_max.to_string()),
    restart("min_state_copies", |config| config.state_folders.copies_min.to_string()),
    restart("backup", |config| list(config.backup.iter().map(|backup| format!("{backup:?}")))).confidential(),
    reload("edition"),
    reload("upstream").confidential(),
    reload("route").confidential(),
    reload("allowed_hosts"),
    reload("allowed_origins"),
    reload("auth"),
    reload("sandbox"),
    reload("trusted_proxies"),
    reload("takeover_after"),
    reload("log"),
    reload("log_format"),
    reload("drain_timeout"),
    reload("max_connections"),
    reload("max_connections_per_client"),
    reload("header_timeout"),
    reload("body_timeout"),
    reload("send_timeout"),
    reload("keep_alive_timeout"),
    reload("max_sessions"),
    reload("max_memory"),
    reload("new_sessions_per_second"),
    reload("max_buffered_bytes"),
    variable("secret").confidential(),
    variable("admin_token").confidential(),
    variable("config"),
    variable("system"),
    variable("tls_cert"),
    variable("tls_key"),
    variable("session"),
    variable("state"),
];

pub(super) struct Key {
    pub(super) name: &'static str,
    /// False for a setting that exists only as a variable.
    is_in_file: bool,
    /// Displays the value, if changing it needs a restart.
    fixed: Option<fn(&Config) -> String>,
    /// Whether the variable may hold a token, and is therefore hidden from child processes.
    pub(super) is_confidential: bool,
}

const fn reload(name: &'static str) -> Key {
    Key { name, is_in_file: true, fixed: None, is_confidential: false }
}

const fn restart(name: &'static str, display: fn(&Config) -> String) -> Key {
    Key { fixed: Some(display), ..reload(name) }
}

const fn variable(name: &'static str) -> Key {
    Key { is_in_file: false, ..reload(name) }
}

impl Key {
    const fn confidential(self) -> Self {
        Self { is_confidential: true, ..self }
    }
}

/// Finds the key of an environment variable, given its name without the prefix, in any case.
pub(super) fn by_variable(name: &[u8]) -> Option<&'static Key> {
    KEYS.iter().find(|key| name.eq_ignore_ascii_case(key.name.as_bytes()))
}

/// Returns whether `name` is a key of the file's top level.
pub(super) fn is_node_key(name: &str) -> bool {
    KEYS.iter().any(|key| key.is_in_file && key.name == name)
}

/// A setting's key and its displayed value.
pub type FixedSetting = (&'static str, String);

impl Config {
    /// Returns the settings that only a restart can change.
    pub fn fixed_settings(&self) -> Vec<FixedSetting> {
        KEYS.iter().filter_map(|key| Some((key.name, key.fixed?(self)))).collect()
    }
}

fn list(values: impl IntoIterator<Item: Display>) -> String {
    let values = values.into_iter().map(|value| value.to_string());
    values.reduce(|all, next| format!("{all}, {next}")).unwrap_or_else(|| "none".to_owned())
}

fn without_port_0(address: &std::net::SocketAddr) -> String {
    if address.port() == 0 { address.ip().to_string() } else { address.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variables::variable_name;
    use std::collections::BTreeSet;

    /// Returns the code spans in the first column of the selected table rows below a heading of the manual.
    fn documented(heading: &str, select: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let lines = include_str!("../../../../docs/configuration.md").lines();
        let section = lines.skip_while(|line| *line != heading).skip(1);
        let rows = section.take_while(|line| !line.starts_with("##")).filter(|row| select(row));
        let cells = rows.filter_map(|row| row.strip_prefix('|')?.split('|').next());
        cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
    }

    /// Returns the keys that the reader accepts in the table that `header` opens.
    fn accepted(header: &str) -> BTreeSet<String> {
        let text = format!("{header}\nx = 1");
        let errors = crate::load(Some(("node.toml".as_ref(), &text)), Default::default()).expect_err("x");
        let known = errors.0.iter().find_map(|error| error.message.split_once("known are "));
        known.expect("an unknown key").1.split(", ").map(str::to_owned).collect()
    }

    fn names(select: fn(&&Key) -> bool) -> BTreeSet<String> {
        KEYS.iter().filter(select).map(|key| key.name.to_owned()).collect()
    }

    #[test]
    fn key_table_matches_parser_and_manual() {
        assert_eq!(accepted(""), names(|key| key.is_in_file));
        let limits = documented("## Limits", |row| !row.contains("(route)"));
        assert_eq!(&documented("## Node", |_| true) | &limits, accepted(""));
        assert_eq!(documented("## Routes", |_| true), accepted("[[route]]"));

        let listed = documented("## Environment variables", |row| row.starts_with("| `RINGWAY_"));
        assert_eq!(listed, names(|key| !key.is_in_file).iter().map(|key| variable_name(key)).collect());
        let listed = documented("## Changes without a restart", |row| row.contains("rolling restart"));
        assert_eq!(listed, names(|key| key.fixed.is_some()));
    }
}

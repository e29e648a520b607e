//! One-way digests of a node's routes, rules, keys, packages and backup. Only the cluster's own nodes get them, since a digest
//! would let its reader test guesses at a password that is written in the configuration.

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use ringway_cluster::announcements::{Announcement, Values};
use ringway_config::{BackupSettings, BackupTarget, Route, SharedSettings};
use ringway_gateway::callers::authenticator::Authenticator;
use ringway_host::stdio::packages::Packages;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const ROUTES: &str = "routes";
const RULES: &str = "rules";
pub(super) const KEYS: &str = "keys";
pub(super) const BACKUPS: &str = "backups";
pub(super) const PACKAGES: &str = "packages";
pub(super) const PARTS: [&str; 5] = [ROUTES, RULES, KEYS, BACKUPS, PACKAGES];

/// A digest of each part of a node's configuration, by the part's name.
pub type Fingerprints = BTreeMap<String, String>;

/// Each part has a key of its own.
pub(super) struct AnnouncedFingerprints(pub(super) Fingerprints);

impl AnnouncedFingerprints {
    const PREFIX: &str = "fingerprint.";
}

impl Announcement for AnnouncedFingerprints {
    fn write(&self, values: &mut Values) {
        for (part, digest) in &self.0 {
            values.set(&format!("{}{part}", Self::PREFIX), digest);
        }
    }

    fn read(values: &Values) -> Option<Self> {
        let mut parts = Fingerprints::new();
        for (key, digest) in values.iter() {
            if let Some(part) = key.strip_prefix(Self::PREFIX) {
                parts.insert(part.to_owned(), digest.to_owned());
            }
        }
        (!parts.is_empty()).then_some(Self(parts))
    }
}

pub(super) fn of_settings(routes: &[Arc<Route>]) -> Fingerprints {
    let SharedSettings { routes, rules } = SharedSettings::new(routes);
    [entry(ROUTES, &routes), entry(RULES, &rules)].into()
}

/// Returns the fingerprint of the loaded keys. Each set of keys counts once, so that adding a route with the same keys
/// changes only the routes' fingerprint.
pub(super) fn of_keys(routes: &[Arc<Route>], auth: &Authenticator) -> Fingerprints {
    let mut routes: Vec<_> = routes.iter().collect();
    routes.sort_by_key(|route| &route.path);
    let mut sets = Vec::new();
    for route in routes {
        let set: String = auth.key_fingerprints(route).iter().map(ToString::to_string).collect();
        if !set.is_empty() && !sets.contains(&set) {
            sets.push(set);
        }
    }
    [entry(KEYS, &sets.join(" "))].into()
}

/// Covers the versions of the packages that commands name. Empty until all are installed.
pub(super) fn of_packages(routes: &[Arc<Route>], packages: &Packages) -> Fingerprints {
    let commands =
        routes.iter().filter_map(|route| route.command()).filter(|command| command.package.is_some());
    let versions: Option<BTreeSet<_>> =
        commands.map(|command| Some(packages.installed(command)?.to_string())).collect();
    versions.map(|versions| entry(PACKAGES, &Vec::from_iter(versions).join("\n"))).into_iter().collect()
}

/// Nodes may mount one folder at different paths.
pub fn of_backup(backup: Option<&BackupSettings>) -> Fingerprints {
    let describe = |backup: &BackupSettings| {
        let is_folder = matches!(backup.target, BackupTarget::Folder(_));
        let url = if is_folder { String::new() } else { backup.target.to_string() };
        format!("{url} {} {}", backup.key.fingerprint(), backup.is_read_only)
    };
    [entry(BACKUPS, &backup.map(describe).unwrap_or_default())].into()
}

fn entry(part: &str, canonical: &str) -> (String, String) {
    (part.to_owned(), HEXLOWER.encode(&digest(&SHA256, canonical.as_bytes()).as_ref()[..8]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::{Flags, Upstream, load};
    use std::fs;

    const CONFIG: &str = r#"
        name = "one"
        sandbox = false
        auth = { api_keys = "keys", jwt = { issuer = "i", audience = "a", jwks = "jwks" } }
        [[route]]
        path = "/notes"
        command = ["sh", "notes@1"]
        env = { TOKEN = "${file:token}" }
        max_sessions = 10
        tools = [{ name = ["read", "list"], caller = "admin" }]
        [[route]]
        path = "/web"
        upstream = ["http://127.0.0.1:3001/mcp", "http://x.test/", "http://y.test/"]
        headers = { x-key = "${file:token}" }
        # end
    "#;
    const JWKS: &str =
        r#"{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;

    /// Loads the files from a new folder, with `old` replaced by `new`.
    fn fingerprints(old: &str, new: &str) -> Fingerprints {
        let unique = HEXLOWER.encode(&ringway_os::random::<8>().expect("entropy"));
        let folder = std::env::temp_dir().join(format!("ringway-fingerprint-{unique}"));
        fs::create_dir(&folder).expect("a folder");
        let keys = format!("ann sha256:{}\nbob sha256:{}\n", "a".repeat(64), "b".repeat(64));
        for (name, text) in [("keys", keys.as_str()), ("jwks", JWKS), ("token", "hunter2")] {
            fs::write(folder.join(name), text.replace(old, new)).expect("written");
        }
        let config = load(Some((&folder.join("node.toml"), &CONFIG.replace(old, new))), Flags::default());
        let mut routes = config.expect("valid").routes;
        // Like the default, but on any system.
        if let Upstream::Stdio(command) = &mut Arc::make_mut(&mut routes[0]).upstreams[0] {
            let command = Arc::make_mut(command);
            command.is_sandboxed = true;
            command.has_read_only_home = true;
        }
        let auth = Authenticator::for_test().updated(&routes, Vec::new()).expect("readable keys");
        fs::remove_dir_all(&folder).expect("removed");
        of_settings(&routes).into_iter().chain(of_keys(&routes, &auth)).collect()
    }

    #[test]
    fn changed_setting_affects_only_its_own_fingerprint() {
        let original = fingerprints("", "");
        for (old, new, part) in [
            ("notes@1", "notes@2", ROUTES),
            ("x.test", "z.test", ROUTES),
            ("# end", "auth = \"none\"", ROUTES),
            ("# end", "[[route]]\npath = \"/x\"\ncommand = [\"sh\"]", ROUTES),
            ("max_sessions = 10", "state = true", ROUTES),
            ("admin", "*", RULES),
            ("\"list\"", "\"write\"", RULES),
            ("bob", "# bob", KEYS),
            ("bob", "eve", KEYS),
            ("11qY", "22qY", KEYS),
        ] {
            let changed = fingerprints(old, new);
            let parts: Vec<_> =
                PARTS.into_iter().filter(|part| changed.get(*part) != original.get(*part)).collect();
            assert_eq!(parts, [part], "{new}");
        }
    }

    #[test]
    fn fingerprint_ignores_host_settings_and_spelling() {
        for (old, new) in [
            ("\"one\"", "\"two\"\nzone = \"east\""),
            ("max_sessions = 10", "max_sessions = 20\nspare = 1"),
            ("127.0.0.1:3001", "localhost:3002"),
            ("hunter2", "another token"),
            (r#"x.test/", "http://y"#, r#"y.test/", "http://x"#),
            (r#""read", "list""#, "'list', 'read'"),
            ("\n", "\r\n# a comment\r\n"),
        ] {
            assert_eq!(fingerprints(old, new), fingerprints("", ""), "{new}");
        }
    }

    /// Other values would show a difference during every rolling upgrade.
    #[test]
    fn fingerprints_are_stable_across_versions() {
        assert_eq!(
            fingerprints("", "").into_values().collect::<Vec<_>>(),
            ["1052647ead79eb51", "02c8e7591ad53096", "d57333a58b557ef5"]
        );
    }
}

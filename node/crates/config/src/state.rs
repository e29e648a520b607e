//! Settings for the saved state of stdio servers.

use super::raw::{ConfigErrors, ConfigTable, Located, MOVE_ABOVE_ROUTES};
use super::time::read_duration;
use super::{ChildCommand, Route};
use nix::unistd::{AccessFlags, access};
use proto::wire::StateContent;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The default size limit of one state. A browser profile takes tens of MiB.
pub(super) const LEN_MAX_DEFAULT: u64 = 256 * 1024 * 1024;
const RETENTION_DEFAULT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Covers a mistake on Friday that is noticed on Monday.
pub(super) const HISTORY_DEFAULT: Duration = Duration::from_secs(3 * 24 * 3_600);
/// The variable in which systemd, the images and the chart name a service's directory.
const SERVICE_DIR: &str = "STATE_DIRECTORY";

/// At `max_sessions`, a server without unsaved state that has been idle this long is stopped in favour of a new
/// session.
pub const EVICTABLE_AFTER: Duration = Duration::from_secs(10);

pub(super) const KEYS: [&str; 7] = [
    "state",
    "state_without_auth",
    "max_state_bytes",
    "max_state_lag",
    "state_retention",
    "state_history",
    "serial_calls",
];

/// Whether each session, each caller or the whole route has a state folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateScope {
    Session,
    Caller,
    Shared,
}

/// A route's state settings. They also apply to state that a server exports by tools or by the capability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatePolicy {
    /// `None` if the route's servers get no folder.
    pub scope: Option<StateScope>,
    /// Whether each caller's home is a state, although each session has a process of its own. `scope` is then `None`.
    pub saves_homes: bool,
    /// Whether the operator has written `state = false`.
    pub is_off: bool,
    /// Whether `scope` stands in for `"caller"`, because the route has no `auth`.
    pub is_fallback: bool,
    /// Whether the state is shared, and `auth` tells its users apart.
    pub has_several_users: bool,
    pub len_max: u64,
    pub has_default_len_max: bool,
    /// How long a change may stay unsaved after its call's response.
    pub lag: Duration,
    /// How long unused state is retained; `None` means forever.
    pub retention: Option<Duration>,
    pub has_default_retention: bool,
    /// How long earlier versions are kept.
    pub history: Option<Duration>,
    /// Whether the server gets one tool call at a time.
    pub is_serial: bool,
}

impl Default for StatePolicy {
    fn default() -> Self {
        Self {
            scope: None,
            saves_homes: false,
            is_off: false,
            is_fallback: false,
            has_several_users: false,
            len_max: LEN_MAX_DEFAULT,
            has_default_len_max: true,
            has_default_retention: true,
            lag: Duration::ZERO,
            retention: Some(RETENTION_DEFAULT),
            history: Some(HISTORY_DEFAULT),
            is_serial: false,
        }
    }
}

impl StatePolicy {
    pub fn is_per_caller(self) -> bool {
        self.scope == Some(StateScope::Caller)
    }

    pub fn is_shared(self) -> bool {
        self.scope == Some(StateScope::Shared)
    }

    /// Returns whether a state and its server belong to a caller or to the route, instead of to one session.
    pub fn outlives_sessions(self) -> bool {
        self.is_per_caller() || self.is_shared()
    }

    /// Returns how long the state of one session is retained, which a server may offer beside its saved home.
    pub fn session_retention(self) -> Option<Duration> {
        if self.saves_homes && self.has_default_retention { Some(RETENTION_DEFAULT) } else { self.retention }
    }

    /// Reads the state settings, with the location of the first one present.
    pub(super) fn read(
        table: &mut ConfigTable<'_>,
        has_auth: bool,
        errors: &mut ConfigErrors,
    ) -> Located<Self> {
        let state = table.take_bool_or_string("state", errors);
        let fallbacks = [("session", StateScope::Session), ("shared", StateScope::Shared)];
        let fallback = table.take_choice("state_without_auth", &fallbacks, errors);
        let len_max = table.take_size("max_state_bytes", errors);
        let lag = read_duration("max_state_lag", table.take_string("max_state_lag", errors), errors);
        let retention = table.take_string("state_retention", errors);
        let history = read_duration("state_history", table.take_string("state_history", errors), errors);
        let is_serial = table.take_boolean("serial_calls", errors);
        let locations = [
            state.as_ref().map(|setting| setting.location),
            len_max.as_ref().map(|setting| setting.location),
            lag.as_ref().map(|setting| setting.location),
            retention.as_ref().map(|setting| setting.location),
            history.as_ref().map(|setting| setting.location),
            is_serial.as_ref().map(|setting| setting.location),
        ];

        let is_off = state.as_ref().is_some_and(|setting| setting.value == "false");
        // The route's home settings may still rule that out.
        let may_save_homes = has_auth && state.is_none();
        let scope = state.and_then(|setting| parse_scope(&setting, errors));
        if let Some(setting) = fallback.as_ref().filter(|_| scope != Some(StateScope::Caller)) {
            errors.add(setting.location, "state_without_auth is for a command with state = \"caller\"");
        }
        let fallback = fallback.filter(|_| !has_auth).map(|setting| setting.value);
        let scope = fallback.or(scope);
        if let Some(setting) = len_max.as_ref().filter(|_| scope.is_none() && !may_save_homes) {
            errors.add(setting.location, "max_state_bytes is for a command with `state`");
        }
        if let Some(setting) = is_serial.as_ref().filter(|_| scope.is_none()) {
            errors.add(setting.location, "serial_calls is for a command with `state`");
        }

        let has_default_retention = retention.is_none();
        let retention = match retention {
            None if matches!(scope, Some(StateScope::Caller | StateScope::Shared)) => None,
            None => Some(RETENTION_DEFAULT),
            Some(setting) if setting.value == "forever" => None,
            written => read_duration("state_retention", written, errors).map(|setting| setting.value),
        };
        let value = Self {
            scope,
            saves_homes: false,
            is_off,
            is_fallback: fallback.is_some(),
            has_several_users: has_auth && scope == Some(StateScope::Shared),
            has_default_len_max: len_max.is_none(),
            has_default_retention,
            len_max: len_max.map_or(LEN_MAX_DEFAULT, |setting| setting.value as u64),
            history: Some(history.map_or(HISTORY_DEFAULT, |setting| setting.value)),
            lag: lag.map(|setting| setting.value).unwrap_or_default(),
            retention,
            is_serial: is_serial.map_or(scope == Some(StateScope::Shared), |setting| setting.value),
        };
        Located { value, location: locations.into_iter().flatten().next().flatten() }
    }
}

fn parse_scope(setting: &Located<String>, errors: &mut ConfigErrors) -> Option<StateScope> {
    match setting.value.as_str() {
        "false" => None,
        "true" | "session" => Some(StateScope::Session),
        "caller" => Some(StateScope::Caller),
        "shared" => Some(StateScope::Shared),
        other => {
            let known = "true, false, \"session\", \"caller\" or \"shared\"";
            errors.add(setting.location, format!("state {other:?} is not {known}"));
            None
        }
    }
}

/// Refuses a shared fallback once the node has users, who could otherwise meet in that state through a merged route.
pub(super) fn check_fallbacks(routes: &[Route], errors: &mut ConfigErrors) {
    let Some(protected) = routes.iter().find(|route| route.auth.is_some()) else { return };
    for route in routes {
        if route.command().is_some_and(|command| command.state.is_fallback && command.state.is_shared()) {
            let message = format!(
                "all users would share the state of {}, because it lacks the auth of {}: {MOVE_ABOVE_ROUTES}",
                route.path, protected.path
            );
            errors.add(None, message);
        }
    }
}

/// Returns the default `state_dir`: systemd's `StateDirectory`, the user's state directory or `/var/lib/ringway`, or else
/// a temporary directory.
pub(super) fn default_dir() -> PathBuf {
    let candidates = [
        dir_in_variable(SERVICE_DIR).map(|dir| (dir, "")),
        dir_in_variable("XDG_STATE_HOME").map(|dir| (dir, "ringway")),
        dir_in_variable("HOME").map(|home| (home, ".local/state/ringway")),
        Some((PathBuf::from("/var/lib"), "ringway")),
    ];
    let found = candidates.into_iter().flatten().find_map(|(base, below)| candidate(&base, below));
    found.unwrap_or_else(temporary_dir)
}

/// Returns whether a [`default_dir`] lasts, and belongs to the user instead of to one service.
pub(super) fn is_users_dir(dir: &Path) -> bool {
    dir != temporary_dir() && dir_in_variable(SERVICE_DIR).is_none_or(|of_service| of_service != dir)
}

fn dir_in_variable(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os(name)?).find(|path| path.is_absolute())
}

/// Returns the directory `below` `base` if it exists or can be created. An unusable directory is not skipped, because it
/// may hold users' data.
fn candidate(base: &Path, below: &str) -> Option<PathBuf> {
    let dir = PathBuf::from_iter(base.join(below).components());
    let may_exist = match dir.symlink_metadata() {
        Ok(_) => true,
        // A closed `base` is another user's, such as an inherited `HOME=/root`.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            access(base, AccessFlags::X_OK).is_ok()
        }
        Err(_) => false,
    };
    (may_exist || check_dir(&dir).is_ok()).then_some(dir)
}

pub fn temporary_dir() -> PathBuf {
    std::env::temp_dir().join(format!("ringway-{}", nix::unistd::geteuid()))
}

/// A `state_dir` can't be used. `existing` is the longest part of `dir` that exists.
#[derive(Debug, thiserror::Error)]
pub enum StateDirError {
    #[error(
        "this user has no home for saved state, and {dir} may not survive a restart: set state_dir to a directory that lasts"
    )]
    Temporary { dir: PathBuf },
    #[error("state_dir {dir}: its name is not UTF-8")]
    NotUtf8 { dir: PathBuf },
    #[error("state_dir {dir}: {existing} is not a directory")]
    NotDirectory { dir: PathBuf, existing: PathBuf },
    #[error("state_dir {dir}: can't write to {existing}: {}", .errno.desc())]
    NotWritable { dir: PathBuf, existing: PathBuf, errno: nix::Error },
}

/// Checks that this user can write to `dir`, or create it. Changes nothing.
pub fn check_dir(dir: &Path) -> Result<(), StateDirError> {
    let existing = dir.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new("."));
    let (dir, existing) = (dir.to_owned(), existing.to_owned());
    if dir.to_str().is_none() {
        return Err(StateDirError::NotUtf8 { dir });
    }
    if !existing.is_dir() {
        return Err(StateDirError::NotDirectory { dir, existing });
    }

    access(&existing, AccessFlags::W_OK | AccessFlags::X_OK).map_err(|errno| StateDirError::NotWritable {
        dir,
        existing,
        errno,
    })
}

impl ChildCommand {
    /// Returns the policy of the route's states. A saved home lasts and grows like any home, unless the route limits it.
    pub fn storage_policy(&self) -> StatePolicy {
        let state = self.state;
        if !state.saves_homes {
            return state;
        }
        StatePolicy {
            scope: Some(StateScope::Caller),
            len_max: if state.has_default_len_max { u64::MAX } else { state.len_max },
            retention: state.retention.filter(|_| !state.has_default_retention),
            ..state
        }
    }

    /// Returns the kind of state that the route is configured to save. A server may still offer its state by the
    /// capability.
    pub fn state_content(&self) -> Option<StateContent> {
        self.state
            .scope
            .map(|_| StateContent::Folder)
            .or(self.state_tools.as_ref().map(|_| StateContent::Text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_directory_is_skipped_only_if_it_is_absent() -> io::Result<()> {
        let base = tempfile::tempdir()?;
        let (base, unusable) = (base.path(), base.path().join("file"));
        std::fs::write(&unusable, "")?;
        assert_eq!(candidate(base, "new/ringway"), Some(base.join("new/ringway")));
        assert_eq!(candidate(&unusable, "ringway"), None);
        assert_eq!(candidate(base, "file"), Some(unusable));
        Ok(())
    }
}

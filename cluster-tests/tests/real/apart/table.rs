//! The combinations of features that are tested. A new feature adds a value or a column, and the rows that
//! [`covers_all_pairs`] then demands.

use std::collections::BTreeSet;
use std::path::Path;

use cluster_tests::fixture::markers::{DIRECTORIES, PREFIX};
use cluster_tests::real::Route;

pub(super) const TABLE: &[Row] = &[
    Row(Scope::Unsaved, Home::Private, Entry::Merged, Era::Sessions, Env::Same, Event::Sleep, Run::Npx),
    Row(Scope::Unsaved, Home::Overlay, Entry::Merged, Era::Modern, Env::Account, Event::Move, Run::Path),
    Row(Scope::Unsaved, Home::Shared, Entry::Direct, Era::Sessions, Env::Personal, Event::Kill, Run::Npx),
    Row(Scope::Spare, Home::Overlay, Entry::Direct, Era::Modern, Env::Personal, Event::Sleep, Run::Path),
    Row(Scope::Spare, Home::Shared, Entry::Direct, Era::Modern, Env::Account, Event::Move, Run::Npx),
    Row(Scope::Spare, Home::Private, Entry::Merged, Era::Sessions, Env::Same, Event::Kill, Run::Path),
    Row(Scope::Keyed, Home::Shared, Entry::Merged, Era::Modern, Env::Same, Event::Sleep, Run::Npx),
    Row(Scope::Keyed, Home::Private, Entry::Direct, Era::Modern, Env::Personal, Event::Move, Run::Path),
    Row(Scope::Keyed, Home::Overlay, Entry::Direct, Era::Sessions, Env::Account, Event::Kill, Run::Npx),
    Row(Scope::Session, Home::Private, Entry::Merged, Era::Sessions, Env::Account, Event::Sleep, Run::Path),
    Row(Scope::Session, Home::Overlay, Entry::Merged, Era::Modern, Env::Personal, Event::Move, Run::Npx),
    Row(Scope::Session, Home::Shared, Entry::Direct, Era::Modern, Env::Same, Event::Kill, Run::Path),
    Row(Scope::Caller, Home::Overlay, Entry::Merged, Era::Sessions, Env::Personal, Event::Sleep, Run::Npx),
    Row(Scope::Caller, Home::Shared, Entry::Direct, Era::Sessions, Env::Account, Event::Move, Run::Path),
    Row(Scope::Caller, Home::Private, Entry::Merged, Era::Modern, Env::Same, Event::Kill, Run::Npx),
    Row(Scope::Shared, Home::Shared, Entry::Direct, Era::Modern, Env::Same, Event::Sleep, Run::Path),
    Row(Scope::Shared, Home::Private, Entry::Merged, Era::Modern, Env::Same, Event::Move, Run::Npx),
    Row(Scope::Shared, Home::Overlay, Entry::Merged, Era::Sessions, Env::Same, Event::Kill, Run::Path),
    Row(Scope::Unsaved, Home::Private, Entry::Direct, Era::Modern, Env::Same, Event::Revoke, Run::Path),
    Row(Scope::Spare, Home::Overlay, Entry::Direct, Era::Sessions, Env::Same, Event::Revoke, Run::Path),
    Row(Scope::Keyed, Home::Private, Entry::Direct, Era::Modern, Env::Account, Event::Revoke, Run::Npx),
    Row(Scope::Session, Home::Shared, Entry::Merged, Era::Sessions, Env::Personal, Event::Revoke, Run::Path),
    Row(Scope::Caller, Home::Private, Entry::Merged, Era::Modern, Env::Same, Event::Revoke, Run::Npx),
    Row(Scope::Shared, Home::Private, Entry::Direct, Era::Sessions, Env::Same, Event::Revoke, Run::Path),
    Row(Scope::Unsaved, Home::Private, Entry::Merged, Era::Sessions, Env::Folder, Event::Sleep, Run::Path),
    Row(Scope::Spare, Home::Shared, Entry::Direct, Era::Sessions, Env::Folder, Event::Move, Run::Path),
    Row(Scope::Keyed, Home::Overlay, Entry::Direct, Era::Modern, Env::Folder, Event::Kill, Run::Path),
    Row(Scope::Session, Home::Private, Entry::Direct, Era::Sessions, Env::Folder, Event::Revoke, Run::Npx),
    Row(Scope::Caller, Home::Private, Entry::Merged, Era::Modern, Env::Folder, Event::Sleep, Run::Path),
];

/// The places of the machine that every row uses, each with the words by which `ringway check` would name it as a gap.
pub(super) const MACHINE_PLACES: [(&str, &str); 4] = [
    ("tmp", "temporary files"),
    ("shm", "temporary files"),
    ("abstract", "abstract sockets"),
    ("socket", "named sockets"),
];

/// The affinity key that all callers send.
pub(super) const KEY_HEADER: (&str, &str) = ("x-project", "same");

#[derive(Clone, Copy, Debug)]
pub(super) struct Row(Scope, Home, Entry, Era, Env, Event, Run);

/// Whom a process serves.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Scope {
    Unsaved,
    Spare,
    Keyed,
    Session,
    Caller,
    Shared,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Home {
    Private,
    Overlay,
    Shared,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Entry {
    Direct,
    Merged,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Era {
    Sessions,
    Modern,
}

/// A personal environment alone keeps processes and lists apart, and so could mask the faults of other columns.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Env {
    Same,
    Personal,
    /// The token that each caller has pasted.
    Account,
    /// The path of the caller's private folder, which all such rows have in common.
    Folder,
}

/// What happens to every server between two rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Event {
    Sleep,
    Move,
    Kill,
    /// The callers lose their API keys, and get them back.
    Revoke,
}

/// How the command names its program.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Run {
    Path,
    Npx,
}

impl Row {
    pub(super) fn uses_npx(self) -> bool {
        self.6 == Run::Npx
    }

    /// Returns the directories that all servers see, and that no line of the row's configuration lets them write.
    pub(super) fn read_only_directories(self) -> &'static [&'static str] {
        if self.has_private_home() { &["CODE", "NODE_HOME"] } else { &["CODE"] }
    }

    pub(super) fn has_private_home(self) -> bool {
        self.1 == Home::Private
    }

    pub(super) fn event(self) -> Event {
        self.5
    }

    pub(super) fn is_shared(self) -> bool {
        self.0 == Scope::Shared
    }

    pub(super) fn is_modern(self) -> bool {
        self.3 == Era::Modern
    }

    pub(super) fn has_personal_env(self) -> bool {
        matches!(self.4, Env::Personal | Env::Account)
    }

    fn has_folder(self) -> bool {
        self.4 == Env::Folder
    }

    pub(super) fn has_account(self) -> bool {
        self.4 == Env::Account
    }

    pub(super) fn has_private_state(self) -> bool {
        matches!(self.0, Scope::Session | Scope::Caller)
    }

    /// Returns the directories that no line of the row's configuration shares.
    pub(super) fn private_directories(self) -> Vec<&'static str> {
        let Row(scope, home, ..) = self;
        let is_private = |name: &&str| match *name {
            _ if scope == Scope::Shared => false,
            "HOME" => home != Home::Shared,
            "PWD" => home != Home::Shared || self.has_private_state(),
            "RINGWAY_STATE" => self.has_private_state(),
            "FOLDER" => self.has_folder(),
            _ => true,
        };
        DIRECTORIES.into_iter().filter(is_private).collect()
    }

    /// Returns the path that clients use.
    pub(super) fn path(self) -> String {
        format!("/{}", self.values().join("-"))
    }

    /// Returns the path of the route with the command.
    pub(super) fn server_path(self) -> String {
        self.path() + if self.2 == Entry::Merged { "-member" } else { "" }
    }

    /// `program` is what the command runs in the end.
    pub(super) fn routes(self, command: &[String], program: &str, folders: &Path) -> String {
        let Row(scope, home, entry, era, env, event, _) = self;
        let (route, is_modern) = (Route::command(command), era == Era::Modern);
        let route = route
            .toml("pass_env", "['NODE_HOME', 'NODE_NAME', 'MACHINE_PLACES']")
            .toml("readable", &format!("[{program:?}]"));
        let route = match scope {
            Scope::Unsaved => route,
            Scope::Spare => route.number("spare", 1),
            // The reference makes a merged route pass the header on.
            Scope::Keyed => route
                .text("protocol", "mcp")
                .text("affinity.header", KEY_HEADER.0)
                .text("env.KEY", &format!("${{header:{}}}", KEY_HEADER.0)),
            Scope::Session => route.toml("state", "true"),
            Scope::Caller => route.text("state", "caller"),
            Scope::Shared => route.text("state", "shared").toml("sessionless", &is_modern.to_string()),
        };
        let mut route = match home {
            Home::Private => route,
            Home::Overlay => route.text("home", "overlay"),
            Home::Shared => route.text("home", "shared"),
        };
        if is_modern && scope != Scope::Keyed {
            route = route.principal_affinity();
        }
        route = match env {
            Env::Same => route,
            Env::Personal => route.text("env.MARKER", &format!("{PREFIX}${{caller:name}}-env")),
            Env::Account => route.text("account", "token").text("env.MARKER", "${account:token}"),
            Env::Folder => route.text("env.FOLDER", &format!("{}/${{caller:name}}", folders.display())),
        };
        if event == Event::Sleep {
            route = route.text("sleep_after", "1s");
        }
        // Without a session, this setting stops an idle server.
        let idle_timeout = if is_modern && event == Event::Sleep { "1s" } else { "30m" };
        route = route.text("idle_timeout", idle_timeout);

        let path = self.path();
        match entry {
            Entry::Direct => route.at(&path).to_string(),
            Entry::Merged => {
                let member = self.server_path();
                let merged = Route::merge(&[(&member, "")]).toml("sessionless", &is_modern.to_string());
                format!("{}{}", route.at(&member), merged.text("idle_timeout", idle_timeout).at(&path))
            }
        }
    }

    fn values(self) -> Vec<String> {
        let Row(scope, home, entry, era, env, event, run) = self;
        format!("{scope:?} {home:?}Home {entry:?} {era:?} {env:?}Env {event:?} {run:?}")
            .split(' ')
            .map(Into::into)
            .collect()
    }
}

#[test]
fn covers_all_pairs() {
    let rows: Vec<_> = TABLE.iter().map(|row| row.values()).collect();
    let values: BTreeSet<_> = rows.iter().flat_map(|row| row.iter().enumerate()).collect();
    let mut missing = Vec::new();
    for (column, value) in &values {
        for (_, other) in values.iter().filter(|(other_column, _)| other_column > column) {
            if !rows.iter().any(|row| row.contains(value) && row.contains(other)) {
                missing.push(format!("{value} with {other}"));
            }
        }
    }
    assert_eq!(
        missing,
        ["Shared with AccountEnv", "Shared with FolderEnv", "Shared with PersonalEnv"],
        "only the pairs that a node refuses may be missing"
    );
}

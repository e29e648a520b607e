//! Keeps what the sandbox has recently refused a command's servers, and words it for the operator.

use crate::timers::DENIAL_SHOWN_FOR;
use ringway_os::sys::{Access, Denial, DenialCause};
use serde_json::json;
use std::collections::VecDeque;
use std::path::Path;
use tokio::time::Instant;

const DENIALS_MAX: usize = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExplainedDenial {
    pub cause: String,
    pub remedy: String,
}

impl ExplainedDenial {
    /// Explains denials that differ only in their paths.
    pub(super) fn new(paths: &[&str], access: Access, cause: DenialCause) -> Self {
        // A user chooses a path, which must stay text in the configuration. A JSON string is valid TOML.
        // A backtick would seem to end the line.
        let quote =
            |path: &&str| json!(ringway_config::as_plain_text(path)).to_string().replace('`', "\\u0060");
        let values = Vec::from_iter(paths.iter().map(quote));
        let (verb, key) = match access {
            Access::Read => ("read", "readable"),
            Access::Write => ("write", "writable"),
            Access::Connect => ("connect to", "writable"),
        };
        let remedy = match cause {
            DenialCause::Unlisted => format!(
                "if all users of the route may share it, add `{key} = [{}]` to the route, or name a directory above it; \
                 the change applies to servers that start afterwards, so users open new sessions",
                values.join(", ")
            ),
            DenialCause::Installed => {
                "installed packages are read-only: point the server to {state} or its home, or set `install = false`".to_owned()
            }
            DenialCause::Hidden => {
                "the path belongs to the node or to another server; only `sandbox = false` allows it, and exposes all users' data"
                    .to_owned()
            }
            DenialCause::BesideHidden => {
                "the directory has files of the node below it: use another directory, or move the node's files and state_dir"
                    .to_owned()
            }
        };
        let paths = Vec::from_iter(paths.iter().map(|path| json!(path).to_string())).join(", ");
        Self { cause: format!("the sandbox did not let a server {verb} {paths}"), remedy }
    }
}

/// The latest denials, oldest first.
#[derive(Debug, Default)]
pub(super) struct RecentDenials(VecDeque<(Instant, Denial)>);

impl RecentDenials {
    pub(super) fn add(&mut self, denial: Denial) {
        self.0.retain(|(_, known)| *known != denial);
        if self.0.len() == DENIALS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((Instant::now(), denial));
    }

    pub(super) fn contains(&self, denial: &Denial) -> bool {
        self.recent().any(|known| known == denial)
    }

    /// Lists equal denials in one directory as one, since they usually have one cause.
    pub(super) fn list(&self) -> Vec<ExplainedDenial> {
        let mut groups = Vec::<(_, Vec<&str>)>::new();
        for Denial { path, access, cause } in self.recent() {
            let key = (Path::new(path).parent(), *access, *cause);
            match groups.iter_mut().find(|(known, _)| *known == key) {
                Some((_, paths)) => paths.push(path),
                None => groups.push((key, vec![path])),
            }
        }
        groups
            .iter()
            .map(|((_, access, cause), paths)| ExplainedDenial::new(paths, *access, *cause))
            .collect()
    }

    fn recent(&self) -> impl Iterator<Item = &Denial> {
        self.0.iter().filter(|(time, _)| time.elapsed() < DENIAL_SHOWN_FOR).map(|(_, denial)| denial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denial(path: &str) -> Denial {
        Denial { path: path.to_owned(), access: Access::Write, cause: DenialCause::Unlisted }
    }

    fn denied(path: &str) -> ExplainedDenial {
        ExplainedDenial::new(&[path], Access::Write, DenialCause::Unlisted)
    }

    #[test]
    fn path_stays_text_in_the_remedy() {
        assert!(denied("/a\"]\n${env:B}${c}").remedy.contains(r#"writable = ["/a\"]\n$${env:B}${c}"]"#));
        assert!(denied("/`a").remedy.contains(r#"`writable = ["/\u0060a"]`"#));
    }

    #[test]
    fn denials_in_one_directory_are_listed_as_one() {
        let mut recent = RecentDenials::default();
        for path in ["/a/x", "/b/x", "/a/y"] {
            recent.add(denial(path));
        }
        let [first, second] = &recent.list()[..] else { panic!("two directories") };
        assert!(first.remedy.contains(r#"writable = ["/a/x", "/a/y"]"#), "{first:?}");
        assert_eq!(*second, denied("/b/x"));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_latest_denials_are_listed() {
        let mut recent = RecentDenials::default();
        for path in ["a/x", "b/x", "c/x", "d/x", "e/x", "f/x", "c/x"] {
            recent.add(denial(path));
        }
        assert_eq!(recent.list(), ["b/x", "d/x", "e/x", "f/x", "c/x"].map(denied));
        tokio::time::advance(DENIAL_SHOWN_FOR).await;
        assert_eq!(recent.list(), []);
    }
}

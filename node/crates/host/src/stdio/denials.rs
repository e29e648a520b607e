//! Keeps what the sandbox has recently refused a command's servers, and words it for the operator.

use crate::timers::DENIAL_SHOWN_FOR;
use ringway_os::sys::{Access, Denial, DenialCause};
use serde_json::json;
use std::collections::VecDeque;
use tokio::time::Instant;

const DENIALS_MAX: usize = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExplainedDenial {
    pub cause: String,
    pub remedy: String,
}

impl ExplainedDenial {
    /// Explains denials that have one remedy.
    pub(super) fn new(denials: &[&Denial]) -> Self {
        let Denial { access, cause, .. } = denials[0];
        let (verb, key) = match access {
            Access::Read => ("read", "readable"),
            Access::Write => ("write", "writable"),
            Access::Connect => ("connect to", "writable"),
        };
        // A path that a server can't read may be one that it has tried to write.
        let alternative = if *access == Access::Read { ", or the same as `writable`" } else { "" };
        let remedy = match cause {
            DenialCause::Unlisted(needed) => &format!(
                "if all users of the route may share it, add `{key} = [{}]` to the route{alternative}; the change applies to \
                 servers that start afterwards, so users open new sessions",
                quote(needed)
            ),
            DenialCause::Personal => {
                "the path is private to the node's user or to another user: have the program use the server's own home, \
                 which is $HOME; some programs, such as OpenSSH, need an option for that"
            }
            DenialCause::Temporary => {
                "all programs of the machine share that directory: have the program use the server's own $TMPDIR or home"
            }
            DenialCause::Installed => {
                "installed packages are read-only: point the server to {state} or its home, or set `install = false`"
            }
            DenialCause::Hidden => {
                "the path belongs to the node or to another server; give the program a path of its own, such as one in its home"
            }
            DenialCause::ClosedPort(port) => &format!(
                "the port is the node's or another route's, whose rules a direct connection would evade; if all users of \
                 the route may do that, add `ports = [{port}]` to the route"
            ),
            DenialCause::ForeignPort(port) => &format!(
                "another user's server listens there: have the program choose a free port; if all users of the route may \
                 reach each other there, add `ports = [{port}]` to the route"
            ),
            DenialCause::BesideHidden => {
                "the directory has files of the node below it: use another directory, or move the node's files and state_dir"
            }
        };
        let paths = Vec::from_iter(denials.iter().map(|denial| json!(denial.path).to_string())).join(", ");
        Self { cause: format!("the sandbox does not let a server {verb} {paths}"), remedy: remedy.to_owned() }
    }
}

/// A user chooses a path, which must stay text in the configuration. A JSON string is valid TOML. A backtick would
/// seem to end the line.
fn quote(path: &str) -> String {
    json!(ringway_config::as_plain_text(path)).to_string().replace('`', "\\u0060")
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

    /// Lists the denials that have the same remedy as one.
    pub(super) fn list(&self) -> Vec<ExplainedDenial> {
        let mut groups = Vec::<Vec<&Denial>>::new();
        for denial in self.recent() {
            match groups
                .iter_mut()
                .find(|group| (group[0].access, &group[0].cause) == (denial.access, &denial.cause))
            {
                Some(group) => group.push(denial),
                None => groups.push(vec![denial]),
            }
        }
        groups.iter().map(|group| ExplainedDenial::new(group)).collect()
    }

    fn recent(&self) -> impl Iterator<Item = &Denial> {
        self.0.iter().filter(|(time, _)| time.elapsed() < DENIAL_SHOWN_FOR).map(|(_, denial)| denial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The server needs the directory of `path`.
    fn denial(path: &str) -> Denial {
        let cause = DenialCause::Unlisted(path.rsplit_once('/').expect("a directory").0.to_owned());
        Denial { path: path.to_owned(), access: Access::Write, cause }
    }

    fn denied(path: &str) -> ExplainedDenial {
        ExplainedDenial::new(&[&denial(path)])
    }

    #[test]
    fn path_stays_text_in_the_remedy() {
        assert!(denied("/a\"]\n${env:B}${c}/x").remedy.contains(r#"writable = ["/a\"]\n$${env:B}${c}"]"#));
        assert!(denied("/`a/x").remedy.contains(r#"`writable = ["/\u0060a"]`"#));
    }

    #[test]
    fn denials_with_one_remedy_are_listed_as_one() {
        let mut recent = RecentDenials::default();
        for path in ["/a/x", "/b/x", "/a/y"] {
            recent.add(denial(path));
        }
        let [first, second] = &recent.list()[..] else { panic!("two directories") };
        assert!(first.cause.ends_with(r#""/a/x", "/a/y""#), "{first:?}");
        assert!(first.remedy.contains(r#"writable = ["/a"]"#), "{first:?}");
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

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

impl From<Denial> for ExplainedDenial {
    fn from(Denial { path, access, cause }: Denial) -> Self {
        let (verb, key) = match access {
            Access::Read => ("read", "readable"),
            Access::Write => ("write", "writable"),
            Access::Connect => ("connect to", "writable"),
        };
        let remedy = match cause {
            // A user chooses the path, which must stay text in the configuration. A JSON string is valid TOML.
            DenialCause::Unlisted => format!(
                "if all users of the route may share it, add {key} = [{}] to the route, or name a directory above it",
                json!(ringway_config::as_plain_text(&path))
            ),
            DenialCause::Installed => {
                "installed packages are read-only: point the server to {state} or its home, or set install = false".to_owned()
            }
            DenialCause::Hidden => {
                "the path belongs to the node or to another server; only sandbox = false allows it, and exposes all users' data"
                    .to_owned()
            }
            DenialCause::BesideHidden => {
                "the directory has files of the node below it: use another directory, or move the node's files and state_dir"
                    .to_owned()
            }
        };
        Self { cause: format!("the sandbox did not let a server {verb} {}", json!(path)), remedy }
    }
}

/// The latest denials, oldest first.
#[derive(Debug, Default)]
pub(super) struct RecentDenials(VecDeque<(Instant, ExplainedDenial)>);

impl RecentDenials {
    pub(super) fn add(&mut self, denial: ExplainedDenial) {
        self.0.retain(|(_, known)| *known != denial);
        if self.0.len() == DENIALS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((Instant::now(), denial));
    }

    pub(super) fn list(&self) -> Vec<ExplainedDenial> {
        let recent = self.0.iter().filter(|(time, _)| time.elapsed() < DENIAL_SHOWN_FOR);
        recent.map(|(_, denial)| denial.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denied(path: &str) -> ExplainedDenial {
        Denial { path: path.to_owned(), access: Access::Write, cause: DenialCause::Unlisted }.into()
    }

    #[test]
    fn path_stays_text_in_the_remedy() {
        assert!(denied("/a\"]\n${env:B}${c}").remedy.contains(r#"writable = ["/a\"]\n$${env:B}${c}"]"#));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_latest_denials_are_listed() {
        let mut recent = RecentDenials::default();
        for path in ["a", "b", "c", "d", "e", "f", "c"] {
            recent.add(denied(path));
        }
        assert_eq!(recent.list(), ["b", "d", "e", "f", "c"].map(denied));
        tokio::time::advance(DENIAL_SHOWN_FOR).await;
        assert_eq!(recent.list(), []);
    }
}

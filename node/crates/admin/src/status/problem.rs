//! One node's list of problems.

use ringway_admin_api::Problem;
pub(super) use ringway_admin_api::{CRITICAL, ProblemKind as Kind};

/// A configuration can have hundreds of errors.
const CAUSE_LEN_MAX: usize = 600;

#[derive(Clone, Debug, Default)]
pub(super) struct Problems(pub(super) Vec<Problem>);

impl Problems {
    pub(super) fn add(&mut self, kind: Kind, cause: impl ToString, remedy: impl ToString) -> &mut Problem {
        let cause = Vec::from_iter(cause.to_string().lines().map(str::trim)).join("; ");
        let ellipsis = if cause.chars().count() > CAUSE_LEN_MAX { " ..." } else { "" };
        self.0.push(Problem {
            kind: kind.word().to_owned(),
            severity: kind.severity().to_owned(),
            cause: format!("{cause:.CAUSE_LEN_MAX$}{ellipsis}"),
            remedy: remedy.to_string(),
            ..Problem::default()
        });
        self.0.last_mut().expect("just added")
    }
}

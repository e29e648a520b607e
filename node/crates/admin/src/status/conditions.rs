//! The problems of which a node's log has warned: its lasting conditions, and any warning that keeps coming.

use super::problem::{Kind, Problems};
use ringway_admin_api::Problem;
use ringway_os::{Condition, ConditionKind};

/// The subject of a warning that keeps coming.
const LOG: &str = "log";

pub(super) fn check(problems: &mut Problems) {
    for condition in Condition::current() {
        let kind = match condition.kind() {
            ConditionKind::FileRefused => Kind::FileRefused,
            ConditionKind::AuditFailing => Kind::AuditFailing,
            ConditionKind::Restarting => Kind::NodeRestarting,
            ConditionKind::Other => Kind::LastingWarning,
        };
        problems.add(kind, condition.cause(), condition.remedy()).subject =
            Some(condition.subject().to_owned());
    }

    for warning in ringway_log::repeating_warnings() {
        let remedy = "correct what the warning names; the node's log has the details";
        problems.add(Kind::LastingWarning, format!("the log keeps warning: {warning}"), remedy).subject =
            Some(LOG.to_owned());
    }
}

/// Keeps the log's repeated warnings only if nothing else is wrong, because most problems make some node's log warn.
pub(super) fn drop_echoes(problems: &mut Vec<Problem>) {
    let is_repeated = |it: &Problem| Kind::LastingWarning.is(it) && it.subject.as_deref() == Some(LOG);
    if !problems.iter().all(is_repeated) {
        problems.retain(|problem| !is_repeated(problem));
    }
}

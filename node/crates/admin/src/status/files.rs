//! The problems of a node's files and token issuers.

use super::problem::{Kind, Problems};
use crate::Admin;
use ringway_config::redacted;
use ringway_gateway::failures::FailureReason;
use std::path::Path;

pub(super) fn check(admin: &Admin, problems: &mut Problems) {
    super::conditions::check(problems);

    let front = admin.front.load();
    if front.audit().is_some_and(|trail| trail.is_dropping()) {
        let remedy = "free space for the audit trail, or repair its disk or reader";
        problems.add(
            Kind::AuditFailing,
            "calls are not recorded, because the audit trail can't be written",
            remedy,
        );
    }

    for route in front.routes().configured() {
        let failure = front.auth().token_verifier(route).and_then(|tokens| tokens.keys.fetch_failure());
        if let Some(((cause, has_keys), jwt)) = failure.zip(route.jwt()) {
            let (kind, effect) = if has_keys {
                (Kind::IssuerUnreachable, "only tokens of its known keys work")
            } else {
                (Kind::IssuerUnknown, "all tokens are refused")
            };
            let cause =
                format!("the keys of {} can't be fetched, so {effect}: {cause}", redacted(&jwt.issuer));
            problems.add(kind, cause, FailureReason::KeysUnknown.remedy());
        }
        if let Some(keys) =
            front.auth().api_keys(route).filter(|keys| keys.snapshot().is_empty() && route.jwt().is_none())
        {
            add_no_keys(keys.file(), problems);
        }
    }
}

/// Takes the place of the file's refusal, if there is one.
fn add_no_keys(file: &Path, problems: &mut Problems) {
    let file = file.display().to_string();
    let mut cause = format!("{file} has no keys, so all callers are refused");
    if problems.0.iter().any(|it| Kind::NoKeys.is(it) && it.cause.starts_with(&cause)) {
        return; // routes may share the file
    }
    let prefix = format!("{file}: ");
    for refusal in problems.0.extract_if(.., |it| Kind::FileRefused.is(it) && it.cause.starts_with(&prefix)) {
        cause += &format!("; {}", &refusal.cause[prefix.len()..]);
    }
    let remedy = format!("restore the file, or add each user's key, as in `ringway api-key alice >> {file}`");
    problems.add(Kind::NoKeys, cause, remedy);
}

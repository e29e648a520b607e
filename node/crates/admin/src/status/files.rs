//! The problems of a node's files and token issuers.

use super::problem::{Kind, Problems};
use crate::Admin;
use ringway_config::{ShadowedRoute, redacted};
use ringway_gateway::failures::FailureReason;
use ringway_os::Fault;

pub(super) fn check(admin: &Admin, problems: &mut Problems) {
    for fault in Fault::current() {
        let remedy = "correct the file, which the node then reloads; don't restart the node before";
        problems.add(Kind::FileRefused, fault.why(), remedy).subject = Some(fault.setting().to_owned());
    }

    let front = admin.front.load();
    if front.audit().is_some_and(|trail| trail.is_dropping()) {
        let remedy = "free space for the audit trail, or repair its disk or reader; the next recorded call ends this problem";
        problems.add(
            Kind::AuditFailing,
            "calls are not recorded, because the audit trail can't be written",
            remedy,
        );
    }

    for route in ShadowedRoute::find_all(front.routes().configured()) {
        problems.add(Kind::RouteShadowed, route.cause(), route.remedy()).subject =
            Some(route.path.to_owned());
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
            let cause = format!("{} has no keys, so all callers are refused", keys.file().display());
            problems.add(Kind::NoKeys, cause, "restore the file, or add a key with `ringway api-key`");
        }
    }
}

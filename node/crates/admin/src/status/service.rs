//! The problems of a node's servers, and of the requests that fail at the node.

use super::problem::{Kind, Problems};
use super::{outcomes, servers};
use crate::Admin;
use ringway_admin_api::FailureTotal;
use ringway_config::ServedRoutes;
use ringway_gateway::failures::{FailureCount, FailureReason, StreamRefusal};

pub(super) async fn check(admin: &Admin, problems: &mut Problems) {
    let front = admin.front.load_full();
    let mut checked = Vec::new();
    for route in front.routes().configured() {
        if let Some(command) = route.command() {
            let mut denials = admin.host.children.health(&route.path, command).recent_denials();
            denials.extend(admin.host.children.stale_paths(&route.path));
            for denial in denials {
                problems.add(Kind::SandboxDenied, denial.cause, denial.remedy).subject =
                    Some(route.path.clone());
            }
        }
        // One user's wrong token can make a process exit.
        let depends_on_token = route.command().is_some_and(|command| command.account.is_some());
        if !route.is_merged() && (!depends_on_token || admin.failures.refuses_several_users(route.id)) {
            checked.push(route.as_ref());
        }
    }

    servers::check(admin, &checked, problems).await;
    check_failures(&admin.failures.last_minute(), front.routes(), problems);
    for refusal in admin.failures.streams.lasting_refusals() {
        let StreamRefusal { route, replica, status } = &refusal;
        let cause = format!(
            "{replica} keeps answering {status} to sessions' streams, whose clients get no notifications"
        );
        problems.add(Kind::StreamRefused, cause, refusal.remedy()).subject = Some(route.clone());
    }
}

/// Lists the last minute's failures that a working service never has, whatever has succeeded since.
fn check_failures(counts: &[FailureCount], routes: &ServedRoutes, problems: &mut Problems) {
    for FailureCount { route, reason, count, callers, cause } in counts {
        let kind = if !reason.blame().is_ordinary() {
            Kind::RequestsFailing
        } else if *reason == FailureReason::ProxyRefused && *count >= super::runs::REPEATS as u64 {
            // The sender may be one of several balancers, or only a stranger.
            Kind::ProxyRefused
        } else {
            continue;
        };
        let settings = routes.iter().find(|served| Some(&served.path) == route.as_ref()).map(AsRef::as_ref);
        let problem = problems.add(kind, cause, outcomes::remedy(reason.remedy_for(settings), settings));
        problem.subject.clone_from(route);
        let callers = callers.iter().map(ToString::to_string).collect();
        problem.failures =
            Some(FailureTotal { reason: reason.word().to_owned(), count: *count, callers, ongoing: false });
    }
}

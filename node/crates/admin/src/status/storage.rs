//! The problems of a node's disk, saved states and backup.

use super::problem::{Kind, Problems};
use crate::Admin;
use crate::health::advise_forgetting;
use crate::orphans::{orphan_check, states_of_project};
use crate::timers::SAVE_OVERDUE;
use ringway_admin_api::BackupStatus;
use ringway_backup::{BackupError, Role};
use ringway_gateway::timers::FAILURE_WINDOW;
use ringway_metrics::Metrics;
use ringway_offsite::Offsite;
use ringway_state::projects::{self, Project};
use ringway_text::join_list;
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) fn check_states(admin: &Admin, problems: &mut Problems) {
    let (states, routes) = (&admin.states, admin.backends.served_routes());
    let disk = format!("the disk of {}", states.store().root().display());
    let repair = "repair the volume or its permissions, or drain the node";
    if states.store().is_down() {
        problems.add(Kind::DiskDown, format!("{disk} hangs or fails, so its states wait or move"), repair);
    } else if states.store().is_slow() {
        problems.add(Kind::DiskStrained, format!("{disk} is slow"), repair);
    }
    if admin.host.permits().is_disk_full() {
        let remedy = "free or add space; `ringway state` and `ringway top --sort disk` show what uses it";
        problems.add(
            Kind::DiskStrained,
            format!("{disk} is full, so the node has no room for servers"),
            remedy,
        );
    }

    ringway_state::maintenance::update_gauges(states);
    let lag_max = routes.iter().filter_map(|route| Some(route.command()?.state.lag)).max();
    if is_overdue(admin.metrics.state_unsaved.get(), lag_max.unwrap_or_default()) {
        let dead = states.missed_nodes();
        let remedy = if states.network().others().is_empty() && !dead.is_empty() {
            // The dead nodes are the cause, and this remedy names them.
            problems.0.retain(|problem| !Kind::NodeDead.is(problem));
            format!(
                "a save needs a second node: start one of {}; {}",
                join_list(&dead),
                advise_forgetting(&dead)
            )
        } else {
            "find the state in `ringway state`; check max_state_bytes, and the space in state_dir at all nodes".to_owned()
        };
        problems.add(Kind::StateUnsaved, "the changes of a state can't be saved", remedy);
    }
    for route in routes.iter() {
        let latest = ringway_host::rollbacks::of_route(&route.path).into_iter().next();
        if let Some(rollback) = latest.filter(|it| it.at.elapsed().unwrap_or_default() < FAILURE_WINDOW) {
            let remedy = "raise the limit, or free space; `ringway state` shows the sizes";
            problems.add(Kind::StateUnsaved, rollback.cause, remedy).subject = Some(rollback.route);
        }
    }
    for (route, cause) in admin.accounts.failing_revocations() {
        let remedy = format!(
            "wait until the vendor works, since the cluster keeps asking for three days; \
             `ringway accounts --route {route}` names the users, whose grants you can also revoke at the vendor"
        );
        problems.add(Kind::RevocationPending, cause, remedy).subject = Some(route);
    }
    if admin.accounts.count_unsettled() > 0 {
        let remedy = "keep the former secret in secret_file until this has ended";
        problems.add(
            Kind::AccountsResealing,
            "users' accounts may still be sealed under a former cluster secret",
            remedy,
        );
    }

    check_orphans(admin, problems);
}

/// Adds one problem for each route. Nodes know different states, so the cause does not count them.
fn check_orphans(admin: &Admin, problems: &mut Problems) {
    let (states, routes) = (&admin.states, admin.backends.served_routes());
    // Another node may have the route.
    let topology = admin.cluster.topology();
    let peers = topology.view.active().map(|info| &info.name).filter(|name| *name != admin.cluster.name());
    if !admin.comparison.borrow().is_same_at(peers) || !states.missed_nodes().is_empty() {
        return;
    }

    let check = orphan_check(&routes, states);
    let mut examples = BTreeMap::new();
    for (id, label) in states_of_project(states) {
        if let Some(cause) = check.cause(&label) {
            let example = examples.entry(label.route).or_insert((cause, id));
            *example = (cause, id).min(*example);
        }
    }
    for (route, (cause, id)) in examples {
        let otherwise = match projects::of_route(states, &route) {
            Project::Own => format!(
                "if nobody needs them, delete each one that `ringway state` shows as orphaned, beginning with \
                 `ringway state delete {id}`"
            ),
            Project::Other | Project::Unknown => format!(
                "if they belong to another project that uses {}, start that project once",
                states.store().root().display()
            ),
        };
        let remedy = format!("{}; {otherwise}", cause.remedy(&route));
        let cause = format!("no caller can reach some saved states, because {}", cause.describe(&route));
        problems.add(Kind::StateOrphaned, cause, remedy).subject = Some(route);
    }
}

pub(super) fn check_backup(offsite: &Offsite, metrics: &Metrics, problems: &mut Problems) -> BackupStatus {
    offsite.update_gauges();
    let (role, lag_s, found_before) = (offsite.election.role(), metrics.backup_lag.get(), problems.0.len());
    match offsite.failure() {
        // Until the cluster has all states of the backup, it can't tell a new caller from one whose data it lacks.
        Some(error) if metrics.backup_complete.get() == 0 => {
            let cause = format!("callers whose state the cluster lacks are refused, because {error}");
            problems.add(Kind::BackupUnreadable, cause, remedy(&error));
        }
        Some(error) => {
            _ = problems.add(
                Kind::BackupFailing,
                format!("changes are not backed up, because {error}"),
                remedy(&error),
            )
        }
        None if role == Role::LockedOut => {
            let remedy =
                "give this cluster its own backup url, set read_only, or run `ringway backup take-over`";
            problems.add(
                Kind::BackupFailing,
                "changes are not backed up, because another cluster writes this backup",
                remedy,
            );
        }
        None if offsite.interval().is_some_and(|interval| is_overdue(lag_s, interval)) => {
            let remedy = "check the speed of the backup's store; `ringway backup verify` names the states";
            problems.add(Kind::BackupFailing, "the backup is more than a minute behind its interval", remedy);
        }
        None => {}
    }
    let failing = problems.0.len() > found_before;

    if metrics.backup_unrestored.get() > 0 {
        let remedy = "`ringway backup verify` names the states; keep the backup's data with `ringway backup restore --all`, \
            or keep a state's present data by restoring the generation that `ringway backup` marks as aside";
        problems.add(Kind::BackupDiffers, "some states don't continue the data in the backup", remedy);
    }
    if metrics.backup_unerased.get() > 0 {
        problems.add(
            Kind::BackupDiffers,
            "deleted data stays in the backup",
            "give the nodes the right to delete objects",
        );
    }
    let role = serde_json::json!(role).as_str().unwrap_or_default().to_owned();
    BackupStatus { role, lag_s: lag_s.unsigned_abs(), failing }
}

fn is_overdue(age_s: i64, allowed: Duration) -> bool {
    Duration::from_secs(age_s.unsigned_abs()) > allowed.saturating_add(SAVE_OVERDUE)
}

fn remedy(error: &BackupError) -> &'static str {
    if matches!(error, BackupError::WrongKey) {
        "restart the nodes with the key that made the backup, or with another url for a new backup"
    } else {
        "repair the store, which the nodes keep trying, or correct [backup] and restart the nodes"
    }
}

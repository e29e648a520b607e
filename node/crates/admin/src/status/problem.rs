//! The kinds of problems (docs/commands.md#status), and one node's list of them.

use ringway_admin_api::Problem;

pub(super) const CRITICAL: &str = "critical";
pub(super) const WARNING: &str = "warning";

macro_rules! kinds {
    ($($variant:ident = $word:literal, $severity:ident;)*) => {
        /// A kind is critical if users are failing, and otherwise a warning.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum Kind {
            $($variant,)*
        }

        impl Kind {
            /// Causes precede their effects, which is the order in which operators see them.
            pub(super) const ALL: &[Self] = &[$(Self::$variant,)*];

            pub(super) fn word(self) -> &'static str {
                match self { $(Self::$variant => $word,)* }
            }

            pub(super) fn severity(self) -> &'static str {
                match self { $(Self::$variant => $severity,)* }
            }
        }
    };
}

kinds! {
    NodeParked = "node_parked", CRITICAL;
    NodeSilent = "node_silent", CRITICAL;
    NodeOverloaded = "node_overloaded", CRITICAL;
    PortUnreachable = "port_unreachable", CRITICAL;
    CertificateExpired = "certificate_expired", CRITICAL;
    NoKeys = "no_keys", CRITICAL;
    IssuerUnknown = "issuer_unknown", CRITICAL;
    BackupUnreadable = "backup_unreadable", CRITICAL;
    DiskDown = "disk_down", CRITICAL;
    StateUnsaved = "state_unsaved", CRITICAL;
    RouteDown = "route_down", CRITICAL;
    RequestsFailing = "requests_failing", CRITICAL;
    NodeDead = "node_dead", WARNING;
    NodeUnready = "node_unready", WARNING;
    NodeDraining = "node_draining", WARNING;
    LinkRelayed = "link_relayed", WARNING;
    PortLocal = "port_local", WARNING;
    ProxyRefused = "proxy_refused", WARNING;
    SeedUnusable = "seed_unusable", WARNING;
    FileRefused = "file_refused", WARNING;
    RestartWouldFail = "restart_would_fail", WARNING;
    CheckUnfinished = "check_unfinished", WARNING;
    CertificateExpiring = "certificate_expiring", WARNING;
    SecretsExposed = "secrets_exposed", WARNING;
    AuditFailing = "audit_failing", WARNING;
    RestartNeeded = "restart_needed", WARNING;
    AccountsResealing = "accounts_resealing", WARNING;
    RevocationPending = "revocation_pending", WARNING;
    NodesDiffer = "nodes_differ", WARNING;
    IssuerUnreachable = "issuer_unreachable", WARNING;
    BackupFailing = "backup_failing", WARNING;
    BackupDiffers = "backup_differs", WARNING;
    DiskStrained = "disk_strained", WARNING;
    StateOrphaned = "state_orphaned", WARNING;
    RouteShadowed = "route_shadowed", WARNING;
    SandboxDenied = "sandbox_denied", WARNING;
    ServerFailing = "server_failing", WARNING;
    ManyErrors = "many_errors", WARNING;
}

impl Kind {
    pub(super) fn is(self, problem: &Problem) -> bool {
        problem.kind == self.word()
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_has_the_same_kinds() {
        let table =
            include_str!("../../../../../docs/commands.md").split_once("| problem |").expect("the table").1;
        let rows = table.lines().skip(2).take_while(|row| row.starts_with('|'));
        let documented: Vec<_> =
            rows.map(|row| Vec::from_iter(row.split('|').skip(1).take(2)).concat()).collect();
        assert_eq!(
            documented,
            Vec::from_iter(Kind::ALL.iter().map(|kind| format!(" `{}`  {} ", kind.word(), kind.severity())))
        );
    }
}

//! The kinds of problems (docs/commands.md#status). Each kind has a test in `cluster-tests/tests/real/remedies/`.

use crate::Problem;

pub const CRITICAL: &str = "critical";
pub const WARNING: &str = "warning";

macro_rules! kinds {
    ($($variant:ident = $word:literal, $severity:ident;)*) => {
        /// A kind is critical if users are failing, and otherwise a warning.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ProblemKind {
            $($variant,)*
        }

        impl ProblemKind {
            /// Causes precede their effects, which is the order in which operators see them.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub fn word(self) -> &'static str {
                match self { $(Self::$variant => $word,)* }
            }

            pub fn severity(self) -> &'static str {
                match self { $(Self::$variant => $severity,)* }
            }
        }
    };
}

kinds! {
    NodeParked = "node_parked", CRITICAL;
    LinkStalled = "link_stalled", CRITICAL;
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
    NoTools = "no_tools", CRITICAL;
    RequestsFailing = "requests_failing", CRITICAL;
    NodeDead = "node_dead", WARNING;
    NodeRestarting = "node_restarting", WARNING;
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
    HomeDiffers = "home_differs", WARNING;
    SourceMissing = "source_missing", WARNING;
    PathDiffers = "path_differs", WARNING;
    SandboxDenied = "sandbox_denied", WARNING;
    ServerFailing = "server_failing", WARNING;
    StreamRefused = "stream_refused", WARNING;
    ToolsClash = "tools_clash", WARNING;
    ManyTools = "many_tools", WARNING;
    ClientsStuck = "clients_stuck", WARNING;
    ManyErrors = "many_errors", WARNING;
    LastingWarning = "lasting_warning", WARNING;
}

impl ProblemKind {
    pub fn is(self, problem: &Problem) -> bool {
        problem.kind == self.word()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_has_the_same_kinds() {
        let table =
            include_str!("../../../../docs/commands.md").split_once("| problem |").expect("the table").1;
        let rows = table.lines().skip(2).take_while(|row| row.starts_with('|'));
        let documented: Vec<_> =
            rows.map(|row| Vec::from_iter(row.split('|').skip(1).take(2)).concat()).collect();
        assert_eq!(
            documented,
            Vec::from_iter(ProblemKind::ALL.iter().map(|kind| format!(
                " `{}`  {} ",
                kind.word(),
                kind.severity()
            )))
        );
    }
}

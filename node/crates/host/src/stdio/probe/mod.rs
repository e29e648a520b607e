//! Finds out whether a route's command starts, and whether its server uses sessions.
//!
//! A *probe* is a child that gets `initialize`, and is then stopped. It serves no client, because some servers stick to
//! the protocol style of their first message. Its state folder is empty, and is never saved.

mod process;
mod proof;

pub use proof::Proof;

use super::Children;
use super::by_command::ByCommand;
use crate::timers::PROBE_TIME_MAX;
use crate::{LaunchSpec, Permits, Priority, Spawner};
use process::Outcome;
use proto::id::RouteId;
use ringway_cluster::queries::{Channel, Query, Responder};
use ringway_config::{ChildCommand, Route, ServedRoutes};
use ringway_mcp::{self as mcp, METHOD_NOT_FOUND, Revision, UNSUPPORTED_VERSION};
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// The names are part of the wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionSupport {
    #[default]
    Unknown,
    /// A probe is still running.
    Pending,
    /// The server supports sessions, and possibly 2026-07-28 as well.
    Sessions,
    Sessionless,
}

/// Runs at most one probe for each command, and keeps its findings.
#[derive(Debug)]
pub struct Probes {
    children: Arc<Children>,
    permits: Arc<Permits>,
    entries: ByCommand<Entry>,
    served: Mutex<Arc<ServedRoutes>>,
    /// Cancelled once a new node has checked its commands. Until then, no child starts before its command's probe.
    pub startup: CancellationToken,
    /// After this time, only a route that a peer serves keeps this node unready.
    pub startup_deadline: Instant,
}

#[derive(Debug, Default)]
struct Entry {
    findings: watch::Sender<Findings>,
    removed: CancellationToken,
}

#[derive(Debug, Default)]
struct Findings {
    support: SessionSupport,
    is_probing: bool,
    is_checked: bool,
    has_passed: bool,
    latest: Option<Outcome>,
    fingerprint: Option<u64>,
}

impl Probes {
    pub(crate) fn new(children: Arc<Children>, permits: Arc<Permits>) -> Self {
        Self {
            children,
            permits,
            entries: ByCommand::default(),
            served: Mutex::default(),
            startup: CancellationToken::new(),
            startup_deadline: Instant::now() + PROBE_TIME_MAX,
        }
    }

    /// Returns probes for a program that runs no node.
    pub fn standalone() -> Self {
        let children = Arc::new(Children::new(None));
        Self::new(children.clone(), Permits::new(children.cpu()))
    }

    /// Checks the route's command, and updates its health. If a probe would lack a caller's values, or might lock out
    /// the route's only server, only installs the package or looks for the program.
    pub async fn check(&self, route: &Route) {
        let Some(command) = route.command() else { return };
        if command.depends_on_caller() || runs_only_once(route) {
            let is_prepared = self.children.prepare(&route.path, command).await.is_ok();
            let fingerprint = is_prepared.then(|| fingerprint(&self.children, command, None));
            return self.findings(&route.path, command).send_modify(|findings| {
                (findings.is_checked, findings.fingerprint) = (true, fingerprint);
            });
        }
        self.probe_route(route).await;
    }

    /// Like [`Self::check`], but also probes a server that may run only once, if it has failed to start and none runs.
    pub async fn recheck(&self, route: &Route) {
        let is_absent =
            self.failure(route).is_some() && self.children.watchdog.servers_of(&route.path).is_empty();
        if is_absent && route.command().is_some_and(|command| !command.depends_on_caller()) {
            self.probe_route(route).await;
        } else {
            self.check(route).await;
        }
    }

    /// Checks a route again for a new node that can't start its server. Returns `None` if this node can't either.
    async fn check_for_peer(&self, id: RouteId) -> Option<SessionSupport> {
        let route = self.served.locked().configured_by_id(id).cloned()?;
        let findings = self.findings(&route.path, route.command()?);
        if findings.borrow().is_probing && !findings.borrow().has_passed {
            return None;
        }
        self.check(&route).await;
        self.failure(&route).is_none().then(|| findings.borrow().support)
    }

    /// Identifies the program behind a route's command, which an upgrade of the host may replace. `None` before a check.
    pub fn fingerprint(&self, route: &Route) -> Option<u64> {
        self.findings(&route.path, route.command()?).borrow().fingerprint
    }

    /// Returns false until the first check of the route's command has ended.
    pub fn is_checked(&self, route: &Route) -> bool {
        route.command().is_none_or(|command| self.findings(&route.path, command).borrow().is_checked)
    }

    /// Returns whether the route's command is being installed or probed for the first time.
    pub fn is_pending(&self, route: &Route) -> bool {
        route.command().is_some_and(|command| {
            let is_probing = self.findings(&route.path, command).borrow().is_probing;
            !self.is_checked(route) && (is_probing || self.children.packages.is_installing(command))
        })
    }

    pub async fn wait_checked(&self, route: &Route) {
        let Some(command) = route.command() else { return };
        let mut findings = self.findings(&route.path, command).subscribe();
        let _ = findings.wait_for(|findings| findings.is_checked).await;
    }

    /// Returns whether a probe has ever succeeded. A server that needs files of its state fails every probe.
    pub fn has_passed(&self, route: &Route) -> bool {
        route.command().is_some_and(|command| self.findings(&route.path, command).borrow().has_passed)
    }

    /// Returns why the last start of the route's command has failed. The text contains no secrets.
    pub fn failure(&self, route: &Route) -> Option<String> {
        self.children.health(&route.path, route.command()?).start_error()
    }

    /// Returns whether the command supports sessions. If that is unknown, waits up to `time_max` for a probe.
    pub async fn session_support(&self, launch: &LaunchSpec, time_max: Duration) -> SessionSupport {
        let findings = self.findings(&launch.route, &launch.command).subscribe();
        if findings.borrow().support == SessionSupport::Unknown {
            // A running probe may fail for lack of a value that this caller has.
            let may_be_foreign = findings.borrow().is_probing && !launch.env.is_empty();
            let probing = async {
                self.probe(launch).await;
                if may_be_foreign && findings.borrow().support == SessionSupport::Unknown {
                    self.probe(launch).await;
                }
            };
            let _ = timeout(time_max, probing).await;
        }
        match *findings.borrow() {
            Findings { support: SessionSupport::Unknown, is_probing: true, .. } => SessionSupport::Pending,
            Findings { support, .. } => support,
        }
    }

    /// Records that a child opened a session.
    pub fn record_session(&self, route: &str, command: &Arc<ChildCommand>) {
        self.record_support(route, command, SessionSupport::Sessions);
    }

    pub(crate) fn record_support(&self, route: &str, command: &Arc<ChildCommand>, support: SessionSupport) {
        self.findings(route, command).send_modify(|findings| findings.support = support);
    }

    /// Records that a child rejected a client's `initialize`. The client may be at fault, so the next probe decides.
    pub fn record_rejection(&self, route: &str, command: &Arc<ChildCommand>) {
        self.findings(route, command).send_modify(|findings| {
            if findings.support == SessionSupport::Sessions {
                findings.support = SessionSupport::Unknown;
            }
        });
    }

    /// Forgets the commands that are not `in_use`, and stops their probes.
    pub(crate) fn configure(&self, served: &Arc<ServedRoutes>, in_use: &[Arc<Route>]) {
        *self.served.locked() = served.clone();
        self.entries.retain(in_use).iter().for_each(|entry| entry.removed.cancel());
    }

    async fn probe_route(&self, route: &Route) -> Outcome {
        let Some(command) = route.command() else { return Outcome::Failed };
        self.probe(&LaunchSpec::anonymous(&route.path, command.clone(), Priority::Probe)).await
    }

    /// Starts a probe unless one is running, and waits for its end. The probe outlives this future.
    async fn probe(&self, launch: &LaunchSpec) -> Outcome {
        let entry = self.entries.get(&launch.route, &launch.command);
        if entry.findings.send_if_modified(|findings| !std::mem::replace(&mut findings.is_probing, true)) {
            let is_member = self
                .served
                .locked()
                .iter()
                .flat_map(|route| &route.members)
                .any(|it| it.route == launch.route);
            let (children, permits) = (self.children.clone(), self.permits.clone());
            ringway_runtime::spawn(entry.clone().probe(children, permits, launch.clone(), is_member));
        }
        let _ = entry.findings.subscribe().wait_for(|findings| !findings.is_probing).await;
        entry.findings.borrow().latest.clone().unwrap_or(Outcome::Failed)
    }

    fn findings(&self, route: &str, command: &ChildCommand) -> watch::Sender<Findings> {
        self.entries.get(route, command).findings.clone()
    }
}

impl Entry {
    async fn probe(
        self: Arc<Self>,
        children: Arc<Children>,
        permits: Arc<Permits>,
        launch: LaunchSpec,
        is_member: bool,
    ) {
        let LaunchSpec { route, command, .. } = &launch;
        let probing = async {
            if command.package.is_some() && children.prepare(route, command).await.is_err() {
                return Outcome::Failed;
            }
            let reads_offer = is_member && command.package.is_none() && !command.depends_on_caller();
            let run = || process::run(&children, &permits, &launch, reads_offer, async {});
            // After such a failure, the sandbox traces a probe's refusals.
            let is_traced = || command.is_sandboxed && children.health(route, command).may_lack_path();
            let was_traced = is_traced();
            match run().await {
                Outcome::Started { .. } if runs_npm(command) => run().await,
                Outcome::Failed if !was_traced && is_traced() => run().await,
                first @ (Outcome::Started { .. } | Outcome::Failed | Outcome::NoRoom) => first,
            }
        };
        let outcome = self.removed.run_until_cancelled(probing).await;
        self.findings.send_modify(|findings| {
            if let Some(Outcome::Started { support, offer }) = &outcome {
                (findings.support, findings.has_passed) = (*support, true);
                findings.fingerprint = Some(fingerprint(&children, command, offer.as_deref()));
            }
            (findings.is_probing, findings.is_checked, findings.latest) = (false, true, outcome);
        });
    }
}

/// While its registry answers with 5xx, npm starts a cached package once, and caches the error. Only a second probe
/// shows what a client would get.
fn runs_npm(command: &ChildCommand) -> bool {
    let texts = command.arguments.iter().chain([&command.program]);
    command.package.is_none()
        && texts.flat_map(|text| text.split([' ', '/'])).any(|word| matches!(word, "npx" | "npm"))
}

/// Returns whether a second copy of the route's server might lock out the first.
pub fn runs_only_once(route: &Route) -> bool {
    route.has_shared_state() || route.sessions_max <= 1
}

/// Hashes the installed version, or else what the server offers, or else the sizes of its program and its script.
fn fingerprint(children: &Children, command: &ChildCommand, offer: Option<&str>) -> u64 {
    let installed = children.packages.installed(command).map(|installation| installation.to_string());
    let text = installed.or(offer.map(str::to_owned)).unwrap_or_else(|| {
        let files =
            [&command.program].into_iter().chain(command.arguments.first()).flat_map(std::fs::metadata);
        describe_sizes(files.filter(|file| file.is_file()).map(|file| file.len()))
    });
    u64::from_le_bytes(*blake3::hash(text.as_bytes()).as_bytes().first_chunk().expect("32 bytes"))
}

/// Nodes compare their fingerprints, so this text must not change.
fn describe_sizes(sizes: impl IntoIterator<Item = u64>) -> String {
    let sizes: Vec<_> = sizes.into_iter().map(|size| size.to_string()).collect();
    format!("[{}]", sizes.join(", "))
}

/// Whether a response to `initialize` says that the server supports no revision with sessions.
pub fn lacks_sessions(response: &[u8]) -> bool {
    let supported = mcp::value_at(response, &["error", "data", "supported"]);
    let supported: Vec<String> =
        supported.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
    matches!(mcp::error_code(response), Some(UNSUPPORTED_VERSION | METHOD_NOT_FOUND))
        && supported.iter().all(|version| Revision::from_name(version).is_none())
}

/// Asks a node whether it can start a route's server.
#[derive(Serialize, Deserialize)]
pub struct CheckCommand(pub(crate) RouteId);

impl Query for CheckCommand {
    /// `None` if the server does not start.
    type Answer = Option<SessionSupport>;
    const NAME: &'static str = "Check";
    const CHANNEL: Channel = Channel::Link;
}

impl Responder<CheckCommand> for Probes {
    async fn respond(&self, CheckCommand(route): CheckCommand) -> Option<Option<SessionSupport>> {
        Some(self.check_for_peer(route).await)
    }
}

#[cfg(test)]
mod tests {
    use super::describe_sizes;

    #[test]
    fn sizes_keep_their_text() {
        assert_eq!(
            [describe_sizes([]), describe_sizes([7]), describe_sizes([1_200, 7])],
            ["[]", "[7]", "[1200, 7]"]
        );
    }
}

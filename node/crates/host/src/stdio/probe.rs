//! Finds out whether a route's command starts, and whether its server uses sessions.
//!
//! A *probe* is a child that gets `initialize`, and is then stopped. It serves no client, because some servers stick to
//! the protocol style of their first message. Its state folder is empty, and is never saved.

use super::Children;
use crate::timers::PROBE_TIME_MAX;
use crate::{LaunchSpec, Launcher, Priority};
use proto::id::RouteId;
use ringway_config::{ChildCommand, Route, ServedRoutes};
use ringway_mcp::channel::Channel;
use ringway_mcp::{self as mcp, Kind, METHOD_NOT_FOUND, Message, Method, Revision, UNSUPPORTED_VERSION};
use ringway_runtime::MutexExt;
use ringway_state::{Store, WorkingFolder};
use serde_json::json;
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SessionSupport {
    #[default]
    Unknown,
    /// A probe is still running.
    Pending,
    /// The server supports sessions, and possibly 2026-07-28 as well.
    Sessions,
    Sessionless,
}

/// Runs at most one probe per route, and keeps its findings until the command changes.
#[derive(Debug)]
pub struct Probes {
    children: Arc<Children>,
    launcher: Arc<Launcher>,
    entries: Mutex<HashMap<String, Entry>>,
    /// Cancelled once a new node has checked its commands. Until then, no child starts before its command's probe.
    pub startup: CancellationToken,
    /// After this time, neither clients nor the readiness of an active node wait for the first probes.
    pub startup_deadline: Instant,
}

#[derive(Debug, Default)]
struct Entry {
    command: Arc<ChildCommand>,
    findings: watch::Sender<Findings>,
    task: Option<AbortOnDropHandle<()>>,
}

#[derive(Debug, Default)]
struct Findings {
    support: SessionSupport,
    is_probing: bool,
    is_checked: bool,
    has_passed: bool,
}

impl Probes {
    pub fn new(children: Arc<Children>, launcher: Arc<Launcher>) -> Self {
        Self {
            children,
            launcher,
            entries: Mutex::default(),
            startup: CancellationToken::new(),
            startup_deadline: Instant::now() + PROBE_TIME_MAX,
        }
    }

    /// Checks the route's command, and updates its health. If a probe would lack a caller's values, or might lock out
    /// the route's only server, checks only that the program exists.
    pub async fn check(&self, route: &Route) {
        let Some(command) = route.command() else { return };
        if command.depends_on_caller() || command.state.is_shared() || route.sessions_max <= 1 {
            self.children.health(&route.path, command).record_program_check(command.program_warning());
            return self.findings(&route.path, command).send_modify(|findings| findings.is_checked = true);
        }
        self.probe(&LaunchSpec::anonymous(&route.path, command.clone(), Priority::Probe)).await;
    }

    /// Returns false until the first check of the route's command has ended.
    pub fn is_checked(&self, route: &Route) -> bool {
        route.command().is_none_or(|command| self.findings(&route.path, command).borrow().is_checked)
    }

    /// Returns whether a probe has ever succeeded. A server that needs files of its state fails every probe.
    pub fn has_passed(&self, route: &Route) -> bool {
        route.command().is_some_and(|command| self.findings(&route.path, command).borrow().has_passed)
    }

    /// Returns why the last start of the route's command has failed. The text contains no secrets.
    pub fn failure(&self, route: &Route) -> Option<String> {
        self.children.health(&route.path, route.command()?).start_error()
    }

    /// Counts the route's children that have responded, and still run.
    pub fn running(&self, route: &Route) -> usize {
        route.command().map_or(0, |command| self.children.health(&route.path, command).running())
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
        self.findings(route, command).send_modify(|findings| findings.support = SessionSupport::Sessions);
    }

    /// Records that a child rejected a client's `initialize`. The client may be at fault, so the next probe decides.
    pub fn record_rejection(&self, route: &str, command: &Arc<ChildCommand>) {
        self.findings(route, command).send_modify(|findings| {
            if findings.support == SessionSupport::Sessions {
                findings.support = SessionSupport::Unknown;
            }
        });
    }

    /// Forgets all other routes.
    pub(crate) fn retain_routes(&self, served: &ServedRoutes) {
        self.entries.locked().retain(|path, _| served.iter().any(|route| route.path == *path));
    }

    pub fn abort_all(&self) {
        self.entries.locked().clear();
    }

    /// Starts a probe unless one is running, and waits for its end. The probe outlives this future.
    async fn probe(&self, launch: &LaunchSpec) {
        let mut findings = self.with_entry(&launch.route, &launch.command, |entry| {
            if !entry.findings.borrow().is_probing {
                entry.findings.send_modify(|findings| findings.is_probing = true);
                let (children, launcher, launch) =
                    (self.children.clone(), self.launcher.clone(), launch.clone());
                let repeats = !self.startup.is_cancelled() && uses_npm(&launch.command);
                let findings = entry.findings.clone();
                entry.task = Some(AbortOnDropHandle::new(ringway_runtime::spawn(async move {
                    let mut found = run(&children, &launcher, &launch).await;
                    if repeats && found.is_some() {
                        found = run(&children, &launcher, &launch).await;
                    }
                    findings.send_modify(|findings| {
                        let support = found.unwrap_or(findings.support);
                        let has_passed = findings.has_passed || found.is_some();
                        *findings = Findings { support, is_probing: false, is_checked: true, has_passed };
                    });
                })));
            }
            entry.findings.subscribe()
        });
        let _ = findings.wait_for(|findings| !findings.is_probing).await;
    }

    fn findings(&self, route: &str, command: &Arc<ChildCommand>) -> watch::Sender<Findings> {
        self.with_entry(route, command, |entry| entry.findings.clone())
    }

    fn with_entry<T>(&self, route: &str, command: &Arc<ChildCommand>, f: impl FnOnce(&mut Entry) -> T) -> T {
        let mut entries = self.entries.locked();
        let entry = entries.entry(route.to_owned()).or_default();
        if entry.command != *command {
            *entry = Entry { command: command.clone(), ..Entry::default() };
        }
        f(entry)
    }
}

/// Whether a response to `initialize` says that the server supports no revision with sessions.
pub fn lacks_sessions(response: &[u8]) -> bool {
    let supported = mcp::value_at(response, &["error", "data", "supported"]);
    let supported: Vec<String> =
        supported.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
    matches!(mcp::error_code(response), Some(UNSUPPORTED_VERSION | METHOD_NOT_FOUND))
        && supported.iter().all(|version| Revision::from_name(version).is_none())
}

/// While its registry answers with 5xx, npm starts a cached package once, and caches the error. Only a second probe
/// shows what a client would get.
fn uses_npm(command: &ChildCommand) -> bool {
    let texts = command.arguments.iter().chain([&command.program]);
    texts.flat_map(|text| text.split([' ', '/'])).any(|word| matches!(word, "npx" | "npm"))
}

/// Runs one probe until its processes have exited, since they may hold a lock that the next child needs.
async fn run(children: &Children, launcher: &Launcher, launch: &LaunchSpec) -> Option<SessionSupport> {
    let permit = launcher.permits.acquire(RouteId::from_path(&launch.route), Priority::Probe).await.ok()?;
    let health = children.health(&launch.route, &launch.command);
    let folder = create_folder(launcher.states.store().clone(), &launch.command).await;
    let folder = folder.inspect_err(|error| health.record_spawn_error(error)).ok()?;
    let path = folder.as_ref().and_then(|folder| folder.path().to_str());
    let (channel, control) = children.spawn_named(launch, "probe", path, permit).await.ok()?;
    let response = timeout(launch.command.start_timeout, initialize(channel)).await;
    control.ended.cancelled().await;

    let Ok(Some(response)) = response else {
        if !launch.command.lacks_caller_value(&launch.env) {
            health.record_unanswered_probe(launch.command.start_timeout);
        }
        return None;
    };
    if mcp::error_code(&response).is_some_and(mcp::is_server_fault) {
        return None;
    }
    Some(if lacks_sessions(&response) { SessionSupport::Sessionless } else { SessionSupport::Sessions })
}

async fn create_folder(store: Arc<Store>, command: &ChildCommand) -> io::Result<Option<WorkingFolder>> {
    if command.state.scope.is_none() {
        return Ok(None);
    }
    let created = tokio::task::spawn_blocking(move || WorkingFolder::create(&store)).await?;
    let with_context = |error| io::Error::other(format!("can't create a folder in state_dir: {error}"));
    created.map(Some).map_err(with_context)
}

async fn initialize(Channel { to, mut from }: Channel) -> Option<Message> {
    let params =
        json!({ "protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": mcp::own_info() });
    to.send(Message::request(1, Method::Initialize, params).into()).await.ok()?;
    loop {
        let message = from.recv().await?;
        match message.kind() {
            Kind::Response { .. } => return Some(message),
            // Before it is initialized, a server may only send `ping`.
            Kind::Request { id, .. } => to.send(Message::result(id, "{}").into()).await.ok()?,
            Kind::Notification(_) => {}
        }
    }
}

//! Tracks whether a route's children start and keep running, for operators and for clients' errors.
//!
//! Each child has a [`ChildMonitor`], which reports to its route's [`CommandHealth`].

use super::copies;
use super::denials::{ExplainedDenial, RecentDenials};
use super::guardian::SpawnRequest;
use super::recent_stderr::RecentStderr;
use super::refusals::Refusals;
use super::secrets::Secrets;
use super::watchdog::{Registration, WatchedServer};
use crate::process::lacks_pids;
use crate::timers::{ABANDONED_START_MIN, CAUSE_AGE_MAX, CRASH_PERIOD, EXIT_STATUS_WAIT, START_COOLDOWN};
use crate::{LaunchSpec, Overrun, Permit};
use proto::wire::{StartFailure, StderrLine};
use ringway_config::ChildCommand;
use ringway_mcp::{Kind, Message, Method};
use ringway_os::sys::Denial;
use ringway_runtime::MutexExt;
use ringway_upstream::LastError;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Limits on the quoted lines of stderr, in characters. Listings cut the whole error at [`LastError::LEN_MAX`].
const LINE_LEN_MAX: usize = 160;
const ERROR_LINE_LEN_MAX: usize = 120;

/// The health of one route's command on this node.
#[derive(Debug, Default)]
pub struct CommandHealth(watch::Sender<Status>);

#[derive(derive_more::Debug, Default)]
struct Status {
    /// The last failure, until a child starts successfully. The cause is `None` for a crash after the start.
    failure: Option<(Instant, Option<StartFailure>)>,
    /// The number of the route's other servers that worked at that failure.
    copies: usize,
    /// The last failed start of a shared server. It explains errors, but may concern another node's child.
    shared_failure: Option<(Instant, StartFailure)>,
    /// The last failed start without a value of its caller. It explains errors, but the command may work for others.
    keyless_failure: Option<(Instant, StartFailure)>,
    /// The caller's variables of the last failed start.
    #[debug(skip)]
    failed_env: BTreeMap<String, String>,
    last_error: Option<LastError>,
    /// The number of children that have neither responded nor ended.
    starting: usize,
    /// Whether any child has responded.
    has_started: bool,
    /// The number of processes of the latest child that has responded before any tool call.
    idle_processes: Option<usize>,
    stderr: RecentStderr,
    denials: RecentDenials,
}

impl Status {
    fn start_failure_since(&self, since: Option<Instant>) -> Option<StartFailure> {
        self.failure.filter(|(at, _)| Some(*at) >= since)?.1
    }

    fn any_start_failure_since(&self, since: Option<Instant>) -> Option<StartFailure> {
        self.start_failure_since(since)
            .or_else(|| Some(self.keyless_failure.filter(|(at, _)| Some(*at) >= since)?.1))
    }
}

impl CommandHealth {
    /// Returns whether the last start has failed, or a child has just crashed.
    pub fn is_failing(&self) -> bool {
        self.0.borrow().failure.is_some_and(|(at, cause)| cause.is_some() || at.elapsed() < CRASH_PERIOD)
    }

    pub(super) fn is_cooling_down(&self) -> bool {
        self.0.borrow().start_failure_since(Instant::now().checked_sub(START_COOLDOWN)).is_some()
    }

    pub fn recent_stderr(&self) -> Vec<StderrLine> {
        self.0.borrow().stderr.lines()
    }

    /// Returns the wanted lines among the last ones of each child, oldest first.
    pub fn search_stderr(&self, is_wanted: impl Fn(&StderrLine) -> bool) -> Vec<StderrLine> {
        self.0.borrow().stderr.search(is_wanted)
    }

    pub fn recent_denials(&self) -> Vec<ExplainedDenial> {
        self.0.borrow().denials.list()
    }

    /// Lists a denial as a problem, and returns its explanation. The denial contains no secrets.
    pub(super) fn record_denial(&self, server: &WatchedServer, denial: Denial) -> String {
        let ExplainedDenial { cause, remedy } = ExplainedDenial::new(&[&denial]);
        let text = format!("{cause}; {remedy}");
        server.record_refusal();
        if !self.0.borrow().denials.contains(&denial) {
            self.warn(server, &text);
        }
        self.0.send_modify(|status| status.denials.add(denial));
        text
    }

    /// Writes to the log, and to the route's recent stderr. `text` contains no secrets.
    fn warn(&self, server: &WatchedServer, text: &str) {
        let usage = server.usage();
        tracing::warn!(target: "ringway::child", route = usage.route, session = usage.name, "{text}");
        self.add_note(server, text);
    }

    /// Adds a line of the node's own to the route's recent stderr.
    pub(super) fn add_note(&self, server: &WatchedServer, text: &str) {
        let usage = server.usage();
        self.0
            .send_modify(|status| status.stderr.push(&usage.name, usage.caller, &format!("ringway: {text}")));
    }

    /// Returns whether the last start has ended in a way that a refused path could explain.
    pub(super) fn may_lack_path(&self) -> bool {
        let cause = self.0.borrow().start_failure_since(None);
        matches!(cause, Some(StartFailure::Exited(_) | StartFailure::Killed(_)))
    }

    pub fn last_error(&self) -> Option<LastError> {
        self.0.borrow().last_error.clone()
    }

    pub fn has_started(&self) -> bool {
        self.0.borrow().has_started
    }

    /// Forgets the failures so far, and waits until a child has responded or has failed to start.
    pub(super) async fn next_start(&self) -> Result<(), String> {
        self.0.send_modify(|status| status.failure = None);
        let has_ended = |status: &Status| status.has_started || status.start_failure_since(None).is_some();
        let _ = self.0.subscribe().wait_for(has_ended).await;
        self.start_error().filter(|_| !self.has_started()).map_or(Ok(()), Err)
    }

    pub(super) fn take_failed_env(&self) -> BTreeMap<String, String> {
        let mut env = BTreeMap::new();
        self.0.send_modify(|status| env = std::mem::take(&mut status.failed_env));
        env
    }

    /// Returns the number of copies that ran when the last start failed, or 0 if that start has succeeded.
    pub(super) fn copies_at_failed_start(&self) -> usize {
        let status = self.0.borrow();
        status.start_failure_since(None).map_or(0, |_| status.copies)
    }

    /// Describes the last start, if it has failed.
    pub(super) fn start_error(&self) -> Option<String> {
        let status = self.0.borrow();
        status.start_failure_since(None)?;
        Some(status.last_error.as_ref()?.message.to_string())
    }

    /// Returns why a child has failed to start since the given time. Waits briefly for a pending exit status.
    pub(super) async fn start_failure_since(&self, since: Option<Instant>) -> Option<StartFailure> {
        let mut status = self.0.subscribe();
        let is_known =
            |status: &Status| status.starting == 0 || status.any_start_failure_since(since).is_some();
        let _ = timeout(EXIT_STATUS_WAIT, status.wait_for(is_known)).await;
        self.0.borrow().any_start_failure_since(since)
    }

    /// Returns the start failure that explains a request's error, if there is one.
    pub async fn recent_start_failure(&self) -> Option<StartFailure> {
        let shared = self.0.borrow().shared_failure.filter(|(at, _)| at.elapsed() < CAUSE_AGE_MAX);
        let own = self.start_failure_since(Instant::now().checked_sub(CAUSE_AGE_MAX)).await;
        shared.map(|(_, cause)| cause).or(own)
    }

    pub(super) fn record_shared_start_failure(&self, cause: StartFailure) {
        self.0.send_modify(|status| status.shared_failure = Some((Instant::now(), cause)));
    }

    fn record_keyless_failure(&self, cause: StartFailure, what: &str) {
        self.0.send_modify(|status| {
            status.keyless_failure = Some((Instant::now(), cause));
            if status.failure.is_none() {
                let message = format!("for a caller without a value that env refers to, {what}").into();
                status.last_error = Some(LastError { at: SystemTime::now(), message });
            }
        });
    }

    /// Records that no process could be created. `error` contains no secrets.
    pub(super) fn record_spawn_error(&self, error: &io::Error) {
        if !lacks_pids(error) {
            self.record_failure(Some(classify_spawn_error(error)), error.to_string());
        }
    }

    pub(super) fn record_program_check(&self, problem: Option<String>) {
        let missing = Some(StartFailure::NotFound);
        match problem {
            Some(problem) => self.record_failure(missing, problem),
            None => self.0.send_modify(|status| _ = status.failure.take_if(|(_, cause)| *cause == missing)),
        }
    }

    /// Records a probe without a response, unless its monitor has already given a cause.
    pub(super) fn record_unanswered_probe(&self, waited: Duration) {
        if self.start_error().is_none() {
            let cause = StartFailure::Silent { seconds: waited.as_secs() as u32 };
            self.record_failure(Some(cause), format!("it {cause}"));
        }
    }

    fn record_failure(&self, cause: Option<StartFailure>, what: String) {
        self.record_failure_beside(&[], cause, what);
    }

    /// `servers` are those of the route. They are counted under the lock, so the last of several failures sees the others.
    fn record_failure_beside(
        &self,
        servers: &[Arc<WatchedServer>],
        cause: Option<StartFailure>,
        what: String,
    ) {
        self.0.send_modify(|status| {
            // An older child's crash must not hide that new children can't start.
            if cause.is_some() || status.start_failure_since(None).is_none() {
                // A copy holds its port before its first response. But a silent copy may hang like the failed one.
                let may_work = status.has_started && !matches!(cause, Some(StartFailure::Silent { .. }));
                status.copies = copies::count_working(servers, may_work);
                status.failure = Some((Instant::now(), cause));
                status.last_error = Some(LastError { at: SystemTime::now(), message: what.into() });
            }
        });
    }
}

/// Observes one child, and reports its start and its end.
pub(super) struct ChildMonitor {
    health: Arc<CommandHealth>,
    pub(super) watched: Registration,
    permit: Permit,
    spawned_at: Instant,
    command: Arc<ChildCommand>,
    lacks_caller_value: bool,
    caller_env: BTreeMap<String, String>,
    pub(super) secrets: Secrets,
    is_starting: AtomicBool,
    /// Set once the child has a request that it should answer at once. A spare has none, and a tool may take minutes.
    got_request: CancellationToken,
    has_written: AtomicBool,
    got_tool_call: AtomicBool,
    refusals: Option<Arc<Refusals>>,
    stderr: Mutex<StderrTail>,
}

#[derive(Default)]
struct StderrTail {
    last_line: String,
    /// The last earlier line that names an error. Node.js, for example, ends a stack trace with its own version.
    error_line: String,
}

impl ChildMonitor {
    pub(super) fn new(
        health: Arc<CommandHealth>,
        LaunchSpec { command, env, .. }: &LaunchSpec,
        request: Arc<SpawnRequest>,
        watched: Registration,
        permit: Permit,
    ) -> Self {
        health.0.send_modify(|status| status.starting += 1);
        let secrets = Secrets::new(command, &request.launch);
        Self {
            refusals: Refusals::new(health.clone(), watched.server.clone(), secrets.clone(), request),
            health,
            watched,
            permit,
            spawned_at: Instant::now(),
            command: command.clone(),
            lacks_caller_value: command.lacks_caller_value(env),
            caller_env: env.clone(),
            secrets,
            is_starting: AtomicBool::new(true),
            got_request: CancellationToken::new(),
            has_written: AtomicBool::new(false),
            got_tool_call: AtomicBool::new(false),
            stderr: Mutex::default(),
        }
    }

    pub(super) fn record_input(&self, message: &Message) {
        if message.method() == Method::CallTool {
            self.got_tool_call.store(true, Relaxed);
        }
        if self.is_starting.load(Relaxed)
            && (matches!(message.method(), Method::Initialize | Method::Discover)
                || message.method().name().ends_with("/list"))
        {
            self.got_request.cancel();
        }
    }

    /// Reports a child that stays silent for its `start_timeout`. Without a session, no timer stops such a child.
    /// Never returns.
    pub(super) async fn watch_start(&self) {
        self.got_request.cancelled().await;
        sleep(self.command.start_timeout).await;
        self.report_if_silent(self.command.start_timeout);
        std::future::pending().await
    }

    /// Records a message from the child. The first response completes the start.
    pub(super) fn record_output(&self, message: &Message) {
        if let Some(refusals) = &self.refusals
            && matches!(message.kind(), Kind::Response { .. })
        {
            refusals.check_output(message);
        }
        if !self.is_starting.load(Relaxed) {
            return;
        }
        match message.kind() {
            Kind::Response { .. } => {
                // Without a session, the first response may be that of a tool which has started a job.
                let got_tool_call = self.got_tool_call.load(Relaxed);
                let own_max = if got_tool_call { self.health.0.borrow().idle_processes } else { None };
                let own = self.watched.server.finish_start(own_max);
                self.watched.server.has_failed.store(false, Relaxed); // a late response
                self.health.0.send_modify(|status| {
                    if !got_tool_call && own > 0 {
                        status.idle_processes = Some(own);
                    }
                    status.failure = None;
                    status.has_started = true;
                });
                self.mark_start_finished();
            }
            Kind::Request { .. } | Kind::Notification(_) => self.has_written.store(true, Relaxed),
        }
    }

    pub(super) fn record_traced(&self, denial: Denial) {
        if let Some(refusals) = &self.refusals {
            refusals.record_traced(denial);
        }
    }

    pub(super) fn add_note(&self, text: &str) {
        self.health.add_note(&self.watched.server, text);
    }

    pub(super) fn record_stderr(&self, line: &str) {
        match &self.refusals {
            Some(refusals) if self.got_tool_call.load(Relaxed) => refusals.check_output(line.as_bytes()),
            Some(refusals) => refusals.hold_output(line.as_bytes()),
            None => {}
        }
        let line = line.trim();
        if line.is_empty() {
            return;
        }
        let mut tail = self.stderr.locked();
        if mentions_error(&tail.last_line) {
            tail.error_line = std::mem::take(&mut tail.last_line);
        }
        line.clone_into(&mut tail.last_line);
    }

    /// Adds a line to the route's recent stderr.
    pub(super) fn publish_stderr(&self, child: &str, line: &str) {
        let (line, caller) = (self.secrets.mask_all(line), self.watched.server.caller.get().copied());
        self.health.0.send_modify(|status| status.stderr.push(child, caller, &line));
    }

    /// Records that the child has ended on its own. `status` is `None` if its warden was killed.
    pub(super) fn record_exit(&self, status: Option<ExitStatus>) {
        self.permit.mark_stopping();
        let cause = classify_exit(status);

        // After `start_timeout`, a child without a response is an unused spare, so its exit is not a start failure.
        let is_start =
            self.is_starting.load(Relaxed) && self.spawned_at.elapsed() < self.command.start_timeout;
        if let Some(overrun) = self.watched.server.overrun.get() {
            // An overrun concerns one user, unless the route's limit is too low for any start.
            if is_start && self.got_request.is_cancelled() && matches!(overrun, Overrun::RouteMemory { .. }) {
                self.record_failure(Some(cause), format!("was stopped at its start: {overrun}"));
            }
        } else if is_start {
            self.record_failure(Some(cause), format!("{cause} at its start"));
        } else if cause != StartFailure::Exited(0) {
            self.record_failure(None, cause.to_string());
        }
        self.mark_start_finished();
    }

    /// Records that the node is stopping the child.
    pub(super) fn record_stop(&self) {
        self.permit.mark_stopping();
        let age = self.spawned_at.elapsed();
        // The session's timer starts a little before the child does.
        if age >= ABANDONED_START_MIN.min(self.command.start_timeout * 3 / 4) {
            self.report_if_silent(age);
        }
        self.mark_start_finished();
    }

    fn report_if_silent(&self, waited: Duration) {
        let is_silent = self.got_request.is_cancelled() && !self.has_written.load(Relaxed);
        if self.is_starting.load(Relaxed) && is_silent {
            let cause = StartFailure::Silent { seconds: waited.as_secs_f64().round() as u32 };
            self.record_failure(Some(cause), format!("{cause}{}", self.describe_ports()));
        }
    }

    /// Continues the sentence about a silent child, if it listens on a port instead.
    fn describe_ports(&self) -> String {
        let processes = &self.watched.server.processes;
        let ports = processes.system.listening_ports(&processes.list());
        if ports.is_empty() {
            return String::new();
        }
        format!(
            ", but listens on port {}, so it seems to serve HTTP instead of stdio: choose its stdio transport in the \
             command, or run it yourself and set upstream to its URL",
            ringway_text::join_list(ports)
        )
    }

    fn mark_start_finished(&self) {
        if self.is_starting.swap(false, Relaxed) {
            self.permit.mark_started();
            self.health.0.send_modify(|status| status.starting -= 1);
        }
    }

    fn record_failure(&self, cause: Option<StartFailure>, what: String) {
        self.watched.server.has_failed.store(true, Relaxed);
        let StderrTail { last_line, error_line } = &*self.stderr.locked();
        let [last_line, error_line] = [last_line, error_line].map(|line| self.secrets.mask_all(line));
        let refusals = cause.and(self.refusals.as_ref());
        let stderr = format!("{error_line}{last_line}");
        let mut remarks = Vec::from_iter(refusals.and_then(|it| it.explain_failed_start(&stderr)));
        if cause.is_some() {
            let advice = self.command.start_advice(&format!("{error_line} {last_line}"));
            remarks.extend(advice.iter().map(|line| self.secrets.mask_all(line)));
        }
        let what = if last_line.is_empty() {
            format!("it {what}")
        } else if error_line.is_empty() || mentions_error(&last_line) {
            format!("it {what}; stderr: {last_line:.LINE_LEN_MAX$}")
        } else {
            format!("it {what}; stderr: {error_line:.ERROR_LINE_LEN_MAX$} ... {last_line:.LINE_LEN_MAX$}")
        };
        let what = if remarks.is_empty() { what } else { format!("{what} ({})", remarks.join("; ")) };
        match cause.filter(|_| self.lacks_caller_value) {
            Some(cause) => self.health.record_keyless_failure(cause, &what),
            None => {
                if cause.is_some() {
                    self.health.0.send_modify(|status| status.failed_env.clone_from(&self.caller_env));
                }
                self.health.record_failure_beside(&self.watched.servers_of_route(), cause, what);
            }
        }
    }
}

impl Drop for ChildMonitor {
    fn drop(&mut self) {
        self.mark_start_finished();
    }
}

fn mentions_error(line: &str) -> bool {
    ["Error:", "error:", "Error [", "ERROR", "npm error code"].iter().any(|marker| line.contains(marker))
}

pub(super) fn classify_exit(status: Option<ExitStatus>) -> StartFailure {
    match status.and_then(|status| status.code()) {
        Some(code) => StartFailure::Exited(code),
        None => StartFailure::Killed(status.and_then(|status| status.signal()).unwrap_or(libc::SIGKILL)),
    }
}

pub(super) fn classify_spawn_error(error: &io::Error) -> StartFailure {
    if error.kind() == io::ErrorKind::NotFound {
        StartFailure::NotFound
    } else if error.kind() == io::ErrorKind::PermissionDenied {
        StartFailure::NotPermitted
    } else {
        StartFailure::NotSpawned
    }
}

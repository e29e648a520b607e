//! Decides which of a sandbox's refusals the operator must act on.
//!
//! Programs try many paths that they can do without. So a refusal becomes a problem only if the server
//! [complains](super::complaints) of it to a user or during a user's call, or if the server's start fails.

use super::complaints::{may_complain, refused_paths};
use super::denials::ExplainedDenial;
use super::guardian::SpawnRequest;
use super::health::CommandHealth;
use super::secrets::Secrets;
use super::watchdog::WatchedServer;
use ringway_os::sys::{self, Denial, DenialCause, Sandbox, real_path};
use ringway_runtime::MutexExt;
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;

/// Limit on the blocking threads that one server's complaints take. A path may be on a mount that hangs.
const CHECKS_MAX: usize = 4;

/// Observes one server whose sandbox has an allow list.
pub(super) struct Refusals {
    health: Arc<CommandHealth>,
    server: Arc<WatchedServer>,
    secrets: Secrets,
    request: Arc<SpawnRequest>,
    checks: Arc<Semaphore>,
    /// What a failure of the start would be blamed on.
    last: Mutex<LastRefusal>,
}

#[derive(Default)]
struct LastRefusal {
    traced: Option<Denial>,
    complaint: Option<Vec<u8>>,
}

impl Refusals {
    pub(super) fn new(
        health: Arc<CommandHealth>,
        server: Arc<WatchedServer>,
        secrets: Secrets,
        request: Arc<SpawnRequest>,
    ) -> Option<Arc<Self>> {
        request.launch.sandbox.as_ref()?.allowed.as_ref()?;
        let checks = Arc::new(Semaphore::new(CHECKS_MAX));
        Some(Arc::new(Self { health, server, secrets, request, checks, last: Mutex::default() }))
    }

    /// Reports the refusals that a message or a line of stderr names.
    pub(super) fn check_output(self: &Arc<Self>, output: &[u8]) {
        if !may_complain(output) {
            return;
        }
        let Ok(permit) = self.checks.clone().try_acquire_owned() else { return };
        let (refusals, paths) = (self.clone(), refused_paths(output));
        tokio::task::spawn_blocking(move || {
            refusals.check_paths(&paths);
            drop(permit);
        });
    }

    /// Keeps a line of stderr that precedes all calls, in case the start fails.
    pub(super) fn hold_output(&self, line: &[u8]) {
        if may_complain(line) && !refused_paths(line).is_empty() {
            self.last.locked().complaint = Some(line.to_vec());
        }
    }

    pub(super) fn record_traced(&self, denial: Denial) {
        let denial = self.secrets.mask_denial(denial);
        // No program tries a port in passing, and few errors name the address.
        if matches!(denial.cause, DenialCause::ClosedPort(_) | DenialCause::ForeignPort(_)) {
            self.health.record_denial(&self.server, denial.clone());
        }
        self.health.add_note(&self.server, &format!("trace: {}", ExplainedDenial::new(&[&denial]).cause));
        self.last.locked().traced = Some(denial);
    }

    /// Reports the refusal that has ended the server's start, and returns a remark for the error. If the server's `stderr`
    /// gives another cause, the server may have survived its last refusal, which then gets no remedy.
    pub(super) fn explain_failed_start(self: &Arc<Self>, stderr: &str) -> Option<String> {
        let LastRefusal { traced, complaint } = std::mem::take(&mut *self.last.locked());
        if let Some(line) = complaint {
            self.check_output(&line);
        }

        let denial = traced?;
        let name = denial.path.rsplit('/').next().unwrap_or_default();
        Some(if stderr.is_empty() || stderr.contains(name) {
            self.health.record_denial(&self.server, denial)
        } else {
            ExplainedDenial::new(&[&denial]).cause
        })
    }

    fn check_paths(&self, paths: &[String]) {
        let Some(sandbox) = self.complete_sandbox().filter(|_| !paths.is_empty()) else { return };
        let mut real = paths.iter().filter_map(|path| real_path(path.as_ref()));
        if let Some(denial) = real.find_map(|path| sys::current().find_denial(&sandbox, &path)) {
            self.health.record_denial(&self.server, self.secrets.mask_denial(denial));
        }
    }

    fn complete_sandbox(&self) -> Option<Sandbox> {
        let mut sandbox = self.request.launch.sandbox.clone()?;
        self.request.allow_code(&mut sandbox);
        self.request.launch.allow_private_folders(&mut sandbox);
        Some(sandbox)
    }
}

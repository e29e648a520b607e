//! The interface between durable state and the processes of servers.

use crate::permits::{Cpu, Permit, Priority};
use proto::id::Principal;
use proto::wire::{Limit, StartFailure, StateContent, StateLabel};
use ringway_config::ChildCommand;
use ringway_mcp::channel::Channel;
use ringway_runtime::BoxFuture;
use ringway_state::{Processes, StateError};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub trait Spawner: Debug + Send + Sync {
    /// Starts a child, which keeps its state in `folder`. Reports its progress to `permit`, and drops the permit when
    /// the last process has exited, before [`ChildControl::ended`] is cancelled.
    fn spawn<'a>(
        &'a self,
        launch: &'a LaunchSpec,
        folder: Option<&'a str>,
        permit: Permit,
    ) -> BoxFuture<'a, io::Result<(Channel, ChildControl)>>;

    /// Returns the processors that the children run on. The default is one core that is always busy.
    fn cpu(&self) -> Cpu {
        Cpu { cores: 1, busy_time: || None }
    }

    /// Returns why a child has failed to start since the given time. Waits briefly for a pending exit status.
    fn start_failure_since<'a>(
        &'a self,
        launch: &'a LaunchSpec,
        since: Instant,
    ) -> BoxFuture<'a, Option<StartFailure>>;

    /// Records that the route's shared server has failed to start, possibly at another node.
    fn record_shared_start_failure(&self, launch: &LaunchSpec, cause: StartFailure);
}

/// Pauses, kills or awaits the processes of one child.
pub struct ChildControl {
    pub processes: Arc<dyn Processes>,
    /// Cancelled when no process is left.
    pub ended: CancellationToken,
}

/// The route, command and environment of a child process to start.
#[derive(Clone)]
pub struct LaunchSpec {
    pub route: String,
    pub command: Arc<ChildCommand>,
    /// Environment variables from the caller's headers.
    pub env: BTreeMap<String, String>,
    /// The caller whose home the process gets, if callers have homes.
    pub caller: Option<Principal>,
    pub priority: Priority,
}

impl LaunchSpec {
    /// Describes a process that has no caller.
    pub(super) fn anonymous(route: &str, command: Arc<ChildCommand>, priority: Priority) -> Self {
        Self { route: route.to_owned(), command, env: BTreeMap::new(), caller: None, priority }
    }

    pub(super) fn label(&self, content: StateContent) -> StateLabel {
        StateLabel { route: self.route.clone(), content, ..StateLabel::default() }
    }
}

/// Why a server was not started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the {}'s {} leaves no room for it", .0.scope(), .0.setting())]
    NoRoom(Limit),
    /// The state can't be opened, or the process can't be created.
    #[error("{0}")]
    State(StateError),
}

impl<E: Into<StateError>> From<E> for StartError {
    fn from(error: E) -> Self {
        Self::State(error.into())
    }
}

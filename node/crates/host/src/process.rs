//! The interface between durable state and the processes of servers.

use crate::permits::{Cpu, Permit, Priority};
use crate::stdio::Withdrawal;
use proto::id::Principal;
use proto::wire::{Limit, Reason, StartFailure, StateContent, StateLabel};
use ringway_config::{ACCOUNT_KEY, AccountHolder, ChildCommand};
use ringway_mcp::channel::Channel;
use ringway_os::sys::Activity;
use ringway_runtime::BoxFuture;
use ringway_state::{Processes, StateError};
use ringway_upstream::account::{AccountGrant, AccountSource};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::sync::{Arc, OnceLock};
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

    /// Returns whether the command's latest start at this node has failed.
    fn is_failing(&self, _route: &str, _command: &ChildCommand) -> bool {
        false
    }

    /// Returns whether the command's latest start has failed, a short time ago.
    fn is_cooling_down(&self, _route: &str, _command: &ChildCommand) -> bool {
        false
    }

    /// Returns whether a start would have to wait for an installation.
    fn lacks_package(&self, _command: &ChildCommand) -> bool {
        false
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

/// Returns what a child's processes are doing. Blocks.
pub(crate) type ReadActivity = Arc<dyn Fn() -> Activity + Send + Sync>;

/// Pauses, kills or awaits the processes of one child.
pub struct ChildControl {
    pub processes: Arc<dyn Processes>,
    pub activity: ReadActivity,
    /// Cancelled when no process is left.
    pub ended: CancellationToken,
    /// Set before the child's output closes, if a limit or a withdrawn right has ended the child.
    pub overrun: Arc<OnceLock<Overrun>>,
    /// The caller that operators see. A spare gets it from the session that takes the spare.
    pub caller: Arc<OnceLock<Principal>>,
}

/// The limit that a server has exceeded, or the right that it has lost. Sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Overrun {
    #[error("it needed more memory than the route's max_memory of {} MiB", mib(*.max))]
    RouteMemory { max: u64 },
    #[error("it grew to {} MiB, and its node ran out of memory", mib(*.used))]
    NodeMemory { used: u64 },
    /// The server is not known to have grown.
    #[error("its node ran out of memory while the server used {} MiB", mib(*.used))]
    NodeShortage { used: u64 },
    #[error("its temporary and home folders exceeded the route's max_disk of {} MiB", mib(*.max))]
    RouteDisk { max: u64 },
    /// The lasting home alone exceeds the limit.
    #[error(
        "its home folder exceeded the route's max_disk of {} MiB. Delete files there next: if the folder keeps growing, \
         the server no longer starts",
        mib(*.max)
    )]
    FullHome { max: u64 },
    /// No process was started.
    #[error(
        "its home folder has kept growing beyond the route's max_disk of {} MiB. Ask the operator to delete files there, \
         or to raise max_disk",
        mib(*.max)
    )]
    ClosedHome { max: u64 },
    #[error("its files grew to {} MiB, and its node ran out of disk space", mib(*.used))]
    NodeDisk { used: u64 },
    /// No process was started.
    #[error(
        "its home folder has kept growing while its node is short of disk space. Ask the operator to free some space"
    )]
    NoDiskForHome,
    #[error("it grew to {used} threads and processes, and its node could start no more")]
    NodePids { used: u64 },
    /// The server has failed by itself, just after the system refused a thread or process.
    #[error("it failed while its node could start no more threads or processes")]
    PidShortage,
    #[error("it sent a message above the limit of {} MiB", mib(*.max))]
    LargeMessage { max: u64 },
    #[error(transparent)]
    Withdrawn(Withdrawal),
}

impl Overrun {
    /// Returns the name used in logs and metrics.
    pub fn word(self) -> &'static str {
        match self {
            Self::RouteMemory { .. } => "route_memory",
            Self::NodeMemory { .. } | Self::NodeShortage { .. } => "node_memory",
            Self::RouteDisk { .. } | Self::FullHome { .. } | Self::ClosedHome { .. } => "route_disk",
            Self::NodeDisk { .. } | Self::NoDiskForHome => "node_disk",
            Self::NodePids { .. } | Self::PidShortage => "node_pids",
            Self::LargeMessage { .. } => "message_size",
            Self::Withdrawn(_) => "withdrawn",
        }
    }

    pub(crate) fn reason(self) -> Reason {
        match self {
            Self::RouteMemory { .. } | Self::NodeMemory { .. } | Self::NodeShortage { .. } => {
                Reason::OutOfMemory
            }
            Self::RouteDisk { .. }
            | Self::FullHome { .. }
            | Self::ClosedHome { .. }
            | Self::NodeDisk { .. }
            | Self::NoDiskForHome => Reason::OutOfDisk,
            Self::NodePids { .. } | Self::PidShortage => Reason::OutOfPids,
            Self::LargeMessage { .. } => Reason::UpstreamBroke,
            Self::Withdrawn(_) => Reason::AccessWithdrawn,
        }
    }
}

fn mib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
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
    /// Returns `env` with the token in place of the account's holder, and the account that the token belongs to.
    pub(super) async fn env_with_token(
        &self,
        accounts: Option<Arc<dyn AccountSource>>,
    ) -> io::Result<(BTreeMap<String, String>, Option<AccountGrant>)> {
        let mut env = self.env.clone();
        let Some((scope, value)) = self.command.account.as_ref().zip(env.get_mut(ACCOUNT_KEY)) else {
            return Ok((env, None));
        };
        let reading = async {
            let caller = AccountHolder::parse(value.as_bytes())?.caller;
            accounts?.token(scope, caller).await
        };
        let (token, account) = reading
            .await
            .ok_or_else(|| io::Error::other("the caller's account is disconnected, or can't be read"))?;
        *value = token.to_string();
        Ok((env, Some(account)))
    }

    /// Describes a process that has no caller.
    pub(super) fn anonymous(route: &str, command: Arc<ChildCommand>, priority: Priority) -> Self {
        Self { route: route.to_owned(), command, env: BTreeMap::new(), caller: None, priority }
    }

    /// Returns the route's name in the ids and labels of hubs' states.
    pub(super) fn state_name(&self) -> &str {
        self.command.state_name_or(&self.route)
    }

    /// Returns the label of a session's own state, which belongs to the route's path like the session.
    pub(super) fn label(&self, content: StateContent) -> StateLabel {
        StateLabel { route: self.route.clone(), content, ..StateLabel::default() }
    }
}

/// Why a server was not started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{}", explain_no_room(*.0))]
    NoRoom(Limit),
    /// The state can't be opened, or the process can't be created.
    #[error("{0}")]
    State(StateError),
}

/// Returns whether a spawn has failed at a limit on pids, which says nothing about the command.
pub(crate) fn lacks_pids(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

fn explain_no_room(limit: Limit) -> String {
    if limit == Limit::Memory {
        return "the node has no free memory for it".into(); // the limit may be a cgroup's or the machine's
    }
    if limit == Limit::Pids {
        return "the node has no free threads or processes for it".into();
    }
    format!("the {}'s {} leaves no room for it", limit.scope(), limit.setting())
}

impl<E: Into<StateError>> From<E> for StartError {
    fn from(error: E) -> Self {
        Self::State(error.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lack_of_memory_blames_no_setting() {
        let names = |limit: Limit| StartError::NoRoom(limit).to_string().contains(limit.setting());
        assert!(names(Limit::RouteSessions) && !names(Limit::Memory));
    }
}

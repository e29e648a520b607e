//! The table of a process's calls, from their arrival until their result has left and their task has ended.

use super::SessionNumber;
use super::owners::Owner;
use super::tasks::RunningTask;
use super::timers::Timers;
use proto::wire::RequestKind;
use ringway_mcp::modern::OriginalIds;
use ringway_mcp::{self as mcp, Id, Message, Method};
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::time::SystemTime;
use tokio::time::Instant;

/// How many answered calls still have their progress forwarded, as tasks need.
const ANSWERED_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Client(Owner),
    Host(Purpose),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Handshake,
    Discovery,
    Setting,
    /// Saves or loads the state that the server exports as text.
    State,
    /// Polls the task that the call with this number has started.
    Poll(u64),
    List(Method),
    /// Asks whether the server hangs.
    Inquiry,
    /// Asks which tools only read.
    Annotations,
}

/// What a request waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// Starts even before the state is loaded.
    Handshake,
    /// Acknowledges no change, so its result needs no save.
    Lookup,
    /// Stays open for as long as its client listens.
    Stream,
    /// Reads or changes a task. Its result waits for a save.
    TaskRequest,
    /// Waits for its turn, and its result waits for a save.
    Work,
}

impl Class {
    fn of(request: &Message) -> Self {
        let (method, name) = (request.method(), request.method_name());
        let is_setting = matches!(method, Method::SetLevel | Method::Subscribe | Method::Unsubscribe);
        if matches!(method, Method::Initialize | Method::Discover | Method::Ping) {
            Self::Handshake
        } else if method.is_streaming() {
            Self::Stream
        } else if is_setting || method == Method::Complete || name.ends_with("/list") {
            Self::Lookup
        } else if name.starts_with("tasks/") {
            Self::TaskRequest
        } else {
            Self::Work
        }
    }

    pub(super) fn needs_save(self) -> bool {
        matches!(self, Self::TaskRequest | Self::Work)
    }
}

pub(super) enum Stage {
    /// The request has not been sent.
    Queued(Message),
    Running,
    /// The response waits for a save.
    Held(Message),
    /// A shared server has responded with a task, and works on.
    Task(RunningTask),
}

/// Whether anybody waits for a call, or else since when nobody does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interest {
    Awaited,
    /// The server has not been told, so that the work can finish.
    Abandoned(Instant),
    /// The server has been told, but may still write.
    Cancelled(Instant),
    /// The work may still send messages.
    Fading(Instant),
}

pub(crate) struct Call {
    /// Numbers are never reused, so a late message can't reach another call.
    pub(super) number: u64,
    pub(super) origin: Origin,
    pub(super) client_id: Box<RawValue>,
    /// `None` until the request is sent.
    pub(super) server_id: Option<Id>,
    /// Set if `number` has replaced the client's id and progress token.
    pub(super) original_ids: Option<OriginalIds>,
    pub(super) method: Method,
    pub(super) class: Class,
    pub(super) stage: Stage,
    pub(super) interest: Interest,
    /// Since when no connection waits for the response.
    pub(super) unattended_since: Option<Instant>,
    /// When the request was sent, and the same in wall-clock time for comparison with file times.
    pub(crate) since: Instant,
    pub(crate) started: SystemTime,
    /// Whether the state's disk was nearly full during the call.
    pub(crate) saw_low_space: bool,
    /// Whether the client has asked for a task, whose id is still unknown.
    pub(super) expects_task: bool,
    /// Whether the request can't be converted for a process with a session.
    pub(super) needs_own_era: bool,
    /// The tool or the task that a shared server's call names.
    pub(super) subject: Option<String>,
    /// Whether no other call may overlap this work. Set once the call is abandoned, or has started a task.
    pub(super) is_exclusive: bool,
    /// Whether the request was sent to a server that may hang, so that its response ends the doubt.
    pub(super) follows_inquiry: bool,
}

impl Call {
    pub(super) fn new(number: u64, origin: Origin, request: &Message, timers: &Timers) -> Self {
        Self {
            number,
            origin,
            client_id: request.id().to_owned(),
            server_id: None,
            original_ids: None,
            method: request.method(),
            class: if origin == Origin::Host(Purpose::State) { Class::Handshake } else { Class::of(request) },
            stage: Stage::Running,
            interest: Interest::Awaited,
            unattended_since: None,
            since: timers.now,
            started: timers.wall,
            saw_low_space: false,
            expects_task: mcp::work::may_concern_task(request) && request.raw(&["params", "task"]).is_some(),
            needs_own_era: false,
            subject: None,
            is_exclusive: false,
            follows_inquiry: false,
        }
    }

    pub(super) fn owner(&self) -> Option<Owner> {
        if let Origin::Client(owner) = self.origin { Some(owner) } else { None }
    }

    pub(super) fn is_from(&self, session: SessionNumber) -> bool {
        self.owner().is_some_and(|owner| owner.session == session)
    }

    pub(super) fn may_change_memory(&self) -> bool {
        self.class == Class::Work && self.method.request_kind() == RequestKind::NotRepeatable
    }

    pub(super) fn is_queued(&self) -> bool {
        matches!(self.stage, Stage::Queued(_))
    }

    pub(super) fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Running)
    }

    pub(super) fn is_cancelled(&self) -> bool {
        matches!(self.interest, Interest::Cancelled(_) | Interest::Fading(_))
    }

    pub(crate) fn held_response(&self) -> Option<&Message> {
        if let Stage::Held(response) = &self.stage { Some(response) } else { None }
    }

    pub(super) fn task(&self) -> Option<&RunningTask> {
        if let Stage::Task(task) = &self.stage { Some(task) } else { None }
    }

    pub(super) fn has_turn(&self) -> bool {
        self.class == Class::Work
            && !self.is_queued()
            && !self.is_cancelled()
            && (self.task().is_none() || self.is_exclusive)
    }
}

/// The calls, in the order in which they entered their current stage.
#[derive(Default)]
pub(crate) struct CallTable {
    calls: Vec<Call>,
    last_number: u64,
    answered: BTreeMap<u64, (SessionNumber, OriginalIds)>,
}

impl CallTable {
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Removes the first call that matches.
    pub(super) fn take(&mut self, is_selected: impl Fn(&Call) -> bool) -> Option<Call> {
        let position = self.iter().position(is_selected)?;
        Some(self.remove(position))
    }

    /// Returns the clients' calls and tasks that the server may be working on, except subscriptions.
    pub(super) fn started(&self) -> impl Iterator<Item = (&Call, Owner)> {
        let started = self.iter().filter(|call| !call.is_queued() && call.class != Class::Stream);
        started.filter_map(|call| Some((call, call.owner()?)))
    }

    /// Returns the started calls whose clients wait for a response.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = &Call> {
        let started = self.started().map(|(call, _)| call);
        started.filter(|call| call.interest == Interest::Awaited && call.task().is_none())
    }

    /// Returns the calls that may be changing the state.
    pub(crate) fn writing(&self) -> impl Iterator<Item = &Call> {
        let running = self.iter().filter(|call| call.is_running() && call.class.needs_save());
        running.filter(|call| !matches!(call.interest, Interest::Fading(_)))
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.writing().next().is_some()
    }

    pub(crate) fn held(&self) -> impl Iterator<Item = &Call> {
        self.iter().filter(|call| call.held_response().is_some())
    }

    pub(crate) fn has_held(&self) -> bool {
        self.held().next().is_some()
    }

    pub(crate) fn held_failures(&self) -> impl Iterator<Item = &Call> {
        self.iter().filter(|call| call.held_response().is_some_and(is_failure))
    }

    /// Returns the session and the ids for a notification about the call with this number.
    pub(super) fn recipient(&self, number: u64) -> Option<(SessionNumber, &OriginalIds)> {
        if let Some((session, ids)) = self.answered.get(&number) {
            return Some((*session, ids));
        }
        let call = self.iter().find(|call| call.number == number && !call.is_cancelled())?;
        Some((call.owner()?.session, call.original_ids.as_ref()?))
    }

    pub(super) fn record_answered(&mut self, number: u64, session: SessionNumber, ids: OriginalIds) {
        self.answered.insert(number, (session, ids));
        if self.answered.len() > ANSWERED_MAX {
            self.answered.pop_first();
        }
    }
}

impl Deref for CallTable {
    type Target = Vec<Call>;

    fn deref(&self) -> &Vec<Call> {
        &self.calls
    }
}

impl DerefMut for CallTable {
    fn deref_mut(&mut self) -> &mut Vec<Call> {
        &mut self.calls
    }
}

/// Returns whether a response is a JSON-RPC error or a tool's error.
pub(super) fn is_failure(response: &Message) -> bool {
    response.is_error() || response.raw(&["result", "isError"]) == Some("true")
}

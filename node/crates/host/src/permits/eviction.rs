//! The rule for stopping servers: what a stop loses, and which servers give way first.
//!
//! A stop for a [`Need`] happens only if the rule allows it. `sleep_after`, a reload, a drain and a hang stop a server
//! regardless.

use crate::timers::IDLE_TIME_MIN;
use proto::id::RouteId;
use proto::wire::MemoryLoss;
use ringway_config::{ChildCommand, EVICTABLE_AFTER};
use ringway_mcp::channel::Usage;
use std::time::Duration;

/// A holder of servers, which can stop those that have no work.
pub trait IdleServers: Send + Sync {
    /// Returns the greatest idleness among the route's servers that `need` [allows](Need::allows) to stop.
    fn idlest(&self, route: RouteId, need: Need) -> Option<Idleness>;

    /// Begins to stop that server, which `idlest` must not report again.
    fn stop_idlest(&self, route: RouteId, need: Need);
}

/// Orders the servers that may be stopped. The greatest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Idleness {
    /// Whether no client's next call is refused after the stop.
    pub is_unnoticed: bool,
    pub time: Duration,
}

impl Idleness {
    /// A server that belongs to no client.
    pub const MAX: Self = Self { is_unnoticed: true, time: Duration::MAX };
}

/// What a server is stopped for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Its place within `max_sessions`.
    Place,
    Memory,
    /// The server starts again at another node.
    Balance,
    /// Its sandbox has a stale rule. The server can't do its work without a restart, so its memory does not keep it.
    Renewal,
}

/// What a holder knows about one of its servers.
#[derive(Clone, Copy, Debug)]
pub struct ServerFacts {
    pub is_saved: bool,
    /// See [`crate::Meter::set_has_helpers`].
    pub has_helpers: bool,
    /// See [`ringway_mcp::channel::RenewableFlag`].
    pub is_renewable: bool,
    pub usage: Usage,
    pub clients: Clients,
    /// Whether a client may have an open stream, and so is still there.
    pub has_stream: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clients {
    None,
    OnlySessionless,
    Sessions,
}

/// How much of a server's state outlasts its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    Saved,
    /// The server has nothing that a client counts on.
    Unchanged,
    /// Save tools may cover only a part of the state.
    Exported,
    /// The server keeps more in memory than in its saved state.
    PartlySaved,
    Unsaved,
}

impl Durability {
    pub fn of(command: &ChildCommand, server: ServerFacts) -> Self {
        let if_changed = Self::when_changed(command, server.is_saved).with_helpers(server.has_helpers);
        // Work that runs between calls needs no client, and no annotation vouches for it.
        let has_running_work = server.has_helpers && server.usage != Usage::Unused;
        if if_changed == Self::Saved || has_running_work {
            return if_changed;
        }
        let is_changed = match server.usage {
            Usage::Unused => false,
            Usage::OnlyRead => server.has_stream || !command.trusts_read_only,
            Usage::Changed => true,
        };
        // What a process without clients has only in memory was never promised to the next session.
        if is_changed && server.clients != Clients::None { if_changed } else { Self::Unchanged }
    }

    /// Judges a used server by its route alone, as is necessary once its process has gone.
    pub fn when_changed(command: &ChildCommand, is_saved: bool) -> Self {
        match is_saved {
            false => Self::Unsaved,
            true if command.state_tools.is_some() => Self::Exported,
            true if command.is_pinned => Self::PartlySaved,
            true => Self::Saved,
        }
    }

    fn with_helpers(self, has_helpers: bool) -> Self {
        if self == Self::Saved && has_helpers { Self::PartlySaved } else { self }
    }

    /// Returns `None` if a stop loses nothing that is known.
    pub fn loss(self) -> Option<MemoryLoss> {
        match self {
            Self::Saved | Self::Unchanged => None,
            Self::Exported => Some(MemoryLoss::Unexported),
            Self::PartlySaved => Some(MemoryLoss::Unsaved),
            Self::Unsaved => Some(MemoryLoss::Everything),
        }
    }
}

impl Need {
    /// Returns whether a server without work may be stopped.
    pub fn allows(self, command: &ChildCommand, server: ServerFacts, idle_time: Duration) -> bool {
        let durability = Durability::of(command, server);
        let has_waited = |time| idle_time >= time || server.clients == Clients::None;
        match self {
            Self::Balance => durability == Durability::Saved,
            Self::Memory if durability == Durability::Saved => has_waited(IDLE_TIME_MIN),
            Self::Memory => durability.loss().is_none() && has_waited(EVICTABLE_AFTER),
            Self::Place => {
                let accepts_loss = command.sleep_after.is_some();
                (accepts_loss || durability.loss().is_none()) && has_waited(EVICTABLE_AFTER)
            }
            Self::Renewal => {
                let ends_sessions = command.ends_sessions && server.clients != Clients::None;
                let is_kept = command.is_pinned && durability.loss().is_some();
                server.is_renewable && !server.has_helpers && !ends_sessions && !is_kept
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::{StateTools, ToolCall};

    fn describe(words: &str) -> (ChildCommand, ServerFacts) {
        let has = |word| words.split(' ').any(|found| found == word);
        let tool = || ToolCall { tool: String::new(), arguments: Default::default() };
        let command = ChildCommand {
            is_pinned: has("pinned"),
            ends_sessions: has("expires"),
            state_tools: has("tools").then(|| StateTools { save: tool(), load: tool() }),
            sleep_after: has("sleeps").then_some(Duration::MAX),
            trusts_read_only: !has("distrusts"),
            ..ChildCommand::default()
        };
        let usage = if has("read") { Usage::OnlyRead } else { Usage::Changed };
        let clients = if has("sessionless") { Clients::OnlySessionless } else { Clients::Sessions };
        let server = ServerFacts {
            is_saved: has("saved"),
            has_helpers: has("helpers"),
            is_renewable: has("stale"),
            usage: if has("unused") { Usage::Unused } else { usage },
            clients: if has("alone") { Clients::None } else { clients },
            has_stream: has("stream"),
        };
        (command, server)
    }

    #[test]
    fn each_kind_of_server_gives_way_as_documented() {
        use Need::{Balance, Memory, Place};
        for (words, needs, is_loss) in [
            ("", &[][..], true),
            ("sleeps", &[Place], true),
            ("unused stream", &[Place, Memory], false),
            ("read", &[Place, Memory], false),
            ("read stream", &[], true),
            ("read distrusts", &[], true),
            ("saved stream", &[Place, Memory, Balance], false),
            ("saved pinned", &[], true),
            ("saved pinned unused", &[Place, Memory], false),
            ("saved pinned alone", &[Place, Memory], false),
            ("saved helpers", &[], true),
            ("saved helpers alone", &[], true),
            ("read helpers", &[], true),
            ("saved tools", &[], true),
            ("saved tools sessionless", &[], true),
        ] {
            let (command, server) = describe(words);
            assert_eq!(Durability::of(&command, server).loss().is_some(), is_loss, "{words}");
            for need in [Place, Memory, Balance] {
                assert_eq!(
                    need.allows(&command, server, EVICTABLE_AFTER),
                    needs.contains(&need),
                    "{words}: {need:?}"
                );
            }
            assert_eq!(
                Place.allows(&command, server, EVICTABLE_AFTER / 2),
                server.clients == Clients::None && !is_loss
            );
        }
    }

    #[test]
    fn stale_server_is_renewed_unless_it_is_kept() {
        for (words, is_renewed) in [
            ("saved", false),
            ("stale", true),
            ("stale saved stream", true),
            ("stale saved helpers", false),
            ("stale saved pinned", false),
            ("stale pinned unused", true),
            ("stale saved expires", false),
            ("stale saved expires alone", true),
        ] {
            let (command, server) = describe(words);
            assert_eq!(Need::Renewal.allows(&command, server, Duration::ZERO), is_renewed, "{words}");
        }
    }

    #[test]
    fn room_is_made_exactly_when_nothing_is_lost() {
        let all = ["saved", "pinned", "tools", "helpers", "read", "unused", "sessionless", "alone", "stream"];
        for bits in 0..1 << all.len() {
            let words =
                Vec::from_iter((0..all.len()).filter(|bit| bits & (1 << bit) != 0).map(|bit| all[bit]));
            let (command, server) = describe(&words.join(" "));
            let is_lossless = Durability::of(&command, server).loss().is_none();
            let allows = |need: Need| need.allows(&command, server, EVICTABLE_AFTER);
            assert_eq!([allows(Need::Place), allows(Need::Memory)], [is_lossless; 2], "{words:?}");
            assert!(is_lossless || !allows(Need::Balance), "{words:?}");
        }
    }
}

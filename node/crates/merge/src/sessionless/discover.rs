//! Answers `server/discover`. The response decides whether a client that supports both styles of MCP opens a session.

use super::member_discovery::{EVENTS_EXTENSION, TASKS_EXTENSION, extension};
use super::request::with_no_cache_hints;
use super::session_mode::SessionMode;
use super::view::CallerView;
use crate::timers::RECHECK_WAIT;
use crate::{capabilities, handshake};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ringway_mcp::{self as mcp, FIRST_MODERN_REVISION, Message};
use ringway_runtime::MutexExt;
use serde_json::json;
use serde_json::value::RawValue;
use tokio::time::timeout;

impl CallerView {
    /// Returns whether the client should continue without a session. By default, all members must be known to support
    /// that.
    pub(super) async fn offers_sessionless(&self) -> bool {
        if self.context.client.route.sessionless == Some(true) {
            join_all(self.discoveries.iter().map(|discovery| discovery.ask())).await;
            return !self.all_members_have_mode(SessionMode::NeedsSession);
        }

        // Check the members that needed a session first, so that no process is started for a client that will open a
        // session anyway.
        for discovery in self.discoveries.iter().filter(|discovery| discovery.needs_session()) {
            if discovery.cached_mode.claim_check() {
                let _ = timeout(RECHECK_WAIT, discovery.ask()).await;
            }
            if discovery.needs_session() {
                return false;
            }
        }

        let mut answers: FuturesUnordered<_> =
            self.discoveries.iter().map(|discovery| discovery.ask()).collect();
        while answers.next().await.is_some() {
            if self
                .discoveries
                .iter()
                .any(|discovery| discovery.needs_session() || discovery.may_need_session_later())
            {
                return false;
            }
        }
        self.all_members_have_mode(SessionMode::Sessionless)
    }

    /// Builds the response to `server/discover`.
    pub(super) fn describe(&self, id: &RawValue) -> Message {
        let offered = handshake::joined_capabilities(&self.mounts);
        let mut announced = capabilities::announce(offered);
        if let Some(announced) = announced.as_object_mut() {
            announced.remove("tasks"); // an extension in this revision
        }

        let responses: Vec<_> =
            self.discoveries.iter().map(|discovery| discovery.response.locked().clone()).collect();
        for name in [TASKS_EXTENSION, EVENTS_EXTENSION] {
            if offered == capabilities::ANY
                || responses.iter().flatten().any(|response| extension(response, name).is_some())
            {
                announced["extensions"][name] = json!({});
            }
        }

        let mut result = json!({
            "supportedVersions": [FIRST_MODERN_REVISION],
            "capabilities": announced,
            "_meta": { "io.modelcontextprotocol/serverInfo": mcp::own_info() },
        });
        handshake::join_handshake_responses(&mut result, self.mounts.iter().zip(responses));
        with_no_cache_hints(Message::result(id, &result))
    }
}

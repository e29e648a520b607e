//! Detects whether a stdio server uses sessions.
//!
//! Only its response to `initialize` shows that, and 2026-07-28 clients never send one. In that case a *probe* sends
//! `initialize`. The probe uses a separate child process, because some servers stick to the protocol style of their
//! first message.

use proto::id::RouteId;
use proto::wire::Refusal;
use ringway_config::ChildCommand;
use ringway_mcp::channel::Channel;
use ringway_mcp::{self as mcp, Kind, METHOD_NOT_FOUND, Message, Method, Revision, UNSUPPORTED_VERSION};
use ringway_runtime::MutexExt;
use serde_json::json;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// How long to wait for a probe to exit, since it may hold a lock that the next child needs. It gets SIGTERM after 2 s.
const PROBE_EXIT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionSupport {
    Unknown,
    Probing,
    /// The server supports sessions, and possibly 2026-07-28 as well.
    Sessions,
    Sessionless,
}

/// Caches whether each route's command supports sessions.
#[derive(Debug, Default)]
pub struct SessionSupportCache(Mutex<HashMap<RouteId, ProbeEntry>>);

#[derive(Debug)]
struct ProbeEntry {
    command: Arc<ChildCommand>,
    support: watch::Sender<SessionSupport>,
    probe: Option<AbortOnDropHandle<()>>,
}

impl SessionSupportCache {
    /// Returns whether the command supports sessions. If that is unknown, starts a probe with `open` and waits up to
    /// `time_max`; the probe continues after that.
    pub async fn detect(
        &self,
        route: RouteId,
        command: &Arc<ChildCommand>,
        open: impl Future<Output = Result<Channel, Refusal>> + Send + 'static,
        time_max: Duration,
    ) -> SessionSupport {
        let mut support = self.with_entry(route, command, |entry| {
            if compare_and_set(&entry.support, SessionSupport::Unknown, SessionSupport::Probing) {
                let support = entry.support.clone();
                let time_max = command.start_timeout;
                let probing = async move {
                    compare_and_set(
                        &support,
                        SessionSupport::Probing,
                        probe(open, time_max).await.unwrap_or(SessionSupport::Unknown),
                    );
                };
                entry.probe = Some(AbortOnDropHandle::new(ringway_runtime::spawn(probing)));
            }
            entry.support.subscribe()
        });
        let _ = timeout(time_max, support.wait_for(|support| *support != SessionSupport::Probing)).await;
        *support.borrow()
    }

    /// Records that a child opened a session.
    pub fn record_session(&self, route: RouteId, command: &Arc<ChildCommand>) {
        self.with_entry(route, command, |entry| entry.support.send_replace(SessionSupport::Sessions));
    }

    /// Records that a child rejected a client's `initialize`. The client may be at fault, so the next probe decides.
    pub fn invalidate(&self, route: RouteId, command: &Arc<ChildCommand>) {
        self.with_entry(route, command, |entry| {
            compare_and_set(&entry.support, SessionSupport::Sessions, SessionSupport::Unknown)
        });
    }

    pub fn abort_probes(&self) {
        self.0.locked().clear();
    }

    fn with_entry<T>(
        &self,
        route: RouteId,
        command: &Arc<ChildCommand>,
        f: impl FnOnce(&mut ProbeEntry) -> T,
    ) -> T {
        let mut entries = self.0.locked();
        entries.retain(|id, entry| *id != route || entry.command == *command);
        let unknown = || ProbeEntry {
            command: command.clone(),
            support: watch::Sender::new(SessionSupport::Unknown),
            probe: None,
        };
        f(entries.entry(route).or_insert_with(unknown))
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

fn compare_and_set(
    support: &watch::Sender<SessionSupport>,
    old: SessionSupport,
    new: SessionSupport,
) -> bool {
    support.send_if_modified(|support| {
        let is_old = *support == old;
        if is_old {
            *support = new;
        }
        is_old
    })
}

/// Sends `initialize` to a new child. Returns `None` if it does not respond, or is broken.
async fn probe(
    open: impl Future<Output = Result<Channel, Refusal>>,
    time_max: Duration,
) -> Option<SessionSupport> {
    let Channel { to, mut from } = open.await.ok()?;
    let client = json!({ "name": "ringway", "version": env!("CARGO_PKG_VERSION") });
    let params = json!({ "protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": client });
    let exchange = async {
        to.send(Message::request(1, Method::Initialize, params).into()).await.ok()?;
        loop {
            let message = from.recv().await?;
            if let Kind::Response { .. } = message.kind() {
                if mcp::error_code(&message).is_some_and(mcp::is_server_fault) {
                    return None;
                }
                return Some(if lacks_sessions(&message) {
                    SessionSupport::Sessionless
                } else {
                    SessionSupport::Sessions
                });
            }
        }
    };

    let support = timeout(time_max, exchange).await.ok()?;
    drop(to);
    let _ = timeout(PROBE_EXIT_TIMEOUT, async { while from.recv().await.is_some() {} }).await;
    support
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use tokio::sync::mpsc;

    const ROUTE: RouteId = RouteId(1);
    const LONG: Duration = Duration::from_secs(60);

    fn command(program: &str) -> Arc<ChildCommand> {
        Arc::new(ChildCommand { program: program.into(), start_timeout: LONG, ..ChildCommand::default() })
    }

    fn refusal(supported: &[&str]) -> Value {
        json!({"jsonrpc": "2.0", "id": 1, "error": {"code": -32022, "message": "no", "data": {"supported": supported}}})
    }

    /// Fakes a child that responds after ten seconds, or exits without a response.
    async fn child(answer: Option<Value>) -> Result<Channel, Refusal> {
        let ((to, mut input), (output, from)) = (mpsc::channel(1), mpsc::channel(1));
        tokio::spawn(async move {
            input.recv().await;
            tokio::time::sleep(Duration::from_secs(10)).await;
            output.send(Message::parse(answer?.to_string().into()).ok()?).await.ok()
        });
        Ok(Channel { to, from })
    }

    #[tokio::test(start_paused = true)]
    async fn probe_detects_session_support() {
        for (answer, expected) in [
            (Some(refusal(&["2026-07-28"])), SessionSupport::Sessionless),
            (Some(refusal(&["2026-07-28", "2025-06-18"])), SessionSupport::Sessions),
            (Some(json!({"jsonrpc": "2.0", "id": 1, "result": {}})), SessionSupport::Sessions),
            (None, SessionSupport::Unknown),
        ] {
            let support =
                SessionSupportCache::default().detect(ROUTE, &command("a"), child(answer), LONG).await;
            assert_eq!(support, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn probe_is_shared_until_command_changes() {
        let cache = SessionSupportCache::default();
        let answer = Some(refusal(&["2026-07-28"]));
        let support = cache.detect(ROUTE, &command("a"), child(answer), Duration::from_secs(1)).await;
        assert_eq!(support, SessionSupport::Probing);
        assert_eq!(cache.detect(ROUTE, &command("a"), child(None), LONG).await, SessionSupport::Sessionless);
        assert_eq!(cache.detect(ROUTE, &command("b"), child(None), LONG).await, SessionSupport::Unknown);
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_initialize_triggers_new_probe() {
        let cache = SessionSupportCache::default();
        let command = command("a");
        cache.record_session(ROUTE, &command);
        assert_eq!(cache.detect(ROUTE, &command, child(None), LONG).await, SessionSupport::Sessions);
        cache.invalidate(ROUTE, &command);
        assert_eq!(cache.detect(ROUTE, &command, child(None), LONG).await, SessionSupport::Unknown);
    }
}

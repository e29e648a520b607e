//! Lists, explains and ends this node's sessions for operators.

use super::deps::SessionDeps;
use super::table::in_use::SessionInUse;
use super::table::list::Row;
use super::takeover::Takeover;
use proto::id::{Birth, Nonce, SessionId};
use proto::wire::{
    CLIENT_LEN_MAX, EndOutcome, GoneReason, LISTED_LEN_MAX, ListSessions, Record, ServerReport,
    SessionExplained, SessionReport, SessionRole, SessionState, SessionsListed,
};
use proto::wire::{
    EndSession, EndSessionResponse, ExplainSession, FetchRecord, GetHistory, History, RecordFetched,
};
use ringway_cluster::queries::Responder;
use ringway_decisions::ring::Position;
use ringway_log::session_history;
use ringway_mcp as mcp;
use ringway_state::States;
use ringway_text::is_unprintable;
use serde_json::Value;
use std::sync::Arc;

/// The operators' interface to this node's sessions.
#[derive(Debug)]
pub struct SessionDirectory {
    pub(super) deps: SessionDeps,
    pub(super) takeover: Arc<Takeover>,
}

impl SessionDirectory {
    /// Returns the numbers of live and of idle sessions.
    pub fn session_counts(&self) -> (usize, usize) {
        self.deps.table.session_counts()
    }

    /// Returns the number of other nodes' sessions that this node backs up.
    pub fn copy_count(&self) -> usize {
        self.deps.table.records(|records, _| records.copies().len())
    }

    /// Returns the sessions that are in use at HTTP servers.
    pub(crate) async fn in_use(&self) -> Vec<SessionInUse> {
        self.deps.table.in_use().await
    }

    /// Returns whether this node has yet to take over sessions of a node that has ended.
    pub(crate) fn has_backlog(&self) -> bool {
        self.deps.table.has_backlog()
    }

    /// Lists sessions starting at the nonce `from`, up to `most` or as many as fit into the response.
    pub fn list(&self, ListSessions { from, limit: most }: ListSessions) -> SessionsListed {
        // One extra row shows whether there are more.
        let (digest, rows) = self.deps.table.list(from, usize::from(most) + 1);
        let mut sessions = Vec::new();
        let mut greetings = Greetings::default();
        let mut len = 0;
        for row in &rows {
            let report = self.describe(row, &mut greetings);
            len += report.wire_len();
            if sessions.len() == usize::from(most) || (len > LISTED_LEN_MAX && !sessions.is_empty()) {
                break;
            }
            sessions.push(report);
        }
        let more = sessions.len() < rows.len();
        SessionsListed { digest, sessions, more }
    }

    pub fn explain(&self, nonce: Nonce) -> SessionExplained {
        self.takeover.holding(nonce);
        self.deps.table.explain(nonce)
    }

    /// Ends a session for an operator, if this node owns it. Its client gets a 404 from then on.
    pub(crate) async fn end_by_operator(&self, nonce: Nonce, birth: Birth) -> EndOutcome {
        let owner = self.deps.cluster.topology().succession.owner(birth.opener, Position::for_session(nonce));
        match self.explain(nonce).state {
            SessionState::Live { .. } | SessionState::Idle { .. } if self.deps.cluster.is_leased() => {}
            SessionState::Live { .. } | SessionState::Idle { .. } => return EndOutcome::Unsettled,
            SessionState::Moved { to } => return EndOutcome::Elsewhere(Some(to)),
            SessionState::Ended(GoneReason::Unknown) if owner.node != self.deps.cluster.me() => {
                return EndOutcome::Elsewhere(Some(owner.node));
            }
            // This node inherited the session, but has had no request for it yet.
            SessionState::Ended(GoneReason::Unknown) if owner.epoch > 1 => {
                let Some(route) = self.deps.backends.route(birth.route) else {
                    return EndOutcome::Gone(GoneReason::OtherRoute);
                };
                if let Some(outcome) =
                    self.takeover.recover_for_ending(&route, SessionId { nonce, birth }).await
                {
                    return outcome;
                }
            }
            SessionState::Ended(why) => return EndOutcome::Gone(why),
        }

        if let Some(guard) = self.deps.table.acquire(nonce, false) {
            self.deps.announce_closing(&guard).await;
        }
        let Some(live) = self.deps.table.end(nonce, GoneReason::Operator) else {
            return EndOutcome::Unsettled;
        };
        self.deps.backends.spawn_deletes(live.delete_request());
        self.deps.replicator.replicate_end(nonce, GoneReason::Operator).await;
        EndOutcome::Ended
    }

    fn describe<'a>(&self, row: &'a Row, greetings: &mut Greetings<'a>) -> SessionReport {
        let Row { record, role, activity } = row;
        let Greeting { client, requested } = greetings.of(record).clone();
        let activity = activity.clone().unwrap_or_default();
        let protocol = activity.protocol.or(requested);
        SessionReport {
            nonce: record.nonce,
            birth: record.birth.clone(),
            epoch: record.epoch,
            role: *role,
            is_idle: activity.is_idle || matches!(role, SessionRole::Kept { .. }),
            idle_s: activity.idle_s,
            streams: activity.streams,
            client,
            protocol: protocol.map(|revision| Arc::from(revision.name())),
            server: ServerReport {
                is_asleep: activity.is_asleep,
                saved: saved_state_size(&self.deps.states, record),
            },
            members: record
                .members()
                .iter()
                .filter_map(|member| Nonce::from_session_id(member.id.as_ref()?))
                .collect(),
            replica: activity.replica,
        }
    }
}

/// What a client has said of itself in `initialize`.
#[derive(Clone)]
struct Greeting {
    client: Option<Arc<str>>,
    requested: Option<mcp::Revision>,
}

/// Parses each distinct `initialize` once. All users of one program send the same.
#[derive(Default)]
struct Greetings<'a>(foldhash::HashMap<&'a [u8], Greeting>);

impl<'a> Greetings<'a> {
    fn of(&mut self, record: &'a Record) -> &Greeting {
        self.0.entry(&record.initialize).or_insert_with(|| {
            let initialize = serde_json::from_slice::<Value>(&record.initialize).unwrap_or_default();
            let params = &initialize["params"];
            let requested = params["protocolVersion"].as_str().and_then(mcp::Revision::from_name);
            Greeting { client: client_label(&params["clientInfo"]), requested }
        })
    }
}

/// Returns the size of a session's saved state, and when it last changed.
fn saved_state_size(states: &States, record: &Record) -> Option<(u64, u32)> {
    let head = states.holder().head(record.state()?.id)?;
    (head.changes > 0).then_some((head.len, head.saved_s as u32))
}

/// Returns the client's `name/version` from its `clientInfo`, sanitized and truncated.
fn client_label(info: &Value) -> Option<Arc<str>> {
    let word = |key: &str| {
        let plain = info[key].as_str()?.chars().filter(|c| !is_unprintable(*c) && *c != '\t');
        let mut word = String::new();
        for c in plain {
            if word.len() + c.len_utf8() > CLIENT_LEN_MAX {
                break;
            }
            word.push(c);
        }
        Some(word).filter(|word| !word.is_empty())
    };
    let name = word("name")?;
    Some(word("version").map_or_else(|| name.clone(), |version| format!("{name}/{version}")).into())
}

impl Responder<ListSessions> for SessionDirectory {
    async fn respond(&self, query: ListSessions) -> Option<SessionsListed> {
        Some(self.list(query))
    }
}

impl Responder<ExplainSession> for SessionDirectory {
    async fn respond(&self, query: ExplainSession) -> Option<SessionExplained> {
        Some(self.explain(query.nonce))
    }
}

impl Responder<EndSession> for SessionDirectory {
    async fn respond(&self, EndSession { nonce, birth }: EndSession) -> Option<EndSessionResponse> {
        Some(EndSessionResponse { outcome: self.end_by_operator(nonce, birth).await })
    }
}

impl Responder<GetHistory> for SessionDirectory {
    async fn respond(&self, query: GetHistory) -> Option<History> {
        Some(session_history(query.nonce))
    }
}

impl Responder<FetchRecord> for SessionDirectory {
    async fn respond(&self, query: FetchRecord) -> Option<RecordFetched> {
        Some(RecordFetched { item: self.takeover.find_record(query.nonce) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn client_label_is_sanitized_and_truncated() {
        let label_of = |info| client_label(&info).map(|client| client.to_string());
        assert_eq!(label_of(json!({"name": "curl", "version": "8"})).as_deref(), Some("curl/8"));
        assert_eq!(label_of(json!({"name": "curl"})).as_deref(), Some("curl"));
        assert_eq!(label_of(json!({"name": "\u{1b}[31mred"})).as_deref(), Some("[31mred"));
        assert_eq!(label_of(json!({"version": "8"})), None);
        assert_eq!(label_of(json!(7)), None);
        let long = label_of(json!({"name": "\u{e4}".repeat(99), "version": "9".repeat(99)})).expect("a name");
        assert_eq!(long.len(), 2 * CLIENT_LEN_MAX + 1);
    }
}

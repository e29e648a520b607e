//! `GET /v1/ring/lookup`: which node owns a session or key, and why. All nodes return the same result, because they
//! query the owner.

mod web;

use super::query::{QueryError, parameter};
use super::selection::ReplicaNames;
use super::{Admin, callers};
use proto::id::{NodeName, NodeRef, Nonce, OpenError, Principal, SessionId, short_id};
use proto::protocol::{FORWARDS_MAX, OnLoss};
use proto::wire::ExplainSession;
use proto::wire::{
    FetchRecord, GoneReason, Phase, RecordUpdate, SessionExplained, SessionOrigin, SessionState,
};
use ringway_cluster::queries::Wait;
use ringway_cluster::timers::NODE_QUERY_TIMEOUT;
use ringway_config::Route;
use ringway_decisions::ring::Position;
use ringway_decisions::succession::SessionOwner;
use ringway_text::join_list;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt;

/// The owner and the next two nodes on the ring.
const SUCCESSORS_SHOWN: usize = 3;

pub enum LookupQuery {
    Session(String),
    Key(String),
}

/// Parses `session=ID` or `key=K`.
pub fn lookup_query(query: &str) -> Result<LookupQuery, QueryError> {
    match (parameter(query, "session"), parameter(query, "key")) {
        (Some(id), None) => Ok(LookupQuery::Session(id)),
        (None, Some(key)) => Ok(LookupQuery::Key(key)),
        (None, None) | (Some(_), Some(_)) => Err(QueryError::Expected("either session=ID or key=KEY")),
    }
}

pub(super) async fn look_up(admin: &Admin, lookup_query: &LookupQuery) -> Value {
    let (LookupQuery::Key(text) | LookupQuery::Session(text)) = lookup_query;
    let id_text = find_id(text);
    if Nonce::from_session_id(id_text).is_none()
        && let Some(found) = web::look_up(admin, text).await
    {
        return found;
    }
    match lookup_query {
        LookupQuery::Key(key) => match resolve_id(admin, id_text).await {
            Ok(id) => by_session(admin, id_text, &id).await,
            Err(why) => look_up_affinity_key(admin, key, &why),
        },
        LookupQuery::Session(text) => match resolve_id(admin, id_text).await {
            Ok(id) => by_session(admin, id_text, &id).await,
            Err(why) => json!({
                "key": text, "kind": "session", "valid": false, "home": null, "successors": [], "owner": null, "epoch": null,
                "route": null, "state": "unknown", "position": null,
                "why": why.to_string(),
            }),
        },
    }
}

/// Returns the session id in a pasted text, which may have quotes or the header's name. Otherwise returns the whole text.
pub(super) fn find_id(text: &str) -> &str {
    let mut words = text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '-' | '_'));
    words.find(|word| Nonce::from_session_id(word).is_some()).map_or(text, |id| id.trim_end_matches('.'))
}

/// Unseals a session id, or resolves one that was shortened for the session list.
pub(super) async fn resolve_id(admin: &Admin, text: &str) -> Result<SessionId, ResolveError> {
    let error = match admin.cluster.seal_keys().open(text) {
        Ok(id) => return Ok(id),
        Err(error) => error,
    };
    if let Some(nonce) = Nonce::from_session_id(text).filter(|_| short_id(text) == text) {
        let (birth, unreachable) = admin.queries.find_session(nonce).await;
        return birth.map(|birth| SessionId { nonce, birth }).ok_or(ResolveError::NotListed { unreachable });
    }
    Err(ResolveError::Unseal(error))
}

/// Why a session id could not be resolved.
pub(super) enum ResolveError {
    Unseal(OpenError),
    /// No node that has responded lists a session with this shortened id.
    NotListed {
        unreachable: BTreeSet<NodeName>,
    },
}

impl fmt::Display for ResolveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unseal(OpenError::Malformed) => f.write_str("This is not a session id of Ringway."),
            Self::Unseal(OpenError::Newer) => f.write_str(
                "This session id was made by a later version of Ringway: ask a node that runs it.",
            ),
            Self::Unseal(OpenError::Forged) => f.write_str(
                "The seal can't be opened: the id was made by another cluster, altered, or sealed under a \
                 secret that this node has no more.",
            ),
            Self::NotListed { unreachable } if unreachable.is_empty() => f.write_str(
                "No node serves a session whose id begins like this. \
                 The full id would tell what became of it.",
            ),
            Self::NotListed { unreachable } => write!(
                f,
                "No node that answers serves a session whose id begins like this; no answer from {}.",
                join_list(unreachable)
            ),
        }
    }
}

/// Looks up an affinity key. `why_no_session` is shown if the key has the form of a session id.
fn look_up_affinity_key(admin: &Admin, key: &str, why_no_session: &ResolveError) -> Value {
    let position = Position::for_key(key.as_bytes());
    let successors = successor_names(admin, position);
    let home = successors.first();
    let has_keys = admin.backends.served_routes().configured().iter().any(|route| route.key.is_some());
    let owner = if has_keys { home } else { None };
    let mut why = match home {
        _ if !has_keys => "No route has affinity keys, so no node owns this one.".to_owned(),
        Some(home) => format!(
            "No use of this key is known. The ring would give it to {home}; it moves when the ring changes."
        ),
        None => "No node is active, so the ring is empty.".to_owned(),
    };
    if Nonce::from_session_id(key).is_some() {
        why = format!("This looks like a session id, but was looked up as a key. {why_no_session} {why}");
    }
    json!({
        "key": key, "kind": "key", "valid": true, "home": home, "successors": successors, "owner": owner,
        "epoch": null, "state": "unknown",
        "position": position.fraction(), "why": why,
    })
}

pub(super) async fn by_session(admin: &Admin, text: &str, id: &SessionId) -> Value {
    let found = query_status(admin, id).await;
    let route = admin.backends.route_path(id.birth.route);
    let ownership = ownership_text(admin, id, &found);
    let SessionStatus { state, owner, epoch, explanation, origin } = found;
    let heir = if origin == Some(SessionOrigin::Inherited) { owner } else { None };
    let taken_over_from = heir.map(|heir| admin.cluster.name_of(previous_owner(admin, id, heir)));
    let route_note = if route.is_none() { ", and this node does not have its route" } else { "" };
    let replica = find_replica(admin, owner, id.nonce).await;
    let replica_note = replica.as_ref().map(|name| format!(" Its replica is {name}.")).unwrap_or_default();
    let caller = (id.birth.principal != Principal::ANYONE).then(|| id.birth.principal.to_string());
    let position = Position::for_session(id.nonce);
    let mut found = json!({
        "key": text, "kind": "session", "valid": true, "home": admin.cluster.name_of(id.birth.opener),
        "successors": successor_names(admin, position), "position": position.fraction(),
        "owner": owner.map(|owner| admin.cluster.name_of(owner)), "epoch": epoch, "route": route, "state": state,
        "caller": caller, "replica": replica, "taken_over_from": taken_over_from,
        "why": format!("{ownership}; {explanation}{route_note}.{replica_note}"),
    });
    callers::add_names_to(admin, std::slice::from_mut(&mut found)).await;

    let merged = admin.backends.route(id.birth.route).filter(|route| route.is_merged());
    if let Some((merged, owner)) = merged.zip(owner) {
        found["members"] = member_sessions_json(admin, &merged, id.nonce, owner).await;
    }
    found
}

async fn find_replica(admin: &Admin, owner: Option<NodeRef>, nonce: Nonce) -> Option<String> {
    let report = admin.queries.session_at(owner?, nonce).await?;
    ReplicaNames::new(admin).of_session(owner?, &report)
}

/// Describes the member sessions of a merged session, from its owner's record. Null if that is unavailable.
async fn member_sessions_json(admin: &Admin, merged: &Route, nonce: Nonce, owner: NodeRef) -> Value {
    let is_peer = owner != admin.cluster.me() && admin.cluster.topology().view.get(owner).is_some();
    let item = if is_peer {
        let fetched = admin.nodes.ask(owner, &FetchRecord { nonce }, Wait::AtMost(NODE_QUERY_TIMEOUT)).await;
        fetched.ok().and_then(|fetched| fetched.item)
    } else {
        admin.sessions.takeover.find_record(nonce)
    };
    let Some(RecordUpdate::Live(record)) = item else { return Value::Null };
    let sessions = record.members();
    let mut rows = Vec::new();
    for member in &merged.members {
        let session = sessions.iter().find(|session| session.route == member.route);
        let sealed = session.and_then(|session| session.id.as_deref());
        let (state, owner, replica) = match sealed.map(|sealed| admin.cluster.seal_keys().open(sealed)) {
            Some(Ok(id)) => {
                let status = query_status(admin, &id).await;
                (status.state, status.owner, find_replica(admin, status.owner, id.nonce).await)
            }
            Some(Err(_)) => ("unknown", None, None),
            None if session.is_some() => ("sessionless", None, None),
            None => ("unopened", None, None),
        };
        rows.push(json!({
            "route": member.route, "prefix": member.prefix, "id": sealed.map(short_id), "state": state,
            "owner": owner.map(|owner| admin.cluster.name_of(owner)), "replica": replica,
            "protocol": session.map(|session| &session.revision),
        }));
    }
    rows.into()
}

/// Explains how the session reached its owner, and by which rule.
fn ownership_text(admin: &Admin, id: &SessionId, found: &SessionStatus) -> String {
    let opener = id.birth.opener;
    let opener_name = display_name(admin, opener);
    let Some(owner) = found.owner else { return format!("It was opened on {opener_name}") };
    if owner == opener {
        return format!(
            "Its owner is {opener_name}, where it was opened: a session stays while its home lives"
        );
    }

    let previous = previous_owner(admin, id, owner);
    let previous =
        if previous == opener { admin.cluster.name_of(opener) } else { display_name(admin, previous) };
    let owner = display_name(admin, owner);
    match found.origin {
        Some(SessionOrigin::Given) => {
            format!("It was opened on {opener_name}, and {previous} handed it to {owner} when it left")
        }
        Some(SessionOrigin::Inherited) => {
            format!(
                "It was opened on {opener_name}, and {owner} took it over, with its copy, after {previous} was found dead"
            )
        }
        Some(SessionOrigin::Born | SessionOrigin::Revived) | None => {
            format!(
                "It was opened on {opener_name}; {previous} has died or left, and {owner} is its heir for this session"
            )
        }
    }
}

/// Returns the owner before `owner`, according to the verdicts. A leaving node hands its sessions over before its verdict.
fn previous_owner(admin: &Admin, id: &SessionId, owner: NodeRef) -> NodeRef {
    let owners = admin.cluster.topology().succession.owners(id.birth.opener, Position::for_session(id.nonce));
    let previous = owners.iter().position(|node| *node == owner).and_then(|index| index.checked_sub(1));
    previous.map_or_else(|| owners.last().copied().unwrap_or(id.birth.opener), |index| owners[index])
}

/// Returns a node's name, marked if a later incarnation has replaced this one.
fn display_name(admin: &Admin, node: NodeRef) -> String {
    let name = admin.cluster.name_of(node);
    let topology = admin.cluster.topology();
    match topology.view.by_tag(node.tag) {
        // A leaving node becomes a new incarnation just before it exits; ignore that one.
        Some(info) if info.node.inc > node.inc && info.phase != Phase::Dead => {
            format!("{name} (since restarted)")
        }
        Some(_) | None => name,
    }
}

/// Result of a session lookup.
struct SessionStatus {
    state: &'static str,
    owner: Option<NodeRef>,
    epoch: Option<u32>,
    origin: Option<SessionOrigin>,
    explanation: &'static str,
}

impl SessionStatus {
    fn without_owner(state: &'static str, explanation: &'static str) -> Self {
        Self { state, owner: None, epoch: None, origin: None, explanation }
    }

    fn owned_by(owner: NodeRef, epoch: u32, state: &'static str, explanation: &'static str) -> Self {
        Self { state, owner: Some(owner), epoch: Some(epoch), origin: None, explanation }
    }

    fn from_report(by: SessionOwner, explained: SessionExplained, id: &SessionId, admin: &Admin) -> Self {
        let SessionExplained { state, origin } = explained;
        match state {
            // A takeover restarts the idle time, so the session need not have been used lately.
            SessionState::Live { epoch } => {
                Self { origin, ..Self::owned_by(by.node, epoch, "live", "it is open") }
            }
            SessionState::Idle { epoch, .. } => {
                Self { origin, ..Self::owned_by(by.node, epoch, "idle", "nobody has used it for a while") }
            }
            SessionState::Moved { to } => Self {
                origin: Some(SessionOrigin::Given),
                ..Self::owned_by(to, by.epoch + 1, "live", "it was handed over a moment ago")
            },
            SessionState::Ended(GoneReason::Unknown) if by.epoch > 1 => match loss_policy(admin, id) {
                Some(OnLoss::Reinitialize) => {
                    Self::owned_by(by.node, by.epoch, "idle", "nobody has used it since its last owner ended")
                }
                Some(OnLoss::Expire) | None => Self::without_owner(
                    "lost",
                    "its owner has ended, and its route (on_loss) lets sessions go with it",
                ),
            },
            SessionState::Ended(why) => {
                let (state, explanation) = match why {
                    GoneReason::Deleted => ("closed", "its client ended it"),
                    GoneReason::Operator => ("closed", "an operator ended it"),
                    GoneReason::Expired => ("expired", "it idled for longer than its route allows"),
                    GoneReason::LostUpstream => ("lost", "its upstream no longer knows it"),
                    GoneReason::LostOwner => ("lost", "its owner has ended"),
                    GoneReason::Unknown
                    | GoneReason::Forged
                    | GoneReason::OtherRoute
                    | GoneReason::Foreign => ("unknown", "it ended too long ago to say how"),
                };
                Self::without_owner(state, explanation)
            }
        }
    }
}

async fn query_status(admin: &Admin, id: &SessionId) -> SessionStatus {
    let me = admin.cluster.me();
    let topology = admin.cluster.topology();
    let mut owner = topology.succession.owner(id.birth.opener, Position::for_session(id.nonce));
    let explain_at = async |node: NodeRef| {
        if node == me {
            return Some(admin.sessions.directory.explain(id.nonce));
        }
        admin
            .nodes
            .ask(node, &ExplainSession { nonce: id.nonce }, Wait::AtMost(NODE_QUERY_TIMEOUT))
            .await
            .ok()
    };
    let mut report = explain_at(owner.node).await;
    // Follow the handovers of draining nodes, so that all nodes return the same result.
    for _ in 1..FORWARDS_MAX {
        let Some(SessionExplained { state: SessionState::Moved { to }, .. }) = report else { break };
        owner = SessionOwner { node: to, epoch: owner.epoch + 1 };
        let Some(next) = explain_at(to).await else { break };
        report = Some(next);
    }

    match report {
        Some(explained) => SessionStatus::from_report(owner, explained, id, admin),
        None => {
            let explanation = match topology.view.get(owner.node) {
                Some(info) if info.phase != Phase::Dead => "its owner is in the cluster but does not answer",
                Some(_) | None => {
                    "its owner is absent, and the cluster has not yet agreed whether it has ended"
                }
            };
            SessionStatus::without_owner("unknown", explanation)
        }
    }
}

fn loss_policy(admin: &Admin, id: &SessionId) -> Option<OnLoss> {
    admin.backends.route(id.birth.route).map(|route| route.on_loss)
}

fn successor_names(admin: &Admin, position: Position) -> Vec<String> {
    let topology = admin.cluster.topology();
    topology
        .ring
        .successors(position)
        .take(SUCCESSORS_SHOWN)
        .map(|node| admin.cluster.name_of(node))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_found_in_pasted_text() {
        let id = "rw1.FYvJskRjQiBelHodg9-_x";
        for pasted in
            ["ID", "\"ID\",", "mcp-session-id: ID\r", "\u{201c}ID\u{201d}", "?sessionId=ID&a=b", "see ID."]
        {
            assert_eq!(find_id(&pasted.replace("ID", id)), id, "{pasted}");
        }
        assert_eq!(find_id("job 1"), "job 1");
    }

    #[test]
    fn query_needs_either_session_or_key() {
        assert!(matches!(lookup_query("session=rw1.x"), Ok(LookupQuery::Session(id)) if id == "rw1.x"));
        assert!(matches!(lookup_query("key=a%20b+c%zz"), Ok(LookupQuery::Key(key)) if key == "a b c%zz"));
        assert!(lookup_query("").is_err());
        assert!(lookup_query("session=a&key=b").is_err());
    }
}

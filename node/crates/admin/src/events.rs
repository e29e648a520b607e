//! `GET /v1/events`: recent events, then new ones, as server-sent events.

use super::Admin;
use super::respond::{error_response, text_response};
use crate::timers::{EVENT_IMPORT_INTERVAL, REMOTE_SERVER_TIMEOUT};
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{HeaderName, HeaderValue};
use proto::wire::NodeInfo;
use ringway_cluster::queries::{Nodes, Query, Responder, Wait};
use ringway_cluster::version::Feature;
use ringway_gateway::events::{EventRecord, Events, PublishedEvent};
use ringway_gateway::timers::KEEP_ALIVE_INTERVAL;
use ringway_http::body::{channel_body, with_guard};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;

/// Limit on listeners: enough for a few dashboards and scripts. Each listener costs a task and a connection.
pub const LISTENERS_MAX: usize = 64;
/// Events buffered per listener. Further events queue in the broadcast channel until it overflows.
const BUFFERED_EVENTS_MAX: usize = 16;

pub(super) fn stream_events(admin: &Admin, headers: &Headers) -> Response {
    let Ok(permit) = admin.listener_permits.clone().try_acquire_owned() else {
        return error_response(
            StatusCode::SERVICE_UNAVAILABLE,
            &format!("too many listeners ({LISTENERS_MAX}): close one, or try again later"),
        );
    };

    let last_id = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse().ok());
    let (events, nodes) = (admin.events.clone(), admin.nodes.clone());
    let (tx, rx) = mpsc::channel(BUFFERED_EVENTS_MAX);
    ringway_runtime::spawn(async move {
        // Some clients wait for the body's first bytes.
        let _ = tx.send(Bytes::from_static(b": events of this cluster\n\n")).await;
        import_from_peer(&events, &nodes).await;
        let importing = async {
            loop {
                tokio::time::sleep(EVENT_IMPORT_INTERVAL).await;
                import_from_peer(&events, &nodes).await;
            }
        };
        tokio::select! {
            _ = send_events(&events, last_id, &tx) => {}
            () = importing => {}
            () = tx.closed() => {}
        }
    });

    let mut response = text_response(StatusCode::OK, "text/event-stream", "");
    // nginx would hold events back until its buffer is full.
    response
        .headers_mut()
        .insert(HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));
    response.map(|_| with_guard(channel_body(rx), permit))
}

/// Returns when the listener has left.
async fn send_events(events: &Events, last_id: Option<u64>, tx: &mpsc::Sender<Bytes>) -> Option<()> {
    let (last, mut live) = events.subscribe(last_id);
    for event in last {
        tx.send(encode_event(&event)).await.ok()?;
    }
    loop {
        let text = match tokio::time::timeout(KEEP_ALIVE_INTERVAL, live.recv()).await {
            Ok(Ok(event)) => encode_event(&event),
            Ok(Err(RecvError::Lagged(missed))) => {
                format!("event: missed\ndata: {{\"kind\":\"missed\",\"missed\":{missed}}}\n\n").into()
            }
            Ok(Err(RecvError::Closed)) => return None,
            Err(_) => Bytes::from_static(b": still there\n\n"),
        };
        tx.send(text).await.ok()?;
    }
}

fn encode_event(PublishedEvent { id, event, text }: &PublishedEvent) -> Bytes {
    format!("id: {id}\nevent: {}\ndata: {text}\n\n", event.kind).into()
}

/// Asks the peer that has run for the longest time. Each node has the events of the whole cluster since its start.
async fn import_from_peer(events: &Events, nodes: &Nodes) {
    let cluster = nodes.cluster();
    let can_answer = |info: &&NodeInfo| {
        info.node.tag != cluster.me().tag && ListEvents::SINCE.is_on(info) && !cluster.is_silent(info.node)
    };
    let oldest =
        cluster.topology().view.active().filter(can_answer).map(|info| info.node).min_by_key(|node| node.inc);
    let query = ListEvents { since_ms: events.imported_until_ms() };
    if let Some(peer) = oldest
        && let Ok(listed) = nodes.ask(peer, &query, Wait::AtMost(REMOTE_SERVER_TIMEOUT)).await
    {
        events.import(listed);
    }
}

/// Asks for a node's buffered events.
#[derive(Serialize, Deserialize)]
pub struct ListEvents {
    since_ms: u64,
}

impl Query for ListEvents {
    type Answer = Vec<EventRecord>;
    const NAME: &'static str = "list_events";
    const SINCE: Feature = Feature::since(0, 9);
}

impl Responder<ListEvents> for Admin {
    async fn respond(&self, query: ListEvents) -> Option<Vec<EventRecord>> {
        Some(self.events.since(query.since_ms))
    }
}

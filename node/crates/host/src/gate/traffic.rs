//! Forwards messages through a gate.

use super::space::is_failure;
use super::state::{Gate, GatedCall, GatedCallKind};
use super::text::{REVISION, TextState};
use bytes::Bytes;
use ringway_mcp::channel::ServerBoundMessage;
use ringway_mcp::{self as mcp, Id, Json, NotificationTarget, Rpc};
use std::time::SystemTime;
use tokio::sync::mpsc;
use tokio::time::Instant;

const LOSS_NOTICE: &str = "This call was not run. The server has restarted from its saved state, and recent changes may be \
    missing although they were confirmed. Check what is there, then call again.";
const REPLACEMENT_NOTICE: &str = "This call was not run. An operator has replaced the server's saved state, so its data \
    may differ from earlier results. Check what is there, then call again.";

/// Queues the client's requests, and forwards its other messages.
pub(super) async fn read_client(
    gate: &Gate,
    mut input: mpsc::Receiver<ServerBoundMessage>,
    evicted: impl Future<Output = ()>,
) {
    let reading = async {
        while let Some(ServerBoundMessage { message, .. }) = input.recv().await {
            let json = message.into_bytes();
            if route_input(gate, &json) {
                gate.send_to_server(json).await;
            }
        }
    };

    // `reading` may be blocked on a server that is not reading.
    let client = gate.read(|state| state.to_client.clone());
    let abandoned = async move {
        let Some(client) = client else { return };
        tokio::select! {
            () = client.closed() => {}
            () = gate.wait_until(|state| state.to_client.is_none()) => {}
        }
    };

    tokio::select! {
        () = reading => {}
        () = abandoned => {}
        () = evicted => {}
    }

    gate.update(|state| state.stopping_since = Some(Instant::now()));
    // Closing the input early would make the session start another server and abort the running calls.
    gate.wait_until(|state| state.to_client.is_none()).await;
}

/// Tracks or queues a client's message. Returns whether to forward it now.
fn route_input(gate: &Gate, json: &Bytes) -> bool {
    match Rpc::read(Json::valid(json)) {
        Ok(Rpc::Request { id, method, .. }) => gate.update(|state| {
            if !state.is_used && state.modern_revision.is_none() {
                state.modern_revision = mcp::value_at(json, &["params", "_meta", REVISION])
                    .and_then(|revision| revision.parse().ok());
            }
            match GatedCallKind::from_method(&method) {
                GatedCallKind::Handshake => {
                    state.unheld.insert(Id::from_raw(id));
                    true
                }
                kind @ (GatedCallKind::Unheld | GatedCallKind::Tool | GatedCallKind::Other) => {
                    state.queued.push_back((GatedCall::new(id, kind, json), json.clone()));
                    false
                }
            }
        }),
        Ok(Rpc::Notification { target: NotificationTarget::Cancelled(id), .. }) => gate.update(|state| {
            state.queued.retain(|(call, _)| Id::from_raw(&call.id) != id);
            state.unheld.remove(&id);
            if let Some(call) = state.running.get_mut(&id) {
                call.is_cancelled = true;
                call.since = Instant::now();
            }
            true
        }),
        _ => true,
    }
}

/// Starts queued calls when the gate allows it. Never returns.
pub(super) async fn start_queued_calls(gate: &Gate, text: &TextState<'_>) {
    let mut is_loaded = false;
    loop {
        gate.wait_until(|state| state.next_to_start().is_some()).await;
        let loaded = if is_loaded { Ok(()) } else { text.load().await };
        is_loaded = loaded.is_ok();

        let Some((call, request)) = gate.update(|state| state.queued.remove(state.next_to_start()?)) else {
            continue;
        };
        if let Err(why) = &loaded {
            let why =
                format!("This call was not run, because the server failed to load its saved state: {why}");
            gate.fail(call, &why, None).await;
            if text.is_server_outdated() {
                // Stop this server, so that the next call starts one with the current settings, which may load the
                // state.
                gate.update(|state| {
                    if state.queued.is_empty() {
                        state.stopping_since.get_or_insert_with(Instant::now);
                    }
                });
            }
        } else if call.kind == GatedCallKind::Tool
            && gate.update(|state| std::mem::take(&mut state.is_loss_unreported))
        {
            gate.fail(call, LOSS_NOTICE, None).await;
        } else if call.kind == GatedCallKind::Tool
            && gate.update(|state| std::mem::take(&mut state.is_replacement_unreported))
        {
            gate.fail(call, REPLACEMENT_NOTICE, None).await;
        } else {
            gate.update(|state| {
                let id = Id::from_raw(&call.id);
                if call.kind == GatedCallKind::Unheld {
                    state.unheld.insert(id);
                } else {
                    state.is_used = true;
                    let call = GatedCall {
                        since: Instant::now(),
                        started: SystemTime::now(),
                        saw_low_space: state.is_space_low,
                        ..call
                    };
                    state.running.insert(id, call);
                }
            });
            gate.send_to_server(request).await;
        }
    }
}

/// Holds the server's results, and forwards its other messages.
pub(super) async fn read_server(gate: &Gate, mut output: mpsc::Receiver<ringway_mcp::Message>) {
    while let Some(line) = output.recv().await {
        for message in mcp::split_batch(&line).unwrap_or_default() {
            let message =
                if Rpc::read(Json::valid(&message)).is_ok() { Some(message) } else { None::<Bytes> };
            if let Some(message) = message.filter(|message| route_output(gate, message)) {
                gate.send_to_client(message).await;
            }
        }
    }

    gate.update(|state| {
        state.has_ended = true;
        state.internal.clear();
        if state.held.is_empty() {
            state.to_client = None; // report the exit to the session without waiting for a save
        }
    });
}

/// Tracks or holds a server's message. Returns whether to forward it now.
fn route_output(gate: &Gate, message: &Bytes) -> bool {
    let Ok(Rpc::Response { id: raw }) = Rpc::read(Json::valid(message)) else { return true };
    let id = Id::from_raw(raw);
    let now = Instant::now();
    gate.update(|state| {
        state.offers_state |= !state.is_used && mcp::supports_session_state(message);
        if let Some(reply) = state.internal.remove(&id) {
            let _ = reply.send(message.clone());
            return false;
        }
        if state.unheld.remove(&id) {
            return true;
        }
        let Some(call) = state.running.remove(&id) else { return false }; // cancelled long ago
        // A failed call may have truncated a file on a full disk, so its result waits for the scan.
        if state.may_lag_until.is_some_and(|until| now < until) && !is_failure(message) {
            state.lagging_since.get_or_insert(now);
            return true;
        }
        state.held.push((GatedCall { since: now, ..call }, message.clone()));
        false
    })
}

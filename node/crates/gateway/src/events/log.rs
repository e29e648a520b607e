//! Writes a log line for each event.

use super::Event;
use proto::wire::ReplicaState;
use ringway_text::join_list;
use std::net::SocketAddr;
use std::time::Duration;
use tracing::{info, warn};

pub(super) fn log_event(event: &Event) {
    let kind = event.kind();
    match event {
        Event::Joined { name, peer, incarnation } => {
            info!(kind, %name, %peer, incarnation, "a node has joined")
        }
        Event::Active { name } => info!(kind, %name, "a node is active"),
        Event::Draining { name } => info!(kind, %name, "a node is draining"),
        Event::Left { name } => info!(kind, %name, "a node has left"),
        Event::Died { name, how } => warn!(kind, %name, how = how.as_str(), "a node has died"),
        Event::Verdict { over, heirs } => {
            info!(kind, name = over, heirs = join_list(heirs), "a node has ended; its heirs own its sessions")
        }
        Event::Takeover { from, sessions } => info!(kind, from, sessions, "took over sessions"),
        Event::Reborn { incarnation, moved, lost } => {
            warn!(
                kind,
                incarnation,
                moved,
                lost,
                "the cluster declared this node dead; continuing as a new incarnation"
            );
        }
        Event::Leased => info!(kind, "lease acquired; serving sessions"),
        Event::Parked { waits_for } => {
            warn!(
                kind,
                waits_for = join_list(waits_for),
                "lease lost because too few nodes respond; sessions that need the lease wait for a quorum"
            )
        }
        Event::DrainBegan { deadline, sessions } => info!(kind, ?deadline, sessions, "draining"),
        Event::DrainProgress { sessions, busy } => info!(kind, sessions, busy, "draining"),
        Event::DrainEnded { took, inherited, lost, kept } => {
            let took = Duration::from_millis(took.as_millis() as u64);
            if *kept == 0 {
                info!(kind, ?took, inherited, lost, "drained");
            } else {
                warn!(
                    target: ringway_config::KEPT_STATES_TARGET,
                    kind,
                    ?took,
                    inherited,
                    lost,
                    kept,
                    "drained; keep state_dir: no remaining node has confirmed some states"
                );
            }
        }
        Event::SessionEnded { session, route } => {
            info!(kind, session, route, "an operator has ended a session")
        }
        Event::UpstreamChanged { route, upstream, address, state, error } => {
            let address = format_address(address);
            let error = error.as_deref();
            if *state == ReplicaState::Up {
                info!(kind, route, upstream, address, "an upstream is back");
            } else {
                warn!(kind, route, upstream, address, error, "an upstream is {}", state.as_str());
            }
        }
        Event::UpstreamRetired { upstream, address } => {
            info!(
                kind,
                upstream,
                address = format_address(address),
                "an operator took an upstream out of service"
            )
        }
        Event::UpstreamRestored { upstream, address } => {
            info!(
                kind,
                upstream,
                address = format_address(address),
                "an operator put an upstream back into service"
            )
        }
        Event::Reloaded { what } => info!(kind, what, "reloaded"),
        Event::ReloadFailed { what, why } => {
            tracing::error!(kind, what, why, "reload failed")
        }
    }
}

/// Formats a replica's address. `None` if the upstream has only the address in its URL.
fn format_address(address: &Option<SocketAddr>) -> Option<String> {
    address.map(|address| address.to_string())
}

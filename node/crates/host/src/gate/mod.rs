//! The output gate: holds a server's results until the changes that precede them are saved.
//!
//! [`traffic`] forwards messages and holds results, and the [`saver`] saves and releases them. They share one
//! [`state`].

mod rewrites;
mod saver;
mod space;
mod state;
#[cfg(test)]
mod tests;
mod text;
mod traffic;

use crate::process::ChildControl;
use ringway_config::ChildCommand;
use ringway_mcp::channel::Channel;
use ringway_state::DiskSpace;
use ringway_state::{Checkout, Result};
use saver::Saver;
use space::{MeasureSpace, SpaceMonitor};
use state::{Gate, GateState};
use std::path::Path;
use std::sync::Arc;
use text::TextState;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Channel capacities. The gate drains its input immediately unless the server has stopped reading.
const INPUT_MAX: usize = 64;
const OUTPUT_MAX: usize = 2;

pub(super) struct GatedServer {
    pub(super) channel: Channel,
    pub(super) control: ChildControl,
    /// The settings that the server was started with.
    pub(super) command: Arc<ChildCommand>,
    /// The route's current settings, which a reload may change.
    pub(super) configured: watch::Receiver<Arc<ChildCommand>>,
    /// Whether the server has already advertised the session state capability.
    pub(super) offers_state: bool,
    /// Cancelled if the server is stopped during work that no running call shows. Its last changes are then not saved.
    pub(super) interrupted: CancellationToken,
}

/// Puts a gate in front of `server`, and returns the channel to use instead of the server's.
pub(super) fn spawn_gate(
    server: GatedServer,
    checkout: impl Future<Output = Result<Checkout>> + Send + 'static,
) -> Channel {
    spawn_gate_with(server, checkout, DiskSpace::of)
}

fn spawn_gate_with(
    server: GatedServer,
    checkout: impl Future<Output = Result<Checkout>> + Send + 'static,
    measure: MeasureSpace,
) -> Channel {
    let (to, input) = mpsc::channel(INPUT_MAX);
    let (to_client, from) = mpsc::channel(OUTPUT_MAX);
    ringway_runtime::spawn(async move {
        let checkout = match checkout.await {
            Ok(checkout) => checkout,
            Err(error) => return tracing::warn!(%error, "can't open the state of a server"),
        };
        let GatedServer { channel, control, command, configured, offers_state, interrupted } = server;
        let gate = Gate(watch::Sender::new(GateState {
            to_server: Some(channel.to),
            to_client: Some(to_client),
            offers_state,
            interrupted,
            is_serial: checkout.policy().is_serial,
            is_loss_unreported: checkout.is_incomplete,
            is_replacement_unreported: checkout.is_replaced,
            ..GateState::default()
        }));
        let text = TextState::new(&gate, command, configured, &checkout);
        let folder = checkout.path().map(|path| Path::new(path).into());
        let space = SpaceMonitor { gate: &gate, folder, measure };
        let evicted = checkout.evicted();
        let traffic = async {
            tokio::join!(
                traffic::read_client(&gate, input, evicted),
                traffic::start_queued_calls(&gate, &text),
                traffic::read_server(&gate, channel.from),
                space.run()
            )
        };
        tokio::select! {
            biased;
            _ = traffic => {}
            () = Box::pin(Saver::new(&gate, &text, &space, checkout, control).run()) => {}
        }
    });
    Channel { to, from }
}

//! Connects nodes to each other.
//!
//! All connections use one port, and are authenticated by the cluster secret.
//!
//! - [`endpoint`] opens connections, [`link`] keeps a [`lane_pool`] of them for each peer and lane, and [`upkeep`]
//!   replaces them when the secrets change.
//! - [`frames`] reads and writes messages. [`forward`] sends client requests, [`rpc`] internal requests, and
//!   [`gossip`] chitchat's messages. [`accept`] passes incoming ones to a [`Handler`], on the core that [`placement`]
//!   chooses.
//! - [`datagrams`] shares QUIC's UDP socket, for messages that must arrive at once or not at all.
//! - [`tcp_port`] and [`mod@accept_tcp`] carry [`lifeline`]s, which detect process exits, and [`tunnel`]s, which
//!   replace blocked UDP. They also carry the [`turns`] of nodes that are being replaced.
//! - [`relay`] carries datagrams through a third node when two have lost each other. [`echoes`] keep tunnels and
//!   relays away from peers that are only slow.
//! - [`probe`] diagnoses why a node can't be joined; [`unauthenticated`] limits clients without the secret.

mod accept;
mod accept_tcp;
mod rpc;
mod timers;

mod datagram_frames;
mod datagrams;
mod duplex;
mod echoes;
mod endpoint;
mod forward;
pub mod framed_body;
mod frames;
#[cfg(feature = "test-util")]
#[path = "../testing/fuzzing.rs"]
pub mod fuzzing;
mod gossip;
mod identity;
mod lane_pool;
mod lifeline;
mod link;
mod placement;
mod probe;
mod recent_nonces;
mod relay;
mod runtime;
mod tcp_port;
#[cfg(test)]
mod test_support;
mod tunnel;
mod tunnels;
mod turns;
mod unauthenticated;
mod upkeep;

pub use accept::{Handler, PeerAcceptor};
pub use accept_tcp::accept_tcp;
pub use datagrams::ControlInbox;
pub use duplex::{copy_frames, read_prefixed, write_prefixed};
pub use endpoint::{Greeting, PeerEndpoint, STREAM_WINDOW};
pub use forward::{ForwardOutcome, ForwardRequest};
pub use frames::{Frame, FrameError, FrameReader, FrameWriter, StreamStopReason, encode_headers};
pub use lifeline::{ConnectResult, LifelineEvent, Lifelines, notify_predecessor};
pub use link::Peers;
pub use probe::{PeerProbeResult, QuicProbeResult};
pub use rpc::OpenStream;
pub use tunnel::manage_tunnels;
pub use turns::{TurnStage, Turns, request_turn};
pub use unauthenticated::PeerChannel;

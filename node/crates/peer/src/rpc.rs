//! Opens a stream to another node, for a request and its response.

use super::frames::{FrameReader, FrameWriter};
use super::lane_pool::PeerStreamPermit;
use super::link::Peers;
use crate::timers::RPC_TIMEOUT;
use proto::id::NodeRef;
use proto::wire::{Lane, WireMessage};
use ringway_runtime::awake;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::net::SocketAddr;
use std::sync::Arc;

/// An outgoing stream.
pub struct OpenStream {
    pub reader: FrameReader,
    pub writer: FrameWriter,
    _permit: PeerStreamPermit,
}

impl Peers {
    /// Returns `None` if the node can't be reached, or another node is at its address.
    pub async fn open_stream(
        self: &Arc<Self>,
        to: NodeRef,
        addr: SocketAddr,
        lane: Lane,
    ) -> Option<OpenStream> {
        let permit = self.reserve_stream(addr, lane).await.ok().filter(|permit| permit.node() == to)?;
        let (send, recv) = permit.connection().open_bi().await.ok()?;
        Some(OpenStream { reader: FrameReader::new(recv), writer: permit.writer(send), _permit: permit })
    }

    /// Sends a request that the node serves from memory. Returns `None` if the node does not respond.
    pub async fn call<A: WireMessage + DeserializeOwned>(
        self: &Arc<Self>,
        to: NodeRef,
        addr: SocketAddr,
        request: &(impl WireMessage + Serialize),
    ) -> Option<A> {
        let exchange = async {
            let mut stream = self.open_stream(to, addr, Lane::Calls).await?;
            stream.writer.write_message(request).await.ok()?;
            stream.writer.finish();
            stream.reader.read_frame().await.ok()?.read().ok()
        };
        awake::timeout(RPC_TIMEOUT, exchange).await.ok()?
    }
}

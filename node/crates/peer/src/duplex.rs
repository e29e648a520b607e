//! Exchanges length-prefixed frames in both directions of a stream.

use super::frames::{FrameReader, FrameWriter};
use super::lane_pool::PeerStreamPermit;
use super::link::Peers;
use bytes::Bytes;
use proto::id::NodeRef;
use proto::wire::{Lane, StateStream};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::mpsc;

impl Peers {
    /// Returns `None` if the node can't be reached.
    pub async fn open_state_stream(
        self: &Arc<Self>,
        to: NodeRef,
        addr: SocketAddr,
        opening: StateStream,
    ) -> Option<OpenStream> {
        // Avoid the calls lane, where large transfers would delay calls.
        let permit =
            self.reserve_stream(addr, Lane::Streams).await.ok().filter(|permit| permit.node() == to)?;
        let (send, recv) = permit.connection().open_bi().await.ok()?;
        let mut writer = permit.writer(send);
        writer.write_message(&opening).await.ok()?;
        Some(OpenStream { reader: FrameReader::new(recv), writer, _permit: permit })
    }
}

/// An outgoing stream that has carried no frame yet.
pub struct OpenStream {
    reader: FrameReader,
    writer: FrameWriter,
    _permit: PeerStreamPermit,
}

impl OpenStream {
    /// See [`copy_frames`].
    pub async fn run(self, received: mpsc::Sender<Bytes>, to_send: mpsc::Receiver<Bytes>) {
        copy_frames(self.reader, self.writer, received, to_send).await;
    }
}

/// Copies frames between a stream and two channels until both directions have ended.
pub async fn copy_frames(
    mut reader: FrameReader,
    mut writer: FrameWriter,
    received: mpsc::Sender<Bytes>,
    mut to_send: mpsc::Receiver<Bytes>,
) {
    let sending = async move {
        while let Some(frame) = to_send.recv().await {
            writer
                .write_chunk(Bytes::copy_from_slice(&u32::try_from(frame.len()).ok()?.to_be_bytes()))
                .await
                .ok()?;
            writer.write_chunk(frame).await.ok()?;
        }
        writer.finish();
        Some(())
    };

    let receiving = async move {
        loop {
            let frame = tokio::select! {
                frame = next_frame(&mut reader) => frame,
                () = received.closed() => None,
            };
            let Some(frame) = frame else { return };
            let _ = received.send(frame).await;
        }
    };
    tokio::join!(sending, receiving);
}

async fn next_frame(reader: &mut FrameReader) -> Option<Bytes> {
    let len = u32::from_be_bytes(*reader.read_exact(4).await.ok()?.first_chunk()?);
    reader.read_exact(len as usize).await.ok()
}

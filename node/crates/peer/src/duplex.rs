//! Exchanges length-prefixed frames in both directions of a stream.

use super::frames::{FrameReader, FrameWriter};
use super::link::Peers;
use bytes::Bytes;
use proto::id::NodeRef;
use proto::wire::{Lane, StateStream};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::mpsc;

impl Peers {
    pub async fn run_state_stream(
        self: &Arc<Self>,
        to: NodeRef,
        addr: SocketAddr,
        opening: StateStream,
        received: mpsc::Sender<Bytes>,
        to_send: mpsc::Receiver<Bytes>,
    ) -> Option<()> {
        // Avoid the calls lane, where large transfers would delay calls.
        let permit =
            self.reserve_stream(addr, Lane::Streams).await.ok().filter(|permit| permit.node() == to)?;
        let (send, recv) = permit.connection().open_bi().await.ok()?;
        let mut writer = permit.writer(send);
        writer.write_message(&opening).await.ok()?;
        copy_frames(FrameReader::new(recv), writer, received, to_send).await;
        Some(())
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

//! Exchanges length-prefixed frames in both directions of a stream.

use super::frames::{FrameReader, FrameWriter};
use bytes::Bytes;
use tokio::sync::mpsc;

/// Copies frames between a stream and two channels until both directions have ended.
pub async fn copy_frames(
    mut reader: FrameReader,
    mut writer: FrameWriter,
    received: mpsc::Sender<Bytes>,
    mut to_send: mpsc::Receiver<Bytes>,
) {
    let sending = async move {
        while let Some(frame) = to_send.recv().await {
            write_prefixed(&mut writer, frame).await?;
        }
        writer.finish();
        Some(())
    };

    let receiving = async move {
        loop {
            let frame = tokio::select! {
                frame = read_prefixed(&mut reader) => frame,
                () = received.closed() => None,
            };
            let Some(frame) = frame else { return };
            let _ = received.send(frame).await;
        }
    };
    tokio::join!(sending, receiving);
}

/// Returns `None` if the stream is broken.
pub async fn write_prefixed(writer: &mut FrameWriter, frame: Bytes) -> Option<()> {
    let len = u32::try_from(frame.len()).ok()?;
    writer.write_chunk(Bytes::copy_from_slice(&len.to_be_bytes())).await.ok()?;
    writer.write_chunk(frame).await.ok()
}

/// Returns `None` if the stream has ended or is broken.
pub async fn read_prefixed(reader: &mut FrameReader) -> Option<Bytes> {
    let len = u32::from_be_bytes(*reader.read_exact(4).await.ok()?.first_chunk()?);
    reader.read_exact(len as usize).await.ok()
}

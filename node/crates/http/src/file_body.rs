//! Streams a file as a body.

use super::body::{BodyError, BodyStream, poll_body};
use bytes::Bytes;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use tokio::sync::mpsc;

const CHUNK_LEN: usize = 64 * 1024;

/// Streams the whole file, regardless of its cursor.
pub fn file_body(file: Arc<File>) -> BodyStream {
    let (chunks, mut body) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        let mut buffer = vec![0; CHUNK_LEN];
        let mut at = 0;
        loop {
            match file.read_at(&mut buffer, at) {
                Ok(0) => return Ok(()),
                Ok(len) => {
                    at += len as u64;
                    chunks.blocking_send(Ok(Bytes::copy_from_slice(&buffer[..len])))?;
                }
                Err(_) => return chunks.blocking_send(Err(BodyError::Upstream)),
            }
        }
    });
    poll_body(move |cx| body.poll_recv(cx))
}

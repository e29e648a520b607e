//! Connects bodies to blocking IO, such as files and archives.

use super::body::{BodyError, BodyStream, poll_body};
use bytes::{Buf, Bytes};
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use tokio::sync::mpsc;

const CHUNK_LEN: usize = 64 * 1024;
/// Chunks queued between the blocking thread and the connection.
const CHUNKS_MAX: usize = 4;

/// Streams the whole file, regardless of its cursor.
pub fn file_body(file: Arc<File>) -> BodyStream {
    written_body(|body| {
        io::copy(&mut BufReader::with_capacity(CHUNK_LEN, FileReader { file, offset: 0 }), body).map(drop)
    })
}

/// Streams what `write` writes on a blocking thread. An error aborts the body.
pub fn written_body<E>(write: impl FnOnce(&mut BodyWriter) -> Result<(), E> + Send + 'static) -> BodyStream {
    let (chunks, mut body) = mpsc::channel(CHUNKS_MAX);
    tokio::task::spawn_blocking(move || {
        let mut writer = BodyWriter(chunks);
        if write(&mut writer).is_err() {
            let _ = writer.0.blocking_send(Err(BodyError::Upstream));
        }
    });
    poll_body(move |cx| body.poll_recv(cx))
}

/// The blocking end of a [`written_body`]. Each write becomes a chunk.
#[derive(Debug)]
pub struct BodyWriter(mpsc::Sender<Result<Bytes, BodyError>>);

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads, on a blocking thread, the chunks that a task sends.
#[derive(Debug)]
pub struct ChunkReader {
    chunks: mpsc::Receiver<io::Result<Bytes>>,
    current: Bytes,
}

impl ChunkReader {
    pub fn new() -> (mpsc::Sender<io::Result<Bytes>>, Self) {
        let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
        (sender, Self { chunks, current: Bytes::new() })
    }
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(chunk) = self.chunks.blocking_recv() else { return Ok(0) };
            self.current = chunk?;
        }
        (&mut self.current).reader().read(buffer)
    }
}

/// Reads a shared file from its start, without moving its cursor.
#[derive(Debug)]
struct FileReader {
    file: Arc<File>,
    offset: u64,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.file.read_at(buffer, self.offset)?;
        self.offset += len as u64;
        Ok(len)
    }
}

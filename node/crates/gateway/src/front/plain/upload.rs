//! The limits of a plain HTTP route: `max_body_bytes` on a streamed body, and `call_timeout`, which counts only the time
//! that the server takes.

use bytes::Bytes;
use ringway_config::Route;
use ringway_http::body::{BodyError, BodyStream, NextChunk, Stage, StageEffect};
use ringway_runtime::{MutexExt, out_of_line};
use std::future::pending;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The progress of a request's streamed body.
#[derive(Debug)]
pub(super) struct Upload {
    /// When the server last took a part of the request. `None` while it waits for the client.
    taken_at: Mutex<Option<Instant>>,
    exceeded_limit: OnceLock<usize>,
}

impl Upload {
    /// Leaves the body alone if the route has no limit.
    pub(super) fn watch(route: &Route, body: BodyStream) -> (BodyStream, Option<Arc<Self>>) {
        if route.upload_len_max.is_none() && route.call_timeout.is_none() {
            return (body, None);
        }
        let upload =
            Arc::new(Self { taken_at: Mutex::new(Some(Instant::now())), exceeded_limit: OnceLock::new() });
        let stage = UploadStage { upload: upload.clone(), len: 0, len_max: route.upload_len_max };
        (body.through(stage), Some(upload))
    }

    /// Returns `max_body_bytes` if the body was cut off there.
    pub(super) fn exceeded_limit(&self) -> Option<usize> {
        self.exceeded_limit.get().copied()
    }
}

/// Resolves when the server has neither taken more of the request nor responded for `limit`.
pub(super) async fn wait_for_timeout(limit: Option<Duration>, upload: Option<&Upload>) {
    let Some(limit) = limit else { return pending().await };
    let mut deadline = Instant::now() + limit;
    loop {
        out_of_line(|| sleep_until(deadline)).await;
        let Some(upload) = upload else { return };
        let now = Instant::now();
        deadline = upload.taken_at.locked().unwrap_or(now) + limit;
        if deadline <= now {
            return;
        }
    }
}

struct UploadStage {
    upload: Arc<Upload>,
    len: usize,
    len_max: Option<usize>,
}

impl Stage for UploadStage {
    const EFFECT: StageEffect = StageEffect::Observes;

    fn poll_interrupt(&mut self, _: &mut Context<'_>) -> Poll<NextChunk> {
        *self.upload.taken_at.locked() = Some(Instant::now());
        Poll::Pending
    }

    fn poll_stalled(&mut self, _: &mut Context<'_>) -> Poll<NextChunk> {
        *self.upload.taken_at.locked() = None;
        Poll::Pending
    }

    fn on_chunk(&mut self, chunk: Bytes, _: &mut BodyStream) -> Result<Bytes, BodyError> {
        self.len = self.len.saturating_add(chunk.len());
        if let Some(len_max) = self.len_max
            && self.len > len_max
        {
            self.upload.exceeded_limit.get_or_init(|| len_max);
            return Err(BodyError::Client);
        }
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use ringway_config::Protocol;
    use ringway_config::test_util::route;
    use ringway_http::body::channel_body;
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    const LIMIT: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn slow_client_does_not_count_against_the_server() {
        let route = Route { call_timeout: Some(LIMIT), ..route(Protocol::Http, None) };
        let (client, chunks) = mpsc::channel(1);
        let (body, upload) = Upload::watch(&route, channel_body(chunks));
        tokio::spawn(body.collect());
        let mut timed_out = std::pin::pin!(wait_for_timeout(Some(LIMIT), upload.as_deref()));
        assert!(timeout(5 * LIMIT, &mut timed_out).await.is_err());

        drop(client);
        let ended_at = Instant::now();
        timed_out.await;
        assert_eq!(ended_at.elapsed().as_secs(), LIMIT.as_secs());
    }
}

//! Ends the servers of idle sessions, on routes that say so (`sleep_after`). A session keeps its id, its streams and its folder,
//! and its next request starts another server ([`recovery`](super::recovery)).

use super::sole_reader;
use super::state::{BREATH, Sessions};
use super::stream_readers::Stream;
use super::table::live::{InUse, Live};
use crate::http::body::{IntoBodyStream, Silence};
use crate::http::headers::EVENT_STREAM;
use crate::http::response::Response;
use crate::telemetry::SESSION;
use hyper::header;
use proto::wire::{Reason, Refusal};
use std::sync::Arc;

impl Sessions {
    pub(super) async fn put_to_sleep(self: &Arc<Self>) {
        if self.routes.load().served.iter().all(|route| route.sleep_after().is_none()) {
            return;
        }
        let mut after = None;
        loop {
            let (asleep, next) = self.table.put_to_sleep(after, |live| live.route().sleep_after());
            if !asleep.is_empty() {
                tracing::debug!(target: SESSION, sessions = asleep.len(), "the servers of idle sessions are ended");
            }
            self.finish_copies(&asleep);
            self.end_upstream_soon(asleep);
            if next.is_none() {
                return;
            }
            after = next;
            tokio::time::sleep(BREATH).await;
        }
    }
}

/// The stream of a server that is not there: it says nothing, and ends when another one is.
pub(super) fn silence(live: &Live, in_use: InUse) -> Result<Response, Refusal> {
    let reading = live.readers().admit(Some(Stream::Own)).ok_or(Refusal::not_run(Reason::Moved))?;
    let mut response = Response::new(sole_reader::read(reading, Silence.into_body_stream(), in_use));
    response.headers_mut().insert(header::CONTENT_TYPE, EVENT_STREAM);
    Ok(response)
}

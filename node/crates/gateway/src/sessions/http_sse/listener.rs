//! State for reading the upstream's standalone stream on behalf of an HTTP+SSE client.

use super::requests::get_headers;
use crate::backends::choice::SessionCountGuard;
use hyper::header::HeaderValue;
use ringway_http::headers::{Headers, PROTOCOL_VERSION};
use ringway_runtime::MutexExt;
use std::sync::Mutex;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(in crate::sessions) struct UpstreamListener {
    state: Mutex<ListenerState>,
    pub(super) start_requested: Notify,
    /// Notified on each client message, which may have newer credentials.
    pub(super) headers_updated: Notify,
}

#[derive(Debug, Default)]
struct ListenerState {
    is_listening: bool,
    /// The headers of the client's last request, for requests made on its behalf.
    headers: Headers,
    /// The protocol revision, if it was negotiated on this node.
    version: Option<HeaderValue>,
    /// Counts a session that has no upstream yet at the replica it will probably get.
    reservation: Option<SessionCountGuard>,
}

impl UpstreamListener {
    /// Starts reading the upstream's standalone stream, unless that is already running.
    pub(super) fn start(&self, headers: &Headers) {
        self.update_headers(headers);
        let is_listening = std::mem::replace(&mut self.state.locked().is_listening, true);
        if !is_listening {
            self.start_requested.notify_one();
        }
    }

    /// Stores the headers of the client's last request, whose credentials may have changed.
    pub(super) fn update_headers(&self, headers: &Headers) {
        let headers = get_headers(headers);
        self.state.locked().headers = headers;
        self.headers_updated.notify_one();
    }

    pub(super) fn version(&self) -> Option<HeaderValue> {
        self.state.locked().version.clone()
    }

    pub(super) fn set_version(&self, version: HeaderValue) {
        self.state.locked().version = Some(version);
    }

    pub(super) fn set_reservation(&self, reservation: SessionCountGuard) {
        self.state.locked().reservation = Some(reservation);
    }

    pub(super) fn release_reservation(&self) {
        self.state.locked().reservation = None;
    }

    pub(super) fn headers(&self) -> Headers {
        let state = self.state.locked();
        let mut headers = state.headers.clone();
        if let Some(version) = &state.version {
            headers.insert_if_absent(PROTOCOL_VERSION, version.clone());
        }
        headers
    }

    /// Records that reading has stopped. The client's next message restarts it.
    pub(super) fn mark_stopped(&self) {
        self.state.locked().is_listening = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::AUTHORIZATION;

    #[test]
    fn uses_newest_client_credentials() {
        let listener = UpstreamListener::default();
        let with = |token| Headers::from_iter([(AUTHORIZATION, HeaderValue::from_static(token))]);
        listener.start(&with("old"));
        listener.update_headers(&with("new"));
        assert_eq!(listener.headers()[AUTHORIZATION], "new");
    }
}

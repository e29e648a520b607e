//! HTTP/1.1 upgrades, mostly WebSocket. The request is forwarded, and if the upstream accepts, the two connections are
//! spliced.

use super::websocket;
use crate::callers::stream_credential::{StreamCredential, credential_ended};
use crate::front::state::{Front, OpenStreamGuard};
use crate::timers::{HALF_CLOSE_TIMEOUT, WEBSOCKET_CLOSE_TIMEOUT};
use hyper::Version;
use hyper::body::Body;
use hyper::header::{self, HeaderValue};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use ringway_http::body::{BodyError, BodyStream, full};
use ringway_http::headers::Headers;
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_http::upgrade;
use ringway_http::upgrade::UpgradeLink;
use tokio::time::sleep;

/// Upgrades to these protocols are ignored, as RFC 9110 allows: HTTP requests on the upgraded connection would bypass
/// the routes.
const IGNORED_PROTOCOLS: [&str; 3] = ["h2c", "http", "tls"];

/// A request to upgrade. It gets a normal response if the upstream declines.
pub(in crate::front) struct UpgradeRequest {
    pub(in crate::front) protocol: HeaderValue,
    pub(in crate::front) client: UpgradeClient,
}

/// The client's connection, available once HTTP has ended on it.
pub(in crate::front) struct UpgradeClient {
    upgrade: OnUpgrade,
    link: UpgradeLink,
}

impl UpgradeRequest {
    /// Returns the requested upgrade, and the stream of the client's data after it.
    pub(in crate::front) fn from_request(request: &mut Request) -> Option<(Self, BodyStream)> {
        // With a body, the upgrade would have to wait for the body's end; no client does that.
        let protocol = requested_protocol(request.version, &request.headers)?;
        if !request.body.is_end_stream() {
            return None;
        }
        let upgrade = request.extensions.remove()?; // hyper adds it to each HTTP/1.1 upgrade
        let (client_data, link) = upgrade::upgrade_body(BodyError::Client);
        let client = UpgradeClient { upgrade, link };
        Some((Self { protocol, client }, client_data))
    }
}

impl Front {
    /// Completes an upgrade that the upstream accepted: returns the 101 response, and copies both directions until they
    /// end, the credential ends or the node drains.
    pub(in crate::front) fn complete_upgrade(
        &self,
        response: Response,
        UpgradeClient { upgrade, link }: UpgradeClient,
        credential: Option<Box<StreamCredential>>,
    ) -> Response {
        let (head, mut body) = response.into_parts();
        let mut stays_open = None;
        if head
            .headers
            .get(header::UPGRADE)
            .is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"))
        {
            let (frames, sender) = websocket::closable(body);
            (body, stays_open) = (frames, Some(sender));
        }

        let open = OpenStreamGuard::new(self.metrics.clone());
        let drain_signal = self.drain_signal.clone();
        self.background_tasks.spawn(async move {
            let turn = drain_signal.next_turn();
            let joined = async {
                match upgrade.await {
                    Ok(io) => link.run(TokioIo::new(io), body, Some(HALF_CLOSE_TIMEOUT)).await,
                    Err(error) => tracing::debug!(%error, "client disconnected before its upgrade"),
                }
            };
            // An upgraded connection may never end by itself, so a drain ends it in its turn.
            let drained = async {
                drain_signal.wait_turn(turn).await;
                if let Some(stays_open) = stays_open {
                    drop(stays_open);
                    sleep(WEBSOCKET_CLOSE_TIMEOUT).await;
                }
            };
            tokio::select! {
                () = joined => {}
                () = credential_ended(credential) => {}
                () = drained => {}
                () = drain_signal.aborted() => {}
            }
            drop(open);
        });
        Response::from_parts(head, full(""))
    }
}

/// Returns the requested protocol, if it is allowed.
pub fn requested_protocol(version: Version, headers: &Headers) -> Option<HeaderValue> {
    let listed = headers.get_all(header::CONNECTION).filter_map(|list| list.to_str().ok());
    let is_requested =
        listed.flat_map(|list| list.split(',')).any(|name| name.trim().eq_ignore_ascii_case("upgrade"));
    let mut lines = headers.get_all(header::UPGRADE);
    let (Some(requested), None) = (lines.next(), lines.next()) else { return None };
    let names = requested.to_str().ok()?.split(',').filter_map(|protocol| protocol.split('/').next());
    let is_http = names
        .map(str::trim)
        .any(|name| IGNORED_PROTOCOLS.iter().any(|ignored| name.eq_ignore_ascii_case(ignored)));
    (version == Version::HTTP_11 && is_requested && !is_http).then(|| requested.to_value())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(version: Version, connection: &'static str, upgrade: &'static str) -> Option<HeaderValue> {
        let mut headers = Headers::new();
        headers.insert(header::CONNECTION, HeaderValue::from_static(connection));
        headers.insert(header::UPGRADE, HeaderValue::from_static(upgrade));
        requested_protocol(version, &headers)
    }

    #[test]
    fn forwards_upgrades_except_h2c_http_and_tls() {
        for (connection, protocol) in
            [("Upgrade", "websocket"), ("keep-alive, upgrade", "WebSocket"), ("upgrade", "rotate/13, tcp")]
        {
            assert_eq!(parse(Version::HTTP_11, connection, protocol).expect("an upgrade request"), protocol);
        }

        for http in ["h2c", "websocket, H2C", "HTTP/2.0", "TLS/1.2, HTTP/1.1"] {
            assert_eq!(parse(Version::HTTP_11, "upgrade", http), None, "{http}");
        }
        let unlisted = parse(Version::HTTP_11, "keep-alive", "websocket");
        assert_eq!(unlisted, None, "not listed, so not for this hop");
        assert_eq!(parse(Version::HTTP_10, "upgrade", "websocket"), None);
        assert_eq!(parse(Version::HTTP_2, "upgrade", "websocket"), None);
        let mut headers = Headers::new();
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        assert_eq!(requested_protocol(Version::HTTP_11, &headers), None, "no protocol is named");
    }
}

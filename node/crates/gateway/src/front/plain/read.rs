//! Turns a client's request to a plain HTTP route into a routed request, without reading its body.

use super::upload::Upload;
use crate::front::record::RequestRecord;
use crate::front::request::body::discard;
use crate::front::request::read::has_dot_segment;
use crate::front::request::rejection::Rejection;
use crate::front::request::upgrade::{UpgradeClient, UpgradeRequest};
use crate::front::request::{AuthFailure, origin};
use crate::front::{Front, RequestGuard};
use crate::routed_request::{self, ForwardHistory, RoutedRequest};
use bytes::Bytes;
use hyper::Method;
use hyper::body::Body;
use hyper::header::HeaderValue;
use proto::wire::{Reason, RequestKind};
use ringway_config::{Route, stays_in_route};
use ringway_http::body::IntoBodyStream;
use ringway_http::headers::{Headers, name};
use ringway_http::payload::RequestBody;
use ringway_http::request::{IncomingBody, Request};
use ringway_http::{trailers, upgrade};
use ringway_mcp::Calls;
use ringway_runtime::out_of_line;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(super) struct PlainRequest {
    pub(super) request: RoutedRequest,
    /// Set if the body is streamed, and the route has a limit.
    pub(super) upload: Option<Arc<Upload>>,
    /// The client's connection, if it requests a protocol upgrade.
    pub(super) upgrade_client: Option<UpgradeClient>,
    /// The `Authorization` header, if it has been removed because it holds an API key.
    pub(super) api_key: Option<HeaderValue>,
}

impl Front {
    pub(super) async fn read_plain_request(
        &self,
        route: &Arc<Route>,
        from: IpAddr,
        mut request: Request,
        guard: &RequestGuard,
        record: &mut RequestRecord<'_>,
    ) -> Result<PlainRequest, Rejection> {
        self.check_plain_head(route, &request)?;
        let authenticated = match self.authenticate(route, guard, &request).await {
            Ok(authenticated) => authenticated,
            Err(AuthFailure::KeysUnavailable) => {
                return Err(Rejection::Undelivered(Reason::KeysUnknown, Calls::None));
            }
            Err(AuthFailure::Rejected(rejection, identity)) => {
                out_of_line(|| self.record_refused_caller(route, from, identity, request, record)).await;
                return Err(rejection);
            }
        };
        if let Some(len_max) = route.upload_len_max
            && request.body.size_hint().lower() > len_max as u64
        {
            out_of_line(|| discard(&request.headers, request.body)).await;
            return Err(Rejection::TooLarge { len_max });
        }

        // These two are hop-by-hop, and are requested again from the upstream.
        let upgrade_request = UpgradeRequest::from_request(&mut request);
        let accepts_trailers = trailers::are_accepted(&request.headers);
        let api_key = self.prepare_headers(route, from, &mut request, guard, Some(&authenticated), record)?;
        let Request { method, uri, mut headers, body, .. } = request;
        if accepts_trailers {
            headers.insert(name::TE, HeaderValue::from_static("trailers"));
        }
        self.via.add_cdn_loop(&mut headers);
        pass_expect(&mut headers, guard);
        self.mark_complete(guard)?; // the body is streamed

        let target = uri.path_and_query().map_or("/", |target| target.as_str()).to_owned();
        let caller = authenticated.caller;
        let affinity = routed_request::client_affinity(route, &target, &headers, caller, record.client_ip);
        let (body, upload, upgrade_client) = match upgrade_request {
            Some((UpgradeRequest { protocol, client }, client_data)) => {
                upgrade::set_headers(&mut headers, protocol);
                (RequestBody::streaming(client_data), None, Some(client))
            }
            None => {
                let (body, upload) = payload(route, body);
                (body, upload, None)
            }
        };
        let request = RoutedRequest {
            route: route.clone(),
            affinity,
            kind: RequestKind::NotRepeatable,
            uid: self.cluster.next_uid(),
            sent: ForwardHistory::default(),
            directive: None,
            caller,
            client_ip: record.client_ip,
            method,
            target,
            headers,
            body,
            is_valid_json: false,
            client_link: guard.link().cloned(),
            received_at: record.started,
        };
        Ok(PlainRequest { request, upload, upgrade_client, api_key })
    }

    fn check_plain_head(&self, route: &Route, request: &Request) -> Result<(), Rejection> {
        self.check_head(request)?;
        let path = request.uri.path();
        if has_dot_segment(path) && !stays_in_route(self.routes.configured(), route, path) {
            return Err(Rejection::DotSegment);
        }
        // A preflight has no credentials.
        if route.auth.is_some()
            && request.method == Method::OPTIONS
            && let Some(response) = origin::preflight(&request.headers, "*")
        {
            return Err(Rejection::Preflight(response));
        }
        Ok(())
    }
}

/// Leaves `Expect` to the server if its interim response can reach the client.
fn pass_expect(headers: &mut Headers, guard: &RequestGuard) {
    if headers.contains_key(name::EXPECT) {
        match guard.link().filter(|link| link.interims.is_some()) {
            Some(link) => link.has_passed_expect.store(true, Ordering::Relaxed),
            None => drop(headers.remove(name::EXPECT)),
        }
    }
}

fn payload(route: &Route, body: IncomingBody) -> (RequestBody, Option<Arc<Upload>>) {
    match body {
        // Unlike a stream, a buffered body can go to another node if the first one declines the request.
        IncomingBody::Buffered(body) => (RequestBody::Buffered(body), None),
        IncomingBody::Streaming(body) if body.is_end_stream() => (RequestBody::Buffered(Bytes::new()), None),
        IncomingBody::Streaming(body) => {
            let (body, upload) = Upload::watch(route, body.into_body_stream());
            (RequestBody::streaming(body), upload)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::Protocol;
    use ringway_config::test_util::route;

    #[test]
    fn small_body_can_be_sent_again() {
        let (body, _) = payload(&route(Protocol::Http, None), IncomingBody::Buffered("form".into()));
        assert!(body.take().is_some() && body.take().is_some());
    }
}

//! Reaches an `http://` server through a proxy that forbids tunnels to it, as Squid does by default.

use super::HttpClient;
use super::fast_path::is_valid_target;
use super::plain::Relay;
use crate::timers::TUNNEL_RETRY_AFTER;
use hyper::Method;
use proto::wire::{Reason, Refusal};
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_http::proxy;
use ringway_http::response::Response;
use ringway_runtime::MutexExt;

const UNREACHABLE: Refusal = Refusal::not_run(Reason::UpstreamUnreachable);
/// The values of `X-Squid-Error` which show that the server has not received the request.
const UNSENT_ERRORS: [&str; 3] = ["ERR_ACCESS_DENIED", "ERR_CONNECT_FAIL", "ERR_DNS_FAIL"];

impl HttpClient {
    pub(super) async fn transmit_or_forward(
        &self,
        target: &str,
        method: Method,
        headers: &mut Headers,
        payload: &RequestBody,
        relay: Option<Relay<'_>>,
    ) -> Result<Response, Refusal> {
        let is_forbidden =
            || self.tunnel_forbidden_at.locked().is_some_and(|at| at.elapsed() < TUNNEL_RETRY_AFTER);
        let forwarder = || self.forwarder.as_ref().filter(|_| is_forbidden());
        let forwarder = match forwarder() {
            Some(forwarder) => forwarder,
            None => match self.transmit(target, method.clone(), headers, payload, relay).await {
                Err(UNREACHABLE) => forwarder().ok_or(UNREACHABLE)?,
                result => return result,
            },
        };
        forwarder.forward(target, method, headers, payload, relay).await
    }

    async fn forward(
        &self,
        target: &str,
        method: Method,
        headers: &mut Headers,
        payload: &RequestBody,
        relay: Option<Relay<'_>>,
    ) -> Result<Response, Refusal> {
        let (Some(proxy), Ok(host), true) =
            (self.dialer.forwarding_proxy(), self.host.to_str(), is_valid_target(target))
        else {
            return Err(Refusal::not_run(Reason::UpstreamInvalid));
        };

        for (name, value) in proxy.forwarding_headers() {
            headers.insert(name, value);
        }
        let response =
            self.transmit(&format!("http://{host}{target}"), method, headers, payload, relay).await?;

        let status = response.status().as_u16();
        let refusal = match response.headers().get("x-squid-error") {
            _ if status == 407 => UNREACHABLE,
            None => return Ok(response),
            Some(error) if UNSENT_ERRORS.iter().any(|name| error.as_bytes().starts_with(name.as_bytes())) => {
                UNREACHABLE
            }
            Some(_) => Refusal::maybe_run(Reason::UpstreamStatus(status)),
        };

        let error = format!("{proxy}: status {status} for {host}{}", proxy::remedy(status));
        tracing::warn!(upstream = %self.url, error, "upstream unreachable");
        self.reachability.record_error(error);
        Err(refusal)
    }
}

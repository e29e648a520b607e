//! Makes one attempt to forward a request to a peer, and records the outcome.

use super::Router;
use crate::routed_request::RoutedRequest;
use crate::routed_request::hop_encoding;
use proto::id::{NodeRef, UpstreamTag};
use proto::wire::NodeInfo;
use ringway_cluster::PeerWait;
use ringway_log::request_context;
use ringway_metrics::ForwardStatus;
use ringway_peer::{ForwardOutcome, ForwardRequest};
use ringway_runtime::awake;
use ringway_traces::{Span, SpanKind, TRACEPARENT};
use std::pin::pin;
use tokio::time::Instant;

impl Router {
    /// `replica` becomes the peer's [`Directive::ServeAt`](crate::routed_request::Directive::ServeAt).
    pub(super) async fn forward(
        &self,
        node: NodeRef,
        request: &RoutedRequest,
        replica: Option<UpstreamTag>,
        deadline: awake::Instant,
    ) -> ForwardOutcome {
        let topology = self.cluster.topology();
        let Some(info) = topology.view.get(node) else {
            return ForwardOutcome::Unsent; // the node left since the decision
        };

        // Yield first, so that a pending notice of that node's closed lifeline is processed. This avoids sending the
        // request to a process that has just died.
        tokio::task::yield_now().await;
        let peer = PeerWait { cluster: &self.cluster, peers: &self.peers, node };
        if !peer.confirm_alive().await {
            return ForwardOutcome::Unsent;
        }

        let (copies, may_have_run) = request.sent.prior_attempts(node);
        let span = self.traces.child(request.headers.get_all(TRACEPARENT), SpanKind::Client, "forward");
        let mut encoded = hop_encoding::encode_request(request);
        if let Some(span) = &span {
            span.inject(encoded.headers.to_mut());
        }

        let outgoing = ForwardRequest {
            to: node,
            addr: info.peer,
            view: topology.view.fingerprint(),
            route: request.route.id,
            affinity: request.affinity.to_wire(),
            kind: request.kind,
            uid: request.uid,
            copies,
            may_have_run,
            caller: request.caller,
            method: encoded.method,
            target: &request.target,
            headers: &encoded.headers,
            body: &request.body,
            client: request.client_ip,
            wants_upstream: true,
            wants_translation: encoded.wants_translation,
            waited_ms: encoded.waited_ms,
            caller_values: encoded.caller_values.as_ref(),
            replica,
            client_link: request.client_link.as_deref(),
        };

        request_context::set_peer(Some(info.node.tag));
        // A call has no deadline. The probes notice if the peer dies meanwhile, which closes the connection.
        let began = Instant::now();
        let forward = pin!(self.peers.forward(&outgoing, deadline));
        let mut outcome = tokio::select! {
            biased;
            outcome = forward => outcome,
            never = peer.keep_probing() => match never {},
        };

        self.metrics.peer(info).count(status_of(&outcome), began.elapsed().as_secs_f64());
        if let Some(span) = span {
            end_span(span, info, &mut outcome);
        }
        if !matches!(outcome, ForwardOutcome::Response { .. } | ForwardOutcome::Refused(_)) {
            request_context::set_peer(None);
        }
        self.accept_outcome(request, info, &mut outcome);
        outcome
    }

    /// Records whether the peer has taken the request, which a later attempt must know, and decodes a response.
    fn accept_outcome(&self, request: &RoutedRequest, peer: &NodeInfo, outcome: &mut ForwardOutcome) {
        match outcome {
            ForwardOutcome::Response { response, sessions, upstream } => {
                request.sent.record(peer.node);
                hop_encoding::decode_response(response.parts_mut().0);
                if let Some(upstream) = upstream {
                    request_context::set_upstream(upstream.clone());
                }
                self.cluster.observe_load(peer.node, *sessions);
            }
            ForwardOutcome::Refused(refusal) => {
                request.sent.record(peer.node);
                if refusal.is_outcome_unknown() {
                    request.sent.record_broken_hop(peer.node);
                }
            }
            ForwardOutcome::NotHere(response) => {
                let hint = response.hint.map(|node| node.to_string());
                tracing::debug!(peer = %peer.name, why = response.why.as_str(), hint, "the node did not accept the forwarded request");
            }
            ForwardOutcome::Unsent => {}
        }
    }
}

fn status_of(outcome: &ForwardOutcome) -> ForwardStatus {
    match outcome {
        ForwardOutcome::Response { .. } => ForwardStatus::Answered,
        ForwardOutcome::Refused(_) => ForwardStatus::Refused,
        ForwardOutcome::NotHere(_) => ForwardStatus::NotHere,
        ForwardOutcome::Unsent => ForwardStatus::Unsent,
    }
}

fn end_span(mut span: Span, peer: &NodeInfo, outcome: &mut ForwardOutcome) {
    span.set_attribute("ringway.peer", peer.name.to_string());
    if let ForwardOutcome::Response { response, .. } = outcome {
        span.end_with(response);
    } else {
        span.fail(status_of(outcome).as_str());
    }
}

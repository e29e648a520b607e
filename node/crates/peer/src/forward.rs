//! Forwards a request to the node that owns its session, and returns the response.

use super::frames::{Frame, FrameError, FrameReader, FrameWriter};
use super::lane_pool::PeerStreamPermit;
use super::link::Peers;
use crate::framed_body;
use crate::frames::encode_headers;
use bytes::Bytes;
use hyper::{Method, StatusCode};
use proto::id::{Fingerprint, NodeRef, RouteId, UpstreamTag};
use proto::wire::{
    self, Caller, CallerValueMap, ForwardAffinity, FrameKind, Lane, NotHere, Reason, Refusal, RequestKind,
};
use quinn::{RecvStream, SendStream, WriteError};
use ringway_http::body::BodyStream;
use ringway_http::client_link::ClientLink;
use ringway_http::headers::Headers;
use ringway_http::payload::RequestBody;
use ringway_http::response::{Response, ResponseHead};
use ringway_http::upgrade;
use ringway_runtime::awake::{self, Instant};
use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

#[derive(Debug)]
pub struct ForwardRequest<'a> {
    pub to: NodeRef,
    pub addr: SocketAddr,
    pub view: Fingerprint,
    pub route: RouteId,
    pub affinity: ForwardAffinity,
    pub kind: RequestKind,
    pub uid: u64,
    /// How many times the request was sent before.
    pub copies: u8,
    pub may_have_run: bool,
    pub caller: Caller,
    pub method: &'a Method,
    pub target: &'a str,
    pub headers: &'a Headers,
    pub body: &'a RequestBody,
    pub client: Option<IpAddr>,
    pub wants_upstream: bool,
    pub wants_translation: bool,
    pub waited_ms: u64,
    pub caller_values: Option<&'a CallerValueMap>,
    pub replica: Option<UpstreamTag>,
    /// Set on a plain HTTP route, if the node at `to` reads [`wire::PlainClient`].
    pub client_link: Option<&'a ClientLink>,
}

impl ForwardRequest<'_> {
    fn head(&self) -> wire::ForwardHead<'_> {
        wire::ForwardHead {
            view: self.view,
            route: self.route,
            affinity: self.affinity,
            kind: self.kind,
            uid: self.uid,
            copies: self.copies,
            may_have_run: self.may_have_run,
            caller: self.caller,
            method: self.method.as_str(),
            target: self.target,
            headers: encode_headers(self.headers),
            client: self.client,
            wants_upstream: self.wants_upstream,
            wants_translation: self.wants_translation,
            waited_ms: self.waited_ms,
            caller_values: self.caller_values.map(Cow::Borrowed),
            replica: self.replica,
            plain_client: self.client_link.map(|link| self.plain_client(link)),
        }
    }

    fn plain_client(&self, link: &ClientLink) -> wire::PlainClient {
        wire::PlainClient {
            login: link.login.as_ref().map(|login| login.id),
            is_first_request: link.is_first_request,
            takes_interims: link.interims.is_some(),
            is_body_framed: matches!(self.body, RequestBody::Streaming(_))
                && !upgrade::is_upgrade_request(self.headers),
        }
    }
}

/// The result of forwarding a request.
pub enum ForwardOutcome {
    Response {
        response: Response,
        /// How many sessions the responding node owns; used for placement.
        sessions: u32,
        /// The upstream that responded, if the request asked for its name.
        upstream: Option<Arc<str>>,
    },
    Refused(Refusal),
    NotHere(NotHere),
    /// Nothing of the request was sent.
    Unsent,
}

impl Peers {
    /// Sends the request and waits for the head of the response. `deadline` limits only the time to reach the
    /// node; the response may take as long as the connection lives.
    pub async fn forward(
        self: &Arc<Self>,
        outgoing: &ForwardRequest<'_>,
        deadline: Instant,
    ) -> ForwardOutcome {
        // Streams that may stay open for hours, and upgraded connections, use connections of their own.
        let is_long_lived = outgoing.method == Method::GET || outgoing.kind == RequestKind::Listens;
        let is_upgrade = upgrade::is_upgrade_request(outgoing.headers);
        let lane = if is_long_lived || is_upgrade { Lane::Streams } else { Lane::Calls };
        let opening = awake::timeout_at(deadline, self.open_forward_stream(outgoing, lane));
        let Ok(Some((permit, (stream, recv)))) = opening.await else { return ForwardOutcome::Unsent };
        let permit = Arc::new(permit);
        let writer = permit.writer(stream);

        let forward = outgoing.head();
        let upgrade_writer = match send(writer, &forward, outgoing.body, is_upgrade, &permit).await {
            Ok(writer) => writer,
            // The peer has already responded and stopped reading.
            Err(ForwardSendError::Broken(FrameError::Write(WriteError::Stopped(_)))) => None,
            Err(ForwardSendError::BodyConsumed) => return body_consumed(),
            Err(ForwardSendError::Broken(FrameError::Codec(error))) => {
                tracing::warn!(%error, "request too large to forward");
                return ForwardOutcome::Refused(Refusal::not_run(Reason::OwnerUnreachable));
            }
            Err(ForwardSendError::Broken(error)) => {
                tracing::debug!(to = %outgoing.to, %error, "connection lost while the request was sent");
                return connection_lost();
            }
        };

        // From here on, the request may have run whatever fails.
        let mut reader = FrameReader::new(recv);
        let outcome = match read_final_frame(&mut reader, outgoing.client_link).await {
            Ok(frame) => read_response(&frame, reader, permit.clone()).await.unwrap_or_else(|error| {
                tracing::warn!(to = %outgoing.to, %error, "unreadable response from another node");
                connection_lost()
            }),
            Err(error) => {
                tracing::debug!(to = %outgoing.to, %error, "connection lost before the response");
                connection_lost()
            }
        };

        // The client's data was held back until the upgrade is accepted.
        if let (ForwardOutcome::Response { response, .. }, Some(writer)) = (&outcome, upgrade_writer)
            && response.status() == StatusCode::SWITCHING_PROTOCOLS
        {
            let Some(body) = outgoing.body.take() else { return body_consumed() };
            spawn_body_sender(writer, body, permit);
        }
        outcome
    }

    /// Opens a stream to the request's node. Returns `None` if that node can't be reached.
    async fn open_forward_stream(
        self: &Arc<Self>,
        &ForwardRequest { to, addr, .. }: &ForwardRequest<'_>,
        lane: Lane,
    ) -> Option<(PeerStreamPermit, (SendStream, RecvStream))> {
        match self.reserve_stream(addr, lane).await {
            Ok(slot) if slot.node() == to => {
                let stream = slot.connection().open_bi().await.ok()?;
                return Some((slot, stream));
            }
            Ok(slot) => {
                tracing::debug!(wanted = %to, found = %slot.node(), "another incarnation is listening at the peer's address");
            }
            Err(error) => {
                tracing::debug!(%to, at = %addr, %error, "can't connect to the node to forward a request")
            }
        }
        None
    }
}

/// Why a request was not sent.
enum ForwardSendError {
    /// The streaming body was already consumed by an attempt at another node.
    BodyConsumed,
    Broken(FrameError),
}

impl From<FrameError> for ForwardSendError {
    fn from(error: FrameError) -> Self {
        Self::Broken(error)
    }
}

/// Sends a request. For an upgrade, returns the writer instead of sending the client's data, since the request may be
/// retried at another node until the upgrade is accepted.
async fn send(
    mut writer: FrameWriter,
    forward: &wire::ForwardHead<'_>,
    payload: &RequestBody,
    is_upgrade: bool,
    permit: &Arc<PeerStreamPermit>,
) -> Result<Option<FrameWriter>, ForwardSendError> {
    if is_upgrade {
        writer.write_message(forward).await?;
        return Ok(Some(writer));
    }
    match payload {
        RequestBody::Buffered(bytes) => write_buffered(writer, forward, bytes).await?,
        RequestBody::Streaming(_) => {
            let body = payload.take().ok_or(ForwardSendError::BodyConsumed)?;
            if let Err(error) = writer.write_message(forward).await {
                payload.put_back(body);
                return Err(error.into());
            }
            let is_framed = forward.plain_client.is_some_and(|client| client.is_body_framed);
            let body = if is_framed { framed_body::encode(body) } else { body };
            // The response may begin, and even end, before the request has ended.
            spawn_body_sender(writer, body, permit.clone());
        }
    }
    Ok(None)
}

/// Spawns a task that sends the body, so that the response can be read concurrently.
fn spawn_body_sender(writer: FrameWriter, body: BodyStream, permit: Arc<PeerStreamPermit>) {
    tokio::spawn(async move {
        let stopped = writer.stopped();
        tokio::select! {
            () = writer.write_body(body, None) => {}
            // The peer has stopped reading; don't wait for the next chunk.
            _ = stopped => {}
        }
        drop(permit);
    });
}

/// Passes interim responses to the client, and returns the frame after them.
async fn read_final_frame(reader: &mut FrameReader, link: Option<&ClientLink>) -> Result<Frame, FrameError> {
    loop {
        let frame = reader.read_frame().await?;
        let (FrameKind::InterimResponse, Some(link)) = (frame.kind, link) else { return Ok(frame) };
        let interim = frame.read::<wire::InterimResponse<'_>>()?;
        if let Ok(status) = StatusCode::from_u16(interim.status) {
            link.send_interim(status, Headers::from_unchecked(&interim.headers));
        }
    }
}

async fn read_response(
    frame: &Frame,
    reader: FrameReader,
    permit: Arc<PeerStreamPermit>,
) -> Result<ForwardOutcome, FrameError> {
    if frame.kind == FrameKind::NotHere {
        return Ok(ForwardOutcome::NotHere(frame.read()?));
    }
    if frame.kind == FrameKind::Refusal {
        return Ok(ForwardOutcome::Refused(frame.read()?));
    }
    let mut head = frame.read::<wire::ForwardResponseHead<'_>>()?;
    let upstream = head.upstream.take();
    let status = StatusCode::from_u16(head.status).unwrap_or(StatusCode::BAD_GATEWAY);
    let headers = Headers::from_unchecked(&head.headers);
    let body = reader.into_guarded_body(head.is_body_ready, permit).await;
    let body = if head.is_body_framed { framed_body::decode(body) } else { body };
    let response = Response::from_parts(ResponseHead { status, headers, ..ResponseHead::default() }, body);
    Ok(ForwardOutcome::Response { response, sessions: head.sessions, upstream })
}

async fn write_buffered(
    mut writer: FrameWriter,
    forward: &wire::ForwardHead<'_>,
    body: &Bytes,
) -> Result<(), FrameError> {
    let mut body = BodyStream::Full(body.clone());
    let frame = writer.encode_with_body(forward, &mut body).map_err(FrameError::Codec)?;
    writer.write_chunk(frame).await?;
    if let Some(large) = body.as_full().filter(|body| !body.is_empty()) {
        writer.write_chunk(large.clone()).await?;
    }
    writer.finish();
    Ok(())
}

/// Returns the refusal for a request that was not served and whose body can't be sent again.
fn body_consumed() -> ForwardOutcome {
    ForwardOutcome::Refused(Refusal::not_run(Reason::OwnerUnreachable))
}

fn connection_lost() -> ForwardOutcome {
    ForwardOutcome::Refused(Refusal::maybe_run(Reason::OwnerBroke))
}

//! The baseline: a minimal hyper reverse proxy in its own process.
//!
//! It streams HTTP/1.1 bodies without inspecting them, with the allocator and runtime of `ringway node`. Its pool is a
//! vector under a mutex, which is cheaper than hyper-util's client and so a stricter baseline.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use anyhow::Context as _;
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONNECTION, HOST, HeaderValue};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};

use super::accept;

pub(super) const NAME: &str = "bench-bare-proxy";

type Sender = SendRequest<Incoming>;

/// Proxies to `upstream` on a free port and prints the URL as its ready line.
pub async fn run(upstream: &str) -> anyhow::Result<()> {
    let uri: Uri = upstream.parse().context("no URL")?;
    let authority = uri.authority().context("a URL without a host")?.to_string();
    let host = HeaderValue::from_str(&authority)?;
    let proxy = Arc::new(Proxy { authority, host, idle: Mutex::default() });
    let listener = TcpListener::bind("127.0.0.1:0").await.context("binding the bare proxy")?;
    println!("{NAME} ready http://{}{}", listener.local_addr()?, uri.path());
    accept::serve_forever(listener, move |request| proxy.clone().handle(request)).await
}

struct Proxy {
    authority: String,
    host: HeaderValue,
    idle: Mutex<Vec<Sender>>,
}

impl Proxy {
    async fn handle(self: Arc<Self>, mut request: Request<Incoming>) -> Response<PooledBody> {
        request.headers_mut().insert(HOST, self.host.clone());
        request.headers_mut().remove(CONNECTION);
        match self.clone().forward(request).await {
            Ok(answer) => answer,
            Err(error) => {
                eprintln!("bench-bare-proxy: {error:#}");
                let mut answer = Response::new(PooledBody { body: None, lease: None });
                *answer.status_mut() = StatusCode::BAD_GATEWAY;
                answer
            }
        }
    }

    async fn forward(self: Arc<Self>, request: Request<Incoming>) -> anyhow::Result<Response<PooledBody>> {
        let mut sender = match self.take_idle() {
            Some(sender) => sender,
            None => self.connect().await?,
        };
        let answer = sender.send_request(request).await?;
        Ok(answer.map(|body| PooledBody { body: Some(body), lease: Some((sender, self)) }))
    }

    fn take_idle(&self) -> Option<Sender> {
        let mut idle = self.idle();
        idle.retain(|sender| !sender.is_closed());
        let ready = idle.iter().rposition(SendRequest::is_ready)?;
        Some(idle.swap_remove(ready))
    }

    async fn connect(&self) -> anyhow::Result<Sender> {
        let stream = TcpStream::connect(&self.authority).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Sender>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An upstream response body that returns its connection to the pool when it ends. `None` is an empty body.
struct PooledBody {
    body: Option<Incoming>,
    lease: Option<(Sender, Arc<Proxy>)>,
}

impl PooledBody {
    fn release(&mut self) {
        if let Some((sender, proxy)) = self.lease.take() {
            proxy.idle().push(sender);
        }
    }
}

impl Body for PooledBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = ready!(Pin::new(body).poll_frame(cx));
        if matches!(polled, None | Some(Ok(_))) && self.is_end_stream() {
            self.release();
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), Incoming::size_hint)
    }
}

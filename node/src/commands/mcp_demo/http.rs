//! The demo server over Streamable HTTP. Sessions deliberately live in this process only: another replica does not know
//! them.

use super::session::DemoSession;
use http_body_util::{BodyExt, Limited};
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};
use ring::rand::{SecureRandom, SystemRandom};
use ringway_config::Limits;
use ringway_gateway::front;
use ringway_http::body::full;
use ringway_http::headers::SESSION_ID;
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio_util::sync::CancellationToken;

const PATH: &str = "/mcp";
const BODY_LEN_MAX: usize = 4 * 1024 * 1024;
/// Bounds memory use; further sessions are rejected.
const SESSIONS_MAX: usize = 10_000;

pub(super) async fn serve(addr: SocketAddr) -> anyhow::Result<()> {
    let listener = front::bind(addr, Limits::default(), None, Arc::default()).await?;
    println!("ringway mcp-demo ready http://{}{PATH}", listener.addr);
    let server = Arc::new(DemoServer::default());
    let response = move |_, _, request| {
        let server = server.clone();
        async move { server.handle(request).await }
    };
    listener.run(response, CancellationToken::new()).await;
    Ok(())
}

#[derive(Default)]
struct DemoServer {
    sessions: Mutex<HashMap<String, DemoSession>>,
}

impl DemoServer {
    async fn handle(&self, request: Request) -> Response {
        let id = request.headers.get(SESSION_ID).and_then(|id| id.to_str().ok()).map(str::to_owned);
        if request.uri.path() != PATH {
            return status_response(StatusCode::NOT_FOUND);
        }
        match request.method {
            Method::POST => {}
            Method::DELETE => {
                let ended = id.and_then(|id| self.sessions.locked().remove(&id));
                return status_response(if ended.is_some() { StatusCode::OK } else { StatusCode::NOT_FOUND });
            }
            _ => return status_response(StatusCode::METHOD_NOT_ALLOWED),
        }

        let Ok(body) = Limited::new(request.body, BODY_LEN_MAX).collect().await else {
            return status_response(StatusCode::PAYLOAD_TOO_LARGE);
        };
        let body = body.to_bytes();
        match (mcp::peek(&body, false).map(|message| message.method), id) {
            (Ok(mcp::Method::Initialize), _) => self.open(&body),
            (_, Some(id)) => match self.sessions.locked().get_mut(&id) {
                Some(session) => json_response(session.receive(&body)),
                None => status_response(StatusCode::NOT_FOUND),
            },
            (_, None) => status_response(StatusCode::BAD_REQUEST),
        }
    }

    fn open(&self, body: &[u8]) -> Response {
        let mut bytes = [0; 16];
        SystemRandom::new().fill(&mut bytes).expect("the system's random source works");
        let id: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let mut session = DemoSession::default();
        let mut response = json_response(session.receive(body));
        let mut sessions = self.sessions.locked();
        if sessions.len() >= SESSIONS_MAX {
            return status_response(StatusCode::SERVICE_UNAVAILABLE);
        }
        response.headers_mut().insert(SESSION_ID, HeaderValue::from_str(&id).expect("hexadecimal digits"));
        sessions.insert(id, session);
        response
    }
}

fn status_response(status: StatusCode) -> Response {
    let mut response = Response::new(full(""));
    *response.status_mut() = status;
    response
}

/// Returns 200 with the response, or 202 for a notification.
fn json_response(message: Option<serde_json::Value>) -> Response {
    let Some(message) = message else { return status_response(StatusCode::ACCEPTED) };
    let mut response = Response::new(full(message.to_string()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

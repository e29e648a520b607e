//! An object store in memory. It speaks the XML API that S3 and Google share, and checks no signatures.

use super::{RemoteBucket, open};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;

pub(super) const KEY_ID: &str = "AKIDSECRET";
pub(super) const TOKEN: &str = "SECRET-token";

/// How a store deviates from plain S3.
pub(super) enum Fault {
    Respond(Response<Bytes>),
    /// Closes the connection without a response.
    Close,
    /// Performs the request, and then closes the connection without a response.
    LoseResponse,
}

type Behaviour = dyn Fn(&Request<Bytes>) -> Option<Fault> + Send + Sync;

pub(super) struct Store {
    pub(super) address: SocketAddr,
    connections: AtomicUsize,
    requests: AtomicUsize,
    objects: Mutex<BTreeMap<String, Bytes>>,
    behaviour: Box<Behaviour>,
}

impl Store {
    pub(super) async fn start(
        behaviour: impl Fn(&Request<Bytes>) -> Option<Fault> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let store = Arc::new(Self {
            address: listener.local_addr().expect("an address"),
            connections: AtomicUsize::new(0),
            requests: AtomicUsize::new(0),
            objects: Mutex::default(),
            behaviour: Box::new(behaviour),
        });
        tokio::spawn(store.clone().accept(listener));
        store
    }

    /// `options` are further entries of the inline table.
    pub(super) fn s3(&self, options: &str) -> RemoteBucket {
        open_s3(&format!("http://{}", self.address), options)
    }

    pub(super) fn azure(&self) -> RemoteBucket {
        let endpoint = format!("endpoint = 'http://{}'", self.address);
        let options = format!("options = {{ {endpoint}, account_name = 'a', sas_token = 'sig={TOKEN}' }}");
        open("az://bucket/prefix", &options).expect("valid options")
    }

    pub(super) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    pub(super) fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            self.connections.fetch_add(1, Ordering::Relaxed);
            let store = self.clone();
            let service = hyper::service::service_fn(move |request| store.clone().serve(request));
            let server = hyper::server::conn::http1::Builder::new();
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn serve(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, &'static str> {
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, body.collect().await.map_err(|_| "broken")?.to_bytes());
        self.requests.fetch_add(1, Ordering::Relaxed);
        match (self.behaviour)(&request) {
            None => Ok(self.perform(&request).map(Full::new)),
            Some(Fault::Respond(response)) => Ok(response.map(Full::new)),
            Some(Fault::Close) => Err("closed"),
            Some(Fault::LoseResponse) => {
                self.perform(&request);
                Err("lost")
            }
        }
    }

    fn perform(&self, request: &Request<Bytes>) -> Response<Bytes> {
        let path = percent_encoding::percent_decode_str(request.uri().path()).decode_utf8_lossy();
        let name = path.trim_start_matches("/bucket").trim_start_matches('/');
        let is_conditional = header(request, "if-none-match") == Some("*")
            || header(request, "x-goog-if-generation-match") == Some("0");

        let mut objects = self.objects.locked();
        match (request.method(), objects.get(name)) {
            (&Method::GET, _) if name.is_empty() => list(&objects),
            (&Method::GET, Some(object)) => read(object, header(request, "range")),
            (&Method::PUT, Some(_)) if is_conditional => error(412, "PreconditionFailed", ""),
            (&Method::PUT, _) => {
                objects.insert(name.to_owned(), request.body().clone());
                response(200, "")
            }
            (&Method::DELETE, Some(_)) => {
                objects.remove(name);
                response(204, "")
            }
            (&Method::POST, _) => {
                let batch = String::from_utf8_lossy(request.body());
                objects.retain(|name, _| !batch.contains(&format!("<Key>{name}</Key>")));
                response(200, "<DeleteResult><Deleted><Key>any</Key></Deleted></DeleteResult>")
            }
            _ => error(404, "NoSuchKey", "No such object."),
        }
    }
}

/// The explicit credentials keep the library from asking a metadata server.
pub(super) fn open_s3(endpoint: &str, options: &str) -> RemoteBucket {
    let credentials = format!("access_key_id = '{KEY_ID}', secret_access_key = 'SECRET', token = '{TOKEN}'");
    let separator = if options.is_empty() { "" } else { "," };
    let table = format!("options = {{ endpoint = '{endpoint}', {credentials}{separator} {options} }}");
    open("s3://bucket/prefix", &table).expect("valid options")
}

pub(super) fn header<'a>(request: &'a Request<Bytes>, name: &str) -> Option<&'a str> {
    request.headers().get(name)?.to_str().ok()
}

pub(super) fn refuse(status: u16, code: &str, message: &str) -> Fault {
    Fault::Respond(error(status, code, message))
}

pub(super) fn response(status: u16, body: impl Into<Bytes>) -> Response<Bytes> {
    let head = Response::builder().status(status).header("etag", "\"1\"");
    head.header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT").body(body.into()).expect("a valid head")
}

fn error(status: u16, code: &str, message: &str) -> Response<Bytes> {
    response(status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
}

fn list(objects: &BTreeMap<String, Bytes>) -> Response<Bytes> {
    let mut xml = "<ListBucketResult>".to_owned();
    for (name, object) in objects {
        xml += &format!("<Contents><Key>{name}</Key><Size>{}</Size>", object.len());
        xml += "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>";
    }
    response(200, xml + "</ListBucketResult>")
}

fn read(object: &Bytes, range: Option<&str>) -> Response<Bytes> {
    let Some((first, last)) = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-')) else {
        return response(200, object.clone());
    };
    let [first, last] = [first, last].map(|offset| offset.parse::<usize>().expect("an offset"));
    if first >= object.len() {
        return error(416, "InvalidRange", "The range is past the end.");
    }

    let mut response = response(206, object.slice(first..=last));
    let range = format!("bytes {first}-{last}/{}", object.len());
    response.headers_mut().insert("content-range", range.parse().expect("a valid header"));
    response
}

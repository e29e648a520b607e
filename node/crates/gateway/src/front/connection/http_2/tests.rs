//! Tests that the streams of one connection neither block nor end each other.

use crate::front::connection::listener::bind;
use crate::front::connection::table::tests::limits;
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, SendStream};
use http_body_util::BodyExt;
use ringway_http::body::full;
use ringway_http::request::Request;
use ringway_http::response::Response;
use std::future::poll_fn;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

/// A client of a server that answers with the length of a request's body.
struct Client {
    sender: SendRequest<Bytes>,
    /// The server reads no request to `/stalled` before this is cancelled.
    resume: CancellationToken,
}

impl Client {
    async fn connect() -> Self {
        let address = ([127, 0, 0, 1], 0).into();
        let listener = bind(address, limits(10, None), None, Default::default()).await.expect("a port");
        let socket = TcpStream::connect(listener.addr).await.expect("a listening port");
        let resume = CancellationToken::new();
        let resumed = resume.clone();
        let respond = move |_, _, request: Request| {
            let resumed = resumed.clone();
            async move {
                if request.uri.path() == "/stalled" {
                    resumed.cancelled().await;
                }
                let len = request.body.collect().await.map_or(0, |body| body.to_bytes().len());
                Response::new(full(len.to_string()))
            }
        };
        tokio::spawn(listener.run(respond, CancellationToken::new()));

        let (sender, connection) = h2::client::handshake(socket).await.expect("HTTP/2");
        tokio::spawn(connection);
        let mut client = Self { sender, resume };
        client.assert_served().await; // the server's settings have arrived
        client
    }

    fn begin(&mut self, path: &str) -> (ResponseFuture, SendStream<Bytes>) {
        let request = hyper::Request::post(format!("http://node{path}")).body(()).expect("a request");
        self.sender.send_request(request, false).expect("an open connection")
    }

    async fn assert_served(&mut self) {
        let (response, mut body) = self.begin("/");
        body.send_data("call".into(), true).expect("an open stream");
        assert_eq!(received_len(response).await, 4);
    }
}

async fn received_len(response: ResponseFuture) -> usize {
    let text = response.await.expect("a response").into_body().data().await.expect("a body").expect("data");
    String::from_utf8_lossy(&text).parse().expect("a number")
}

#[tokio::test]
async fn unread_uploads_block_no_other_request() {
    const LEN: usize = 2 * super::STREAM_WINDOW as usize;
    let mut client = Client::connect().await;
    let mut uploads = Vec::new();
    for _ in 0..16 {
        let (response, mut body) = client.begin("/stalled");
        body.send_data(vec![0; LEN].into(), true).expect("an open stream");
        uploads.push(response);
        client.assert_served().await;
    }

    client.resume.cancel();
    for response in uploads {
        assert_eq!(received_len(response).await, LEN);
    }
}

#[tokio::test]
async fn many_unread_small_frames_end_no_stream() {
    const COUNT: usize = 10_000;
    let mut client = Client::connect().await;
    let (response, mut body) = client.begin("/stalled");
    for number in 1..=COUNT {
        body.send_data("message".into(), number == COUNT).expect("an open stream");
    }
    // The client sends the frames of its streams in turns, so this request must have as many to arrive last.
    let (later_response, mut later_body) = client.begin("/");
    for number in 1..=COUNT {
        later_body.send_data("x".into(), number == COUNT).expect("an open stream");
    }
    assert_eq!(received_len(later_response).await, COUNT);

    client.resume.cancel();
    assert_eq!(received_len(response).await, COUNT * "message".len());
}

#[tokio::test]
async fn many_cancellations_end_no_other_request() {
    let mut client = Client::connect().await;
    let (response, mut body) = client.begin("/");
    for _ in 0..super::STREAMS_MAX - 2 {
        poll_fn(|cx| client.sender.poll_ready(cx)).await.expect("an open connection");
        client.begin("/stalled").1.send_reset(Reason::CANCEL);
    }
    client.assert_served().await;

    body.send_data("running".into(), true).expect("an open stream");
    assert_eq!(received_len(response).await, 7);
}

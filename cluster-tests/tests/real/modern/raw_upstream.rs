//! A raw upstream that hands each request to the test and sends the test's response byte for byte.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct RawUpstream(TcpListener);

impl RawUpstream {
    pub(crate) async fn bind() -> RawUpstream {
        RawUpstream(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.0.local_addr().unwrap())
    }

    /// Accepts the next connection with a request. Skips those with which a node watches for the server's end.
    async fn accept_client(&self) -> TcpStream {
        loop {
            let (stream, _) = self.0.accept().await.unwrap();
            let mut start = [0; 16];
            let len = stream.peek(&mut start).await.unwrap();
            if len > 0 && !start.starts_with(b"OPTIONS / ") {
                return stream;
            }
        }
    }

    /// Accepts a connection and reads one complete request.
    pub(crate) async fn accept(&self) -> RawRequest {
        let accepted = tokio::time::timeout(ACCEPT_TIMEOUT, self.accept_client()).await;
        let mut stream = accepted.expect("a request reaches the upstream");
        let mut read = Vec::new();
        let end = loop {
            assert_ne!(stream.read_buf(&mut read).await.unwrap(), 0, "the request head is incomplete");
            if let Some(end) = read.windows(4).position(|four| four == b"\r\n\r\n") {
                break end + 4;
            }
        };
        let head = String::from_utf8(read[..end].to_vec()).unwrap();
        let mut request = RawRequest { head, body: read.split_off(end), stream };
        let len: usize = request.header("content-length").map_or(0, |len| len.parse().unwrap());
        while request.body.len() < len {
            assert_ne!(
                request.stream.read_buf(&mut request.body).await.unwrap(),
                0,
                "the request body is incomplete"
            );
        }
        request
    }
}

/// A received request and its connection.
pub(crate) struct RawRequest {
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
    stream: TcpStream,
}

impl RawRequest {
    pub(crate) fn header(&self, name: &str) -> Option<String> {
        let mut lines = self.head.lines().filter_map(|line| line.split_once(": "));
        lines.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_owned())
    }

    /// Sends a complete response.
    pub(crate) async fn respond(&mut self, content_type: &str, body: &str) {
        self.respond_with("200 OK", content_type, body).await;
    }

    /// Sends a complete response. Header lines may follow the `status`.
    pub(crate) async fn respond_with(&mut self, status: &str, content_type: &str, body: &str) {
        let head =
            format!("content-type: {content_type}\r\ncontent-length: {}\r\nconnection: close", body.len());
        self.write(&format!("HTTP/1.1 {status}\r\n{head}\r\n\r\n{body}")).await;
    }

    /// Sends the head and first chunk of a streaming response.
    pub(crate) async fn start_response(&mut self, content_type: &str, chunk: &str) {
        let head = format!("content-type: {content_type}\r\ntransfer-encoding: chunked");
        self.write(&format!("HTTP/1.1 200 OK\r\n{head}\r\n\r\n")).await;
        self.send_chunk(chunk).await;
    }

    pub(crate) async fn send_chunk(&mut self, chunk: &str) {
        self.write(&format!("{:x}\r\n{chunk}\r\n", chunk.len())).await;
    }

    /// Waits until the peer closes the connection.
    pub(crate) async fn wait_closed(mut self, deadline: Duration) {
        let mut rest = Vec::new();
        let read = tokio::time::timeout(deadline, self.stream.read_to_end(&mut rest)).await;
        assert!(read.is_ok(), "the connection stays open though nobody waits for the answer");
        assert!(rest.is_empty(), "more than one request on the connection");
    }

    async fn write(&mut self, text: &str) {
        self.stream.write_all(text.as_bytes()).await.unwrap();
    }
}

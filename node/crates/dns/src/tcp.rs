//! DNS over TCP: each message follows its length in two bytes (RFC 7766).

use crate::timers::{DNS_ACCEPT_RETRY, DNS_EXCHANGE_TIMEOUT};
use std::collections::VecDeque;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Connection limit. Exceeding it closes the oldest connection, so that idle ones can't lock resolvers out.
const CONNECTIONS_MAX: usize = 64;

pub(super) async fn serve(
    listener: std::net::TcpListener,
    respond: impl Fn(&[u8]) -> Option<Vec<u8>> + Clone + Send + Sync + 'static,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let mut connections = VecDeque::<JoinHandle<_>>::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(DNS_ACCEPT_RETRY).await;
            continue;
        };
        let _ = stream.set_nodelay(true);
        connections.retain(|task| !task.is_finished());
        if connections.len() == CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
            let _ = oldest.await;
        }
        connections.push_back(ringway_runtime::spawn(serve_connection(stream, respond.clone())));
    }
}

async fn serve_connection(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    respond: impl Fn(&[u8]) -> Option<Vec<u8>>,
) {
    while let Ok(Ok(())) = tokio::time::timeout(DNS_EXCHANGE_TIMEOUT, exchange(&mut stream, &respond)).await {
    }
}

async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    respond: &impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> io::Result<()> {
    let mut query = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut query).await?;
    let response = respond(&query).ok_or(io::ErrorKind::InvalidData)?;
    let len = u16::try_from(response.len()).map_err(io::Error::other)?;
    stream.write_all(&[&len.to_be_bytes()[..], &response].concat()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpStream;
    use tokio::time::Instant;

    fn echo(query: &[u8]) -> Option<Vec<u8>> {
        Some(query.to_vec())
    }

    #[tokio::test(start_paused = true)]
    async fn answers_pipelined_queries_and_closes_when_one_stalls() {
        let (mut client, server) = tokio::io::duplex(64);
        tokio::spawn(serve_connection(server, echo));
        let began = Instant::now();
        let mut received = Vec::new();
        client.write_all(b"\0\x01a\0\x02bc\0\x09d").await.expect("sent");
        client.read_to_end(&mut received).await.expect("closed");
        assert_eq!((received.as_slice(), began.elapsed()), (&b"\0\x01a\0\x02bc"[..], DNS_EXCHANGE_TIMEOUT));
    }

    #[tokio::test]
    async fn connection_beyond_the_limit_closes_the_oldest() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("bound");
        tokio::spawn(serve(listener, echo));
        let mut clients = Vec::new();
        for _ in 0..=CONNECTIONS_MAX {
            let mut client = TcpStream::connect(addr).await.expect("connected");
            client.write_all(b"\0\x01a").await.expect("sent");
            client.read_exact(&mut [0; 3]).await.expect("a response");
            clients.push(client);
        }
        let _ = clients[0].write_all(b"\0\x01a").await;
        assert!(clients[0].read_exact(&mut [0; 3]).await.is_err());
    }
}

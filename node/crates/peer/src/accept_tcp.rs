//! Accepts TCP connections (lifelines, tunnels and turns) on the peer port.

use super::endpoint::PeerEndpoint;
use super::tcp_port::{TcpPurpose, greet, peer_key, set_socket_options};
use super::unauthenticated::PeerChannel;
use super::{lifeline, tunnel, turns};
use crate::timers::{ACCEPT_RETRY, GREETING_TIMEOUT};
use ringway_runtime::awake;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

/// Limit on unauthenticated connections. Each is closed after [`GREETING_TIMEOUT`]; further ones wait in the kernel's
/// backlog.
pub(super) const HANDSHAKES_MAX: usize = 64;

/// Accepts lifelines and tunnels from other nodes until the future is dropped.
pub async fn accept_tcp(endpoint: Arc<PeerEndpoint>) -> io::Result<()> {
    let listener = TcpListener::from_std(endpoint.tcp.listener.try_clone()?)?;
    let handshake_permits = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    let mut connections = JoinSet::new();
    loop {
        let permit = handshake_permits.clone().acquire_owned().await.map_err(io::Error::other)?;
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((tcp, from)) => {
                    connections.spawn(serve_connection(endpoint.clone(), tcp, from, permit));
                    tokio::task::yield_now().await; // lets beats pass between handshakes
                }
                Err(error) => {
                    tracing::warn!(%error, "can't accept a connection on the peer port");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(
    endpoint: Arc<PeerEndpoint>,
    tcp: TcpStream,
    from: SocketAddr,
    handshake_permit: OwnedSemaphorePermit,
) {
    set_socket_options(&tcp);
    let (greeting, changes) = endpoint.watch_greeting();
    let greeted = async {
        let mut stream = endpoint.credentials().tls.acceptor.accept(tcp).await.inspect_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData {
                endpoint.unauthenticated.record_failure(PeerChannel::Lifeline, from); // rejected by TLS, not a network error
            }
        })?;
        let is_tunnel = stream.get_ref().1.alpn_protocol() == Some(TcpPurpose::Tunnel.alpn());
        if is_tunnel {
            endpoint.control.catch_up().await;
        }
        let hello = greet(&mut stream, &greeting).await?;
        io::Result::Ok((stream, hello, is_tunnel))
    };
    let (stream, hello, is_tunnel) = match awake::timeout(GREETING_TIMEOUT, greeted).await {
        Ok(Ok(greeted)) => greeted,
        Ok(Err(error)) => return tracing::debug!(%from, %error, "TCP greeting failed"),
        Err(_) => return tracing::debug!(%from, "TCP greeting timed out"),
    };

    drop(handshake_permit);
    let tls = stream.get_ref().1;
    let key = peer_key(tls);
    if is_tunnel {
        tunnel::run_tunnel(&endpoint, hello.advertise, hello.node.inc, stream, &key).await;
    } else if tls.alpn_protocol() == Some(TcpPurpose::Turn.alpn()) {
        // Detached, because a process that has left the cluster still watches its successor.
        ringway_runtime::spawn(turns::serve_turn(endpoint, stream, hello, key));
    } else {
        lifeline::serve_lifeline(&endpoint, stream, hello, changes, &key).await;
    }
}

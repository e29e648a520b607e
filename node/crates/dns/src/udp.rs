//! DNS over UDP.

use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use std::io::{self, IoSliceMut};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The kernel may deliver several datagrams of one sender at once, up to this length.
const BUFFER_LEN: usize = 65_535;

/// Answers each datagram from the address that it was sent to. On a wildcard socket the kernel would choose the source
/// by its routes, and resolvers discard a response from another address.
pub(super) async fn serve(
    socket: std::net::UdpSocket,
    respond: impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> io::Result<()> {
    let state = UdpSocketState::new((&socket).into())?; // also makes the socket non-blocking
    let is_wildcard = socket.local_addr()?.ip().is_unspecified();
    let socket = UdpSocket::from_std(socket)?;
    let (mut buffer, mut meta) = (vec![0; BUFFER_LEN], [RecvMeta::default()]);
    loop {
        tokio::task::coop::consume_budget().await;
        let receive = || state.recv((&socket).into(), &mut [IoSliceMut::new(&mut buffer)], &mut meta);
        if let Err(error) = socket.async_io(Interest::READABLE, receive).await {
            tracing::debug!(%error, "can't receive a DNS query");
            continue;
        }
        let [RecvMeta { addr, len, stride, dst_ip, .. }] = meta;
        for response in buffer[..len].chunks(stride.max(1)).filter_map(&respond) {
            let src_ip = dst_ip.filter(|_| is_wildcard);
            let transmit =
                Transmit { destination: addr, ecn: None, contents: &response, segment_size: None, src_ip };
            let send = || state.try_send((&socket).into(), &transmit);
            if let Err(error) = socket.async_io(Interest::WRITABLE, send).await {
                tracing::debug!(%error, %addr, "can't send a DNS response");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
    async fn wildcard_socket_answers_from_the_queried_address() {
        let server = std::net::UdpSocket::bind("0.0.0.0:0").expect("a port");
        let queried =
            std::net::SocketAddr::from(([127, 0, 0, 2], server.local_addr().expect("bound").port()));
        tokio::spawn(serve(server, |query| Some(query.to_vec())));
        let client = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        for query in [&b""[..], b"query"] {
            client.send_to(query, queried).await.expect("sent");
        }
        assert_eq!(client.recv_from(&mut [0; 16]).await.expect("a response"), (5, queried));
    }
}

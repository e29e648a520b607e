//! Stands in for a DNS name with a record for each node: connections go to the nodes in turn, and to the next node if
//! one refuses. Only bytes are relayed, so a client sees each connection break as it would without the relay.

use std::net::SocketAddr;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

pub(super) struct Entry {
    pub(super) url: String,
    addresses: watch::Sender<Vec<SocketAddr>>,
}

impl Entry {
    pub(super) async fn start(addresses: Vec<SocketAddr>) -> Entry {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/mcp", listener.local_addr().unwrap());
        let (addresses, current) = watch::channel(addresses);
        tokio::spawn(async move {
            for turn in 0..=usize::MAX {
                let (client, _) = listener.accept().await.unwrap();
                let mut nodes = current.borrow().clone();
                let first = turn % nodes.len();
                nodes.rotate_left(first);
                tokio::spawn(relay(client, nodes));
            }
        });
        Entry { url, addresses }
    }

    pub(super) fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        self.addresses.send_replace(addresses);
    }
}

async fn relay(mut client: TcpStream, nodes: Vec<SocketAddr>) -> std::io::Result<()> {
    let mut node = TcpStream::connect(nodes.as_slice()).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    copy_bidirectional(&mut client, &mut node).await?;
    Ok(())
}

//! One port of an app's TCP ingress. It carries no UDP, and accepts connections even while the app is down.

use std::net::SocketAddr;

use cluster_tests::real::ports;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

pub(super) struct Ingress {
    pub(super) address: SocketAddr,
    target: watch::Sender<Option<SocketAddr>>,
    cuts: watch::Sender<()>,
}

impl Ingress {
    pub(super) fn start() -> Ingress {
        let address = ports::free_address().unwrap();
        let listener = std::net::TcpListener::bind(address).unwrap();
        listener.set_nonblocking(true).unwrap();
        let listener = TcpListener::from_std(listener).unwrap();
        let ingress = Ingress { address, target: watch::Sender::new(None), cuts: watch::Sender::new(()) };
        let (target, cuts) = (ingress.target.subscribe(), ingress.cuts.clone());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if let Some(target) = *target.borrow() {
                    tokio::spawn(relay(client, target, cuts.subscribe()));
                }
            }
        });
        ingress
    }

    /// Sends new connections to `target`. Open connections stay where they are.
    pub(super) fn switch_to(&self, target: SocketAddr) {
        self.target.send_replace(Some(target));
    }

    pub(super) fn cut_connections(&self) {
        self.cuts.send_replace(());
    }
}

async fn relay(
    mut client: TcpStream,
    target: SocketAddr,
    mut cuts: watch::Receiver<()>,
) -> std::io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::select! {
        copied = tokio::io::copy_bidirectional(&mut client, &mut server) => copied.map(drop),
        _ = cuts.changed() => Ok(()),
    }
}

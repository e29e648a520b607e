//! The connections over which nodes behind a proxy take turns at being replaced.
//!
//! The accepting process sends its [`TurnStage`] as one byte, and again at each change. Another node reads one stage.
//! A later process of the same node holds its connection, which asks the accepting process to leave.

use super::endpoint::{PeerEndpoint, wait_for_revocation};
use super::identity::PublicKey;
use super::lifeline::{is_successor, notify_predecessor, wait_for_eof};
use super::tcp_port::{PeerTlsStream, TcpPurpose, open};
use crate::timers::{GREETING_TIMEOUT, REDIAL_BACKOFF_MAX};
use proto::wire::Hello;
use ringway_runtime::awake;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

/// Failed connections in a row after which an address counts as unused. A proxy fails in the same ways whether it has no
/// backend or a short outage.
const FAILURES_MAX: u32 = 5;

/// How far a process is from giving up its address. The numbers are wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TurnStage {
    #[default]
    Unready = 0,
    Ready = 1,
    /// The process claims the turn, or drains.
    Leaving = 2,
    /// The process drains and accepts no more clients, so the proxy may switch.
    Released = 3,
}

impl TurnStage {
    fn from_byte(byte: u8) -> Self {
        let stages = [Self::Ready, Self::Leaving, Self::Released];
        stages.into_iter().find(|stage| *stage as u8 == byte).unwrap_or_default()
    }
}

/// This process's part in replacements.
#[derive(Debug, Default)]
pub struct Turns {
    stage: watch::Sender<TurnStage>,
    /// The connections of later processes of this node.
    requests: TaskTracker,
    is_waiting: watch::Sender<bool>,
}

impl Turns {
    pub fn set_stage(&self, stage: TurnStage) {
        self.stage.send_if_modified(|current| std::mem::replace(current, stage) != stage);
    }

    /// Returns whether a later process of this node asks this one to leave.
    pub fn is_asked_to_leave(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns whether an earlier process may still need this node's address.
    pub fn is_waiting(&self) -> bool {
        *self.is_waiting.borrow()
    }

    /// Completes when this process no longer [waits](Self::is_waiting).
    pub async fn wait_for_address(&self) {
        let _ = self.is_waiting.subscribe().wait_for(|is_waiting| !is_waiting).await;
    }
}

impl PeerEndpoint {
    /// Returns the stage of the process that new connections to `addr` reach.
    pub async fn query_stage(&self, addr: SocketAddr) -> io::Result<TurnStage> {
        let (_, stage) = connect(self, addr).await?;
        Ok(stage)
    }
}

/// Asks the earlier process at this node's address to leave. This process [waits](Turns::is_waiting) from the call on,
/// so that no probe passes before the future has run.
pub fn request_turn(endpoint: Arc<PeerEndpoint>) -> impl Future<Output = ()> {
    endpoint.turns.is_waiting.send_replace(true);
    async move {
        let predecessor = wait_for_release(&endpoint).await;
        endpoint.turns.is_waiting.send_replace(false);
        match predecessor {
            Some(mut predecessor) => wait_for_eof(&mut predecessor.stream).await,
            None => notify_predecessor(&endpoint).await,
        }
    }
}

/// Returns the connection to the process that has released the address, or `None` if no earlier process takes turns.
async fn wait_for_release(endpoint: &PeerEndpoint) -> Option<PeerTlsStream> {
    let own = endpoint.greeting();
    let mut failures = 0;
    while failures < FAILURES_MAX {
        match connect(endpoint, own.advertise).await {
            Ok((mut connection, stage)) => {
                let other = connection.hello.node;
                if other.tag != own.node.tag || other.inc >= own.node.inc {
                    return None;
                }
                tracing::info!(
                    "an earlier process of this node runs at its address; waiting for its turn to leave"
                );
                if read_until_released(&mut connection.stream, stage).await.is_ok() {
                    return Some(connection);
                }
                failures = 0;
            }
            Err(_) => failures += 1,
        }
        tokio::time::sleep(REDIAL_BACKOFF_MAX).await;
    }
    None
}

async fn read_until_released(stream: &mut (impl AsyncRead + Unpin), mut stage: TurnStage) -> io::Result<()> {
    while stage != TurnStage::Released {
        stage = TurnStage::from_byte(stream.read_u8().await?);
    }
    Ok(())
}

async fn connect(endpoint: &PeerEndpoint, addr: SocketAddr) -> io::Result<(PeerTlsStream, TurnStage)> {
    let connecting = async {
        let tcp = TcpStream::connect(addr).await?;
        let mut connection = open(endpoint, tcp, TcpPurpose::Turn).await?;
        let byte = connection.stream.read_u8().await?;
        io::Result::Ok((connection, TurnStage::from_byte(byte)))
    };
    awake::timeout(GREETING_TIMEOUT, connecting).await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// Reports this process's stages until the other end closes the connection, or its secret is removed.
pub(super) async fn serve_turn(
    endpoint: Arc<PeerEndpoint>,
    stream: impl AsyncRead + AsyncWrite,
    hello: Hello,
    key: PublicKey,
) {
    let _request = is_successor(&endpoint, &hello).then(|| endpoint.turns.requests.token());
    let (mut read, write) = tokio::io::split(stream);
    tokio::select! {
        _ = send_stages(endpoint.turns.stage.subscribe(), write) => {}
        () = wait_for_eof(&mut read) => {}
        () = wait_for_revocation(endpoint.watch_credentials(), &key) => {}
    }
}

async fn send_stages(
    mut stages: watch::Receiver<TurnStage>,
    mut stream: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    loop {
        let stage = *stages.borrow_and_update();
        stream.write_u8(stage as u8).await?;
        stream.flush().await?;
        stages.changed().await.map_err(io::Error::other)?;
    }
}

#[cfg(test)]
mod tests {
    use super::TurnStage::{self, Leaving, Ready, Released, Unready};

    #[test]
    fn stages_keep_their_numbers() {
        assert_eq!([0, 1, 2, 3, 4].map(TurnStage::from_byte), [Unready, Ready, Leaving, Released, Unready]);
    }
}

//! A balancer that pins sessions to replicas with a `Secure` cookie. Like Traefik, it responds with a bare 404 while
//! loading its routes, and picks another replica for an unknown cookie.

use std::net::SocketAddr;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{COOKIE, SET_COOKIE};
use hyper::{Request, Response, StatusCode};
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::balancer::{ResponseBody, bad_gateway, forward, text_response};
use super::server;

const DOWN_TIME: Duration = Duration::from_millis(300);
const LOADING_TIME: Duration = Duration::from_millis(500);
const BACKLOG: u32 = 4_096;

/// The replicas, with the one for the next new session first. Empty while the routes load.
type Replicas = watch::Sender<Vec<SocketAddr>>;

/// Dropping the balancer closes its connections.
#[derive(Debug)]
pub struct StickyBalancer {
    address: SocketAddr,
    replicas: Replicas,
    accepting: JoinSet<()>,
}

impl StickyBalancer {
    /// Listens on a free port of the first replica's host.
    pub fn start(replicas: Vec<SocketAddr>) -> anyhow::Result<StickyBalancer> {
        let socket = bind(SocketAddr::new(replicas[0].ip(), 0))?;
        let mut sticky = StickyBalancer {
            address: socket.local_addr()?,
            replicas: Replicas::new(replicas),
            accepting: JoinSet::new(),
        };
        sticky.listen(socket)?;
        Ok(sticky)
    }

    pub fn url(&self) -> String {
        format!("http://{}/mcp", self.address)
    }

    pub fn set_replicas(&self, replicas: Vec<SocketAddr>) {
        self.replicas.send_replace(replicas);
    }

    /// Responds with 404 for a short time. Connections stay open.
    pub async fn reload(&self) {
        let replicas = self.replicas.send_replace(Vec::new());
        sleep(LOADING_TIME).await;
        self.set_replicas(replicas);
    }

    /// Closes all connections, refuses new ones for a short time, and reloads.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.accepting.shutdown().await;
        let socket = bind(self.address)?; // reserves the port
        sleep(DOWN_TIME).await;
        self.listen(socket)?;
        self.reload().await;
        Ok(())
    }

    fn listen(&mut self, socket: TcpSocket) -> anyhow::Result<()> {
        let replicas = self.replicas.clone();
        let handler = move |request| route(request, replicas.clone());
        self.accepting.spawn(server::serve(socket.listen(BACKLOG)?, handler));
        Ok(())
    }
}

fn bind(address: SocketAddr) -> std::io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

async fn route(request: Request<Incoming>, replicas: Replicas) -> Response<ResponseBody> {
    let cookie = request.headers().get(COOKIE);
    let named = cookie.and_then(|cookie| cookie.to_str().ok()?.strip_prefix("replica=")?.parse().ok());
    let known = named.filter(|replica| replicas.borrow().contains(replica));
    let Some(replica) = known.or_else(|| replicas.borrow().first().copied()) else {
        return text_response(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    if known.is_none() {
        replicas.send_modify(|all| all.sort_by_key(|other| *other == replica)); // to the back of the queue
    }
    let mut response = forward(request, replica).await.unwrap_or_else(|_| bad_gateway("Bad Gateway"));
    if known.is_none() {
        let cookie = format!("replica={replica}; Path=/; HttpOnly; Secure");
        response.headers_mut().insert(SET_COOKIE, cookie.parse().expect("an address is ASCII"));
    }
    response
}

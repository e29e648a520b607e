//! Sends the [exchanges](super::exchanges) directly and through proxies, and compares what both ends see.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_tests::real::haproxy::Haproxy;
use cluster_tests::real::traefik::Traefik;
use cluster_tests::real::{ports, wait_until};
use tokio::io::AsyncWriteExt as _;

use super::exchanges::{BROKEN_RESPONSES, Exchange, MALFORMED_REQUESTS, WELL_FORMED};
use super::wire::{End, Message, ask_by_http_2, listen, read_responses, with_crlf};
use super::{Site, request};

/// These may differ on each hop.
const HOP_BY_HOP: [&str; 2] = ["connection", "transfer-encoding"];

/// The server reads only the head of a request to this path.
const UNREAD_PATH: &str = "/unread";
const TIMEOUT: Duration = Duration::from_secs(30);

/// The facts of one exchange, by name.
type Facts = BTreeMap<String, String>;

/// A server that plays one exchange at a time.
#[derive(Default)]
struct Stage {
    response: &'static str,
    request: Option<Message>,
    /// The number of requests to [`UNREAD_PATH`].
    unread: usize,
}

struct Server {
    address: SocketAddr,
    stage: Arc<Mutex<Stage>>,
}

impl Server {
    async fn start() -> Server {
        let stage = Arc::<Mutex<Stage>>::default();
        let shared = stage.clone();
        let address = listen(move |end| Self::serve(end, shared.clone())).await;
        Server { address, stage }
    }

    async fn serve(mut end: End, stage: Arc<Mutex<Stage>>) -> Option<()> {
        const CONTINUE: &str = "HTTP/1.1 100 Continue\n\n";
        loop {
            let mut request = end.head().await?;
            if request.start.contains(UNREAD_PATH) {
                stage.lock().unwrap().unread += 1;
                return std::future::pending().await;
            }
            let response = stage.lock().unwrap().response;
            if response.starts_with(CONTINUE) {
                end.send(CONTINUE).await;
            }
            request.read_body(&mut end.0).await;
            if !request.is_complete {
                return None;
            }
            stage.lock().unwrap().request = Some(request);
            end.send(response.trim_start_matches(CONTINUE)).await;
            if response.contains("Connection: close") {
                return None;
            }
        }
    }

    /// Returns the request that the server has got, and the responses that the client has.
    async fn play(
        &self,
        exchange: &Exchange,
        to: SocketAddr,
        by_http_2: bool,
    ) -> (Option<Message>, Vec<Message>) {
        *self.stage.lock().unwrap() = Stage { response: exchange.response, ..Stage::default() };
        let text = exchange.request.replacen('\n', "\nHost: shop.test\nX-Key: k\n", 1);
        let responses = if by_http_2 {
            let bytes = with_crlf(&text);
            let mut bytes = bytes.as_bytes();
            let mut request = Message::read_head(&mut bytes).await.unwrap();
            request.read_body(&mut bytes).await;
            ask_by_http_2(to, &request).await
        } else {
            let mut client = End::connect(to).await;
            client.send(&text).await;
            read_responses(&mut client.0, text.split(' ').next().unwrap()).await.unwrap_or_default()
        };
        let request = self.stage.lock().unwrap().request.take();
        (request, responses)
    }

    async fn facts(&self, exchange: &Exchange, to: SocketAddr, by_http_2: bool) -> Facts {
        let (request, responses) = self.play(exchange, to, by_http_2).await;
        let mut facts = Facts::new();
        let responses =
            responses.iter().enumerate().map(|(index, response)| (format!("response {index}"), response));
        for (name, message) in request.iter().map(|request| ("request".to_owned(), request)).chain(responses)
        {
            let Message { start, fields, body, trailers, is_complete } = message;
            facts.insert(name.clone(), format!("{start} {body:?} {trailers:?}, complete: {is_complete}"));
            for (field, value) in fields.iter().filter(|(field, _)| !HOP_BY_HOP.contains(&field.as_str())) {
                facts.insert(format!("{name}, {field}"), value.clone());
            }
        }
        facts
    }

    /// Returns the facts of the direct exchange that are the same through `control`.
    async fn facts_kept_by(&self, exchange: &Exchange, control: SocketAddr, by_http_2: bool) -> Facts {
        let mut direct = self.facts(exchange, self.address, false).await;
        let kept = self.facts(exchange, control, by_http_2).await;
        assert!(kept.contains_key("request"), "the control fails: RFC {}", exchange.rule);
        direct.retain(|name, value| kept.get(name) == Some(value));
        direct
    }

    async fn succeeds(&self, exchange: &Exchange, to: SocketAddr, by_http_2: bool) -> bool {
        let (_, responses) = self.play(exchange, to, by_http_2).await;
        responses.last().is_some_and(|response| response.start == "200" && response.is_complete)
    }
}

/// Returns how Ringway is worse than the proxy at `control`, which has an address for each version of HTTP. Without a
/// control, every fact of the direct exchange counts.
async fn differences(server: &Server, control: Option<[SocketAddr; 2]>) -> Vec<String> {
    let site = Site::start(server.address, "").await;
    let mut found = Vec::new();
    for by_http_2 in [false, true] {
        let control = control.map(|addresses| addresses[usize::from(by_http_2)]);
        let applies = |exchange: &&Exchange| !(by_http_2 && exchange.needs_http_1);
        let mut report = |exchange: &Exchange, way: &str, what: String| {
            found.push(format!("RFC {} ({way}, HTTP/2: {by_http_2}): {what}", exchange.rule));
        };

        for exchange in WELL_FORMED.iter().filter(applies) {
            let expected = match control {
                Some(control) => server.facts_kept_by(exchange, control, by_http_2).await,
                None => server.facts(exchange, server.address, false).await,
            };
            for (way, entry) in site.ways() {
                let facts = server.facts(exchange, entry, by_http_2).await;
                for (name, value) in expected.iter().filter(|(name, value)| facts.get(*name) != Some(value)) {
                    report(exchange, way, format!("{name} is {:?} instead of {value:?}", facts.get(name)));
                }
            }
        }

        for exchange in BROKEN_RESPONSES.iter().chain(MALFORMED_REQUESTS).filter(applies) {
            if let Some(control) = control
                && server.succeeds(exchange, control, by_http_2).await
            {
                continue;
            }
            for (way, entry) in site.ways() {
                if server.succeeds(exchange, entry, by_http_2).await {
                    report(exchange, way, "it looks like a success".to_owned());
                }
            }
        }
    }
    found
}

#[tokio::test]
async fn exchanges_pass_unchanged() {
    let found = differences(&Server::start().await, None).await;
    assert!(found.is_empty(), "{found:#?}");
}

/// Returns HAProxy, and its addresses for HTTP/1.1 and HTTP/2.
async fn start_haproxy(server: &Server) -> (Haproxy, [SocketAddr; 2]) {
    let control = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], ports::free_port().unwrap())));
    let config = format!(
        "defaults
    mode http
    timeout connect 5s
    timeout client 1m
    timeout server 1m
listen web
    bind {}
    bind {} proto h2
    server only {}
",
        control[0], control[1], server.address
    );
    (Haproxy::start(&config, control[1].port()).await.unwrap(), control)
}

#[tokio::test]
#[ignore = "needs HAProxy"]
async fn no_exchange_is_worse_than_through_haproxy() {
    let server = Server::start().await;
    let (_haproxy, control) = start_haproxy(&server).await;
    let found = differences(&server, Some(control)).await;
    assert!(found.is_empty(), "{found:#?}");
}

async fn start_traefik(server: &Server, proxy: SocketAddr) -> Traefik {
    let traefik = Traefik::before_http_2(proxy).await.unwrap();
    wait_until("Traefik has its routes", TIMEOUT, async || {
        server.play(&WELL_FORMED[0], traefik.address, false).await.0.is_some()
    })
    .await;
    traefik
}

/// HAProxy serves one user here. Ringway also has other users, whose uploads fill their streams on Traefik's connection.
#[tokio::test]
#[ignore = "needs HAProxy and Traefik"]
async fn no_exchange_is_worse_behind_traefik_among_other_users() {
    const UPLOADS: usize = 4;
    const UPLOAD_LEN: usize = 40_000_000;
    let server = Server::start().await;
    let (_haproxy, [_, haproxy]) = start_haproxy(&server).await;
    let control = start_traefik(&server, haproxy).await;
    let site = Site::start(server.address, "").await;
    let upload = request(&format!("POST {UNREAD_PATH}"), &format!("Content-Length: {UPLOAD_LEN}\n"), "");

    let mut found = Vec::new();
    for (way, entry) in site.ways() {
        let traefik = start_traefik(&server, entry).await;
        for _ in 0..UPLOADS {
            let mut user = End::connect(traefik.address).await;
            user.send(&upload).await;
            tokio::spawn(async move { user.0.write_all(&vec![0; UPLOAD_LEN]).await });
        }
        wait_until("all uploads have begun", TIMEOUT, async || {
            server.stage.lock().unwrap().unread == UPLOADS
        })
        .await;

        // Traefik answers `OPTIONS *` by itself.
        let passes_traefik =
            |exchange: &&Exchange| !exchange.needs_http_1 && !exchange.request.starts_with("OPTIONS *");
        for exchange in WELL_FORMED.iter().filter(passes_traefik) {
            let expected = server.facts_kept_by(exchange, control.address, false).await;
            let facts = server.facts(exchange, traefik.address, false).await;
            let lost = expected.iter().filter(|(name, value)| facts.get(*name) != Some(value));
            found.extend(
                lost.map(|(name, value)| format!("RFC {} ({way}): {name} is not {value:?}", exchange.rule)),
            );
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

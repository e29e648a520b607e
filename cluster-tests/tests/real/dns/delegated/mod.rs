//! SDK clients reach clusters by delegated names, through a real recursive resolver, while their entry nodes fail.
//! The five faults run side by side. The measured times are written to `target/dns.md`.

mod drivers;
mod site;

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::chaos::links::Links;
use cluster_tests::real::cluster::{Cluster, SETTLE_DEADLINE};
use cluster_tests::real::cpu::Cost;
use cluster_tests::real::places;
use cluster_tests::real::tours::Guest;
use cluster_tests::real::upstream::Upstream;
use cluster_tests::real::wait::wait_for;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

use drivers::{Driver, Event, Kind, TIMEOUT, now};
use site::{Fault, RESOLVER};

/// Seconds after the fault at which a new client of each SDK starts. The last one has to work.
const STARTS_S: [u64; 3] = [1, 4, 10];
/// Connected clients are watched until a call that timed out has been followed by some more.
const WATCH: Duration = Duration::from_secs(TIMEOUT.as_secs() + 10);

/// Seconds from a fault until its victim had left the answers.
struct Left {
    /// The time of the fault.
    struck: f64,
    nodes: f64,
    resolver: f64,
}

#[tokio::test]
#[ignore = "needs root, unbound, Node.js and Python"]
async fn clients_survive_their_entry_node_as_root() {
    let _cpu = Cost::TwoCores.reserve().await;
    if !site::is_isolated("dns::delegated::clients_survive_their_entry_node_as_root").await {
        return;
    }
    let (dir, links) = (places::scratch("dns").unwrap(), site::links().await);
    let unbound = site::resolver(&links, &dir).await;
    let mut drivers = Guest::ALL.map(|sdk| Driver::start(sdk, &dir));
    let upstream = Upstream::fixture_at(&[], &format!("{}:0", links.here())).await.unwrap();
    let mut clusters = join_all(Fault::ALL.map(|fault| site::cluster(fault, &links, &upstream.url))).await;
    // The victims are alone at first, so each is both the entry node and the owner of its clients' sessions.
    connect(&mut drivers).await;
    join_all(
        clusters.iter_mut().zip(Fault::ALL).map(|(cluster, fault)| site::grow(cluster, fault, &links, 3)),
    )
    .await;
    site::delegate_to_all(&unbound, &links, &dir).await;

    let began = Instant::now();
    let strikes =
        Fault::ALL.into_iter().zip(&clusters).map(|(fault, cluster)| strike(fault, cluster, &links));
    let mut started = Vec::new();
    let mut start = async |second: u64| {
        sleep_until(began + Duration::from_secs(second)).await;
        started.push(now());
        open(&mut drivers, &second.to_string()).await;
    };
    let [first, second, last] = STARTS_S;
    let (left, ()) = tokio::join!(join_all(strikes), async {
        start(first).await;
        start(second).await;
    });
    // Not before the resolver has dropped the victims, however busy the machine is.
    start(last).await;
    sleep_until(began + WATCH).await;

    let table = table(&drivers, &left, &started, now());
    std::fs::write(places::target().join("dns.md"), &table).unwrap();
    println!("{table}");
    for (fault, left) in Fault::ALL.into_iter().zip(&left) {
        for driver in &drivers {
            let what = format!("{} works after the fault {fault:?}", driver.sdk.name());
            wait_for(&what, SETTLE_DEADLINE, async || judge(driver, fault, left)).await;
        }
    }
}

fn session(fault: Fault, role: &str) -> String {
    format!("{}/{role}", fault.label())
}

/// Opens a session with each SDK at each cluster.
async fn open(drivers: &mut [Driver], role: &str) {
    for driver in drivers {
        for fault in Fault::ALL {
            let url = format!("http://{}:8080/mcp", fault.name());
            driver.open(&session(fault, role), &url, role == "connected").await;
        }
    }
}

/// Opens the sessions that stay, and waits until each has results and notifications.
async fn connect(drivers: &mut [Driver]) {
    open(drivers, "connected").await;
    for fault in Fault::ALL {
        for driver in &*drivers {
            wait_for(&format!("{} is connected", driver.sdk.name()), 4 * SETTLE_DEADLINE, async || {
                let events = driver.events(&session(fault, "connected"));
                let has = |kind| of(&events, kind).count() > 0;
                ensure!(has(Kind::Result) && has(Kind::Notification), "{events:?}");
                Ok(())
            })
            .await;
        }
    }
}

async fn strike(fault: Fault, cluster: &Cluster, links: &Links) -> Left {
    let struck = now();
    fault.strike(cluster, links).await.unwrap();
    let [_, others @ ..] = fault.nodes();
    let left = async |server: SocketAddr| {
        site::resolves(server, fault, links, &others).await;
        now() - struck
    };
    let [first, second] = others.each_ref().map(|node| SocketAddr::from((links.front(node), 53)));
    let (first, second, resolver) = tokio::join!(left(first), left(second), left(RESOLVER));
    Left { struck, nodes: first.max(second), resolver }
}

fn of(events: &[Event], kind: Kind) -> impl Iterator<Item = &Event> {
    events.iter().filter(move |event| event.kind == kind)
}

fn judge(driver: &Driver, fault: Fault, left: &Left) -> anyhow::Result<()> {
    let late = driver.events(&session(fault, &STARTS_S[2].to_string()));
    ensure!(of(&late, Kind::Result).count() == 1, "the new client: {late:?}");

    let events = driver.events(&session(fault, "connected"));
    let counts: Vec<u64> = of(&events, Kind::Result).map(|event| event.detail.parse().unwrap()).collect();
    ensure!(counts.is_sorted_by(|a, b| a < b), "the session has lost its state: {counts:?}");
    // No server can close the connections to a hung or unreachable host.
    if matches!(fault, Fault::Hung | Fault::BlackHoled) {
        return Ok(());
    }
    // The Python SDKs give up their session when a connection breaks during a request.
    let is_python = matches!(driver.sdk, Guest::PythonV1 | Guest::PythonV2);
    if is_python && fault != Fault::Drained && of(&events, Kind::Died).count() > 0 {
        return Ok(());
    }
    for kind in [Kind::Result, Kind::Notification] {
        let continues = of(&events, kind).any(|event| event.at > left.struck + STARTS_S[2] as f64);
        ensure!(continues, "the connected client gets no {kind:?}; the last event is {:?}", events.last());
    }
    Ok(())
}

fn table(drivers: &[Driver], left: &[Left], started: &[f64], end: f64) -> String {
    let starts: Vec<_> = started.iter().map(|at| format!("{:.0}", at - left[0].struck)).collect();
    let mut table = format!(
        "| fault | leaves the nodes' answers | leaves the resolver's | SDK | first result of a new client at {} s \
        | connected: longest wait for a result | for a notification | failed calls |\n{}|\n",
        starts.join(", "),
        "|---".repeat(8)
    );
    for (fault, Left { struck, nodes, resolver }) in Fault::ALL.into_iter().zip(left) {
        let mut first_cells = format!("{} | {nodes:.1} s | {resolver:.1} s", fault.label());
        for driver in drivers {
            let events = driver.events(&session(fault, "connected"));
            let [result, notification] =
                [Kind::Result, Kind::Notification].map(|kind| longest_wait(&events, kind, *struck, end));
            let cells = [
                driver.sdk.name(),
                &first_results(driver, fault, started),
                &result,
                &notification,
                &errors(&events),
            ];
            writeln!(table, "| {first_cells} | {} |", cells.join(" | ")).unwrap();
            first_cells = "| |".to_owned();
        }
    }
    table
}

/// How long each new client took to connect and get a result.
fn first_results(driver: &Driver, fault: Fault, started: &[f64]) -> String {
    let times = STARTS_S.iter().zip(started).map(|(second, started)| {
        let events = driver.events(&session(fault, &second.to_string()));
        let result = of(&events, Kind::Result).next();
        result.map_or("fails".to_owned(), |result| format!("{:.1} s", result.at - started))
    });
    times.collect::<Vec<_>>().join(", ")
}

fn longest_wait(events: &[Event], kind: Kind, from: f64, end: f64) -> String {
    let times = of(events, kind).map(|event| event.at).filter(|at| *at > from);
    let times: Vec<_> = std::iter::once(from).chain(times).collect();
    let longest = times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max);
    let unfinished = end - times[times.len() - 1];
    if unfinished > longest.max(3.0) { format!("over {unfinished:.0} s") } else { format!("{longest:.1} s") }
}

fn errors(events: &[Event]) -> String {
    let died = if of(events, Kind::Died).count() > 0 { ", gave up" } else { "" };
    format!("{}{died}", of(events, Kind::Error).count())
}

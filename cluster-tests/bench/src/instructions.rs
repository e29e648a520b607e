//! `bench instructions`: counts the instructions and allocations of a call, with two nodes under callgrind.
//!
//! Calls are sent in batches, one call on each connection, so that they share wake-ups and datagrams as on a busy node.
//! A single connection shows the cost on an idle node. The nodes' clocks nearly stand still (`slow_clock`), so that
//! periodic work does not count, however slowly the calls run.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;

use super::callgrind::{Callgrind, Counts};
use super::context::{Bench, Size, progress};
use super::cores::CoreSet;
use super::guards::{Company, Guards};
use super::load::{self, AnyClient, CONNECTIONS, Expect};
use super::nodes::Nodes;
use super::report::{self, Figure, Goal, Report, RunInfo, Spread};
use super::shape::{SIZES, Shape};
use super::users::User;
use super::{backend, builds, children, slow_clock};
use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::https;
use cluster_tests::real::process::Process;
use cluster_tests::real::wait;

const CASE: &str = "instructions";

const ENTRY: &str = "a";
const OWNER: &str = "b";

const ROUNDS: usize = 3;
const CALLS: u32 = 640;
/// The mix has many shapes, so each gets one short round.
const MIX_CALLS: u32 = 64;

/// valgrind takes some seconds of CPU time to load a node.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the nodes must be healthy before their clocks slow down.
const STEADY_TIME: Duration = Duration::from_secs(2);

/// The remaining lease that a node needs. With slow clocks, it lasts ten minutes.
const LEASE_MIN_SECONDS: f64 = 0.6;

const LOCAL_INSTRUCTIONS_GOAL: f64 = 26_000.0;
const LOCAL_ALLOCATIONS_GOAL: f64 = 15.0;
const FORWARDED_INSTRUCTIONS_GOAL: f64 = 80_000.0;

/// A kind of call, sent to the entry node.
struct Call {
    /// The name in the file names of the profiles.
    name: String,
    request: Arc<[u8]>,
    expect: Expect,
    rounds: usize,
    /// The number of calls in a round.
    count: u32,
}

impl Call {
    fn small(name: &str, request: Arc<[u8]>, expect: Expect) -> Call {
        Call { name: name.to_owned(), request, expect, rounds: ROUNDS, count: CALLS }
    }

    /// Sends the call `times` in all, in batches of one call for each client. The `entry` node is stopped while a batch is
    /// written: the count would otherwise depend on how many calls arrive before the node wakes.
    async fn repeat(&self, entry: &Process, clients: &mut [AnyClient], times: u32) -> anyhow::Result<()> {
        let is_batch = clients.len() > 1;
        for _ in 0..times as usize / clients.len() {
            if is_batch {
                entry.freeze()?;
            }
            let calls = try_join_all(clients.iter_mut().map(|client| self.send(client)));
            tokio::try_join!(biased; calls, async { if is_batch { entry.thaw() } else { Ok(()) } })?;
        }
        Ok(())
    }

    async fn send(&self, client: &mut AnyClient) -> anyhow::Result<()> {
        self.expect.check(&client.exchange(&self.request).await?)
    }
}

/// The counts per call in each round.
#[derive(Default)]
struct Rounds(Vec<Counts>);

impl Rounds {
    fn instructions(&self) -> Spread {
        Spread::new(self.0.iter().map(|counts| counts.instructions))
    }

    fn allocations(&self) -> Spread {
        Spread::new(self.0.iter().map(|counts| counts.allocations))
    }

    fn plus(&self, other: &Rounds) -> Rounds {
        let sum = |(one, other): (&Counts, &Counts)| Counts {
            instructions: one.instructions + other.instructions,
            allocations: one.allocations + other.allocations,
        };
        Rounds(self.0.iter().zip(&other.0).map(sum).collect())
    }
}

/// Counts the work of a cluster that runs under callgrind.
struct Meter<'a> {
    callgrind: &'a Callgrind,
    tls: Option<https::Client>,
    cluster: &'a Cluster,
    /// The directory for the profiles.
    dir: &'a Path,
}

impl Meter<'_> {
    /// Returns the work of each of `nodes` for `call`, sent over `connections`.
    async fn count<const N: usize>(
        &self,
        call: &Call,
        connections: usize,
        nodes: [&str; N],
    ) -> anyhow::Result<[Rounds; N]> {
        let pid = |node| self.cluster.node(node).process.pid();
        let entry = &self.cluster.node(ENTRY).process;
        let connect = |_| load::connect(self.cluster.listen(ENTRY), self.tls.as_ref());
        let mut clients = try_join_all((0..connections).map(connect)).await?;
        call.repeat(entry, &mut clients, call.count / 2).await?; // fills caches and pools
        let mut all = nodes.map(|_| Rounds::default());
        for round in 1..=call.rounds {
            progress(&format!("{CASE}: {}, round {round} of {}", call.name, call.rounds));
            for node in nodes {
                self.callgrind.reset(pid(node)).await?;
            }
            call.repeat(entry, &mut clients, call.count).await?;
            for (node, rounds) in nodes.into_iter().zip(&mut all) {
                let role = if node == ENTRY { "entry" } else { "owner" };
                let file = self.dir.join(format!("callgrind.{}.{connections}.{role}.out", call.name));
                let counts = self.callgrind.dump(pid(node), &file).await?;
                ensure!(counts.allocations > 0.0, "the profile names no allocator: is the program stripped?");
                let calls = f64::from(call.count);
                rounds.0.push(Counts {
                    instructions: counts.instructions / calls,
                    allocations: counts.allocations / calls,
                });
            }
        }
        Ok(all)
    }
}

/// Runs the measurement, then prints the report and saves it in `dir`, with the profiles of the last round.
pub async fn run(dir: &Path) -> anyhow::Result<()> {
    let callgrind = Callgrind::find()?;
    let bench = Bench::new(Size::FULL).await?;
    let began = Instant::now();
    let mut run_info = RunInfo::capture(builds::programs(&bench).await?);
    std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;

    progress("starting a backend, and two nodes under callgrind");
    let backend = children::backend().await?;
    let one_core = bench.cores.taskset_prefix(CoreSet::OneCore);
    let wrapper = [one_core, slow_clock::wrapper().await?, callgrind.wrapper()].concat();
    let plan = Plan::nodes(2).upstreams(std::slice::from_ref(&backend.url)).ready_within(START_TIMEOUT);
    let nodes = Nodes::start(plan.wrapper(ENTRY, wrapper.clone()).wrapper(OWNER, wrapper.clone()), 1).await?;
    let mut report = Report::default();
    measure(&Meter { callgrind: &callgrind, tls: None, cluster: &nodes.cluster, dir }, &nodes, &mut report)
        .await?;
    drop(nodes);

    let company = Company::new(1)?;
    for (name, guards) in
        [("bare", Guards::None), ("TLS only", Guards::TlsOnly(&company)), ("company", Guards::All(&company))]
    {
        let plan = Plan::nodes(1).config(guards.config(&backend.url)?).ready_within(START_TIMEOUT);
        let cluster = &plan.wrapper(ENTRY, wrapper.clone()).start().await?;
        let user = User::open_all(cluster, ENTRY, guards, 1).await?.remove(0);
        slow_clock::engage(&cluster.node(ENTRY).process)?;
        let meter = Meter { callgrind: &callgrind, tls: guards.tls_client(), cluster, dir };
        count_mix(&meter, name, &user, &mut report).await?;
    }

    run_info.finish(began.elapsed());
    print!("{}", report::save::save(&report, &run_info, dir)?);
    progress(&format!("saved in {}, with the callgrind profiles", dir.display()));
    Ok(())
}

async fn measure(meter: &Meter<'_>, nodes: &Nodes, report: &mut Report) -> anyhow::Result<()> {
    let at = nodes.cluster.listen(ENTRY);
    let result = |hops| Expect::CallResult { len: backend::RESPONSE_LEN, hops: Some(hops) };
    let calls = [
        Call::small("local", load::call(at, &nodes.own[0]), result("0")),
        Call::small("events", load::event_call(at, &nodes.own[0]), Expect::LocalEvent),
        Call::small("forwarded", load::call(at, &nodes.others[0]), result("1")),
    ];
    // Connect the nodes and let valgrind translate the code while timers still work.
    let mut client = load::connect(at, None).await?;
    for call in &calls {
        call.send(&mut client).await?;
    }
    let steady = async || check_steady(&nodes.cluster).await;
    wait::try_wait_for("the nodes have leases and use UDP", START_TIMEOUT, steady).await?;
    for node in [ENTRY, OWNER] {
        slow_clock::engage(&nodes.cluster.node(node).process)?;
    }

    let [local] = meter.count(&calls[0], CONNECTIONS, [ENTRY]).await?;
    let [streamed] = meter.count(&calls[1], CONNECTIONS, [ENTRY]).await?;
    let [local_alone] = meter.count(&calls[0], 1, [ENTRY]).await?;
    let [entry_alone, owner_alone] = meter.count(&calls[2], 1, [ENTRY, OWNER]).await?;
    // Measure batches last, when the single calls have lowered QUIC's round-trip estimate. With the estimate from
    // before the clocks slowed down, pacing would delay a batch for many seconds.
    let [entry, owner] = meter.count(&calls[2], CONNECTIONS, [ENTRY, OWNER]).await?;
    check_udp(&nodes.cluster).await.context("the machine was too busy for a valid count")?;
    let both = entry.plus(&owner);

    for (name, rounds) in [
        ("local", &local),
        ("local, answered with an event stream", &streamed),
        ("forwarded, entry node", &entry),
        ("forwarded, owner", &owner),
        ("forwarded, both nodes", &both),
        ("local, one at a time", &local_alone),
        ("forwarded, both nodes, one at a time", &entry_alone.plus(&owner_alone)),
    ] {
        report.row(Figure::new(CASE, "", "instructions", "1/call"), name, rounds.instructions());
        report.row(Figure::new(CASE, "", "allocations", "1/call"), name, rounds.allocations());
    }
    for (what, limit, unit, measured) in [
        ("a local call", LOCAL_INSTRUCTIONS_GOAL, "instructions", local.instructions()),
        ("a local call", LOCAL_ALLOCATIONS_GOAL, "allocations", local.allocations()),
        ("a forwarded call, both nodes", FORWARDED_INSTRUCTIONS_GOAL, "instructions", both.instructions()),
    ] {
        report.goal(what, Goal::AtMost(limit), unit, Some(&measured));
    }
    report.note(format!(
        "two nodes with default settings on one core, their clocks slowed to exclude periodic work; {ROUNDS} rounds of \
         {CALLS} calls, {CONNECTIONS} at a time; instructions in user space; allocations include reallocations"
    ));
    Ok(())
}

/// Counts a local call of each shape, and calls with large arguments. Large forwarded results depend on QUIC's timers,
/// which the slow clocks stop.
async fn count_mix(meter: &Meter<'_>, guards: &str, user: &User, report: &mut Report) -> anyhow::Result<()> {
    const MIX: &str = "instructions of the mix";
    let (at, session) = (meter.cluster.listen(ENTRY), &user.session);
    let results =
        Shape::all().map(|shape| (shape.to_string(), load::shaped_call(at, session, shape), shape.len));
    let is_usual = |shape: &Shape| shape.len == SIZES[1] && shape.has_session && !shape.is_event_stream;
    let arguments = Shape::all().filter(is_usual).map(|shape| {
        let request = load::call_with(at, session, "echo", &shape.response());
        (format!("arguments of {shape}"), request, backend::RESPONSE_LEN)
    });
    for (setting, request, len) in results.chain(arguments) {
        let call = Call {
            name: format!("{guards}, {setting}").replace(", ", "-").replace(' ', ""),
            request: user.authorize(&request),
            expect: Expect::FramedResult { len, hops: Some("0") },
            rounds: 1,
            count: MIX_CALLS,
        };
        let [counted] = meter.count(&call, CONNECTIONS, [ENTRY]).await?;
        report.row(Figure::new(MIX, &setting, "instructions", "1/call"), guards, counted.instructions());
        report.row(Figure::new(MIX, setting, "allocations", "1/call"), guards, counted.allocations());
    }
    report.print_compactly(MIX);
    Ok(())
}

/// Checks for a state that can last while the clocks are slow. A node that was slow to answer is reached over TCP for
/// some seconds.
async fn check_steady(cluster: &Cluster) -> anyhow::Result<()> {
    let began = Instant::now();
    while began.elapsed() < STEADY_TIME {
        tokio::time::sleep(STEADY_TIME / 4).await;
        check_udp(cluster).await?;
        for node in [ENTRY, OWNER] {
            let lease = cluster.metric(node, "ringway_lease_remaining_seconds", &[]).await?;
            ensure!(lease >= LEASE_MIN_SECONDS, "the lease of {node} ends in {lease} s");
        }
    }
    Ok(())
}

async fn check_udp(cluster: &Cluster) -> anyhow::Result<()> {
    for node in [ENTRY, OWNER] {
        let membership = cluster.admin_json(node, "/v1/members").await?;
        let mut members = membership["members"].as_array().context("no members")?.iter();
        ensure!(
            members.all(|listed_node| listed_node["transport"] != "tcp"),
            "{node} has fallen back to TCP"
        );
    }
    Ok(())
}

//! `bench instructions`: counts the instructions and allocations of a call, with two nodes under callgrind.
//!
//! One call is in flight at a time, so that no calls share a wake-up or a datagram. Heartbeats and gossip cost a fixed
//! amount per second, however slowly the calls run, so each node's idle rate is measured and subtracted.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use super::callgrind::{Callgrind, Counts};
use super::client::Client;
use super::context::{Bench, Size, progress};
use super::cores::CoreSet;
use super::load::{self, Expect};
use super::nodes::Nodes;
use super::report::{self, Figure, Goal, Report, RunInfo, Spread};
use super::{backend, builds, children};
use cluster_tests::real::cluster::{Cluster, Plan};

const CASE: &str = "instructions";

const ENTRY: &str = "a";
const OWNER: &str = "b";

const ROUNDS: usize = 3;
const CALLS: u32 = 1_500;

/// Calls before each round, which fill caches and pools, and let valgrind translate the code.
const WARM_UP_CALLS: u32 = 200;

const IDLE_TIME: Duration = Duration::from_secs(5);

const LOCAL_INSTRUCTIONS_GOAL: f64 = 26_000.0;
const LOCAL_ALLOCATIONS_GOAL: f64 = 15.0;
const FORWARDED_INSTRUCTIONS_GOAL: f64 = 80_000.0;

/// A kind of call, sent to the entry node.
struct Call {
    /// The name in the report and in the names of the profiles.
    name: &'static str,
    request: Arc<[u8]>,
    expect: Expect,
}

/// Counts the work of a cluster that runs under callgrind.
struct Meter<'a> {
    callgrind: Callgrind,
    cluster: &'a Cluster,
    /// The directory for the profiles.
    dir: &'a Path,
}

/// Runs the measurement, then prints the report and saves it in `dir`, with the profiles of the last round.
pub async fn run(dir: &Path) -> anyhow::Result<()> {
    let callgrind = Callgrind::find()?;
    let bench = Bench::new(Size::FULL).await?;
    let began = Instant::now();
    let mut run_info = RunInfo::capture(builds::programs(&bench).await?);
    std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;

    progress("starting a backend, and two nodes under callgrind");
    let _affinity = bench.cores.pin_to_load_core()?;
    let backend = children::backend().await?;
    let wrapper = [bench.cores.taskset_prefix(CoreSet::OneCore), callgrind.wrapper()].concat();
    let plan = Plan::nodes(2).upstreams(std::slice::from_ref(&backend.url));
    let nodes = Nodes::start(plan.wrapper(ENTRY, wrapper.clone()).wrapper(OWNER, wrapper), 1).await?;
    let meter = Meter { callgrind, cluster: &nodes.cluster, dir };
    let mut report = Report::default();
    measure(&meter, &nodes, &mut report).await?;

    run_info.finish(began.elapsed());
    print!("{}", report::save::save(&report, &run_info, dir)?);
    progress(&format!("saved in {}, with the callgrind profiles", dir.display()));
    Ok(())
}

async fn measure(meter: &Meter<'_>, nodes: &Nodes, report: &mut Report) -> anyhow::Result<()> {
    let at = nodes.cluster.listen(ENTRY);
    let result = |hops| Expect::CallResult { len: backend::RESPONSE_LEN, hops: Some(hops) };
    let local = Call { name: "local", request: load::call(at, &nodes.own[0]), expect: result("0") };
    let forwarded =
        Call { name: "forwarded", request: load::call(at, &nodes.others[0]), expect: result("1") };
    let streamed = Call {
        name: "local-events",
        request: load::event_call(at, &nodes.own[0]),
        expect: Expect::LocalEvent,
    };

    let idle = meter.idle_rates().await?;
    let [local, _] = meter.per_call(&local, idle).await?;
    let [streamed, _] = meter.per_call(&streamed, idle).await?;
    let [entry, owner] = meter.per_call(&forwarded, idle).await?;
    let both: Vec<Counts> = entry.iter().zip(&owner).map(|(entry, owner)| *entry + *owner).collect();

    let instructions = |rounds: &[Counts]| Spread::new(rounds.iter().map(|counts| counts.instructions));
    let allocations = |rounds: &[Counts]| Spread::new(rounds.iter().map(|counts| counts.allocations));
    for (name, rounds) in [
        ("local", &local),
        ("local, answered with an event stream", &streamed),
        ("forwarded, entry node", &entry),
        ("forwarded, owner", &owner),
        ("forwarded, both nodes", &both),
    ] {
        report.row(Figure::new(CASE, "", "instructions", "1/call"), name, instructions(rounds));
        report.row(Figure::new(CASE, "", "allocations", "1/call"), name, allocations(rounds));
    }
    for (what, limit, unit, measured) in [
        ("a local call", LOCAL_INSTRUCTIONS_GOAL, "instructions", instructions(&local)),
        ("a local call", LOCAL_ALLOCATIONS_GOAL, "allocations", allocations(&local)),
        ("a forwarded call, both nodes", FORWARDED_INSTRUCTIONS_GOAL, "instructions", instructions(&both)),
    ] {
        report.goal(what, Goal::AtMost(limit), unit, Some(&measured));
    }
    report.note(format!(
        "two nodes with default settings on one core; {ROUNDS} rounds of {CALLS} calls, one at a time; instructions in \
         user space; allocations include reallocations"
    ));
    report.note(format!(
        "the figures exclude a node's idle work of {:.0} instructions and {:.0} allocations per second; the profiles \
         include it",
        idle[0].instructions, idle[0].allocations
    ));
    Ok(())
}

impl Meter<'_> {
    /// Returns the work per second of the entry node and the owner while no call runs.
    async fn idle_rates(&self) -> anyhow::Result<[Counts; 2]> {
        progress(&format!("{CASE}: idle"));
        let rest = async {
            tokio::time::sleep(IDLE_TIME).await;
            Ok(())
        };
        let (counts, took) = self.count("idle", rest).await?;
        Ok(counts.map(|counts| counts * (1.0 / took.as_secs_f64())))
    }

    /// Returns the work per call of the entry node and the owner in each round, without their `idle` work.
    async fn per_call(&self, call: &Call, idle: [Counts; 2]) -> anyhow::Result<[Vec<Counts>; 2]> {
        let mut rounds = [Vec::new(), Vec::new()];
        for round in 1..=ROUNDS {
            // Writing a profile stops a node, on a busy machine for longer than its lease lasts.
            self.cluster.settled().await?;
            let mut client = Client::connect(self.cluster.listen(ENTRY)).await?;
            call.repeat(&mut client, WARM_UP_CALLS).await?;
            let (counts, took) = self.count(call.name, call.repeat(&mut client, CALLS)).await?;
            let seconds = took.as_secs_f64();
            progress(&format!("{CASE}: {}, round {round} of {ROUNDS}: {seconds:.1} s", call.name));
            for ((rounds, counts), idle) in rounds.iter_mut().zip(counts).zip(idle) {
                rounds.push((counts + idle * -seconds) * (1.0 / f64::from(CALLS)));
            }
        }
        Ok(rounds)
    }

    /// Returns the counts of the entry node and the owner during `work`, and the time that the counts cover.
    async fn count(
        &self,
        name: &str,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<([Counts; 2], Duration)> {
        let [entry, owner] = [ENTRY, OWNER].map(|node| self.cluster.node(node).process.pid());
        let [entry_file, owner_file] =
            ["entry", "owner"].map(|role| self.dir.join(format!("callgrind.{name}.{role}.out")));
        tokio::try_join!(self.callgrind.reset(entry), self.callgrind.reset(owner))?;
        let began = Instant::now();
        work.await?;
        let took = began.elapsed();
        let counts = tokio::try_join!(
            self.callgrind.dump(entry, &entry_file),
            self.callgrind.dump(owner, &owner_file)
        )?;
        ensure!(counts.0.allocations > 0.0, "the profile names no allocator: is the program stripped?");
        Ok((counts.into(), took))
    }
}

impl Call {
    async fn repeat(&self, client: &mut Client, times: u32) -> anyhow::Result<()> {
        for _ in 0..times {
            self.expect.check(&client.exchange(&self.request).await?)?;
        }
        Ok(())
    }
}

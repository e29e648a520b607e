//! The command line of `chaos`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Parser, Subcommand, ValueEnum};

use super::state::StateOptions;
use crate::real::binaries;
use ringway_chaos::schedule::FaultKind;

/// Injects faults into a real cluster under load, and reports what its clients observed.
///
/// Starts `ringway node` processes in front of real MCP servers, opens sessions, and calls them through random nodes
/// while injecting one fault at a time. Prints a verdict. Exits with 1 if a session was
/// lost or had two owners, a response was wrong, a node did not leave or return cleanly, or a call failed unexpectedly;
/// with 2 on a usage error; otherwise with 0.
///
/// No call may fail because of a drain, restart, rollout, packet loss or CPU load. During a kill, freeze or partition,
/// a call may fail only if it was sent through the affected node, or was in flight there and may have run.
///
/// Naming an upstream fault puts a sticky-cookie balancer in front of the replicas. Calls may fail during such a fault,
/// except config-reload. A session may lose its state only if its replica was killed.
///
/// A glitch (pause, cut, mute, deaf, flap, outage, partial, partial-one-way) must lose no state. No call may fail because
/// of an outage, or after the first 3 s of a partial fault. After a zone-loss every session must be served within 15 s.
/// With --agents, a drain, restart or rollout must fail no work that ends before the drain's deadline.
#[derive(Debug, Clone, Parser)]
#[command(name = "chaos", args_conflicts_with_subcommands = true)]
pub struct Options {
    #[command(subcommand)]
    pub mode: Option<Mode>,
    /// Number of nodes in the cluster
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(2..=20))]
    pub nodes: u8,
    /// Number of MCP sessions, opened through random nodes
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub sessions: u32,
    /// Sessions that also hold an open GET stream [default: a tenth]
    #[arg(long, value_name = "SESSIONS")]
    pub streams: Option<u32>,
    /// Further sessions, which each keep three long calls, elicitations or tasks running
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=5_000))]
    pub agents: u32,
    /// The longest work of an agent; the shortest takes milliseconds
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = time)]
    pub longest: Duration,
    /// Number of zones, to which the nodes are assigned in turn [default: no zones]
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=20))]
    pub zones: Option<u8>,
    /// Calls per second, over all sessions
    // Each call uses its own connection, whose port stays in TIME_WAIT for 60 s: 2,000 calls/s to 5 nodes occupy 24,000
    // of the 28,000 ports per node.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=2_000))]
    pub rate: u32,
    /// Faults to inject; each kind occurs once before any repeats
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = FaultKind::value_variants())]
    #[arg(value_parser = super::fault_kinds::parser())]
    pub faults: Vec<FaultKind>,
    /// How long to keep injecting faults; afterwards every session is checked once more
    #[arg(long = "for", value_name = "TIME", default_value = "60s", value_parser = time)]
    pub length: Duration,
    /// Number of faults to inject, however long they take
    #[arg(long, conflicts_with = "length")]
    pub count: Option<usize>,
    /// Duration of freeze, partition, one-way, partial, loss and busy faults [default: 10s, and for the first three up
    /// to 15s while sessions wait for their takeover]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub hold: Option<Duration>,
    /// Duration of pause, cut, mute, deaf and outage faults, and of the longest cut of a flap
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time)]
    pub glitch: Duration,
    /// The nodes' takeover_after setting [default: the nodes' default]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub takeover_after: Option<Duration>,
    /// The nodes' drain_timeout setting, the deadline of a SIGTERM [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub drain_timeout: Option<Duration>,
    /// How long a killed node stays down before it is restarted
    #[arg(long, value_name = "TIME", default_value = "4s", value_parser = time)]
    pub down: Duration,
    /// How long a drain may take [default: --drain-timeout]; a rollout then drains its nodes too, instead of sending them SIGTERM
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub drain_in: Option<Duration>,
    /// Pause between a recovery and the next fault
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = time)]
    pub pause: Duration,
    /// Number of nodes killed at once
    #[arg(long, value_name = "NODES", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=19))]
    pub kill_together: u8,
    /// How long clients keep using a node that is no longer ready, like a balancer's health check interval
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = time)]
    pub linger: Duration,
    /// How long a client waits for a response; a write that is in flight at a silent owner gets at least 25s
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = time)]
    pub deadline: Duration,
    /// The MCP servers: where they run and where they keep their state
    #[arg(long, value_enum, default_value_t = Upstreams::Http)]
    pub upstream: Upstreams,
    /// The ringway binary to test [default: built from this workspace]
    #[arg(long, value_name = "FILE", global = true)]
    pub ringway: Option<PathBuf>,
    /// The MCP server binary [default: built from this workspace]
    #[arg(long, value_name = "FILE", global = true)]
    pub fixture_mcp: Option<PathBuf>,
    /// Seed for the fault schedule; printed, so that a run can be repeated [default: from the clock]
    #[arg(long, global = true)]
    pub seed: Option<u64>,
    /// Run on loopback even if network namespaces are available
    #[arg(long)]
    pub loopback: bool,
    /// Ignored; accepted so that existing scripts keep running
    #[arg(long, value_name = "FILE", hide = true)]
    pub svg: Option<PathBuf>,
    /// Where to write the results as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

#[derive(Debug, Clone, Subcommand)]
pub enum Mode {
    /// Checks that no fault loses an acknowledged write to a stdio server
    ///
    /// Exits with 1 at the first lost or repeated write, corrupt database, 404 or notice of loss, and if a state does
    /// not come back or a writer makes no progress.
    State(StateOptions),
    /// Injects overlapping faults into a cluster with all features on
    ///
    /// Exits with 1 if data is lost or leaked, a call runs twice or gets no answer, a node exits, or a call fails or a
    /// server restarts without a fault that explains it.
    Overlap {
        /// The number of kills, drains, hangs and changes of size. Links are cut once for every three, a majority
        /// loses power once, and the other faults continue meanwhile
        #[arg(long, default_value_t = 3)]
        count: usize,
    },
    /// Upgrades the cluster of `overlap` node by node, and back, under pauses
    Upgrade {
        /// The released ringway binary, 0.8.0 or later
        #[arg(long, value_name = "FILE")]
        from: PathBuf,
    },
    /// Injects each kind of fault alone, and prints a table of what users notice
    Impact,
    /// Times writes beside etcd while one of three nodes is frozen, starved or lossy; needs etcd and tc
    Writes,
}

/// How the MCP servers behind the cluster are deployed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Upstreams {
    /// Replicas that all nodes share
    Http,
    /// One HTTP server per node, which dies with it
    Local,
    /// One process per session, with its state in memory
    Stdio,
    /// One process per session, with saved state, of which no acknowledged write may be lost
    Saved,
}

impl Options {
    /// Rejects invalid combinations of options.
    pub fn check(&self) -> Result<(), String> {
        if self.kill_together >= self.nodes {
            return Err(format!(
                "--kill-together {} leaves none of {} nodes",
                self.kill_together, self.nodes
            ));
        }
        if self.drain_in.is_some_and(|time| time < Duration::from_secs(1)) {
            return Err("--drain-in: a node needs 1s at least".to_owned());
        }
        if self.streams.is_some_and(|streams| streams > self.sessions) {
            return Err("--streams: more streams than --sessions".to_owned());
        }
        for program in self.ringway.iter().chain(&self.fixture_mcp) {
            binaries::find(program.clone()).map_err(|error| error.to_string())?;
        }
        if self.has_upstream_faults() && self.upstream != Upstreams::Http {
            return Err("--faults: upstream faults need --upstream http".to_owned());
        }
        if self.zones.is_some_and(|zones| zones > self.nodes) {
            return Err("--zones: more zones than --nodes".to_owned());
        }
        if self.zones.is_none() && self.faults.contains(&FaultKind::ZoneLoss) {
            return Err("--faults: zone-loss needs --zones".to_owned());
        }
        if self.nodes < 3 && self.faults.iter().any(|kind| kind.is_partial()) {
            return Err("--faults: partial faults need a third node".to_owned());
        }
        if self.agents > 0 && self.upstream == Upstreams::Saved {
            return Err("--agents: the server of --upstream saved has no long calls".to_owned());
        }
        Ok(())
    }

    pub(super) fn has_upstream_faults(&self) -> bool {
        self.faults.iter().any(|kind| matches!(kind, FaultKind::Upstream(_)))
    }

    /// How many sessions hold a stream.
    pub(super) fn streams(&self) -> u32 {
        self.streams.unwrap_or_else(|| self.sessions.div_ceil(10))
    }
}

/// The longest accepted duration; small enough to add to any `Instant`.
const DURATION_MAX: Duration = Duration::from_secs(1_000 * 24 * 3600);

/// Parses a duration such as `60s`, `0.5s` or `1h30m`.
fn time(text: &str) -> anyhow::Result<Duration> {
    Some(humantime::parse_duration(text)?).filter(|time| *time <= DURATION_MAX).context("too long")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // setup failures should fail the test
    use super::*;

    #[test]
    fn durations_require_valid_unit() {
        assert_eq!(time("500ms").unwrap(), Duration::from_millis(500));
        assert_eq!(time("2m").unwrap(), Duration::from_secs(120));
        assert_eq!(time("0.5s").unwrap(), Duration::from_millis(500));
        assert_eq!(time("0s").unwrap(), Duration::ZERO);
        for wrong in [
            "",
            "s",
            "60",
            "1001d",
            "-1s",
            "1.5.1s",
            ".s",
            "1e3s",
            "99999999999999999999s",
            "18446744073709551615h",
        ] {
            assert!(time(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn faults_parse_as_list_and_default_to_node_faults() {
        let line = "chaos --nodes 3 --faults kill,one-way,rollout --for 20s";
        let options = Options::try_parse_from(line.split(' ')).unwrap();
        assert_eq!(options.faults, [FaultKind::Kill, FaultKind::OneWay, FaultKind::Rollout]);
        assert_eq!((options.check(), options.streams()), (Ok(()), 20));
        let all = Options::try_parse_from(["chaos"]).unwrap().faults;
        assert_eq!(all, FaultKind::value_variants());
        assert!(Options::try_parse_from(["chaos", "--faults", "flood"]).is_err());
    }

    #[test]
    fn upstream_faults_need_shared_replicas() {
        for (upstream, is_ok) in [("http", true), ("local", false)] {
            let words = ["chaos", "--faults", "kill,replica-kill", "--upstream", upstream];
            assert_eq!(Options::try_parse_from(words).unwrap().check().is_ok(), is_ok);
        }
    }

    #[test]
    fn rejects_options_without_their_prerequisites() {
        for (line, is_ok) in [
            ("--faults zone-loss,flap,partial-one-way --zones 3", true),
            ("--faults zone-loss", false),
            ("--nodes 3 --zones 4", false),
            ("--nodes 2 --faults partial", false),
            ("--agents 1 --upstream stdio", true),
            ("--agents 1 --upstream saved", false),
        ] {
            let options = Options::try_parse_from(["chaos"].into_iter().chain(line.split(' '))).unwrap();
            assert_eq!(options.check().is_ok(), is_ok, "{line}");
        }
    }

    #[test]
    fn missing_program_is_a_usage_error() {
        for path in ["nope", "/"] {
            let options = Options::try_parse_from(["chaos", "--ringway", path]).unwrap();
            assert_eq!(options.check(), Err(format!("no program {path}")));
        }
    }

    #[test]
    fn rejects_killing_all_nodes_at_once() {
        let line = "chaos --nodes 3 --kill-together 3";
        assert!(Options::try_parse_from(line.split(' ')).unwrap().check().is_err());
    }
}

//! `vopr`: runs seeded cluster simulations with injected faults, named after TigerBeetle's simulator.
//!
//! `cargo vopr 42` prints one run as a log, and `cargo vopr --seeds 0..10000` runs many. `cargo vopr --mutations [SEEDS
//! [RULE]]` disables each rule in turn and shows which invariant fails. With `--upstream` first, the same commands
//! simulate upstream failures.

use ringway_decisions::link;
use sim::{Counts, Rule, Rules, TraceMode, upstream};
use std::ops::Range;
use std::process::ExitCode;
use std::time::Instant;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "usage: vopr SEED [--without RULE]
       vopr --seeds FROM..TO [SCENARIO]
       vopr --mutations [SEEDS [RULE]]
       vopr --large [NODES]
       vopr --membership NODES
       vopr --upstream [SEED [--without RULE] | --seeds FROM..TO | --mutations]";
/// Number of seeds to try with a rule disabled before the rule counts as unnecessary.
const MUTANTS_MAX: u64 = 10_000;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["--upstream", words @ ..] => upstream_command(words).unwrap_or_else(usage_error),
        ["--mutations"] => mutations(MUTANTS_MAX, Rule::all()),
        ["--mutations", seeds, rule] => {
            let rule = Rule::by_name(rule);
            let (Ok(seeds), Some(rule)) = (seeds.parse(), rule) else { return usage_error() };
            mutations(seeds, [rule])
        }
        ["--mutations", seeds] => {
            seeds.parse().map_or_else(|_| usage_error(), |seeds| mutations(seeds, Rule::all()))
        }
        ["--seeds", seeds] => range(seeds).map_or_else(usage_error, run_seeds),
        ["--seeds", seeds, scenario] => {
            let is_chosen = |seed: &u64| sim::scenario_name(*seed) == *scenario;
            let seeds = range(seeds).map(|seeds| seeds.filter(is_chosen));
            seeds.filter(|seeds| seeds.clone().next().is_some()).map_or_else(usage_error, run_seeds)
        }
        ["--large"] => run_large(1_000),
        ["--large", nodes] => nodes.parse().map_or_else(|_| usage_error(), run_large),
        ["--membership", nodes] => {
            nodes.parse().ok().filter(|nodes| *nodes > 1).map_or_else(usage_error, run_membership)
        }
        [seed] => seed.parse().map_or_else(|_| usage_error(), |seed| replay(seed, Rules::ALL)),
        [seed, "--without", rule] => {
            let rule = Rule::by_name(rule);
            let (Ok(seed), Some(rule)) = (seed.parse(), rule) else { return usage_error() };
            replay(seed, Rules::without(rule))
        }
        _ => usage_error(),
    }
}

fn range(text: &str) -> Option<Range<u64>> {
    let (from, to) = text.split_once("..")?;
    Some(from.parse().ok()?..to.parse().ok()?)
}

fn usage_error() -> ExitCode {
    eprintln!("{USAGE}");
    ExitCode::from(2)
}

fn replay(seed: u64, rules: Rules) -> ExitCode {
    let report = sim::run(seed, rules, TraceMode::Printed);
    match report.violation {
        None => {
            println!("world {seed}: no invariant is violated");
            ExitCode::SUCCESS
        }
        Some(violation) => {
            println!("world {seed}: {} is violated: {}", violation.invariant, violation.text);
            ExitCode::FAILURE
        }
    }
}

fn run_seeds(seeds: impl Iterator<Item = u64> + Send) -> ExitCode {
    let began = Instant::now();
    let tally = sim::run_many(seeds, |counts, failed| {
        if let Some((seed, violation)) = failed {
            eprintln!("seed {seed}: {} is violated: {}", violation.invariant, violation.text);
        }
        if counts.worlds.is_multiple_of(1_000) {
            eprintln!("{:>8} worlds, {:.0} a minute", counts.worlds, worlds_per_minute(counts, began));
        }
    });
    let counts = &tally.counts;
    println!("{} worlds in {:.0} s", counts.worlds, began.elapsed().as_secs_f64());
    println!("{:.0} worlds a minute", worlds_per_minute(counts, began));
    for (name, count) in Counts::FAULTS.iter().zip(counts.faults) {
        println!("{count:>12} x {name}");
    }

    for (count, name) in [
        (counts.verdicts, "incarnations ended by a verdict"),
        (counts.reborn, "processes that went on as another incarnation"),
        (counts.inherited, "sessions inherited"),
        (counts.revivals, "sessions revived"),
        (counts.given, "sessions given away"),
        (counts.sessions, "sessions opened"),
        (counts.work, "overlapping calls, elicitations and tasks"),
        (counts.overdue, "requests that outlasted a drain's deadline"),
        (counts.requests, "requests"),
        (counts.messages, "datagrams"),
        (counts.events, "events"),
    ] {
        println!("{count:>12} {name}");
    }

    for (seed, violation) in tally.failed.iter().take(20) {
        println!("seed {seed}: {} is violated: {}", violation.invariant, violation.text);
    }
    match tally.failed.first() {
        None => ExitCode::SUCCESS,
        Some((seed, _)) => {
            println!("{} worlds failed; the smallest seed is {seed}", tally.failed.len());
            ExitCode::FAILURE
        }
    }
}

fn worlds_per_minute(counts: &Counts, began: Instant) -> f64 {
    counts.worlds as f64 * 60.0 / began.elapsed().as_secs_f64()
}

/// Maximum time until all nodes know of a join or a death.
const PROPAGATION_MS_MAX: u64 = 5_000;

fn run_large(nodes_max: usize) -> ExitCode {
    println!("Only leases are simulated; gossip is modelled as a delay.");
    println!(
        "| nodes | all know a join | all know a death | datagrams/s per node | peak datagrams/s after a death |"
    );
    println!("|---|---|---|---|---|");
    let mut in_time = true;
    for nodes in [10, 100, nodes_max] {
        let report = sim::large(nodes, 1);
        let ms = |time: Option<u64>| time.map_or("never".to_owned(), |ms| format!("{ms} ms"));
        in_time &= [report.join_ms, report.death_ms]
            .iter()
            .all(|time| time.is_some_and(|ms| ms <= PROPAGATION_MS_MAX));
        let join = ms(report.join_ms);
        let death = ms(report.death_ms);
        println!(
            "| {} | {join} | {death} | {:.0} | {} |",
            report.nodes, report.sent_per_node_and_s, report.burst
        );
    }
    if in_time { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_membership(nodes_max: u16) -> ExitCode {
    println!(
        "| nodes | all know each other | all know a loss | idle, kB/s per node: gossip; leases; lifelines |"
    );
    println!("|---|---|---|---|");
    for nodes in [8, 64, 100].into_iter().filter(|nodes| *nodes < nodes_max).chain([nodes_max]) {
        let Some(report) = sim::membership(nodes) else {
            println!("{nodes} nodes did not agree");
            return ExitCode::FAILURE;
        };
        let rates = [report.gossip_rate, report.lease_rate, report.lifeline_rate]
            .map(|rate| format!("{:.1}", rate / 1e3));
        println!("| {nodes} | {:.1?} | {:.1?} | {} |", report.start, report.loss, rates.join("; "));
    }
    ExitCode::SUCCESS
}

fn mutations(worlds: u64, rules: impl IntoIterator<Item = Rule>) -> ExitCode {
    let mut all_caught = true;
    println!("| rule left out | invariant | at seed | what is seen |\n|---|---|---|---|");
    for rule in rules {
        let found = sim::mutate(rule, 0..worlds);
        match found.caught {
            Some((seed, violation)) => {
                println!("| {rule} | {} | {seed} | {} |", violation.invariant, violation.text);
            }
            None => {
                all_caught = false;
                println!("| {rule} | - | - | nothing in {} worlds |", found.worlds);
            }
        }
    }
    if all_caught { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn upstream_command(words: &[&str]) -> Option<ExitCode> {
    let passed = match words {
        [] => upstream_seeds(0..100_000),
        ["--seeds", seeds] => upstream_seeds(range(seeds)?),
        ["--mutations"] => upstream_mutations(),
        [seed] => upstream_replay(seed.parse().ok()?, link::LinkRules::ALL),
        [seed, "--without", rule] => {
            let rule = link::LinkRule::ALL.into_iter().find(|candidate| format!("{candidate:?}") == *rule)?;
            upstream_replay(seed.parse().ok()?, link::LinkRules::without(rule))
        }
        _ => return None,
    };
    Some(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn upstream_replay(seed: u64, rules: link::LinkRules) -> bool {
    upstream::run(seed, rules, true)
        .inspect(|_| println!("world {seed} is clean"))
        .inspect_err(|violation| println!("world {seed}: {violation}"))
        .is_ok()
}

fn upstream_seeds(seeds: Range<u64>) -> bool {
    let mut total = upstream::Counts::new();
    let mut failed = 0;
    for seed in seeds.clone() {
        match upstream::run(seed, link::LinkRules::ALL, false) {
            Ok(counts) => {
                for (name, count) in counts {
                    *total.entry(name).or_default() += count;
                }
            }
            Err(violation) => {
                println!("seed {seed}: {violation}");
                failed += 1;
            }
        }
    }

    for (name, count) in total {
        println!("{count:>12} {name}");
    }
    println!("{failed} of {} worlds failed", seeds.count());
    failed == 0
}

fn upstream_mutations() -> bool {
    println!("| rule left out | at seed | what is seen |\n|---|---|---|");
    let mutants = link::LinkRule::ALL.map(|rule| (rule, upstream::mutate(rule, 0..MUTANTS_MAX)));
    for (rule, caught) in &mutants {
        match caught {
            Some((seed, violation)) => println!("| {rule:?} | {seed} | {violation} |"),
            None => println!("| {rule:?} | - | nothing in {MUTANTS_MAX} worlds |"),
        }
    }
    mutants.iter().all(|(_, caught)| caught.is_some())
}

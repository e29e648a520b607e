//! A short run of every fuzz target on a stable compiler: the corpus unchanged, and inputs derived from it
//! with a fixed seed, among them deep and wide ones.
//! Long runs use libFuzzer (`cluster-tests/fuzz`) with the same targets and corpus.

#![allow(clippy::unwrap_used)] // a test that can't prepare itself has failed

mod mutate;

use mutate::Mutator;
use ringway::fuzzing::{TARGETS, Target};
use std::collections::BTreeSet;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// So that all targets together take some seconds in a debug build. `RINGWAY_FUZZ_RUNS` is another number.
const RUNS: u64 = 7_500;
/// One deep and two wide inputs for this many short ones.
const RUNS_PER_LARGE: u64 = 2_500;
/// A large input takes a fraction of a second of CPU. This much means that the cost is not linear in its size.
const RUN_TIME_MAX: Duration = Duration::from_secs(5);
/// A fixed seed, so that a failure is due to a change in the code; `RINGWAY_FUZZ_SEED` sets another.
const SEED: u64 = 20_261_128;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz")
}

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name}: a number")))
}

/// The inputs that a target begins with, in the order of their names.
fn corpus(target: &Target) -> Vec<(PathBuf, Vec<u8>)> {
    let folder = folder().join("corpus").join(target.name);
    let files = std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    paths.sort();
    paths.into_iter().map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}

/// The CPU time of this thread, which does not grow with the machine's load.
fn cpu_time() -> Duration {
    nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap().into()
}

/// Runs one input; what is wrong with it, if anything.
fn tried(target: &Target, input: &[u8]) -> Result<(), String> {
    let started = cpu_time();
    let ended = panic::catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
    let took = cpu_time() - started;
    match ended {
        Err(_) => Err("panicked (its message stands above)".to_owned()),
        Ok(()) if took > RUN_TIME_MAX => Err(format!("took {took:?}")),
        Ok(()) => Ok(()),
    }
}

fn run(name: &str) {
    let target = TARGETS.iter().find(|target| target.name == name).unwrap();
    let (seed, runs) = (variable("RINGWAY_FUZZ_SEED", SEED), variable("RINGWAY_FUZZ_RUNS", RUNS));
    let (corpus, started) = (corpus(target), Instant::now());
    for (path, input) in &corpus {
        tried(target, input).unwrap_or_else(|what| panic!("{name}: {} {what}", path.display()));
    }
    let inputs: Vec<_> = corpus.into_iter().map(|(_, input)| input).collect();
    let mut mutator = Mutator::new(seed, &inputs, target.tokens, target.len_max);
    for run in 0..runs {
        let input = mutator.next();
        if let Err(what) = tried(target, &input) {
            let path = save(&format!("{name}-{seed}-{run}"), &input);
            panic!("{name}: run {run} of seed {seed} {what}; its input is {}", path.display());
        }
    }
    println!("{name}: {} of the corpus and {runs} more, {:.1?}", inputs.len(), started.elapsed());
}

fn run_large(name: &str) {
    let target = TARGETS.iter().find(|target| target.name == name).unwrap();
    let inputs: Vec<_> = corpus(target).into_iter().map(|(_, input)| input).collect();
    let mut mutator =
        Mutator::new(variable("RINGWAY_FUZZ_SEED", SEED), &inputs, target.tokens, target.len_max);
    let check = |input: Vec<u8>| {
        // Saved first, because a stack overflow ends the process.
        let path = save(&format!("{name}-large"), &input);
        tried(target, &input).unwrap_or_else(|what| panic!("{name}: {} {what}", path.display()));
    };
    target.tokens.iter().for_each(|token| check(mutator.with_run(token)));
    for _ in 0..variable("RINGWAY_FUZZ_RUNS", RUNS) / RUNS_PER_LARGE {
        [mutator.deep(), mutator.wide(), mutator.wide()].into_iter().for_each(check);
    }
}

fn save(name: &str, input: &[u8]) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("../fuzz");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join(name), input).unwrap();
    folder.join(name)
}

macro_rules! short_runs {
    ($($name:ident),+) => {
        mod short_run {
            $(#[test] fn $name() { super::run(stringify!($name)); })+
        }

        mod deep_and_wide {
            $(#[test] fn $name() { super::run_large(stringify!($name)); })+
        }

        const TESTED: &[&str] = &[$(stringify!($name)),+];
    };
}

short_runs!(
    codec,
    config,
    credentials,
    events,
    headers,
    heads,
    lines,
    logins,
    modern,
    names,
    peers,
    requests,
    responses,
    rpc,
    seal,
    urls
);

#[test]
fn the_programs_the_corpus_and_the_tests_are_of_the_targets_and_no_others() {
    let targets: BTreeSet<_> = TARGETS.iter().map(|target| target.name.to_owned()).collect();
    assert_eq!(TESTED.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>(), targets);

    let of_folder = |name: &str| -> BTreeSet<String> {
        let files = std::fs::read_dir(folder().join(name)).unwrap();
        files.map(|file| file.unwrap().path().file_stem().unwrap().to_str().unwrap().to_owned()).collect()
    };
    assert_eq!(of_folder("fuzz_targets"), targets);
    assert_eq!(of_folder("corpus"), targets);

    let manifest = std::fs::read_to_string(folder().join("Cargo.toml")).unwrap();
    let named = manifest
        .lines()
        .filter_map(|line| line.strip_prefix("path = \"fuzz_targets/")?.strip_suffix(".rs\""));
    assert_eq!(named.map(str::to_owned).collect::<BTreeSet<_>>(), targets);
    for name in &targets {
        let program = std::fs::read_to_string(folder().join(format!("fuzz_targets/{name}.rs"))).unwrap();
        assert!(program.contains(&format!("ringway::fuzzing::{name}(bytes)")), "{name} runs something else");
    }
}

#[test]
fn an_input_that_panics_or_hangs_is_found() {
    let failing =
        Target { name: "failing", run: |bytes| assert!(bytes.len() < 3), tokens: &["x"], len_max: 10 };
    let inputs = [b"a".to_vec(), b"b".to_vec()];
    let mut mutator = Mutator::new(1, &inputs, failing.tokens, failing.len_max);
    let found = (0..1_000).any(|_| tried(&failing, &mutator.next()).is_err());
    assert!(found, "a thousand inputs of at most ten bytes, and none of three");
}

#[test]
fn large_inputs_can_be_valid_json() {
    let inputs = [br#"{"params":{"a":1}}"#.to_vec()];
    let mut mutator = Mutator::new(1, &inputs, &["x"], 0);
    let nested = br#"{"params":"#.repeat(10_000);
    let deep = (0..50).map(|_| mutator.deep()).find(|input| input.starts_with(&nested)).unwrap();
    serde_json::from_slice::<&serde_json::value::RawValue>(&deep).unwrap();
    let mut wide = (0..50).filter_map(|_| serde_json::from_slice::<serde_json::Value>(&mutator.wide()).ok());
    assert!(wide.any(|json| json["params"].as_object().unwrap().len() > 10_000));
}

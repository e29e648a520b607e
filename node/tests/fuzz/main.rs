//! Runs every fuzz target briefly on stable Rust, with the corpus and with seeded mutations, including deep and wide
//! inputs. Long runs use libFuzzer (`cluster-tests/fuzz`).

#![allow(clippy::unwrap_used)] // test setup may panic

mod mutate;

use mutate::Mutator;
use ringway::fuzzing::{TARGETS, Target};
use std::collections::BTreeSet;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Runs per target, chosen so that all targets take a few seconds in a debug build. `RINGWAY_FUZZ_RUNS` overrides it.
const RUNS: u64 = 7_500;
/// One deep and two wide inputs are generated per this many short inputs.
const RUNS_PER_LARGE: u64 = 2_500;
/// A large input takes a fraction of a second of CPU time. Exceeding this limit indicates superlinear cost.
const RUN_TIME_MAX: Duration = Duration::from_secs(5);
/// Fixed, so that only a code change can cause a failure. `RINGWAY_FUZZ_SEED` overrides it.
const SEED: u64 = 20_261_128;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster-tests/fuzz")
}

fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name}: a number")))
}

/// Returns a target's corpus files, sorted by name.
fn corpus(target: &Target) -> Vec<(PathBuf, Vec<u8>)> {
    let folder = folder().join("corpus").join(target.name);
    let files = std::fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    paths.sort();
    paths.into_iter().map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}

/// Returns this thread's CPU time, which does not depend on the machine's load.
fn cpu_time() -> Duration {
    nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap().into()
}

/// Runs one input. Fails if the target panics or exceeds `RUN_TIME_MAX`.
fn run_input(target: &Target, input: &[u8]) -> Result<(), String> {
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
    let seed = env_number("RINGWAY_FUZZ_SEED", SEED);
    let runs = env_number("RINGWAY_FUZZ_RUNS", RUNS);
    let corpus = corpus(target);
    let started = Instant::now();
    for (path, input) in &corpus {
        run_input(target, input).unwrap_or_else(|what| panic!("{name}: {} {what}", path.display()));
    }
    let inputs: Vec<_> = corpus.into_iter().map(|(_, input)| input).collect();
    let mut mutator = Mutator::new(seed, &inputs, target.tokens, target.len_max);
    for run in 0..runs {
        let input = mutator.next();
        if let Err(what) = run_input(target, &input) {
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
        Mutator::new(env_number("RINGWAY_FUZZ_SEED", SEED), &inputs, target.tokens, target.len_max);
    let check = |input: Vec<u8>| {
        // Save the input first, because a stack overflow aborts the process.
        let path = save(&format!("{name}-large"), &input);
        run_input(target, &input).unwrap_or_else(|what| panic!("{name}: {} {what}", path.display()));
    };
    target.tokens.iter().for_each(|token| check(mutator.with_repeated_token(token)));
    for _ in 0..env_number("RINGWAY_FUZZ_RUNS", RUNS) / RUNS_PER_LARGE {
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
    import,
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
fn fuzz_binaries_corpus_and_tests_match_targets() {
    let targets: BTreeSet<_> = TARGETS.iter().map(|target| target.name.to_owned()).collect();
    assert_eq!(TESTED.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>(), targets);

    let names_in = |name: &str| -> BTreeSet<String> {
        let files = std::fs::read_dir(folder().join(name)).unwrap();
        files.map(|file| file.unwrap().path().file_stem().unwrap().to_str().unwrap().to_owned()).collect()
    };
    assert_eq!(names_in("fuzz_targets"), targets);
    assert_eq!(names_in("corpus"), targets);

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
fn detects_input_that_panics() {
    let failing =
        Target { name: "failing", run: |bytes| assert!(bytes.len() < 3), tokens: &["x"], len_max: 10 };
    let inputs = [b"a".to_vec(), b"b".to_vec()];
    let mut mutator = Mutator::new(1, &inputs, failing.tokens, failing.len_max);
    let found = (0..1_000).any(|_| run_input(&failing, &mutator.next()).is_err());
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

//! `bench steady`: checks that memory stays constant on three saturated nodes, by fitting a line to resident memory
//! sampled every ten seconds.

use std::path::Path;
use std::time::{Duration, Instant};

use super::children;
use super::context::{Bench, Size, progress};
use super::load::Pace;
use super::mixed::{self, ClusterLoad};
use super::report::{self, Figure, Goal, RINGWAY, Report, RunInfo, Spread};
use super::{builds, owned, process, scaling};
use cluster_tests::real::cluster::Plan;

const CASE: &str = "steady";

const NODES: usize = 3;

/// Two per pair of entry node and owner, which is enough to saturate the cores.
const CONNECTIONS: usize = 18;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// The warm-up for connections, pools and buffers. Shorter runs use a fifth of their time.
const WARM_UP_MAX: Duration = Duration::from_secs(60);

/// One MiB in ten minutes.
const GOAL_KIB_PER_MINUTE: f64 = 102.4;

/// One reading of a node's resident memory.
#[derive(Debug, Clone, Copy)]
struct Sample {
    minutes: f64,
    kib: f64,
}

/// Runs for `time`, then prints the report and saves it in `dir`.
pub async fn run(time: Duration, dir: &Path) -> anyhow::Result<()> {
    let warm_up = WARM_UP_MAX.min(time / 5);
    let bench = Bench::new(Size::FULL).await?;
    let began = Instant::now();
    let mut run_info = RunInfo::capture(builds::programs(&bench).await?);
    let backend = children::backend().await?;
    let cluster = Plan::nodes(NODES).config(owned::config(&owned::route(&backend.url))).start().await?;
    let load = ClusterLoad::new(&scaling::owners(&cluster).await?, CONNECTIONS, mixed::all_pairs);
    drop(bench);
    progress(&format!("{CASE}: warming up for {} s", warm_up.as_secs()));
    load.run(Pace::Closed { time: warm_up }).await?;

    let names = cluster.names();
    let mut samples = vec![Vec::new(); names.len()];
    let watching = async {
        let begin = Instant::now();
        let mut tick = tokio::time::interval(SAMPLE_INTERVAL);
        loop {
            tick.tick().await;
            let minutes = begin.elapsed().as_secs_f64() / 60.0;
            for (name, samples) in names.iter().zip(&mut samples) {
                let bytes = process::resident(cluster.node(name).process.pid())?;
                samples.push(Sample { minutes, kib: bytes as f64 / 1024.0 });
            }
            let last: Vec<String> = samples
                .iter()
                .flat_map(|samples| samples.last())
                .map(|sample| format!("{:.0}", sample.kib))
                .collect();
            progress(&format!("{CASE}: after {minutes:.1} minutes {} KiB", last.join(", ")));
        }
    };
    let outcome = tokio::select! {
        outcome = load.run(Pace::Closed { time: time - warm_up }) => outcome?,
        failed = watching => return failed,
    };

    let mut report = Report::default();
    let mut steepest = f64::NEG_INFINITY;
    for (name, samples) in names.iter().zip(&samples) {
        let kib_per_minute = slope(samples);
        steepest = steepest.max(kib_per_minute);
        let kib = Spread::new(samples.iter().map(|sample| sample.kib));
        report.row(
            Figure::new(CASE, "", format!("resident memory of {name}, each 10 s"), "KiB"),
            RINGWAY,
            kib,
        );
        let slope = Spread::new([kib_per_minute]);
        report.row(Figure::new(CASE, "", format!("slope of that of {name}"), "KiB/min"), RINGWAY, slope);
    }
    report.row(Figure::new(CASE, "", "requests", "1/s"), RINGWAY, Spread::new([outcome.per_second()]));
    report.goal(
        "resident memory at saturation, the steepest node",
        Goal::AtMost(GOAL_KIB_PER_MINUTE),
        "KiB/min",
        Some(&Spread::new([steepest])),
    );
    report.note(format!(
        "{NODES} nodes, {CONNECTIONS} connections that send the next request when the last is answered, two of three \
         requests forwarded; looked at after the first {} s; the slope is that of the least squares",
        warm_up.as_secs()
    ));
    run_info.finish(began.elapsed());
    print!("{}", report::save::save(&report, &run_info, dir)?);
    progress(&format!("saved in {}", dir.display()));
    Ok(())
}

/// Returns the least-squares slope in KiB per minute, or 0 for a single sample.
fn slope(samples: &[Sample]) -> f64 {
    let count = samples.len().max(1) as f64;
    let mean = |of: fn(&Sample) -> f64| samples.iter().map(of).sum::<f64>() / count;
    let minutes = mean(|sample| sample.minutes);
    let kib = mean(|sample| sample.kib);
    let both: f64 = samples.iter().map(|sample| (sample.minutes - minutes) * (sample.kib - kib)).sum();
    let square: f64 = samples.iter().map(|sample| (sample.minutes - minutes).powi(2)).sum();
    if square > 0.0 { both / square } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slope_is_least_squares_fit() {
        let samples = |kib: &[f64]| -> Vec<Sample> {
            kib.iter().enumerate().map(|(minute, &kib)| Sample { minutes: minute as f64, kib }).collect()
        };
        assert_eq!(slope(&samples(&[100.0, 110.0, 120.0])), 10.0);
        assert_eq!(slope(&samples(&[100.0, 130.0, 100.0])), 0.0);
        assert_eq!(slope(&samples(&[100.0])), 0.0);
    }
}

//! Gives each entry of a [`Lineup`] its turns, and reports their figures and ratios.

use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::{Entry, Lineup, cpu_at_full_load};
use crate::context::{Size, progress};
use crate::load::{Connections, Outcome, Pace};
use crate::report::{Figure, RINGWAY, Report, Spread};
use cluster_tests::dice::SeededRng;

/// A multiple of the audit trail's batch window, so that a turn pays for writing as many lines as it causes.
const TURN: Duration = Duration::from_millis(100);
/// Refills the CPU's caches and the pools of connections before each turn.
const WARM_UP: Duration = Duration::from_millis(30);
/// One turn has too few calls for a 99th percentile, so the rounds are pooled into this many groups.
const LATENCY_GROUPS: usize = 3;

/// An entry, and its results in each round.
struct Series<'a> {
    entry: &'a Entry,
    connections: Connections,
    full_load_cpu_us: Vec<f64>,
    fixed_rate_cpu_us: Vec<f64>,
    latencies: Vec<Vec<Duration>>,
}

impl Lineup {
    pub(super) async fn measure(
        &self,
        case: &'static str,
        size: Size,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let mut settings: Vec<Vec<Series<'_>>> = Vec::new();
        for entry in &self.entries {
            let series = Series::start(entry, size).await.with_context(|| entry.name())?;
            match settings.iter_mut().find(|setting| setting[0].entry.setting == entry.setting) {
                Some(setting) => setting.push(series),
                None => settings.push(vec![series]),
            }
        }

        let mut rng = SeededRng::new(1);
        for round in 1..=size.paired_rounds {
            progress(&format!("{case}: round {round} of {}", size.paired_rounds));
            for setting in &mut settings {
                // In a fixed order, a product would always run after the same neighbor.
                let mut waiting: Vec<_> = setting.iter_mut().collect();
                while !waiting.is_empty() {
                    let series = waiting.swap_remove(rng.below(waiting.len()));
                    series.take_turn().await.with_context(|| series.entry.name())?;
                }
            }
        }

        settings.iter().for_each(|setting| report_setting(case, setting, report));
        report.print_compactly(case);
        report.note(format!(
            "a paired ratio is the median of {} rounds, with its quartiles; p99 has {LATENCY_GROUPS} groups of rounds",
            size.paired_rounds
        ));
        Ok(())
    }
}

impl Entry {
    pub(super) fn name(&self) -> String {
        format!("{}: {}", self.setting, self.peer)
    }

    /// Runs the load, and returns the microseconds of CPU time per call.
    pub(super) async fn run(
        &self,
        connections: &mut Connections,
        pace: Pace,
    ) -> anyhow::Result<(f64, Outcome)> {
        let before = (self.cpu_time)(&self.pids)?;
        let outcome = connections.run(pace).await?;
        let used = (self.cpu_time)(&self.pids)? - before;
        ensure!(outcome.answered > 0, "no answers");
        Ok((used.as_secs_f64() * 1e6 / outcome.answered as f64, outcome))
    }
}

impl<'a> Series<'a> {
    async fn start(entry: &'a Entry, size: Size) -> anyhow::Result<Self> {
        let mut connections = entry.load.connect().await?;
        // Every product has seen every token before the first round.
        connections.run(Pace::Counted { requests: entry.load.requests.len() as u64 }).await?;
        connections.run(Pace::Closed { time: size.warm_up }).await?;
        let (full_load_cpu_us, fixed_rate_cpu_us, latencies) = Default::default();
        Ok(Self { entry, connections, full_load_cpu_us, fixed_rate_cpu_us, latencies })
    }

    async fn take_turn(&mut self) -> anyhow::Result<()> {
        let Self { entry, connections, .. } = self;
        connections.run(Pace::Closed { time: WARM_UP }).await?;
        self.full_load_cpu_us.push(entry.run(connections, Pace::Closed { time: TURN }).await?.0);
        if let Some(per_second) = entry.rate {
            let (cpu_us, outcome) = entry.run(connections, Pace::Open { per_second, time: TURN }).await?;
            self.fixed_rate_cpu_us.push(cpu_us);
            self.latencies.push(outcome.latencies);
        }
        Ok(())
    }

    fn p99_us(&self) -> Vec<f64> {
        let p99_us = |rounds: &[Vec<Duration>]| {
            let mut all = rounds.concat();
            all.sort_unstable();
            all[all.len() * 99 / 100].as_secs_f64() * 1e6
        };
        self.latencies.chunks(self.latencies.len().div_ceil(LATENCY_GROUPS)).map(p99_us).collect()
    }
}

fn report_setting(case: &'static str, all: &[Series<'_>], report: &mut Report) {
    let add = |report: &mut Report, figure: &Figure, values: fn(&Series<'_>) -> Vec<f64>| {
        for series in all {
            report.row(figure.clone(), &series.entry.peer, Spread::new(values(series)));
        }
        for series in all.iter().filter(|series| series.entry.peer != RINGWAY) {
            report.ratio(figure, RINGWAY, &series.entry.peer);
        }
    };

    let Entry { setting, rate, .. } = all[0].entry;
    let cpu = cpu_at_full_load(case, setting);
    add(report, &cpu, |series| series.full_load_cpu_us.clone());
    report.check_control(&cpu);
    if let Some(rate) = rate {
        let figure = |name| Figure::new(case, format!("{setting}, {rate}/s"), name, "us");
        let cpu = figure("CPU per call at a fixed rate");
        add(report, &cpu, |series| series.fixed_rate_cpu_us.clone());
        report.check_control(&cpu);
        add(report, &figure("p99 at a fixed rate"), |series| series.p99_us());
    }
}

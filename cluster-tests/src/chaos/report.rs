//! The output of a run: progress lines, and finally the verdict and JSON results.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};

use super::context::RunContext;
use super::ledger::{ClientStats, Failure, FaultImpact, Ledger, ViolationKind};
use super::load::Load;
use super::options::Options;
use super::progress::progress;
use super::quantiles::Quantiles;
use super::recent_calls::RecentCalls;
use super::streams::StreamTally;
use ringway_chaos::schedule::FaultKind;

/// How many violations, failures and losses are listed individually; the rest are only counted.
const LISTED_MAX: usize = 10;

/// Prints a progress line at each interval until the future is dropped.
pub(super) async fn print_progress(context: Arc<RunContext>, load: Arc<Load>, interval: Duration) {
    let mut ticks = tokio::time::interval(interval);
    ticks.tick().await;
    loop {
        ticks.tick().await;
        let now = context.now();
        let RecentCalls { latencies, failed } = std::mem::take(&mut *context.recent_calls());
        let ok = latencies.len();
        let latency = Quantiles::from_values(latencies);
        let in_use = load.in_use();
        let set_aside = context.ledger().losses().count();
        let latency = latency.map_or_else(String::new, |latency| {
            format!(", p50 {} p99 {}", format_duration(latency.p50), format_duration(latency.p99))
        });
        progress(&format!(
            "{:5.1} s  {ok} ok, {failed} failed{latency}; {in_use} sessions in use, {set_aside} set aside",
            now.as_secs_f64()
        ));
    }
}

/// The inputs of the final report.
pub(super) struct Report<'a> {
    pub(super) options: &'a Options,
    pub(super) seed: u64,
    pub(super) network: &'a str,
    pub(super) left_out: Vec<String>,
    pub(super) streams: &'a StreamTally,
    /// The number of streams that missed their event in the final check.
    pub(super) silent: u32,
    pub(super) context: &'a RunContext,
}

impl Report<'_> {
    /// Prints the verdict, and writes the JSON results.
    pub(super) fn publish(&self) -> anyhow::Result<()> {
        let ledger = self.context.ledger();
        println!("\n{}", self.table(&ledger));
        let written = self.write_files(&ledger);
        println!("verdict: {}", verdict(&ledger));
        written
    }

    fn write_files(&self, ledger: &Ledger) -> anyhow::Result<()> {
        if let Some(file) = &self.options.json {
            write(file, &format!("{:#}\n", self.json(ledger)))?;
            println!("numbers: {}", file.display());
        }
        Ok(())
    }

    fn title(&self) -> String {
        let Options { nodes, sessions, rate, .. } = self.options;
        format!("Ringway: {nodes} nodes, {sessions} sessions, {rate} calls/s, seed {}", self.seed)
    }

    fn table(&self, ledger: &Ledger) -> String {
        let mut text = format!("{} ({})\n", self.title(), self.network);
        for what in &self.left_out {
            write_line(&mut text, &format!("left out: {what}"));
        }
        for mishap in ledger.fault_errors() {
            write_line(&mut text, &format!("fault error: {mishap}"));
        }
        let tally = ledger.tally();
        let opened = ledger.sessions();
        let lost = ledger.losses().count();
        write_row(&mut text, "sessions", &format!("{opened} opened, {lost} lost"));
        for (no, why) in ledger.losses().take(LISTED_MAX) {
            write_line(&mut text, &format!("    session {no}: {why}"));
        }
        write_remainder(&mut text, lost);
        let failed = tally.failed();
        let (ok, told) = (tally.ok, tally.told);
        write_row(
            &mut text,
            "calls",
            &format!("{}: {ok} ok, {told} told, {failed} failed", ok + told + failed),
        );
        write_counts_by_reason(
            &mut text,
            "failed at a node that a fault had hit, or were in progress there",
            &tally.excused,
        );
        write_counts_by_reason(&mut text, "failed unexpectedly", &tally.by_reason());
        for failure in tally.failures.iter().take(LISTED_MAX) {
            write_line(&mut text, &format!("    {}", format_failure(failure)));
        }
        write_remainder(&mut text, tally.failures.len());
        if self.options.agents > 0 {
            let done: Vec<String> =
                tally.work.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
            write_row(&mut text, "work done", &done.join(", "));
        }
        self.write_violations(&mut text, ledger);
        self.write_fault_table(&mut text, ledger);
        write_rollouts(&mut text, ledger, self.options.nodes);
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let StreamTally { open, ended, broke, reconnected, refused, events } = self.streams;
        write_row(
            &mut text,
            "streams",
            &format!(
                "{} opened, {} ended and {} broke, {} opened again, {} attempts refused; {} events; {} silent at the end",
                count(open),
                count(ended),
                count(broke),
                count(reconnected),
                count(refused),
                count(events),
                self.silent
            ),
        );
        text
    }

    fn write_violations(&self, text: &mut String, ledger: &Ledger) {
        let findings = ledger.findings();
        let of = |wrong: ViolationKind| findings.iter().filter(|finding| finding.kind == wrong).count();
        let description: Vec<String> =
            ViolationKind::ALL.map(|wrong| format!("{} {}", of(wrong), wrong.name())).into();
        write_row(text, "wrong answers", &format!("{}: {}", findings.len(), description.join(", ")));
        for finding in findings.iter().take(LISTED_MAX) {
            let at = if finding.at == Duration::MAX {
                "never explained".to_owned()
            } else {
                format!("{:.1} s", finding.at.as_secs_f64())
            };
            write_line(
                text,
                &format!("    {at}: session {}: {}: {}", finding.session, finding.kind.name(), finding.what),
            );
        }
        write_remainder(text, findings.len());
    }

    fn write_fault_table(&self, text: &mut String, ledger: &Ledger) {
        const HEAD: [&str; 9] =
            ["fault", "times", "sessions", "again", "by others", "p50", "p99", "max", "all after"];
        let mut rows: Vec<[String; 9]> = Vec::new();
        // A rollout affects every node in turn, and gets its own line.
        for (kind, impacts) in by_kind(ledger).into_iter().filter(|(kind, _)| *kind != FaultKind::Rollout) {
            let waits = RecoveryStats::from_impacts(&impacts);
            let times =
                waits.takeovers.map(|Quantiles { p50, p99, max, .. }| [p50, p99, max].map(format_duration));
            let [p50, p99, max] = times.unwrap_or_else(|| [(); 3].map(|()| "-".to_owned()));
            let [count, sessions, again, others] = [
                impacts.len(),
                waits.sessions,
                waits.takeovers.map_or(0, |taken| taken.count),
                waits.by_other,
            ]
            .map(|count| count.to_string());
            let healing = waits.healing.map_or_else(|| "never".to_owned(), format_duration);
            rows.push([kind.name().to_owned(), count, sessions, again, others, p50, p99, max, healing]);
        }
        if !rows.is_empty() {
            write_row(
                text,
                "served again",
                "the sessions of the nodes that a fault took, from the fault on; all sessions, from its end on",
            );
            rows.insert(0, HEAD.map(str::to_owned));
        }
        let width = rows.iter().map(|[kind, ..]| kind.len()).fold(10, usize::max);
        for [kind, counts @ ..] in rows {
            let cells: String = counts.iter().map(|cell| format!("{cell:>10}")).collect();
            write_line(text, format!("    {kind:<width$}{cells}").trim_end());
        }
        let needless: usize = ledger.impacts().iter().map(|impact| impact.needless.len()).sum();
        write_row(
            text,
            "needless",
            &format!("{needless} takeovers while cores were busy, packets lost or one link down"),
        );
    }

    fn json(&self, ledger: &Ledger) -> Value {
        let ms = |time: Duration| (time.as_secs_f64() * 1e6).round() / 1e3;
        let times = |quantiles: Option<Quantiles>| {
            quantiles.map(
                |q| json!({"count": q.count, "p50_ms": ms(q.p50), "p99_ms": ms(q.p99), "max_ms": ms(q.max)}),
            )
        };
        let faults = by_kind(ledger).into_iter().map(|(kind, impacts)| {
            let RecoveryStats { sessions, takeovers, by_other, healing, needless } = RecoveryStats::from_impacts(&impacts);
            let value = json!({
                "times": impacts.len(), "sessions": sessions, "takeovers": times(takeovers), "by_other_nodes": by_other,
                "served_after_healing_ms": healing.map(ms), "needless_takeovers": needless,
            });
            (kind.name().to_owned(), value)
        });
        let schedule = ledger.impacts().iter().map(|impact| {
            let ClientStats { calls, failed, slowest, streams } = impact.noticed;
            json!({
                "fault": impact.fault.kind.name(), "nodes": impact.fault.nodes, "at_ms": ms(impact.at),
                "healed_ms": impact.healed.map(ms), "ended_ms": impact.ended.map(ms),
                "mishap": impact.error,
                "calls": calls, "failed": failed, "slowest_ms": ms(slowest), "streams_reconnected": streams,
            })
        });
        let failures = ledger.tally().failures.iter().map(|failure| {
            json!({
                "sent_ms": ms(failure.sent), "took_ms": ms(failure.took), "session": failure.session,
                "entry": failure.entry, "owner": failure.owner, "fault": failure.fault, "reason": failure.reason,
            })
        });
        let findings = ledger.findings().into_iter().map(|finding| {
            let at = (finding.at != Duration::MAX).then(|| ms(finding.at));
            json!({"wrong": finding.kind.name(), "session": finding.session, "at_ms": at, "what": finding.what})
        });
        let tally = ledger.tally();
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let StreamTally { open, ended, broke, reconnected, refused, events } = self.streams;
        json!({
            "seed": self.seed,
            "nodes": self.options.nodes,
            "network": self.network,
            "left_out": self.left_out,
            "clean": ledger.is_clean(),
            "sessions": {"opened": ledger.sessions(), "lost": ledger.losses().count()},
            "calls": {
                "ok": tally.ok, "told": tally.told, "failed": tally.failed(),
                "failed_unavoidably": tally.excused, "failed_otherwise": tally.by_reason(),
            },
            "work_done": tally.work,
            "failures": failures.collect::<Vec<_>>(),
            "wrong": findings.collect::<Vec<_>>(),
            "faults": faults.collect::<serde_json::Map<_, _>>(),
            "schedule": schedule.collect::<Vec<_>>(),
            "streams": {
                "opened": count(open), "ended": count(ended), "broke": count(broke),
                "reconnected": count(reconnected), "refused": count(refused), "events": count(events),
                "silent": self.silent,
            },
        })
    }
}

/// Returns PASSED or FAILED, with a summary.
fn verdict(ledger: &Ledger) -> String {
    if ledger.is_clean() {
        return "PASSED: no session was lost, every answer was right, and no call failed unexpectedly"
            .to_owned();
    }
    let findings = ledger.findings();
    let [owners, states, unserved] =
        [ViolationKind::TwoOwners, ViolationKind::StateLost, ViolationKind::Unserved]
            .map(|kind| findings.iter().filter(|finding| finding.kind == kind).count());
    let description: Vec<String> = [
        (ledger.losses().count(), "sessions lost"),
        (findings.len() - owners - states - unserved, "wrong answers"),
        (owners, "sessions with two owners"),
        (states, "states lost to a glitch"),
        (unserved, "sessions not served in time"),
        (ledger.tally().failures.len(), "calls failed unexpectedly"),
        (ledger.fault_errors().count(), "faults that did not go as planned"),
    ]
    .into_iter()
    .filter(|(count, _)| *count > 0)
    .map(|(count, what)| format!("{count} {what}"))
    .collect();
    format!("FAILED: {}", description.join(", "))
}

/// Formats a failed call on one line.
fn format_failure(failure: &Failure) -> String {
    let Failure { sent, took, session, entry, owner, fault, reason } = failure;
    let owner = owner.as_deref().unwrap_or("an unknown owner");
    let during =
        fault.as_ref().map_or_else(|| "while nothing happened".to_owned(), |fault| format!("during {fault}"));
    let sent = sent.as_secs_f64();
    let took = format_duration(*took);
    format!("{sent:.1} s, {during}: session {session} of {owner} through {entry}: {reason}, after {took}")
}

/// Writes a line for each rollout, with its duration and client statistics.
fn write_rollouts(text: &mut String, ledger: &Ledger, nodes: u8) {
    for impact in ledger.impacts().iter().filter(|impact| impact.fault.kind == FaultKind::Rollout) {
        let Some(healed) = impact.healed else { continue };
        let ClientStats { calls, failed, slowest, streams } = impact.noticed;
        let took = format_duration(healed.saturating_sub(impact.at));
        let slowest = format_duration(slowest);
        let noticed = format!(
            "{failed} of {calls} calls failed, the slowest took {slowest}, {streams} streams opened again"
        );
        write_row(text, "rollout", &format!("{nodes} nodes in {took}: {noticed}"));
    }
}

/// Recovery statistics over all faults of one kind.
struct RecoveryStats {
    /// The number of sessions on the affected nodes.
    sessions: usize,
    /// The times until those sessions were served again.
    takeovers: Option<Quantiles>,
    by_other: usize,
    /// The longest time from healing until a session was served; `None` if one never was.
    healing: Option<Duration>,
    needless: usize,
}

impl RecoveryStats {
    fn from_impacts(impacts: &[&FaultImpact]) -> RecoveryStats {
        let sessions = || impacts.iter().flat_map(|impact| impact.takeovers.values());
        let served = || sessions().flatten();
        let healing: Option<Vec<Duration>> =
            impacts.iter().flat_map(|impact| impact.after_healing.values().copied()).collect();
        RecoveryStats {
            sessions: sessions().count(),
            takeovers: Quantiles::from_values(served().map(|served| served.after)),
            by_other: served().filter(|served| served.by_other).count(),
            healing: healing.map(|times| times.into_iter().max().unwrap_or_default()),
            needless: impacts.iter().map(|impact| impact.needless.len()).sum(),
        }
    }
}

fn by_kind(ledger: &Ledger) -> BTreeMap<FaultKind, Vec<&FaultImpact>> {
    let mut kinds: BTreeMap<FaultKind, Vec<&FaultImpact>> = BTreeMap::new();
    for impact in ledger.impacts().iter().filter(|impact| impact.error.is_none()) {
        kinds.entry(impact.fault.kind).or_default().push(impact);
    }
    kinds
}

fn write_counts_by_reason(text: &mut String, what: &str, kinds: &BTreeMap<String, u64>) {
    if !kinds.is_empty() {
        write_line(text, &format!("    {} {what}", kinds.values().sum::<u64>()));
    }
    for (kind, count) in kinds {
        write_line(text, &format!("    {count:>8}  {kind}"));
    }
}

fn write_row(text: &mut String, name: &str, what: &str) {
    write_line(text, &format!("{name:<14}{what}"));
}

fn write_line(text: &mut String, line: &str) {
    writeln!(text, "  {line}").expect("writing to a string does not fail");
}

fn write_remainder(text: &mut String, all: usize) {
    if all > LISTED_MAX {
        write_line(text, &format!("    and {} more", all - LISTED_MAX));
    }
}

/// Formats a duration with at most three significant digits.
fn format_duration(time: Duration) -> String {
    match time.as_secs_f64() {
        s if s >= 10.0 => format!("{s:.1} s"),
        s if s >= 1.0 => format!("{s:.2} s"),
        s if s >= 0.01 => format!("{:.0} ms", s * 1e3),
        s => format!("{:.1} ms", s * 1e3),
    }
}

fn write(file: &PathBuf, text: &str) -> anyhow::Result<()> {
    if let Some(folder) = file.parent().filter(|folder| *folder != Path::new("")) {
        std::fs::create_dir_all(folder).with_context(|| format!("creating {}", folder.display()))?;
    }
    std::fs::write(file, text).with_context(|| format!("writing {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::super::ledger::{Call, CallKind, Outcome, Ownership};
    use super::super::options::Upstreams;
    use super::*;
    use ringway_chaos::schedule::Fault;

    /// Returns a ledger with two sessions of node `a`, one of which `b` served 300 ms after `a` was killed.
    fn ledger_after_kill() -> Ledger {
        let mut ledger = Ledger::new(Upstreams::Http, 3);
        let ms = Duration::from_millis;
        for _ in 0..2 {
            let session = ledger.add_session();
            let owner = "a".to_owned();
            let epoch = Some(1);
            ledger.record_owner(&Ownership {
                session,
                owner,
                epoch,
                sent: ms(0),
                done: ms(1),
                has_served: false,
            });
        }
        ledger.record_fault_start(Fault { kind: FaultKind::Kill, nodes: vec!["a".to_owned()] }, ms(1_000));
        ledger.record_call(&Call {
            session: 0,
            kind: CallKind::Read,
            entry: "c".to_owned(),
            sent: ms(1_100),
            done: ms(1_300),
            outcome: Outcome::Read,
            owner: Some("b".to_owned()),
            epoch: Some(2),
        });
        ledger
    }

    #[test]
    fn missing_takeover_is_visible_in_statistics() {
        let mut ledger = ledger_after_kill();
        ledger.record_healing(Duration::from_secs(5));
        let waits = RecoveryStats::from_impacts(&by_kind(&ledger)[&FaultKind::Kill]);
        assert_eq!((waits.sessions, waits.by_other), (2, 1));
        let takeovers = waits.takeovers.map(|taken| (taken.count, taken.max));
        assert_eq!(takeovers, Some((1, Duration::from_millis(300))));
        assert_eq!(waits.healing, None, "nobody has been served since");
    }

    #[test]
    fn failed_fault_is_excluded_from_timings() {
        let mut ledger = ledger_after_kill();
        ledger.record_fault_error("kill a: it does not run".to_owned());
        assert!(by_kind(&ledger).is_empty());
    }

    #[test]
    fn verdict_lists_each_kind_of_problem() {
        let mut ledger = ledger_after_kill();
        assert!(verdict(&ledger).starts_with("PASSED"));
        ledger.mark_lost(1, "-31001 owner_lost, has not run".to_owned());
        assert_eq!(verdict(&ledger), "FAILED: 1 sessions lost");
        ledger.record_fault_error("b left with exit status: 1".to_owned());
        assert_eq!(verdict(&ledger), "FAILED: 1 sessions lost, 1 faults that did not go as planned");
    }

    #[test]
    fn formats_rollout_and_failed_call_lines() {
        let ms = Duration::from_millis;
        let mut ledger = Ledger::new(Upstreams::Http, 3);
        let session = ledger.add_session();
        ledger.record_fault_start(Fault { kind: FaultKind::Rollout, nodes: Vec::new() }, ms(2_000));
        let call = Call {
            session,
            kind: CallKind::Read,
            entry: "c".to_owned(),
            sent: ms(3_000),
            done: ms(3_040),
            outcome: Outcome::Read,
            owner: Some("b".to_owned()),
            epoch: Some(2),
        };
        ledger.record_call(&call);
        let outcome = Outcome::NotServed { reason: "owner_unreachable".to_owned(), may_have_run: false };
        ledger.record_call(&Call {
            sent: ms(4_000),
            done: ms(14_000),
            outcome,
            owner: None,
            epoch: None,
            ..call
        });
        ledger.record_stream_reopen();
        ledger.record_healing(ms(12_000));
        ledger.record_recovery(ms(12_500));
        let mut text = String::new();
        write_rollouts(&mut text, &ledger, 3);
        assert_eq!(
            text.trim(),
            "rollout       3 nodes in 10.0 s: 1 of 2 calls failed, the slowest took 10.0 s, 1 streams opened again"
        );
        assert_eq!(
            format_failure(&ledger.tally().failures[0]),
            "4.0 s, during rollout all: session 0 of b through c: -31001 owner_unreachable, has not run, after 10.0 s"
        );
        assert_eq!(verdict(&ledger), "FAILED: 1 calls failed unexpectedly");
    }

    #[test]
    fn durations_have_at_most_three_digits() {
        let description =
            [0.000_25, 0.0031, 0.25, 1.234, 12.34].map(|s| format_duration(Duration::from_secs_f64(s)));
        assert_eq!(description, ["0.2 ms", "3.1 ms", "250 ms", "1.23 s", "12.3 s"]);
    }
}

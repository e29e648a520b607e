//! Finds the warnings that keep coming, regardless of the log filter, so that `ringway status` also lists the faults for
//! which nobody has written a check.

use crate::timers::{REPEATS_PAUSE, REPEATS_SPAN_MIN};
use crate::{request_context, targets};
use ringway_runtime::MutexExt;
use ringway_text::escape_unprintable;
use std::fmt::{self, Write};
use std::sync::Mutex;
use std::time::Instant;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// A static, since a process has one log.
static REPEATS: Mutex<Repeats> = Mutex::new(Repeats(Vec::new()));

/// Returns the latest text of each warning that keeps coming.
pub fn repeating_warnings() -> Vec<String> {
    REPEATS.locked().lasting(Instant::now())
}

/// Leaves out the warnings about one session, which its client or its server's own output may cause.
pub(super) fn is_node_warning(line: &Metadata<'_>) -> bool {
    *line.level() <= Level::WARN
        && targets::is_ringway(line.target())
        && line.fields().field("session").is_none()
}

pub(super) struct RepeatsLayer;

impl<S: Subscriber> Layer<S> for RepeatsLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        // A request is judged by its outcome.
        if request_context::current().is_none() {
            let mut text = Text::default();
            event.record(&mut text);
            REPEATS.locked().add(event.metadata().callsite(), text.0, Instant::now());
        }
    }
}

/// Has at most one run for each statement in the code.
struct Repeats(Vec<Run>);

/// A statement's warnings since its last pause.
struct Run {
    site: Identifier,
    first: Instant,
    latest: Instant,
    text: String,
}

impl Run {
    fn continues(&self, now: Instant) -> bool {
        now - self.latest < REPEATS_PAUSE
    }
}

impl Repeats {
    fn add(&mut self, site: Identifier, text: String, now: Instant) {
        self.0.retain(|run| run.continues(now));
        match self.0.iter_mut().find(|run| run.site == site) {
            Some(run) => (run.latest, run.text) = (now, text),
            None => self.0.push(Run { site, first: now, latest: now, text }),
        }
    }

    fn lasting(&self, now: Instant) -> Vec<String> {
        let runs =
            self.0.iter().filter(|run| run.continues(now) && run.latest - run.first >= REPEATS_SPAN_MIN);
        runs.map(|run| escape_unprintable(&run.text).to_string()).collect()
    }
}

/// A warning's message, route and error. Its other fields differ between nodes, whose equal problems must merge.
#[derive(Default)]
struct Text(String);

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let _ = match field.name() {
            "message" => write!(self.0, "{value:?}"),
            name @ ("route" | "error") => write!(self.0, " ({name}: {value:?})"),
            _ => Ok(()),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tracing::callsite::Callsite;

    #[test]
    fn warning_lasts_while_it_keeps_coming() {
        let site =
            tracing::callsite!(name: "", kind: tracing::metadata::Kind::EVENT, fields:).metadata().callsite();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (warnings, now, is_listed) in [
            (&[0, 1, 2, 30][..], 65, false),
            (&[0, 30, 60], 100, true),
            (&[0, 30, 60], 105, false),
            (&[0, 50, 100, 130], 130, false),
        ] {
            let mut repeats = Repeats(Vec::new());
            for seconds in warnings {
                repeats.add(site.clone(), String::new(), at(*seconds));
            }
            assert_eq!(!repeats.lasting(at(now)).is_empty(), is_listed, "{warnings:?} at {now}");
        }
    }
}

//! Formats the log on stderr as text or as JSON lines. [`log_writer`](super::log_writer) writes it, so that nothing
//! waits for its reader.
//!
//! A JSON line is a flat object: `ts` (RFC 3339, UTC), `level`, `msg`, and the event's fields. Numbers and booleans
//! keep their type.

use super::history::{self, HistoryLayer};
use super::log_writer::{LogWriter, PIPE_CHUNK_LEN, WriterOptions};
use super::repeats::{self, RepeatsLayer};
use super::request_context;
use super::request_context::FindName;
use crate::targets;
use prometheus_client::metrics::counter::Counter;
use ringway_config::LogFormat;
use ringway_text::{escape_unprintable, escape_unprintable_json};
use serde_json::{Map, Value};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::thread;
use std::time::{Duration, SystemTime};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{FilterExt, filter_fn};
use tracing_subscriber::fmt::format::{Format, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, layer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, reload};

/// A static, since a process has one log.
static LOG: OnceLock<LogWriter> = OnceLock::new();

/// Changes the filter of the running log.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();
/// Whether lines are JSON.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Starts logging. `filter` is the `log` setting.
pub fn start_logging(filter: &str, format: LogFormat, find_name: Arc<FindName>) -> anyhow::Result<()> {
    IS_JSON.store(format == LogFormat::Json, Ordering::Relaxed);
    let (filter, handle) = reload::Layer::new(targets::env_filter(filter)?);
    let _ = FILTER.set(handle);
    let writer = log_writer()?;
    let text = tracing_subscriber::fmt::format().with_target(false);
    let lines = layer()
        .with_writer(move || writer.clone())
        .with_ansi(false)
        .event_format(LogFormatter { text, json: JsonLines(find_name.clone()) });
    // Libraries' trace events are left out: they contain bytes and headers of connections, with tokens and session ids.
    let without_library_traces =
        filter_fn(move |event| *event.level() < Level::TRACE || targets::is_ringway(event.target()));
    let histories = HistoryLayer(find_name).with_filter(filter_fn(history::is_history_line));
    tracing_subscriber::registry()
        .with(lines.with_filter(filter.and(without_library_traces)))
        .with(histories)
        .with(RepeatsLayer.with_filter(filter_fn(repeats::is_node_warning)))
        .init();
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

/// Changes what is logged and how, from the next line on.
pub fn change_logging(filter: &str, format: LogFormat) -> anyhow::Result<()> {
    let filter = targets::env_filter(filter)?;
    if let Some(handle) = FILTER.get() {
        handle.reload(filter)?;
    }
    IS_JSON.store(format == LogFormat::Json, Ordering::Relaxed);
    Ok(())
}

static DROPPED: LazyLock<Counter> = LazyLock::new(Counter::default);

pub fn dropped_lines() -> Counter {
    DROPPED.clone()
}

/// The message that marks a gap in the log.
const MISSING: &str = "log lines were dropped here, because the log could not be written fast enough";

fn format_dropped_lines_notice(lines: u64) -> String {
    if IS_JSON.load(Ordering::Relaxed) {
        let fields = Map::from_iter([("dropped".to_owned(), lines.into())]);
        let line = JsonLine { message: MISSING.to_owned(), fields };
        return line.finish(SystemTime::now(), "warn") + "\n";
    }
    format!("{}  WARN {MISSING} dropped={lines}\n", rfc3339(SystemTime::now()))
}

/// Returns the process's log writer, starting it if necessary.
fn log_writer() -> io::Result<LogWriter> {
    if let Some(log) = LOG.get() {
        return Ok(log.clone());
    }
    let batch_window = Duration::ZERO;
    let chunk_len = PIPE_CHUNK_LEN;
    let options = WriterOptions {
        notice: format_dropped_lines_notice,
        dropped: dropped_lines(),
        batch_window,
        chunk_len,
    };
    // Duplicate the descriptor, since writing through `io::stderr()` takes a lock.
    let log = LogWriter::start(File::from(io::stderr().as_fd().try_clone_to_owned()?), options)?;
    Ok(LOG.get_or_init(|| log).clone())
}

/// Prints a message on stderr, through the log's writer. It may have several lines.
pub fn print_stderr(text: &str) {
    if let Ok(mut log) = log_writer() {
        for line in text.lines() {
            let _ = log.write_all(format!("{}\n", escape_unprintable(line)).as_bytes()); // never fails
        }
    }
}

/// Waits until the log is written, or writing stalls. Call before the process exits.
pub fn flush_log() {
    if let Some(log) = LOG.get() {
        log.flush();
    }
}

/// Logs a panic. Rust's own hook would write to stderr directly, which may block.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let payload = panic.payload();
    let text = payload.downcast_ref::<&str>().copied();
    let message =
        text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message");
    let at = panic.location().map(ToString::to_string).unwrap_or_default();
    let thread = thread::current();
    let backtrace = Backtrace::capture(); // only if RUST_BACKTRACE is set
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| backtrace.to_string());
    tracing::error!(at, thread = thread.name(), backtrace, "internal error (panic): {message}");
    if thread.name() == Some("main") {
        flush_log(); // the process may be about to exit
    }
}

/// Formats events as text or JSON, following the current configuration.
struct LogFormatter {
    text: Format,
    json: JsonLines,
}

impl<S, N> FormatEvent<S, N> for LogFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        if IS_JSON.load(Ordering::Relaxed) {
            return self.json.format_event(context, writer, event);
        }
        let mut line = String::new();
        self.text.format_event(context, Writer::new(&mut line), event)?;
        line.truncate(line.trim_end_matches('\n').len());
        for (name, value) in context_fields(event, &*self.json.0) {
            write!(line, " {name}={value:?}")?;
        }
        writeln!(writer, "{}", escape_unprintable(&line))
    }
}

/// Returns the fields of the current request's context that the event doesn't set itself.
fn context_fields(event: &Event<'_>, find_name: &FindName) -> impl Iterator<Item = (&'static str, String)> {
    let known = request_context::current().map(|context| context.log_fields(find_name)).unwrap_or_default();
    let own = event.metadata().fields();
    known.into_iter().filter(move |(name, _)| own.field(name).is_none())
}

struct JsonLines(Arc<FindName>);

impl<S, N> FormatEvent<S, N> for JsonLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        writeln!(writer, "{}", json_line(event, SystemTime::now(), &*self.0).1)
    }
}

/// Formats an event as a JSON line, and also returns its fields.
pub(super) fn json_line(
    event: &Event<'_>,
    time: SystemTime,
    find_name: &FindName,
) -> (Map<String, Value>, String) {
    let mut line = JsonLine::default();
    event.record(&mut line);
    line.fields.extend(context_fields(event, find_name).map(|(name, value)| (name.to_owned(), value.into())));
    let level = event.metadata().level().as_str().to_ascii_lowercase();
    let fields = line.fields.clone();
    (fields, escape_unprintable_json(&line.finish(time, &level)).into_owned())
}

#[derive(Default)]
struct JsonLine {
    message: String,
    fields: Map<String, Value>,
}

impl JsonLine {
    fn put(&mut self, field: &Field, value: Value) {
        match field.name() {
            // These names are taken by the line's own fields.
            "ts" | "level" | "msg" => drop(self.fields.insert(format!("{}_", field.name()), value)),
            name => drop(self.fields.insert(name.to_owned(), value)),
        }
    }

    fn finish(self, time: SystemTime, level: &str) -> String {
        let head = [("ts", rfc3339(time).to_string()), ("level", level.to_owned()), ("msg", self.message)];
        let mut text = String::from("{");
        for (key, value) in head {
            text.push_str(&format!("{}:{},", Value::from(key), Value::from(value)));
        }
        for (key, value) in self.fields {
            text.push_str(&format!("{}:{value},", Value::from(key)));
        }
        text.pop();
        text.push('}');
        text
    }
}

impl Visit for JsonLine {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.put(field, value.into()); // null if it is not finite
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => value.clone_into(&mut self.message),
            _ => self.put(field, value.into()),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            _ => self.put(field, format!("{value:?}").into()),
        }
    }
}

/// Formats a timestamp such as `2026-11-28T10:46:49.123Z`.
pub(super) fn rfc3339(time: SystemTime) -> impl fmt::Display {
    humantime::format_rfc3339_millis(time.max(SystemTime::UNIX_EPOCH)) // panics for earlier times
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};

    #[test]
    fn times_are_formatted_as_dates() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400, "2000-02-29T00:00:00.000Z"),
            (1_709_251_199, "2024-02-29T23:59:59.000Z"),
            (1_709_251_200, "2024-03-01T00:00:00.000Z"),
            (1_796_000_000, "2026-11-30T00:53:20.000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(rfc3339(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).to_string(), text);
        }
    }

    #[derive(Clone, Default)]
    struct CapturedOutput(Arc<Mutex<Vec<u8>>>);

    impl io::Write for CapturedOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("one writer").extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn json_line_is_one_flat_object() {
        let written = CapturedOutput::default();
        let writer = written.clone();
        let lines = layer().with_writer(move || writer.clone()).event_format(JsonLines(Arc::new(|_| None)));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), || {
            tracing::warn!(count = 3, ok = true, name = %"a \"b\"\n", ms = 1.5, level = "x", "said {}", "so");
        });
        let text = String::from_utf8(written.0.lock().expect("one writer").clone()).expect("UTF-8");
        assert_eq!((text.matches('\n').count(), text.starts_with("{\"ts\":\"20")), (1, true), "{text}");
        let line: Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!((&line["level"], &line["msg"]), (&"warn".into(), &"said so".into()), "{line}");
        assert_eq!((&line["count"], &line["ok"], &line["ms"]), (&3.into(), &true.into(), &1.5.into()));
        assert_eq!((&line["name"], &line["level_"]), (&"a \"b\"\n".into(), &"x".into()), "{line}");
    }
}

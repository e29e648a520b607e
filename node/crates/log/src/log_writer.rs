//! Writes the log on a dedicated thread, so that nothing else blocks on a slow disk or a stalled reader. Lines that
//! don't fit into the buffer are dropped and counted, and the log reports how many once it can be written again.
//!
//! Not `tracing-appender`: it limits lines instead of bytes (a child's line may have 8 KiB), does not report dropped
//! lines, does not count failed writes, and reports a stuck log on stdout, which may be stuck too.

use crate::timers::{DEVICE_POLL, FLUSH_TIME_MAX, OUTPUT_RETRY, STALL_TIMEOUT};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use prometheus_client::metrics::counter::Counter;
use ringway_runtime::MutexExt;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// Buffer size: one second of 200 children logging at their rate limit. At most as much again is being written.
const PENDING_LEN_MAX: usize = 4 * 1024 * 1024;
/// A batch of this size is written without waiting for more lines.
const BATCH_LEN_MAX: usize = PENDING_LEN_MAX / 4;
/// Writes to a pipe up to this size are atomic (`PIPE_BUF`, pipe(7)).
pub(super) const PIPE_CHUNK_LEN: usize = libc::PIPE_BUF;

/// Formats the line that reports dropped lines.
pub(super) type DropNotice = fn(u64) -> String;

#[derive(Clone, Debug)]
pub(super) struct WriterOptions {
    pub(super) notice: DropNotice,
    /// Counts lost lines.
    pub(super) dropped: Counter,
    /// How long lines are batched, since each write wakes a thread.
    pub(super) batch_window: Duration,
    /// Maximum size of one write of complete lines.
    pub(super) chunk_len: usize,
}

/// A non-blocking writer of log lines.
#[derive(Clone, Debug)]
pub(super) struct LogWriter(Arc<WriterShared>);

#[derive(Debug)]
struct WriterShared {
    options: WriterOptions,
    state: Mutex<WriterState>,
    /// Notified when there are lines to write.
    filled: Condvar,
    /// Notified when a write completes.
    progressed: Condvar,
}

#[derive(Debug, Default)]
struct WriterState {
    pending: Vec<u8>,
    /// Lines dropped after the pending ones.
    dropped: u64,
    is_writing: bool,
    /// Whether the latest write has left lines missing.
    is_failing: bool,
    /// The number of completed writes, to detect progress.
    written: u64,
}

impl LogWriter {
    pub(super) fn start(to: impl Write + AsFd + Send + 'static, options: WriterOptions) -> io::Result<Self> {
        let output = LogOutput { to, options: options.clone(), missing: 0, is_mid_line: false };
        let state = Mutex::default();
        let filled = Condvar::new();
        let progressed = Condvar::new();
        let shared = Arc::new(WriterShared { options, state, filled, progressed });
        let log = shared.clone();
        thread::Builder::new().name("log".to_owned()).spawn(move || log.write_all(output))?;
        Ok(Self(shared))
    }

    /// Waits until all lines are written, or writing stalls.
    pub(super) fn flush(&self) {
        self.flush_within(STALL_TIMEOUT, FLUSH_TIME_MAX);
    }

    fn flush_within(&self, stall_timeout: Duration, time_max: Duration) {
        let began = Instant::now();
        let mut state = self.0.state.locked();
        while (state.is_writing || !state.pending.is_empty()) && began.elapsed() < time_max {
            let written = state.written;
            let waited = self.0.progressed.wait_timeout(state, stall_timeout);
            let (guard, time) = waited.unwrap_or_else(PoisonError::into_inner);
            state = guard;
            if time.timed_out() && state.written == written {
                break;
            }
        }
    }

    pub(super) fn is_dropping(&self) -> bool {
        let state = self.0.state.locked();
        state.is_failing || state.dropped > 0
    }

    /// Queues complete lines.
    pub(super) fn push(&self, event: &[u8]) {
        let mut state = self.0.state.locked();
        // After a dropped line, no other is accepted until the gap has been reported.
        let has_room = state.pending.is_empty() || state.pending.len() + event.len() <= PENDING_LEN_MAX;
        if has_room && state.dropped == 0 {
            let was_empty = state.pending.is_empty();
            state.pending.extend_from_slice(event);
            if was_empty || state.pending.len() >= BATCH_LEN_MAX {
                self.0.filled.notify_one();
            }
        } else {
            let lines = count_lines(event);
            state.dropped += lines;
            self.0.options.dropped.inc_by(lines);
        }
    }
}

/// Each write must hold complete lines.
impl Write for LogWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.push(event);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl WriterShared {
    fn write_all(&self, mut output: LogOutput<impl Write + AsFd>) {
        let mut needs_retry = false;
        loop {
            let (lines, dropped) = self.next_batch(needs_retry);
            let mut rest = &lines[..];
            while !rest.is_empty() {
                let (chunk, more) = rest.split_at(chunk_len(rest, self.options.chunk_len));
                output.write(chunk);
                rest = more;
                self.state.locked().written += 1;
                self.progressed.notify_all();
            }
            output.report_dropped(dropped);
            self.state.locked().is_failing = output.missing > 0;
            let flushed = output.to.flush();
            needs_retry = output.missing > 0 || flushed.is_err();
        }
    }

    /// Waits for a batch of lines. Returns it with the number of lines dropped after it. The batch for a retry may be
    /// empty.
    fn next_batch(&self, needs_retry: bool) -> (Vec<u8>, u64) {
        let mut state = self.state.locked();
        state.is_writing = false;
        self.progressed.notify_all();
        while state.pending.is_empty() {
            if needs_retry {
                state =
                    self.filled.wait_timeout(state, OUTPUT_RETRY).unwrap_or_else(PoisonError::into_inner).0;
                break;
            }
            state = self.filled.wait(state).unwrap_or_else(PoisonError::into_inner);
        }

        let began = Instant::now();
        while state.pending.len() < BATCH_LEN_MAX {
            let left = self.options.batch_window.saturating_sub(began.elapsed());
            if left.is_zero() {
                break;
            }
            state = self.filled.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }

        state.is_writing = true;
        // Preallocate: the next batch is likely as large, and growing the buffer would copy it repeatedly.
        let capacity = if self.options.batch_window.is_zero() { 0 } else { state.pending.len() };
        let waiting = std::mem::replace(&mut state.pending, Vec::with_capacity(capacity));
        (waiting, std::mem::take(&mut state.dropped))
    }
}

/// Writes lines and tracks lost ones.
struct LogOutput<W> {
    to: W,
    options: WriterOptions,
    /// Lost lines that the log has not reported yet.
    missing: u64,
    /// Whether the last line is incomplete.
    is_mid_line: bool,
}

impl<W: Write + AsFd> LogOutput<W> {
    /// Writes complete lines; counts them as lost if that fails.
    fn write(&mut self, lines: &[u8]) {
        self.write_drop_notice();
        let lost = count_lines(&lines[self.put(lines)..]);
        self.missing += lost;
        self.options.dropped.inc_by(lost);
    }

    /// Reports lines that were already dropped and counted.
    fn report_dropped(&mut self, lines: u64) {
        self.missing += lines;
        self.write_drop_notice();
    }

    fn write_drop_notice(&mut self) {
        if self.missing > 0 {
            let notice = (self.options.notice)(self.missing);
            if self.put(notice.as_bytes()) == notice.len() {
                self.missing = 0;
            }
        }
    }

    /// Writes `lines`, first ending a truncated line. Returns the number of bytes written.
    fn put(&mut self, lines: &[u8]) -> usize {
        if self.is_mid_line && self.put_bytes(b"\n") == 0 {
            return 0;
        }
        let len = self.put_bytes(lines);
        self.is_mid_line = lines[..len].last().is_some_and(|last| *last != b'\n');
        len
    }

    fn put_bytes(&mut self, bytes: &[u8]) -> usize {
        let mut len = 0;
        while len < bytes.len() {
            match self.to.write(&bytes[len..]) {
                Ok(0) => break,
                Ok(taken) => len += taken,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // Another process that shares the pipe has made it non-blocking, as Node.js does.
                Err(error) if error.kind() == ErrorKind::WouldBlock => wait_until_writable(&self.to),
                Err(_) => break, // a full disk or a closed pipe
            }
        }
        len
    }
}

fn wait_until_writable(output: impl AsFd) {
    let mut polled = [PollFd::new(output.as_fd(), PollFlags::POLLOUT)];
    if poll(&mut polled, PollTimeout::NONE).is_err() || polled[0].revents() != Some(PollFlags::POLLOUT) {
        thread::sleep(DEVICE_POLL);
    }
}

/// Returns the length of the complete lines that fit into `len_max`, but at least of one line.
fn chunk_len(lines: &[u8], len_max: usize) -> usize {
    let is_end = |byte: &u8| *byte == b'\n';
    let fitting = lines[..lines.len().min(len_max)].iter().rposition(is_end);
    fitting.or_else(|| lines.iter().position(is_end)).map_or(lines.len(), |end| end + 1)
}

fn count_lines(bytes: &[u8]) -> u64 {
    bytes.iter().filter(|byte| **byte == b'\n').count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::io::Read;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn options() -> WriterOptions {
        let notice: DropNotice = |lines| format!("{lines} are missing\n");
        WriterOptions {
            notice,
            dropped: Counter::default(),
            batch_window: Duration::ZERO,
            chunk_len: PIPE_CHUNK_LEN,
        }
    }

    fn put(log: &mut LogWriter, lines: impl IntoIterator<Item = String>) {
        for line in lines {
            log.write_all(line.as_bytes()).expect("it takes all");
        }
    }

    fn read_until(mut from: impl Read, end: &str) -> String {
        let (mut read, mut chunk) = (Vec::new(), [0; 64 * 1024]);
        while !read.ends_with(end.as_bytes()) {
            let len = from.read(&mut chunk).expect("it is open");
            read.extend_from_slice(&chunk[..len]);
        }
        String::from_utf8(read).expect("text")
    }

    #[test]
    fn stalled_reader_drops_lines_and_reports_count() {
        let (reader, writer) = io::pipe().expect("a pipe");
        let mut log = LogWriter::start(writer, options()).expect("a thread");
        let line = |number: usize| format!("{number:099}\n");
        let many = 2 * PENDING_LEN_MAX / 100;
        // More than the pipe holds, so the thread blocks on these lines.
        put(&mut log, [(0..20_000).map(line).collect()]);
        while !log.0.state.locked().is_writing {
            log.flush();
        }

        put(&mut log, (20_000..many).map(line));
        log.flush(); // must not block
        // The earliest lines arrive in order, then the gap notice, then later lines.
        let read = read_until(&reader, " are missing\n");
        let (kept, notice) = read.trim_end().rsplit_once('\n').expect("many lines");
        let missing: usize = notice.split(' ').next().expect("a number").parse().expect("a number");
        assert_eq!(kept.lines().count() + missing, many, "{notice}");
        assert!(missing > 0 && kept.lines().enumerate().all(|(index, text)| text == line(index).trim_end()));
        put(&mut log, ["after\n".to_owned()]);
        assert_eq!(read_until(&reader, "after\n"), "after\n");
    }

    #[test]
    fn flush_writes_all_lines() {
        let (mut reader, writer) = io::pipe().expect("a pipe");
        let mut log = LogWriter::start(writer, options()).expect("a thread");
        let reading = thread::spawn(move || {
            let mut read = vec![0; 200_000];
            reader.read_exact(&mut read).map(|()| read)
        });
        put(&mut log, (0..2_000).map(|number| format!("{number:099}\n")));
        log.flush_within(TIMEOUT, TIMEOUT);
        let state = log.0.state.locked();
        assert!(state.pending.is_empty() && !state.is_writing);
        assert!(reading.join().expect("no panic").expect("all of it").ends_with(b"1999\n"));
    }

    #[test]
    fn lines_that_cannot_be_written_are_counted() {
        let read_only = File::open("/dev/null").expect("a file");
        let defaults = options();
        let dropped = options().dropped;
        let mut log = LogWriter::start(read_only, WriterOptions { dropped: dropped.clone(), ..defaults })
            .expect("a thread");
        put(&mut log, (0..1_000).map(|number| format!("{number}\n")));
        log.flush_within(TIMEOUT, TIMEOUT);
        assert!(dropped.get() >= 1_000);
    }

    #[test]
    fn nonblocking_pipe_gets_all_lines() {
        use nix::fcntl::{FcntlArg, OFlag, fcntl};
        let (reader, writer) = io::pipe().expect("a pipe");
        fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).expect("its flags");
        let mut log = LogWriter::start(writer, options()).expect("a thread");
        put(&mut log, (0..20_000).map(|number| format!("{number:019}\n")));
        assert_eq!(read_until(&reader, "19999\n").lines().count(), 20_000);
    }

    #[test]
    fn truncated_line_is_ended_before_next() {
        let (reader, writer) = io::pipe().expect("a pipe");
        let mut output = LogOutput { to: writer, options: options(), missing: 2, is_mid_line: true };
        output.write(b"next\n");
        assert_eq!(read_until(&reader, "next\n"), "\n2 are missing\nnext\n");
    }

    #[test]
    fn chunk_ends_at_line_boundary() {
        let long = format!("{}\n", "x".repeat(2 * PIPE_CHUNK_LEN));
        assert_eq!(chunk_len(b"a\nb\n", PIPE_CHUNK_LEN), 4);
        assert_eq!(chunk_len(format!("a\n{long}").as_bytes(), PIPE_CHUNK_LEN), 2);
        assert_eq!(chunk_len(format!("{long}a\n").as_bytes(), PIPE_CHUNK_LEN), long.len());
        assert_eq!(chunk_len(b"no end", PIPE_CHUNK_LEN), 6);
    }

    #[test]
    fn late_reader_gets_buffered_lines() {
        let (reader, writer) = io::pipe().expect("a pipe");
        let mut log = LogWriter::start(writer, options()).expect("a thread");
        put(&mut log, (0..10_000).map(|number| format!("{number:099}\n")));
        log.flush(); // must not block although nothing reads
        assert_eq!(read_until(&reader, "09999\n").lines().count(), 10_000);
    }
}

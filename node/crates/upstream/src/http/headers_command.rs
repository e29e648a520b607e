//! Runs a route's `headers_command`, and caches the headers until a server rejects them.

use crate::timers::HEADERS_COMMAND_PAUSE;
use arc_swap::ArcSwapOption;
use hyper::header::{HeaderName, HeaderValue};
use proto::wire::CommandFailure;
use ringway_config::{ChildCommand, is_reserved_header};
use ringway_runtime::{BoxFuture, MutexExt};
use ringway_text::decode_text;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use tokio::time::{Instant, sleep_until};

/// Size limit of the command's output; equals the size limit of a request's head.
const OUTPUT_LEN_MAX: u64 = 64 * 1024;

/// Equal commands share their runs, because a new token may revoke the previous one.
static IN_USE: Mutex<Vec<Weak<HeadersCommand>>> = Mutex::new(Vec::new());

pub(super) type HeaderList = Vec<(HeaderName, HeaderValue)>;
type RunResult = Result<Arc<HeaderList>, CommandFailure>;

/// Runs a command to its end, and returns its stdout of at most the given length.
pub type CommandRunner = fn(&ChildCommand, u64) -> BoxFuture<'_, Result<Vec<u8>, CommandFailure>>;

#[derive(Debug)]
pub struct HeadersCommand {
    command: Arc<ChildCommand>,
    runner: CommandRunner,
    /// The output of the last successful run. Other clients keep using it after one client gets a 401.
    cached: ArcSwapOption<HeaderList>,
    /// The end time and the result of the last run. Locked during a run.
    last_run: Arc<tokio::sync::Mutex<Option<(Instant, RunResult)>>>,
}

impl HeadersCommand {
    pub fn shared(command: &Arc<ChildCommand>, runner: CommandRunner) -> Arc<Self> {
        let mut in_use = IN_USE.locked();
        in_use.retain(|other| other.strong_count() > 0);
        if let Some(equal) = in_use.iter().filter_map(Weak::upgrade).find(|other| other.command == *command) {
            return equal;
        }
        let new = Arc::new(Self {
            command: command.clone(),
            runner,
            cached: ArcSwapOption::empty(),
            last_run: Arc::default(),
        });
        in_use.push(Arc::downgrade(&new));
        new
    }

    /// Returns the cached headers. Waits for a run if there are none, or if they are the `rejected` ones.
    pub async fn headers(self: &Arc<Self>, rejected: Option<&Arc<HeaderList>>) -> RunResult {
        let is_usable =
            |headers: &Arc<HeaderList>| rejected.is_none_or(|rejected| !Arc::ptr_eq(rejected, headers));
        if let Some(headers) = self.cached.load_full().filter(is_usable) {
            return Ok(headers);
        }
        let asked = Instant::now();
        loop {
            let mut last_run = self.last_run.clone().lock_owned().await;
            let start = match &*last_run {
                Some((_, Ok(headers))) if is_usable(headers) => return Ok(headers.clone()),
                Some((ended, Err(failure))) if asked < *ended + HEADERS_COMMAND_PAUSE => {
                    return Err(*failure);
                }
                Some((ended, _)) => *ended + HEADERS_COMMAND_PAUSE,
                None => asked,
            };
            // Run the command in a task, so that the run outlives a request that gives up.
            let this = self.clone();
            ringway_runtime::spawn(async move {
                sleep_until(start).await;
                let result = this.run().await;
                *last_run = Some((Instant::now(), result));
            });
        }
    }

    async fn run(&self) -> RunResult {
        let output = (self.runner)(&self.command, OUTPUT_LEN_MAX).await;
        let result =
            output.and_then(|output| parse(&output).map(Arc::new).ok_or(CommandFailure::InvalidOutput));
        match &result {
            Ok(headers) => self.cached.store(Some(headers.clone())),
            Err(failure) => tracing::warn!(program = self.command.display_program(), "{failure}"),
        }
        result
    }
}

/// Omits the headers that Ringway sets itself. The parser's errors are dropped, because they quote values.
fn parse(output: &[u8]) -> Option<HeaderList> {
    let texts: BTreeMap<String, String> = serde_json::from_str(&decode_text(output).ok()?).ok()?;
    let mut headers = Vec::new();
    for (name, text) in texts {
        let (name, mut value) = (name.parse().ok()?, HeaderValue::from_bytes(text.trim().as_bytes()).ok()?);
        value.set_sensitive(true);
        if !is_reserved_header(&name) {
            headers.push((name, value));
        }
    }
    Some(headers)
}

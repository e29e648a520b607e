//! Remembers which members have been slow to respond, so that the node's other sessions don't wait for them too.

use ringway_mcp::Method;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long `initialize` waits for HTTP members. Some clients list tools only once, and Codex gives up after 10 s.
pub(crate) const MEMBERS_WAIT: Duration = Duration::from_secs(6);
/// How long a stalled member is waited for, in case it has recovered.
const STALLED_WAIT: Duration = Duration::from_millis(50);
/// A failure counts as a stall if it takes at least this long.
const SLOW_FAILURE: Duration = Duration::from_secs(2);
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// When each member was last seen to stall, by its path and the method.
#[derive(Debug, Default)]
pub struct Stalls(Mutex<HashMap<(String, Method), Instant>>);

impl Stalls {
    /// Returns how long to wait for a member's response to `method`.
    pub(crate) fn wait(&self, member: &str, method: Method, usual: Duration) -> Duration {
        let seen = self.0.locked().get(&(member.to_owned(), method)).copied();
        if seen.is_some_and(|seen| seen.elapsed() < REMEMBERED_FOR) { STALLED_WAIT } else { usual }
    }

    /// Runs a request, and records whether it stalls.
    pub(crate) async fn observe<T, E>(
        &self,
        member: &str,
        method: Method,
        mut request: impl Future<Output = Result<T, E>> + Unpin,
    ) -> Result<T, E> {
        let key = (member.to_owned(), method);
        let began = Instant::now();
        loop {
            let outcome = timeout(MEMBERS_WAIT, &mut request).await;
            if matches!(outcome, Ok(Ok(_))) {
                self.0.locked().remove(&key);
            } else if began.elapsed() >= SLOW_FAILURE {
                self.0.locked().insert(key.clone(), Instant::now());
            }
            if let Ok(outcome) = outcome {
                return outcome;
            }
        }
    }
}

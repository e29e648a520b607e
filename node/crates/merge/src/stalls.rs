//! Remembers which members have been slow to respond, so that the node's other sessions don't wait for them too.

use crate::member::Member;
use crate::timers::{AGE_MAX, STALLED_WAIT};
use ringway_mcp::Method;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// When each member was last seen to stall, by its path, the method and the `list_timeout` that it has missed.
#[derive(Debug, Default)]
pub(crate) struct Stalls(Mutex<HashMap<(String, Method, Duration), Instant>>);

impl Member {
    fn stalls(&self) -> &Stalls {
        &self.context.client.gateway.list_cache().stalls
    }

    /// Returns how long to wait for the response to `method` before going on without this member.
    pub(crate) fn patience(&self, method: Method) -> Duration {
        let list_timeout = self.context.client.list_timeout();
        let seen = self.stalls().0.locked().get(&(self.path.clone(), method, list_timeout)).copied();
        let is_stalled = seen.is_some_and(|seen| seen.elapsed() < AGE_MAX);
        if is_stalled { STALLED_WAIT } else { list_timeout }
    }

    /// Returns how long to wait for a list that an earlier one can replace.
    pub(crate) fn refresh_timeout(&self) -> Duration {
        self.context.client.list_timeout() / 4
    }

    /// Runs a request, and records whether it stalls: it outlasts `list_timeout`, or is slow to fail.
    pub(crate) async fn observe<T, E>(
        &self,
        method: Method,
        mut request: impl Future<Output = Result<T, E>> + Unpin,
    ) -> Result<T, E> {
        let list_timeout = self.context.client.list_timeout();
        let key = (self.path.clone(), method, list_timeout);
        let began = Instant::now();
        loop {
            let outcome = timeout(list_timeout, &mut request).await;
            if matches!(outcome, Ok(Ok(_))) {
                self.stalls().0.locked().remove(&key);
            } else if began.elapsed() >= self.refresh_timeout() {
                self.stalls().0.locked().insert(key.clone(), Instant::now());
            }
            if let Ok(outcome) = outcome {
                return outcome;
            }
        }
    }
}

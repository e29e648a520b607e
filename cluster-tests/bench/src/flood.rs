//! An open-loop load whose rate does not depend on the responses. Each call takes an idle connection or opens a new
//! one, and closes the connection if its deadline passes, as independent clients do.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cluster_tests::real::keep_alive::Client;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::load::{self, Expect};
use super::mixed::Owner;

/// The time from when a call is due until its client gives up.
pub(super) const DEADLINE: Duration = Duration::from_millis(500);

/// Each call in flight has a connection, and these must fit within a limit of 20,000 open files.
const IN_FLIGHT_MAX: usize = 18_000;

/// A call that the generator can't start within this time of being due is skipped.
const LAG_MAX: Duration = Duration::from_millis(100);

/// The outcomes of the calls of a flood.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Calls with the right result within the deadline.
    pub(super) good: u64,
    /// Calls without a response within the deadline.
    pub(super) late: u64,
    /// Calls with an error response or a broken connection.
    pub(super) failed: u64,
    pub(super) first_failure: Option<anyhow::Error>,
}

enum CallOutcome {
    Skipped,
    Good,
    Late,
    Failed(anyhow::Error),
}

impl Tally {
    /// Returns the number of calls that were started.
    pub(super) fn offered(&self) -> u64 {
        self.good + self.late + self.failed
    }

    fn record(&mut self, outcome: CallOutcome) {
        match outcome {
            CallOutcome::Skipped => {}
            CallOutcome::Good => self.good += 1,
            CallOutcome::Late => self.late += 1,
            CallOutcome::Failed(error) => {
                self.failed += 1;
                self.first_failure.get_or_insert(error);
            }
        }
    }
}

/// An entry node, with a call for every session of the cluster.
struct Target {
    at: SocketAddr,
    requests: Vec<Arc<[u8]>>,
    idle: Mutex<Vec<Client>>,
}

impl Target {
    async fn call(self: Arc<Target>, number: usize, due: Instant) -> CallOutcome {
        if due.elapsed() > LAG_MAX {
            return CallOutcome::Skipped;
        }
        let deadline = due + DEADLINE;
        match timeout_at(deadline, self.exchange(number)).await {
            // A response that is ready wins over an expired timeout.
            Ok(Ok(())) if Instant::now() <= deadline => CallOutcome::Good,
            Ok(Ok(())) | Err(_) => CallOutcome::Late,
            Ok(Err(error)) => CallOutcome::Failed(error),
        }
    }

    async fn exchange(&self, number: usize) -> anyhow::Result<()> {
        let idle = self.idle().pop();
        let mut client = match idle {
            Some(client) => client,
            None => Client::connect(self.at).await?,
        };
        let response = client.exchange(&self.requests[number % self.requests.len()]).await?;
        let checked = Expect::AnyCallResult.check(&response);
        if response.header("connection") != Some("close") {
            self.idle().push(client);
        }
        checked
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Client>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts `per_second` calls for `time`, evenly over all entry nodes and sessions, and waits for their outcomes.
pub(super) async fn run(owners: &[Owner], per_second: f64, time: Duration) -> anyhow::Result<Tally> {
    let target = |at: SocketAddr| {
        let sessions = owners.iter().flat_map(|(_, sessions)| sessions);
        let requests = sessions.map(|session| load::call(at, session)).collect();
        Arc::new(Target { at, requests, idle: Mutex::default() })
    };
    let targets: Vec<Arc<Target>> = owners.iter().map(|(at, _)| target(*at)).collect();
    let mut tally = Tally::default();
    let mut calls = JoinSet::new();
    let began = Instant::now();
    for number in 0..(per_second * time.as_secs_f64()) as usize {
        let due = began + Duration::from_secs_f64(number as f64 / per_second);
        if due > Instant::now() {
            tokio::time::sleep_until(due).await;
        }
        while let Some(outcome) = calls.try_join_next() {
            tally.record(outcome?);
        }
        if calls.len() < IN_FLIGHT_MAX {
            let target = targets[number % targets.len()].clone();
            calls.spawn(target.call(number / targets.len(), due));
        }
    }
    while let Some(outcome) = calls.join_next().await {
        tally.record(outcome?);
    }
    Ok(tally)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn rate_does_not_depend_on_responses() {
        let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let owners = [(silent.local_addr().expect("an address"), vec!["session".to_owned()])];
        tokio::time::pause();
        let tally = run(&owners, 20.0, Duration::from_secs(1)).await.expect("no panic");
        assert_eq!((tally.good, tally.late, tally.failed), (0, 20, 0));
    }
}

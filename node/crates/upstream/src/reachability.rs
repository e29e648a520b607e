//! A replica's reachability and last error, shared by the replica and its connections.

use proto::wire::Ms;
use ringway_decisions::link::Address;
use ringway_os::clock;
use ringway_runtime::MutexExt;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::timeout;

/// Minimum interval between log lines with the same remedy.
const LOG_INTERVAL: Ms = 60_000;

pub(super) const UNKNOWN_NAME_REMEDY: &str =
    "check the host in the route's upstream; a headless Service also needs a ready pod";

#[derive(Debug, Default)]
pub(super) struct Reachability {
    address: watch::Sender<Address>,
    last_error: Mutex<Option<LastError>>,
    remedy: Mutex<Option<&'static str>>,
    /// When each remedy may be logged again.
    next_log: Mutex<BTreeMap<&'static str, Ms>>,
}

/// A replica's most recent error, shown to operators.
#[derive(Clone, Debug)]
pub struct LastError {
    pub at: SystemTime,
    pub message: Arc<str>,
}

impl LastError {
    /// Listings truncate an error to this many characters.
    pub const LEN_MAX: usize = 256;
}

impl Reachability {
    pub(super) fn address(&self) -> Address {
        *self.address.borrow()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Address)) {
        self.address.send_if_modified(|address| {
            change(address);
            address.is_abandoned() // waiters care only about abandonment
        });
    }

    /// Runs a connection attempt and records its result. All connections to a replica go through here, so none reaches
    /// an abandoned address.
    pub(super) async fn connect<T>(
        &self,
        limit: Duration,
        attempt: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let began = clock::now();
        let mut address = self.address.subscribe();
        let connected = tokio::select! {
            biased;
            _ = address.wait_for(Address::is_abandoned) => {
                return Err(io::Error::other("its address left DNS or the configuration, and stopped responding"));
            }
            connected = timeout(limit, attempt) => connected.unwrap_or_else(|elapsed| Err(elapsed.into())),
        };

        match &connected {
            Ok(_) => self.update(Address::record_success),
            Err(error) if is_local_resource_error(error) => {}
            Err(error) => {
                self.update(|address| {
                    address.record_failure(began, clock::now(), error.kind() == io::ErrorKind::TimedOut)
                });
            }
        }
        connected
    }

    pub(super) fn record_error(&self, what: impl Into<Arc<str>>) {
        *self.last_error.locked() = Some(LastError { at: SystemTime::now(), message: what.into() });
        *self.remedy.locked() = None;
    }

    pub(super) fn remedy(&self) -> Option<&'static str> {
        *self.remedy.locked()
    }

    /// Records an error, truncating `what` so that the remedy fits. Returns whether to log it.
    pub(super) fn diagnose(&self, what: &str, remedy: &'static str, now: Ms) -> bool {
        let room = LastError::LEN_MAX.saturating_sub(remedy.len() + 2);
        self.record_error(format!("{what:.room$}; {remedy}"));
        *self.remedy.locked() = Some(remedy);
        self.try_acquire_log_slot(remedy, now)
    }

    /// Rate-limits log lines per remedy. Returns whether to log now.
    pub(super) fn try_acquire_log_slot(&self, remedy: &'static str, now: Ms) -> bool {
        let mut next_log = self.next_log.locked();
        let is_due = next_log.get(remedy).is_none_or(|next| *next <= now);
        if is_due {
            next_log.insert(remedy, now + LOG_INTERVAL);
        }
        is_due
    }

    pub(super) fn last_error(&self) -> Option<LastError> {
        self.last_error.locked().clone()
    }
}

/// Returns whether this node ran out of descriptors, ports or memory, which is not the upstream's fault.
pub fn is_local_resource_error(error: &io::Error) -> bool {
    let exhaustion_codes = [libc::EMFILE, libc::ENFILE, libc::ENOBUFS, libc::ENOMEM, libc::EADDRNOTAVAIL];
    error.raw_os_error().is_some_and(|code| exhaustion_codes.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    const LIMIT: Duration = Duration::from_secs(5);

    async fn fail(reachability: &Reachability, code: i32) {
        let attempt = ready(Err::<(), _>(io::Error::from_raw_os_error(code)));
        reachability.connect(LIMIT, attempt).await.expect_err("the attempt fails");
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_address_is_blocked_until_relisted() {
        let reachability = Reachability::default();
        reachability.update(|address| address.set_listed(false, 0));
        fail(&reachability, libc::EMFILE).await;
        assert!(
            reachability.connect(LIMIT, ready(Ok(()))).await.is_ok(),
            "the node's own trouble does not count"
        );
        let (waiting, ()) = tokio::join!(
            reachability.connect::<()>(LIMIT, pending()),
            fail(&reachability, libc::ECONNREFUSED)
        );
        assert_ne!(waiting.expect_err("it is cancelled").kind(), io::ErrorKind::TimedOut);
        assert!(reachability.connect(LIMIT, ready(Ok(()))).await.is_err());
        reachability.update(|address| address.set_listed(true, 1));
        assert!(reachability.connect(LIMIT, ready(Ok(()))).await.is_ok());
    }

    #[test]
    fn diagnosis_keeps_remedy_and_is_rate_limited() {
        let reachability = Reachability::default();
        let logged = [0, LOG_INTERVAL - 1, LOG_INTERVAL]
            .map(|now| reachability.diagnose(&"x".repeat(300), "fix it", now));
        assert_eq!(logged, [true, false, true]);
        let what = reachability.last_error().expect("an error").message;
        assert!(what.len() == LastError::LEN_MAX && what.ends_with("; fix it"), "{what}");
    }
}

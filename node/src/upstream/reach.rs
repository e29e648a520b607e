//! Whether a replica can be reached, shared by the replica and its connections.

use crate::clock;
use crate::shared::MutexExt;
use proto::core::link::Address;
use std::{
    io,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};
use tokio::{sync::watch, time::timeout};

#[derive(Debug, Default)]
pub(super) struct Reach {
    address: watch::Sender<Address>,
    last_error: Mutex<Option<LastError>>,
}

/// The last thing that went wrong with a replica, for operators.
#[derive(Clone, Debug)]
pub(crate) struct LastError {
    pub(crate) at: SystemTime,
    pub(crate) what: Arc<str>,
}

impl Reach {
    pub(super) fn address(&self) -> Address {
        *self.address.borrow()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Address)) {
        self.address.send_if_modified(|address| {
            change(address);
            address.is_abandoned() // nothing else is waited for
        });
    }

    /// Runs an attempt to connect and records its result. Every connection to a replica is made here, so none reaches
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
                return Err(io::Error::other("its address left DNS and stopped answering"));
            }
            connected = timeout(limit, attempt) => connected.unwrap_or_else(|elapsed| Err(elapsed.into())),
        };
        match &connected {
            Ok(_) => self.update(Address::connected),
            Err(error) if is_own(error) => {}
            Err(error) => {
                self.update(|address| {
                    address.failed(began, clock::now(), error.kind() == io::ErrorKind::TimedOut)
                });
            }
        }
        connected
    }

    pub(super) fn note_error(&self, what: impl Into<Arc<str>>) {
        *self.last_error.locked() = Some(LastError { at: SystemTime::now(), what: what.into() });
    }

    pub(super) fn last_error(&self) -> Option<LastError> {
        self.last_error.locked().clone()
    }
}

/// Whether this node itself lacks files, ports or memory, which says nothing about the upstream.
pub(super) fn is_own(error: &io::Error) -> bool {
    let lacking = [libc::EMFILE, libc::ENFILE, libc::ENOBUFS, libc::ENOMEM, libc::EADDRNOTAVAIL];
    error.raw_os_error().is_some_and(|code| lacking.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    const LIMIT: Duration = Duration::from_secs(5);

    async fn fail(reach: &Reach, code: i32) {
        let attempt = ready(Err::<(), _>(io::Error::from_raw_os_error(code)));
        reach.connect(LIMIT, attempt).await.expect_err("the attempt fails");
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_address_gets_no_connection_until_it_is_listed_again() {
        let reach = Reach::default();
        reach.update(|address| address.set_listed(false, 0));
        fail(&reach, libc::EMFILE).await;
        assert!(reach.connect(LIMIT, ready(Ok(()))).await.is_ok(), "the node's own trouble does not count");
        let (waiting, ()) =
            tokio::join!(reach.connect::<()>(LIMIT, pending()), fail(&reach, libc::ECONNREFUSED));
        assert_ne!(waiting.expect_err("it is cancelled").kind(), io::ErrorKind::TimedOut);
        assert!(reach.connect(LIMIT, ready(Ok(()))).await.is_err());
        reach.update(|address| address.set_listed(true, 1));
        assert!(reach.connect(LIMIT, ready(Ok(()))).await.is_ok());
    }
}

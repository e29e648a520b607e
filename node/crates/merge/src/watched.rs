//! A value whose changes tasks can wait for.
//!
//! The methods match those of tokio's `watch::Sender`, which takes 300 bytes more. Each member of each session has up to
//! eight such values.

use std::sync::{PoisonError, RwLock, RwLockReadGuard};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

#[derive(Default)]
pub(crate) struct Watched<T> {
    value: RwLock<T>,
    changed: Notify,
}

impl<T> Watched<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: RwLock::new(value), changed: Notify::new() }
    }

    pub(crate) fn borrow(&self) -> RwLockReadGuard<'_, T> {
        self.value.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the value, and wakes the waiting tasks if `modify` returns true.
    pub(crate) fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) {
        let is_modified = modify(&mut self.value.write().unwrap_or_else(PoisonError::into_inner));
        if is_modified {
            self.changed.notify_waiters();
        }
    }

    pub(crate) fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            modify(value);
            true
        });
    }

    pub(crate) fn send_replace(&self, new: T) {
        self.send_modify(|value| *value = new);
    }

    /// Completes at the first change after this call, even if the future is polled only later.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    pub(crate) async fn wait_for(&self, condition: impl Fn(&T) -> bool) {
        loop {
            let changed = self.changed();
            if condition(&self.borrow()) {
                return;
            }
            changed.await;
        }
    }
}

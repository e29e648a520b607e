//! Keeps each connection that carries a login for its own client. After NTLM or Negotiate, a server takes all later
//! requests on the connection for that user's, so such a connection must never enter a pool.

use super::streaming::Sender;
use crate::timers::LOGIN_IDLE_TIME;
use ringway_http::client_link::ConnectionLogin;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

/// Anyone can send the header of a login, so the connections are limited. A client that loses its own logs in again.
const CONNECTIONS_MAX: usize = 1_024;

/// The connections to one replica, by the id of their client's connection.
#[derive(Debug, Default)]
pub(super) struct Logins(Arc<Mutex<HashMap<u64, Arc<PrivateSlot>>>>);

/// Holds one client's connection between its requests. The connection closes with the slot.
#[derive(Debug, Default)]
pub(super) struct PrivateSlot {
    idle: Mutex<Option<Sender>>,
    was_used: AtomicBool,
}

impl PrivateSlot {
    pub(super) fn take(&self) -> Option<Sender> {
        self.was_used.store(true, Ordering::Relaxed);
        self.idle.locked().take()
    }

    pub(super) fn put_back(&self, sender: Sender) {
        self.was_used.store(true, Ordering::Relaxed);
        *self.idle.locked() = Some(sender);
    }
}

impl Logins {
    /// Returns the slot of a client. If the client's connection is unknown, the slot serves only this request.
    pub(super) fn slot(&self, login: Option<&ConnectionLogin>) -> Arc<PrivateSlot> {
        let Some(login) = login else { return Arc::default() };
        let mut slots = self.0.locked();
        if let Some(slot) = slots.get(&login.id) {
            return slot.clone();
        }

        if slots.len() >= CONNECTIONS_MAX
            && let Some(&any) = slots.keys().next()
        {
            slots.remove(&any);
        }
        let slot = Arc::<PrivateSlot>::default();
        slots.insert(login.id, slot.clone());

        let ConnectionLogin { id, closed } = login.clone();
        let watched = Arc::downgrade(&slot);
        let slots = Arc::downgrade(&self.0);
        ringway_runtime::spawn(async move {
            let client_left = async {
                let Some(mut closed) = closed else { return pending().await };
                let _ = closed.changed().await; // never sent, only dropped
            };
            tokio::select! {
                () = client_left => {}
                () = wait_until_idle(&watched) => {}
            }
            // After an eviction, the id may have a new slot.
            if let (Some(slots), Some(_)) = (slots.upgrade(), watched.upgrade()) {
                slots.locked().remove(&id);
            }
        });
        slot
    }
}

async fn wait_until_idle(slot: &Weak<PrivateSlot>) {
    loop {
        tokio::time::sleep(LOGIN_IDLE_TIME).await;
        // A running request holds the slot too.
        let is_running = slot.strong_count() > 1;
        let was_used = slot.upgrade().is_some_and(|slot| slot.was_used.swap(false, Ordering::Relaxed));
        if !is_running && !was_used {
            return;
        }
    }
}

//! What the servers of one state folder have in common.
//!
//! A state normally has one server. A caller's saved home has one for each session, and each has a saver of its own. They
//! scan the folder in turn, and each scan treats all of them as writers.

use crate::actor::Actor;
use crate::machine::Machine;
use ringway_runtime::MutexExt;
use ringway_state::{Checkout, Processes};
use std::sync::{Arc, Mutex, Weak};
use tokio::time::Instant;

pub(crate) struct Sharing {
    pub(crate) checkout: Checkout,
    /// Held from a saver's look at the folder until its commit.
    pub(super) turn: tokio::sync::Mutex<()>,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    servers: Vec<Server>,
    untold: Untold,
    /// When a version was last saved while a running call may have been rewriting its files.
    torn_at: Option<Instant>,
    /// Whether the folder has changes that must never be saved.
    is_discarded: bool,
}

/// What no client of the state has been told yet.
#[derive(Clone, Copy, Default)]
pub(super) struct Untold {
    pub(super) loss: bool,
    pub(super) replacement: bool,
}

#[derive(Clone)]
struct Server {
    actor: Weak<Actor>,
    processes: Arc<dyn Processes>,
}

/// Keeps a server among the folder's writers.
pub(super) struct Membership<'a> {
    sharing: &'a Sharing,
    actor: Weak<Actor>,
}

impl Sharing {
    pub(crate) fn new(checkout: Checkout) -> Arc<Self> {
        if checkout.is_incomplete {
            checkout.count_outcome("lost");
            tracing::warn!(route = checkout.route, state = %checkout.volume.id, "acknowledged changes of a state may be lost");
        }
        let untold = Untold { loss: checkout.is_incomplete, replacement: checkout.is_replaced };
        Arc::new(Self {
            checkout,
            turn: Default::default(),
            inner: Mutex::new(Inner { untold, ..Inner::default() }),
        })
    }

    /// Returns whether a further server may use the folder.
    pub(crate) fn is_open(&self) -> bool {
        !self.inner.locked().is_discarded && !self.checkout.is_evicted()
    }

    pub(super) fn join(&self, actor: &Arc<Actor>, processes: &Arc<dyn Processes>) -> Membership<'_> {
        let server = Server { actor: Arc::downgrade(actor), processes: processes.clone() };
        let (untold, is_discarded) = {
            let mut inner = self.inner.locked();
            inner.servers.push(server.clone());
            (inner.untold, inner.is_discarded)
        };
        actor.update(|machine| {
            machine.gate.is_serial = self.checkout.policy().is_serial;
            machine.gate.is_loss_unreported = untold.loss;
            machine.gate.is_replacement_unreported = untold.replacement;
            machine.gate.replacement_notices = self.checkout.replacement_notices.clone();
        });
        if is_discarded {
            server.interrupt();
        }
        Membership { sharing: self, actor: server.actor }
    }

    fn actors(&self) -> Vec<Arc<Actor>> {
        self.inner.locked().servers.iter().filter_map(|server| server.actor.upgrade()).collect()
    }

    /// Returns whether a condition holds for any server. Must not be called while an actor is locked.
    pub(super) fn any(&self, condition: impl Fn(&Machine) -> bool) -> bool {
        self.actors().iter().any(|actor| actor.read(&condition))
    }

    pub(super) fn processes(&self) -> Arc<dyn Processes> {
        Arc::new(AllProcesses(
            self.inner.locked().servers.iter().map(|server| server.processes.clone()).collect(),
        ))
    }

    /// Makes every server's next tool call report lost changes.
    pub(super) fn report_loss(&self) {
        self.inner.locked().untold.loss = true;
        for actor in self.actors() {
            actor.update(|machine| machine.gate.is_loss_unreported = true);
        }
    }

    /// Returns what the saved version must still report, now that `actor` may have told its client.
    pub(super) fn untold_after(&self, actor: &Actor) -> Untold {
        let (loss, replacement) =
            actor.read(|machine| (machine.gate.is_loss_unreported, machine.gate.is_replacement_unreported));
        let untold = &mut self.inner.locked().untold;
        untold.loss &= loss;
        untold.replacement &= replacement;
        *untold
    }

    pub(super) fn mark_torn(&self) {
        self.inner.locked().torn_at = Some(Instant::now());
    }

    /// Returns whether a call still runs during which a scan may have seen a half-written file.
    pub(super) fn may_be_torn(&self) -> bool {
        let Some(torn_at) = self.inner.locked().torn_at else { return false };
        self.any(|machine| machine.calls.writing().any(|call| call.since <= torn_at))
    }

    /// Ends the other servers without a last save, because `actor` gives up the folder's changes.
    pub(super) fn discard(&self, actor: &Actor) {
        let servers = {
            let mut inner = self.inner.locked();
            inner.is_discarded = true;
            inner.servers.clone()
        };
        servers
            .iter()
            .filter(|server| !std::ptr::eq(server.actor.as_ptr(), actor))
            .for_each(Server::interrupt);
    }

    pub(super) fn is_discarded(&self) -> bool {
        self.inner.locked().is_discarded
    }
}

impl Server {
    fn interrupt(&self) {
        if let Some(actor) = self.actor.upgrade() {
            actor.update(|machine| machine.life.is_interrupted = true);
        }
        self.processes.kill();
    }
}

impl Drop for Membership<'_> {
    fn drop(&mut self) {
        self.sharing.inner.locked().servers.retain(|server| !server.actor.ptr_eq(&self.actor));
    }
}

/// The processes of several servers, or of none.
#[derive(Default)]
pub(crate) struct AllProcesses(Vec<Arc<dyn Processes>>);

impl Processes for AllProcesses {
    fn pause(&self) -> Box<dyn Send> {
        Box::new(Vec::from_iter(self.0.iter().map(|processes| processes.pause())))
    }

    fn kill(&self) {
        self.0.iter().for_each(|processes| processes.kill());
    }

    fn mapped_inodes(&self) -> Option<Vec<u64>> {
        let each: Option<Vec<_>> = self.0.iter().map(|processes| processes.mapped_inodes()).collect();
        Some(each?.concat())
    }
}

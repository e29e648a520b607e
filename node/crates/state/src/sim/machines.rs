//! The machines of a world, and the links between them.

use super::disk::{Drive, Mount, Snapshot};
use super::membership::View;
use crate::rng::Rng;
use crate::{StatePeer, States};
use proto::id::{Incarnation, NodeName, NodeRef, Tag, Zone};
use proto::wire::Phase;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

pub(super) struct Process {
    pub(super) mount: Mount,
    pub(super) states: Arc<States>,
    pub(super) _maintenance: AbortOnDropHandle<()>,
}

pub(super) struct Machine {
    pub(super) name: NodeName,
    pub(super) zone: Option<Zone>,
    pub(super) drive: Arc<Mutex<Drive>>,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) seeds: Vec<usize>,
    pub(super) clock_error_ms: i64,
    /// Whether the host refuses connections when no process runs.
    pub(super) is_powered: bool,
    /// Whether a process has ended while its faulty disk lacked the name of a peer.
    pub(super) has_unsaved_peer: bool,
    /// Whether the machine never returns.
    pub(super) is_retired: bool,
    pub(super) process: Option<Process>,
    /// The view of the current or last process.
    pub(super) view: View,
}

pub(super) struct Machines {
    pub(super) all: Vec<Machine>,
    /// The directed links that drop everything, as pairs of sender and receiver.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    /// The true wall clock at the start of the run. It advances when months pass.
    pub(super) start_date: Duration,
    /// How long a peer may be silent.
    pub(super) silence_timeout: Duration,
    /// Whether a few frames take seconds.
    pub(super) delays_frames: bool,
    pub(super) has_zones: bool,
    /// The route's `state_history`. Without it, the nodes keep no earlier versions at all.
    pub(super) history: Option<Duration>,
    pub(super) has_drained: bool,
    /// Whether the holders of the next acknowledged write crash.
    pub(super) is_ambushed: bool,
    /// Whether the next writer loses a link between its claim and its first save.
    pub(super) cuts_after_claim: bool,
    pub(super) incarnations: u64,
    pub(super) rng: Rng,
}

impl Machines {
    pub(super) fn view(&self, index: usize) -> &View {
        &self.all[index].view
    }

    pub(super) fn view_mut(&mut self, index: usize) -> &mut View {
        &mut self.all[index].view
    }

    pub(super) fn is_running(&self, index: usize) -> bool {
        self.all[index].process.as_ref().is_some_and(|process| process.mount.is_alive())
    }

    pub(super) fn runs(&self, index: usize, node: NodeRef) -> bool {
        self.is_running(index) && self.view(index).me == node
    }

    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.all.len()).filter(|index| self.is_running(*index)).collect()
    }

    pub(super) fn present(&self) -> Vec<usize> {
        (0..self.all.len()).filter(|index| !self.all[*index].is_retired).collect()
    }

    pub(super) fn stopped(&self) -> Vec<usize> {
        (0..self.all.len()).filter(|index| !self.is_running(*index) && !self.all[*index].is_retired).collect()
    }

    pub(super) fn is_linked(&self, a: usize, b: usize) -> bool {
        !self.cuts.contains(&(a, b)) && !self.cuts.contains(&(b, a))
    }

    pub(super) fn hears(&self, a: usize, b: usize) -> bool {
        self.is_running(a) && self.is_running(b) && self.is_linked(a, b)
    }

    pub(super) fn peer(&self, index: usize, node: NodeRef, phase: Phase) -> StatePeer {
        let Machine { name, zone, .. } = &self.all[index];
        StatePeer {
            name: name.clone(),
            node,
            address: ([127, 0, 0, 1], 0).into(),
            zone: zone.clone(),
            is_active: phase == Phase::Active,
            is_draining: phase == Phase::Draining,
        }
    }

    /// Adds a stopped machine with an empty disk.
    pub(super) fn add(&mut self) -> usize {
        let index = self.all.len();
        self.all.push(Machine {
            name: format!("n{index}").parse().expect("a name"),
            zone: format!("z{}", index % 3).parse().ok().filter(|_| self.has_zones),
            drive: Arc::default(),
            snapshot: None,
            seeds: Vec::new(),
            clock_error_ms: 0,
            is_powered: true,
            has_unsaved_peer: false,
            is_retired: false,
            process: None,
            view: View::new(NodeRef { tag: Tag(index as u32), inc: Incarnation(0) }),
        });
        index
    }
}

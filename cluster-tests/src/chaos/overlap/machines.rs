//! Pauses, kills and slows down the nodes' "machines", without privileges. A machine is a node with all its processes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::time::Duration;

use anyhow::ensure;
use libc::{SIGCONT, SIGKILL, SIGSTOP, c_int, pid_t};

use super::schedule::Victims;
use crate::fixture::journal;
use crate::real::{places, preload, system};

pub(super) struct Machines {
    running: BTreeMap<String, Machine>,
    preload: String,
    /// Has a file for each slow disk, which `slow_disk.c` looks for.
    delays: PathBuf,
}

struct Machine {
    node: pid_t,
    neighbor: Option<pid_t>,
    pause: Weak<Pause>,
}

impl Machines {
    pub(super) fn create() -> anyhow::Result<Machines> {
        ensure!(cfg!(target_os = "linux"), "slow disks and the sandbox need Linux");
        let preload = preload::compile(include_str!("slow_disk.c"))?;
        Ok(Machines { running: BTreeMap::new(), preload, delays: places::scratch("delays")? })
    }

    /// Returns the wrapper command that the node `name` must start with.
    pub(super) fn wrapper(&self, name: &str) -> Vec<String> {
        let delay = format!("SYNC_DELAY_FILE={}", self.delays.join(name).display());
        vec!["env".to_owned(), self.preload.clone(), delay, format!("{}={name}", journal::NODE)]
    }

    pub(super) fn insert(&mut self, name: &str, node: pid_t) {
        self.running.insert(name.to_owned(), Machine { node, neighbor: None, pause: Weak::new() });
    }

    pub(super) fn add_neighbor(&mut self, name: &str, process: pid_t) {
        self.running.get_mut(name).expect("a running node").neighbor = Some(process);
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.running.remove(name);
    }

    pub(super) fn select(&self, victims: Victims) -> Vec<String> {
        let is_victim = |position: usize| match victims {
            Victims::One(index) => position == index % self.running.len(),
            Victims::AllBut(index) => position != index % self.running.len(),
            Victims::All => true,
        };
        let names = self.running.keys().enumerate();
        names.filter(|(position, _)| is_victim(*position)).map(|(_, name)| name.clone()).collect()
    }

    pub(super) fn ensure_running(&self) -> anyhow::Result<()> {
        let live = system::live_processes();
        for (name, machine) in &self.running {
            ensure!(live.iter().any(|process| process.pid == machine.node), "{name} has exited by itself");
        }
        Ok(())
    }

    pub(super) fn kill(&self, name: &str) {
        let node = self.running[name].node;
        let descendants = system::descendants(node);
        signal_all([node].into_iter().chain(descendants.iter().map(|process| process.pid)), SIGKILL);
    }

    /// Returns those of `pids` that still run below the node.
    pub(super) fn running_servers(&self, name: &str, pids: &BTreeSet<u32>) -> Vec<pid_t> {
        let descendants = system::descendants(self.running[name].node).into_iter();
        descendants.map(|process| process.pid).filter(|pid| pids.contains(&pid.unsigned_abs())).collect()
    }

    /// Overlapping pauses of a machine share one value, so the machine resumes after the last of them.
    pub(super) fn pause(&mut self, name: &str) -> Rc<Pause> {
        let machine = self.running.get_mut(name).expect("a running node");
        let pause = machine.pause.upgrade().unwrap_or_else(|| Rc::new(Pause::begin(machine)));
        machine.pause = Rc::downgrade(&pause);
        pause
    }

    pub(super) fn slow_disk(&self, name: &str, delay: Duration) -> anyhow::Result<SlowDisk> {
        let file = self.delays.join(name);
        File::create(&file)?.set_len(delay.as_millis().try_into()?)?;
        Ok(SlowDisk(file))
    }
}

/// Keeps processes stopped until it is dropped.
pub(super) struct Pause(Vec<pid_t>);

impl Pause {
    /// The node stops first and resumes last, so it never sees its servers stall.
    fn begin(&Machine { node, neighbor, .. }: &Machine) -> Pause {
        signal_all([node], SIGSTOP);
        // A server that Ringway has stopped for a save must stay stopped afterwards.
        let running = system::descendants(node).into_iter().filter(|process| process.state != 'T');
        let stopped =
            Vec::from_iter([node].into_iter().chain(running.map(|process| process.pid)).chain(neighbor));
        signal_all(stopped.iter().copied(), SIGSTOP);
        Pause(stopped)
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        signal_all(self.0.drain(..).rev(), SIGCONT);
    }
}

/// Delays a node's syncs until it is dropped.
pub(super) struct SlowDisk(PathBuf);

impl Drop for SlowDisk {
    fn drop(&mut self) {
        fs::remove_file(&self.0).expect("only this value removes the file");
    }
}

pub(super) fn signal_all(pids: impl IntoIterator<Item = pid_t>, signal: c_int) {
    for pid in pids {
        // The process may have exited meanwhile.
        let _ = system::signal(pid, signal);
    }
}

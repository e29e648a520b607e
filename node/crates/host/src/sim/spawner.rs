//! Runs each [`Server`] as a task, which may be slow to start and to exit.

use super::PlantedFault;
use super::checker::{LiveProcess, Stall};
use super::node::Capacity;
use super::server::{Memory, Server};
use super::world::{World, server_size};
use crate::{ChildControl, Cpu, LaunchSpec, Permit, Spawner};
use proto::wire::StartFailure;
use ringway_mcp::channel::Channel;
use ringway_os::sys::Activity;
use ringway_runtime::BoxFuture;
use ringway_state::Processes;
use std::fs::File;
use std::io;
use std::sync::{Arc, Weak};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

#[derive(Debug)]
pub(super) struct FakeSpawner {
    pub(super) world: Weak<World>,
    pub(super) node: char,
    pub(super) capacity: Capacity,
    pub(super) dead: CancellationToken,
}

impl FakeSpawner {
    fn start(
        &self,
        launch: &LaunchSpec,
        folder: Option<&str>,
        permit: Permit,
    ) -> io::Result<(Channel, ChildControl)> {
        let world = self.world.upgrade().filter(|_| !self.dead.is_cancelled()).ok_or(io::ErrorKind::Other)?;
        let open =
            |folder| File::options().read(true).append(true).create(true).open(format!("{folder}/notes"));
        let notes = folder.map_or_else(tempfile::tempfile, open)?;
        let state = folder.and_then(|folder| folder.rsplit('/').next()).map(str::to_owned);
        let (node, size) = (self.node, server_size(launch.command.state.scope));
        let caller = launch.caller.unwrap_or_default().0[0];
        let (number, killed, ended) =
            (world.next_number(), self.dead.child_token(), CancellationToken::new());
        world.record(format_args!(
            "process {number} of {} starts at {node} for caller {caller}",
            launch.route
        ));
        let process = LiveProcess { node, state, size, killed: killed.clone() };
        world.checker().check_start(number, process, self.capacity, &io::read_to_string(&notes)?);
        world.checker().efforts.entry(caller).or_default().starts += 1;

        let (to, stdin) = mpsc::channel(8);
        let (stdout, from) = mpsc::channel(2);
        let observed = world.clone();
        let is_starved = move || observed.checker().stalls.get(&number) == Some(&Stall::Starved);
        let control = ChildControl {
            activity: Arc::new(move || Activity { wants_cpu: is_starved(), ..Activity::default() }),
            processes: Arc::new(KillSwitch(killed.clone())),
            ended: ended.clone(),
            overrun: Arc::default(),
            caller: Arc::default(),
        };
        let is_shared = launch.command.state.is_shared();
        let permit = (!world.has(PlantedFault::SpawnerDropsPermit)).then_some(permit);
        tokio::spawn(async move {
            let rng = &world.new_rng();
            let life = async {
                sleep(world.delay(rng, 20)).await;
                if let Some(permit) = &permit {
                    let measured =
                        if world.has(PlantedFault::SpawnerUnderstatesMemory) { size / 4 } else { size };
                    permit.meter().set(measured << 20);
                    permit.mark_started();
                }
                let (name, memory) = (format!("process {number}"), Memory::default());
                Server { world: &world, rng, name, number, node, is_shared, notes, memory }
                    .run(stdin, stdout)
                    .await;
                permit.iter().for_each(Permit::mark_stopping);
                if world.has(PlantedFault::SpawnerReportsExitEarly) {
                    ended.cancel();
                }
                sleep(world.delay(rng, 20)).await;
            };
            tokio::select! { biased; () = killed.cancelled() => {} () = life => {} }
            world.record(format_args!("process {number} has exited"));
            world.checker().record_exit(number);
            drop(permit);
            ended.cancel();
        });
        Ok((Channel { to, from }, control))
    }
}

impl Spawner for FakeSpawner {
    fn spawn<'a>(
        &'a self,
        launch: &'a LaunchSpec,
        folder: Option<&'a str>,
        permit: Permit,
    ) -> BoxFuture<'a, io::Result<(Channel, ChildControl)>> {
        Box::pin(async move { self.start(launch, folder, permit) })
    }

    fn cpu(&self) -> Cpu {
        Cpu { cores: self.capacity.cores, busy_time: || None }
    }

    fn start_failure_since<'a>(
        &'a self,
        _: &'a LaunchSpec,
        _: Instant,
    ) -> BoxFuture<'a, Option<StartFailure>> {
        Box::pin(async { None })
    }

    fn record_shared_start_failure(&self, _: &LaunchSpec, _: StartFailure) {}
}

struct KillSwitch(CancellationToken);

impl Processes for KillSwitch {
    fn pause(&self) -> Box<dyn Send> {
        Box::new(()) // the server appends each line with one write, so a scan never sees half of it
    }

    fn kill(&self) {
        self.0.cancel();
    }

    fn mapped_inodes(&self) -> Option<Vec<u64>> {
        Some(Vec::new())
    }
}

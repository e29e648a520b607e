//! MCP servers over stdio: one child process per session, connected through a [`Channel`].
//!
//! No child outlives its session or its node. The node alone can't guarantee that: it may get SIGKILL,
//! `PR_SET_PDEATHSIG` follows the parent *thread*, and children may detach processes. So a single-threaded [`guardian`]
//! process forks a warden per session, which forks the child:
//!
//! ```text
//! ringway node ── ringway guardian ─┬─ warden ── child ── the child's descendants
//!      │                            └─ warden ── child
//!      └── the child's three pipes; a socket to each warden
//! ```
//!
//! Messages flow directly between node and child. A warden only waits on its socket, which the kernel closes if the
//! node dies. Because the kernel reparents orphans to the warden, everything below it belongs to one session. This
//! needs no process table or environment marker (Chromium overwrites its environment), and isolates sessions. Wardens
//! survive their guardian; a killed warden takes its child along (`PR_SET_PDEATHSIG`) and leaves the rest to the
//! guardian. A warden costs about 0.1 MiB.
//!
//! The portable [`System`] can't adopt orphans. There, a session's processes are the child's process group, which the
//! warden kills, or the node if the warden was killed.
//!
//! Not covered: if node, guardian and warden get SIGKILL at once, only the child dies. Its descendants just see their
//! pipes close.

mod by_command;
mod child;
mod complaints;
mod copies;
mod cpu_share;
mod denials;
mod grant;
mod guarded;
pub mod guardian;
mod health;
mod limits;
pub mod lines;
mod log;
pub mod output;
pub mod packages;
pub mod probe;
mod processes;
mod rate_limit;
mod recent_stderr;
mod refusals;
mod roots;
mod secrets;
mod stdout;
mod watchdog;

use crate::actor::{INPUT_CAPACITY, OUTPUT_CAPACITY};
use crate::{ChildControl, Cpu, LaunchSpec, Overrun, Permit, Permits, Priority, Spawner};
use by_command::ByCommand;
pub use copies::RunningCopies;
pub use denials::ExplainedDenial;
pub use grant::{Grant, GrantedProcess, Withdrawal};
use guarded::{GuardedChild, GuardianHandle};
use guardian::SpawnRequest;
pub(crate) use guardian::is_home_in_use;
use health::ChildMonitor;
pub use health::CommandHealth;
use limits::{Limits, ServerLimits};
use log::ChildLabel;
use packages::{Installation, Packages};
use processes::ProcessTree;
use proto::id::{Principal, RouteId};
use proto::wire::StartFailure;
use ringway_config::{ChildCommand, Confinement, Route};
use ringway_mcp::channel::Channel;
use ringway_os::sys::{self, System};
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use ringway_state::SHARED_CALLER;
use ringway_upstream::account::AccountSource;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::SystemTime;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use watchdog::{Folders, Watchdog, WatchedServer};
pub use watchdog::{NodeMemory, ServerUsage};

const NOT_INSTALLED: &str = "can't install its package";

/// The child processes of this node.
#[derive(Debug)]
pub struct Children {
    /// Started with the first child.
    guardian: Mutex<Option<Arc<GuardianHandle>>>,
    system: &'static dyn System,
    /// `None` in a program that runs no node.
    accounts: Option<Arc<dyn AccountSource>>,
    running: TaskTracker,
    /// The children that [`Self::next_started`] has yet to return.
    started: Mutex<Vec<Weak<WatchedServer>>>,
    has_started: Notify,
    /// Numbers the children, for the log.
    last_number: AtomicU64,
    health: ByCommand<CommandHealth>,
    pub packages: Packages,
    watchdog: Arc<Watchdog>,
}

impl Spawner for Children {
    fn spawn<'a>(
        &'a self,
        launch: &'a LaunchSpec,
        folder: Option<&'a str>,
        permit: Permit,
    ) -> BoxFuture<'a, io::Result<(Channel, ChildControl)>> {
        let name = format!("child-{}", self.last_number.fetch_add(1, Ordering::Relaxed) + 1);
        boxed(async move { self.spawn_named(launch, &name, folder, permit).await })
    }

    fn cpu(&self) -> Cpu {
        Cpu { cores: ringway_runtime::cores::count(), busy_time: || sys::current().total_cpu_time() }
    }

    fn is_cooling_down(&self, route: &str, command: &ChildCommand) -> bool {
        self.health(route, command).is_cooling_down()
    }

    fn is_failing(&self, route: &str, command: &ChildCommand) -> bool {
        self.health(route, command).start_error().is_some()
    }

    fn lacks_package(&self, command: &ChildCommand) -> bool {
        self.packages.lacks(command)
    }

    fn start_failure_since<'a>(
        &'a self,
        launch: &'a LaunchSpec,
        since: Instant,
    ) -> BoxFuture<'a, Option<StartFailure>> {
        let health = self.health(&launch.route, &launch.command);
        boxed(async move { health.start_failure_since(Some(since)).await })
    }

    fn record_shared_start_failure(&self, launch: &LaunchSpec, cause: StartFailure) {
        self.health(&launch.route, &launch.command).record_shared_start_failure(cause);
    }
}

impl Children {
    pub(crate) fn new(accounts: Option<Arc<dyn AccountSource>>) -> Self {
        let running = TaskTracker::new();
        running.close(); // required for `wait` to return; new tasks can still be added
        Self {
            guardian: Mutex::default(),
            system: sys::current(),
            accounts,
            running,
            started: Mutex::default(),
            has_started: Notify::new(),
            last_number: AtomicU64::new(0),
            health: ByCommand::default(),
            packages: Packages::default(),
            watchdog: Arc::default(),
        }
    }

    /// Starts to measure the children for `permits`, and to enforce the limits on memory, pids and disk.
    pub(crate) fn watch(&self, permits: &Arc<Permits>, state_dir: &Path) {
        self.watchdog.start(self.system, permits, state_dir);
    }

    /// Limits the memory of this process and its children together.
    pub fn set_memory_max(&self, max: Option<u64>) {
        self.watchdog.set_memory_max(max);
    }

    /// Sets the limits on each server of a route, and lets the running ones have higher limits and further paths.
    pub(crate) fn configure(&self, route: &str, command: &ChildCommand) {
        self.watchdog.set_limits(route, Limits::of(command));
        self.watchdog.offer_paths(route, command);
    }

    /// Has the node's memory measured now, without waiting for the result.
    pub fn measure_memory(&self) {
        self.watchdog.measure_memory();
    }

    /// Returns the latest measurements of each child.
    pub fn usage(&self) -> Vec<ServerUsage> {
        self.watchdog.servers().iter().map(|server| server.usage()).collect()
    }

    /// Kills the children of a caller, and waits for their exit.
    pub async fn dismiss(&self, caller: Principal) {
        for server in self.watchdog.servers().iter().filter(|server| server.caller.get() == Some(&caller)) {
            server.end(Withdrawal::Caller).await;
        }
    }

    /// Returns the children that serve clients, or may do so later.
    pub fn granted(&self) -> Vec<GrantedProcess> {
        self.watchdog.servers().into_iter().filter_map(GrantedProcess::new).collect()
    }

    /// Waits for the children that have started since the previous call. For one waiter.
    pub async fn next_started(&self) -> Vec<GrantedProcess> {
        self.has_started.notified().await;
        let started = std::mem::take(&mut *self.started.locked());
        started.iter().filter_map(Weak::upgrade).filter_map(GrantedProcess::new).collect()
    }

    /// Returns `None` if this system can't measure memory.
    pub fn memory(&self) -> Option<NodeMemory> {
        self.watchdog.memory()
    }

    /// Returns the number of children that were stopped at a limit, by route and [cause](crate::Overrun::word).
    pub fn overruns(&self) -> Vec<(String, &'static str, u64)> {
        self.watchdog.overruns()
    }

    /// Explains the paths that a route's servers can't use until they restart.
    pub fn stale_paths(&self, route: &str) -> Vec<ExplainedDenial> {
        self.watchdog.stale_paths(route)
    }

    /// Forgets all other routes and commands.
    pub(crate) fn retain_routes(&self, routes: &[Arc<Route>]) {
        self.health.retain(routes);
        self.packages.retain(routes);
        self.watchdog.retain_routes(|path| routes.iter().any(|route| route.path == path));
    }

    /// Returns the health of a route's command, which starts afresh when the command changes.
    pub fn health(&self, route: &str, command: &ChildCommand) -> Arc<CommandHealth> {
        self.health.get(route, command)
    }

    /// Installs the command's package, or else checks that its program exists. Updates the command's health.
    pub(crate) async fn prepare(&self, route: &str, command: &Arc<ChildCommand>) -> Result<(), String> {
        let problem = match self.packages.prepare(route, command).await {
            Some(installed) => installed.err().map(|error| format!("{NOT_INSTALLED}: {error}")),
            None => command.program_warning(),
        };
        self.health(route, command).record_program_check(problem.clone());
        problem.map_or(Ok(()), Err)
    }

    /// Makes `request` run the installed program in place of the launcher.
    async fn use_installation(
        &self,
        LaunchSpec { route, command, .. }: &LaunchSpec,
        request: &mut SpawnRequest,
    ) -> io::Result<Option<Arc<Installation>>> {
        let Some((installed, package)) =
            self.packages.for_start(route, command).await.zip(command.package.as_ref())
        else {
            return Ok(None);
        };
        let installation = installed
            .map_err(|error| io::Error::new(io::ErrorKind::NotFound, format!("{NOT_INSTALLED}: {error}")))?;
        request.installed = Some(installation.program(package)?);
        if let Some(sandbox) = &mut request.launch.sandbox {
            sandbox.readable.push(installation.files());
        }
        Ok(Some(installation))
    }

    #[cfg(test)]
    async fn start(
        &self,
        route: &str,
        command: &ChildCommand,
        name: &str,
        folder: Option<&str>,
    ) -> io::Result<Channel> {
        let launch = LaunchSpec::anonymous(route, Arc::new(command.clone()), Priority::Call);
        let permit = Permits::new(self.cpu()).acquire(RouteId(0), launch.priority).await;
        Ok(self.spawn_named(&launch, name, folder, permit.expect("no limit")).await?.0)
    }

    /// Starts a child. `name` identifies it in the log, and errors name the program.
    async fn spawn_named(
        &self,
        launch: &LaunchSpec,
        name: &str,
        folder: Option<&str>,
        permit: Permit,
    ) -> io::Result<(Channel, ChildControl)> {
        let LaunchSpec { route, command, caller, .. } = launch;
        let (env, account) = launch.env_with_token(self.accounts.clone()).await?;
        let health = self.health(route, command);
        let mut request = SpawnRequest::for_command(command, name, folder, &env)
            .inspect_err(|error| health.record_spawn_error(error))?;
        if let Some(sandbox) = &mut request.launch.sandbox {
            let user = caller.filter(|caller| ![Principal::ANYONE, SHARED_CALLER].contains(caller));
            sandbox.ports.user = user.map(|user| u128::from_be_bytes(user.0) as u64);
        }
        let installation = self
            .use_installation(launch, &mut request)
            .await
            .inspect_err(|error| health.record_spawn_error(error))?;
        // A spare of a common home has no caller yet, and a probe must not disturb that home.
        let home_owner = caller.or((launch.priority != Priority::Probe).then_some(Principal::ANYONE));
        request.home = command.home_plan(route, home_owner, request.folder.as_deref());
        request.name_run_dir()?;
        // A probe keeps nothing, and a node without a source still serves the users who have their copies.
        if let Some(home) = request.home.as_mut().filter(|_| launch.priority == Priority::Probe) {
            home.required_copies.clear();
        }
        // A session may still have the command with which it was opened.
        let limits = ServerLimits::new(self.watchdog.limits(route).unwrap_or_else(|| Limits::of(command)));
        request.launch.memory_max = limits.get().memory_max;
        if let Some(list) = request.launch.sandbox.as_mut().and_then(|sandbox| sandbox.allowed.as_mut()) {
            list.is_traced |= launch.priority == Priority::Probe && health.may_lack_path();
        }
        let folders = Folders::new(limits, &request).await;
        if let Err(overrun) = self.watchdog.admit(route, &folders) {
            return Ok(self.refuse(overrun));
        }

        let request = Arc::new(request);
        let starting = async {
            let child = self.start_guarded(&request).await.map_err(|error| {
                let program = match request.installed.as_ref().zip(installation.as_ref()) {
                    Some((program, installation)) => {
                        format!(
                            "the program {} of {installation}, whose programs are in {}",
                            program.name,
                            program.bin.display()
                        )
                    }
                    None => command.display_program(),
                };
                io::Error::new(error.kind(), format!("can't start {program}: {error}"))
            })?;

            let processes = child.reports.processes.clone();
            let sandbox = request.launch.sandbox.clone();
            let confinement = Confinement { command: command.clone(), sandbox, since: SystemTime::now() };
            let grant = (launch.priority != Priority::Probe).then(|| Grant {
                route: RouteId::from_path(route),
                caller: account.as_ref().map(|account| account.caller).or(*caller),
                account,
                confinement: Some(confinement.into()),
            });
            let server =
                WatchedServer::new(launch, name, child.pid, processes, folders, permit.meter(), grant);
            let watched = self.watchdog.register(server);
            self.started.locked().push(Arc::downgrade(&watched.server));
            self.has_started.notify_one();
            io::Result::Ok((
                child,
                ChildMonitor::new(health.clone(), launch, request.clone(), watched, permit),
            ))
        };
        let (child, monitor) = starting.await.inspect_err(|error| health.record_spawn_error(error))?;
        monitor.watched.server.watch_rules(command, request).await;

        let program = &command.program;
        let pid = child.pid;
        tracing::info!(target: "ringway::child", route, session = name, program, pid, "a child has started");
        let (to, messages) = mpsc::channel(INPUT_CAPACITY);
        let (output_tx, from) = mpsc::channel(OUTPUT_CAPACITY);
        let name = ChildLabel { route: route.to_owned(), session: name.to_owned() };
        let processes = Arc::new(child.reports.processes.clone());
        let overrun = monitor.watched.server.overrun.clone();
        let caller = monitor.watched.server.caller.clone();
        let tree = processes.clone();
        let activity = Arc::new(move || tree.activity());
        let control = ChildControl { processes, activity, ended: CancellationToken::new(), overrun, caller };
        let ended = control.ended.clone().drop_guard();
        let withholds_roots = command.withholds_roots;
        self.running.spawn(async move {
            child::serve(name, child, monitor, messages, output_tx, withholds_roots).await;
            drop((installation, ended));
        });
        Ok((Channel { to, from }, control))
    }

    /// Returns a child without a process, which ends at its first message. The client then learns the cause as after a
    /// kill, and the command stays healthy for other callers.
    fn refuse(&self, overrun: Overrun) -> (Channel, ChildControl) {
        let ((to, mut messages), (output_tx, from)) = (mpsc::channel(1), mpsc::channel(1));
        let control = ChildControl {
            processes: Arc::new(ProcessTree::new(self.system)),
            activity: Arc::new(Default::default),
            ended: CancellationToken::new(),
            overrun: Arc::new(overrun.into()),
            caller: Arc::default(),
        };
        let ended = control.ended.clone().drop_guard();
        self.running.spawn(async move {
            messages.recv().await;
            drop((output_tx, ended));
        });
        (Channel { to, from }, control)
    }

    /// Returns the number of children, including those that are exiting.
    pub fn count(&self) -> usize {
        self.running.len()
    }

    pub async fn wait_all_exited(&self) {
        self.running.wait().await;
    }

    async fn start_guarded(&self, request: &SpawnRequest) -> io::Result<GuardedChild> {
        let request = request.to_bytes()?;
        let guardian = self.guardian()?;
        match guardian.start_child(&request).await {
            // The guardian was killed. Any child that it started exits, since its descriptors were dropped.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {
                // If it is still alive, it exits with its last warden.
                self.guardian.locked().take_if(|current| Arc::ptr_eq(current, &guardian));
                self.guardian()?.start_child(&request).await
            }
            started => started,
        }
    }

    /// Returns the guardian, starting one if none is running.
    fn guardian(&self) -> io::Result<Arc<GuardianHandle>> {
        let mut guardian = self.guardian.locked();
        if let Some(guardian) = guardian.as_ref().filter(|guardian| !guardian.has_exited()) {
            return Ok(guardian.clone());
        }
        let started = GuardianHandle::start(self.system)
            .map_err(|error| io::Error::new(error.kind(), format!("no guardian: {error}")))?;
        Ok(guardian.insert(Arc::new(started)).clone())
    }
}

#[cfg(test)]
mod tests;

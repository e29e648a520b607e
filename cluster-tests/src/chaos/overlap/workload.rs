//! The users of a run, and when they call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::config::Layout;
use super::config::Scope::{Caller, Home, Remote, Session, Shared, Sidecar, Unsaved};
use super::history::{Action, Phase, Recording};
use super::user::Endpoint::{Direct, Merged};
use super::user::Era::{Modern, Sessions};
use super::user::{Profile, User};
use crate::chaos::targets::Targets;
use crate::dice::SeededRng;
use crate::real::issuer;

/// These users call throughout the run.
const REGULARS: [Profile; 16] = [
    ("ann", Sessions, Merged),
    ("ann", Sessions, Direct(Caller)),
    ("ann", Modern, Direct(Caller)),
    ("bob", Sessions, Direct(Unsaved)),
    ("bob", Sessions, Direct(Session)),
    ("bob", Sessions, Direct(Caller)),
    ("bob", Sessions, Direct(Shared)),
    ("cat", Modern, Merged),
    ("cat", Modern, Direct(Shared)),
    ("cat", Sessions, Direct(Session)),
    ("ann", Sessions, Direct(Sidecar)),
    ("bob", Sessions, Direct(Sidecar)),
    ("cat", Sessions, Direct(Sidecar)),
    ("cat", Sessions, Direct(Remote)),
    ("ann", Sessions, Direct(Home)),
    ("bob", Sessions, Direct(Home)),
];
/// These users call only before and after the faults. The first one also makes the CPU busy.
const IDLERS: [Profile; 2] = [("dan", Sessions, Direct(Unsaved)), ("dan", Sessions, Merged)];
/// These users arrive during the faults.
const NEWCOMERS: [Profile; 3] =
    [("eve", Sessions, Merged), ("fay", Modern, Direct(Caller)), ("fay", Sessions, Direct(Session))];

/// A newcomer lets up to this many turns pass, which take about 20 s.
const ARRIVAL_TURNS_MAX: usize = 20;
const CALL_GAP_MAX: Duration = Duration::from_secs(2);
/// A user who awaits answers calls only on every fourth turn, and has at most three calls open. More load would
/// overwhelm a slow machine.
const WAITING_TURNS: usize = 4;
const OPEN_CALLS_MAX: usize = 3;
/// Keeps a repeated call far below the routes' limit of 100 calls a second.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    /// Users don't wait for answers, so calls begin at every stage of a fault. Newcomers arrive.
    Overlapping,
    /// Each regular user waits for an answer, so no call queues behind the same user's calls.
    Sequential,
}

pub(super) struct Workload {
    /// The text of the nodes' file of API keys.
    pub(super) key_file: String,
    regulars: Vec<Arc<User>>,
    idlers: Vec<Arc<User>>,
    newcomers: Vec<Arc<User>>,
    /// A client without a session for each state that a new cluster restores.
    returning: Vec<Arc<User>>,
    recording: Arc<Recording>,
}

impl Workload {
    pub(super) async fn create(
        layout: Layout,
        targets: &Arc<Targets>,
        recording: &Arc<Recording>,
    ) -> anyhow::Result<Workload> {
        let (mut keys, mut key_file) = (BTreeMap::new(), String::new());
        for (caller, ..) in [&REGULARS[..], &IDLERS, &NEWCOMERS].concat() {
            keys.insert(caller, String::new());
        }
        for (caller, key) in &mut keys {
            let (secret, line) = issuer::api_key(caller).await?;
            *key = secret;
            key_file += &line;
        }

        let user = |profile: Profile| {
            Arc::new(User::new(profile, layout, &keys[profile.0], targets.clone(), recording.clone()))
        };
        let has_servers = |user: &Arc<User>| !user.scopes().is_empty();
        if let Layout::Proxies { .. } = layout {
            return Ok(Workload {
                key_file,
                regulars: keys.keys().map(|&caller| user((caller, Sessions, Direct(Remote)))).collect(),
                idlers: Vec::new(),
                newcomers: Vec::new(),
                returning: Vec::new(),
                recording: recording.clone(),
            });
        }
        let callers = keys.keys().map(|&caller| (caller, Modern, Direct(Caller)));
        let others = [("ann", Modern, Direct(Shared)), ("ann", Sessions, Direct(Home))];
        Ok(Workload {
            key_file,
            regulars: REGULARS.into_iter().map(user).filter(has_servers).collect(),
            idlers: IDLERS.map(user).into(),
            newcomers: NEWCOMERS.map(user).into(),
            returning: callers.chain(others).map(user).filter(has_servers).collect(),
            recording: recording.clone(),
        })
    }

    /// Begins a phase without faults, in which each user writes once to each of its servers.
    pub(super) async fn write_everywhere(&self, phase: Phase) {
        self.recording.history().phase = phase;
        let users = match phase {
            Phase::Setup => [&self.regulars[..], &self.idlers].concat(),
            Phase::Faults | Phase::Healed => [&self.regulars[..], &self.idlers, &self.newcomers].concat(),
            Phase::Restored => self.returning.clone(),
        };
        let writers = users.into_iter().map(|user| async move {
            if user.connect().await {
                for scope in user.scopes() {
                    user.call(scope, Action::Write).await;
                }
            }
        });
        JoinSet::from_iter(writers).join_all().await;
    }

    /// Makes calls until `faults` ends, and then waits for their answers.
    pub(super) async fn run_during<T>(&self, pace: Pace, seed: u64, faults: impl Future<Output = T>) -> T {
        self.recording.history().phase = Phase::Faults;
        let mut rng = SeededRng::new(seed);
        let mut users = Vec::from_iter(self.regulars.iter().map(|user| (user, 0)));
        if pace == Pace::Overlapping {
            users.extend(self.newcomers.iter().map(|user| (user, rng.below(ARRIVAL_TURNS_MAX))));
        }
        let mut tasks = JoinSet::new();
        for (user, first_turn) in users {
            let rng = SeededRng::new(rng.next_u64());
            tasks.spawn(keep_calling(user.clone(), self.recording.clone(), pace, first_turn, rng));
        }

        let outcome = faults.await;
        self.recording.history().phase = Phase::Healed;
        tasks.join_all().await;
        outcome
    }

    /// Writes until each regular user has succeeded at each of its servers without saved state. The others may wait for
    /// an absent node.
    pub(super) async fn wait_until_served(&self, timeout: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + timeout;
        for user in &self.regulars {
            for scope in user.scopes().into_iter().filter(|scope| !scope.is_saved()) {
                // Each call runs to its end, because an abandoned one would count as unanswered.
                while !user.call(scope, Action::Write).await {
                    ensure!(Instant::now() < deadline, "the {scope} route has not served for {timeout:?}");
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
        Ok(())
    }

    /// Calls a tool that keeps `threads` busy, as a build does.
    pub(super) async fn spin(&self, threads: u32, time: Duration) {
        self.idlers[0].call(Unsaved, Action::Spin { threads, time }).await;
    }
}

async fn keep_calling(
    user: Arc<User>,
    recording: Arc<Recording>,
    pace: Pace,
    first_turn: usize,
    mut rng: SeededRng,
) {
    let scopes = user.scopes();
    let mut calls = JoinSet::new();
    for turn in 0.. {
        sleep(rng.duration(CALL_GAP_MAX)).await;
        if recording.history().phase != Phase::Faults {
            break;
        }
        while calls.try_join_next().is_some() {}
        let is_waiting = calls.len() == OPEN_CALLS_MAX || (!calls.is_empty() && turn % WAITING_TURNS != 0);
        if turn < first_turn || is_waiting || !user.connect().await {
            continue;
        }

        let (user, scope) = (user.clone(), scopes[rng.below(scopes.len())]);
        let action = if rng.below(4) == 0 { Action::Read } else { Action::Write };
        calls.spawn(async move { user.call(scope, action).await });
        if pace == Pace::Sequential {
            calls.join_next().await;
        }
    }
    calls.join_all().await;
}

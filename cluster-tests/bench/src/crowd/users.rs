//! The users. In a *visit*, a user reads its state, checks it, and writes twice. Only a refused call is repeated.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::read_to_string;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use data_encoding::HEXLOWER;
use futures_util::future::{join_all, try_join_all};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::fleet::Balancer;
use super::journal::{Journal, Timing};
use super::server::{self, READ_TOOL, WRITE_TOOL};
use super::{CASE, Options};
use crate::context::progress;
use crate::state::import::import_files;
use cluster_tests::dice::SeededRng;
use cluster_tests::real::Refusal;
use cluster_tests::real::cluster::Node;
use cluster_tests::real::http;
use cluster_tests::real::mcp::{self, Session};

const WRITES_PER_VISIT: usize = 2;
/// One user in this many keeps its session between visits. The others end theirs.
const KEEPS_SESSION: usize = 5;
/// One user in this many also keeps a stream open.
const KEEPS_STREAM: usize = 10 * KEEPS_SESSION;
/// One user in this many comes only after the arrival of the others.
const COMES_LATE: usize = 50;
/// While there are late users, they make one visit in this many.
const LATE_VISITS: usize = 5;
/// After one visit in this many, the user returns at about the time when its server is stopped.
const RETURNS_SOON: usize = 10;
/// After this many other visits, a user's server counts as stopped: six nodes have room for half as many.
const ASLEEP_AFTER_VISITS: usize = 200;
/// A call can meet two replacements of its server in a rolling restart.
const ATTEMPTS_MAX: usize = 3;
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Returns the `api_keys` file for `count` users.
pub(crate) fn key_file(count: usize) -> String {
    let line = |user: User| {
        format!(
            "{} sha256:{}\n",
            user.name(),
            HEXLOWER.encode(digest(&SHA256, user.key().as_bytes()).as_ref())
        )
    };
    (0..count).map(User::new).map(line).collect()
}

pub(crate) fn first_key() -> String {
    User::new(0).key()
}

#[derive(Debug, Default)]
struct User {
    number: usize,
    session: Option<Session>,
    /// The id of the last call. A write stores the id of its first attempt.
    last_id: u64,
    acknowledged: Vec<u64>,
    /// The crowd's count of visits when this user last left.
    left_at: Option<usize>,
    listener: JoinSet<()>,
}

impl User {
    fn new(number: usize) -> User {
        User { number, last_id: 1, ..User::default() }
    }

    fn name(&self) -> String {
        format!("user{}", self.number)
    }

    fn key(&self) -> String {
        format!("rwkey1.{:064x}", self.number)
    }

    /// Returns the URL-encoded name of this user's state.
    fn state_name(&self) -> String {
        format!("%2Fmcp%3A{}", self.name())
    }

    /// Records each acknowledged write that `entities` lack, once.
    fn check(&mut self, entities: &[Value], journal: &Journal) {
        let name = self.name();
        let is_lost =
            |write: &mut u64| entities.iter().all(|entity| entity["name"] != server::entity(*write)["name"]);
        for write in self.acknowledged.extract_if(.., is_lost) {
            journal.record_loss(&name, write);
        }
    }
}

pub(super) struct Crowd<'a> {
    options: &'a Options,
    balancer: Balancer,
    journal: &'a Journal,
    newcomers: RefCell<Vec<User>>,
    /// The users between two visits, in the order in which they return.
    absent: RefCell<VecDeque<User>>,
    visits: Cell<usize>,
    rng: RefCell<SeededRng>,
    is_stopping: Cell<bool>,
}

impl<'a> Crowd<'a> {
    pub(super) fn new(options: &'a Options, balancer: Balancer, journal: &'a Journal) -> Self {
        Self {
            options,
            balancer,
            journal,
            newcomers: RefCell::new((0..options.users).rev().map(User::new).collect()),
            absent: RefCell::default(),
            visits: Cell::new(0),
            rng: RefCell::new(SeededRng::new(1)),
            is_stopping: Cell::new(false),
        }
    }

    /// Lets all but the late users make their first visit, without pauses.
    pub(super) async fn arrive(&self) {
        let lane = async |_| {
            while let Some(user) = self.next_early_user() {
                self.visit(user, Duration::ZERO).await;
            }
        };
        join_all((0..self.options.active).map(lane)).await;
    }

    /// Gives all but the late users a state with one write.
    pub(super) async fn import_states(&self, node: &Node) -> anyhow::Result<()> {
        let lane = async |_| {
            while let Some(mut user) = self.next_early_user() {
                let file = (server::FILE.to_owned(), format!("{}\n", server::entity(0)).into_bytes());
                import_files(node, &user.state_name(), [file]).await?;
                user.acknowledged.push(0);
                self.absent.borrow_mut().push_back(user);
            }
            Ok(())
        };
        try_join_all((0..self.options.active).map(lane)).await.map(drop)
    }

    /// Lets users visit until [`Self::stop`] was called and every user has a state.
    pub(super) async fn take_turns(&self) {
        let lane = async |_| {
            while let Some(user) = self.next_user() {
                self.visit(user, Duration::from_millis(self.options.pause_ms)).await;
            }
        };
        join_all((0..self.options.active).map(lane)).await;
    }

    pub(super) fn stop(&self) {
        self.is_stopping.set(true);
    }

    /// Exports every user's state, and checks it for the acknowledged writes.
    pub(super) async fn verify_states(&self, node: &Node) -> anyhow::Result<()> {
        let mut users = Vec::from(self.absent.take());
        let lane = async |users: &mut [User]| {
            for user in users {
                let entities =
                    export(node, user).await.with_context(|| format!("exporting {}", user.name()))?;
                user.check(&entities, self.journal);
            }
            anyhow::Ok(())
        };
        try_join_all(users.chunks_mut(self.options.users / self.options.active).map(lane)).await?;

        let writes: usize = users.iter().map(|user| user.acknowledged.len()).sum();
        self.journal.row("visits", "count", self.visits.get() as f64);
        self.journal.row("states checked", "count", users.len() as f64);
        self.journal.row("acknowledged writes found", "count", writes as f64);
        Ok(())
    }

    fn next_early_user(&self) -> Option<User> {
        let mut newcomers = self.newcomers.borrow_mut();
        if newcomers.len() > self.options.users / COMES_LATE { newcomers.pop() } else { None }
    }

    fn next_user(&self) -> Option<User> {
        let mut newcomers = self.newcomers.borrow_mut();
        if self.is_stopping.get() || (!newcomers.is_empty() && self.rng.borrow_mut().below(LATE_VISITS) == 0)
        {
            return newcomers.pop();
        }
        self.absent.borrow_mut().pop_front()
    }

    async fn visit(&self, mut user: User, pause: Duration) {
        if self.work(&mut user, pause).await.is_none() {
            sleep(RECONNECT_DELAY).await;
        }
        if let Some(session) = user.session.take_if(|_| !user.number.is_multiple_of(KEEPS_SESSION)) {
            self.request(&user, "DELETE", async |url| delete(&session, url).await).await;
        }

        let visits = self.visits.get() + 1;
        self.visits.set(visits);
        if visits.is_multiple_of(1_000) {
            progress(&format!("{CASE}: {visits} visits"));
        }
        user.left_at = Some(visits);

        let mut absent = self.absent.borrow_mut();
        let mut position = absent.len();
        if !pause.is_zero() && visits.is_multiple_of(RETURNS_SOON) {
            position = position.min(self.rng.borrow_mut().below(2 * self.options.active));
        }
        absent.insert(position, user);
    }

    /// Returns `None` at the first failure.
    async fn work(&self, user: &mut User, pause: Duration) -> Option<()> {
        let began = Instant::now();
        let timing = self.timing_of_first_result(user);
        if user.session.is_none() {
            let (client, hello) = (http::Client::with_token(&user.key()), mcp::initialize(1));
            let session = self
                .request(user, "initialize", async |url| Session::begin(client, url, &hello).await)
                .await?;
            self.request(user, "initialized", async |url| session.confirm(url).await).await?;
            if user.number.is_multiple_of(KEEPS_STREAM) {
                user.listener.spawn(listen(session.clone(), self.balancer.clone()));
            }
            user.session = Some(session);
        }

        let graph = self.call(user, READ_TOOL, json!({})).await?;
        if let Some(timing) = timing {
            self.journal.record_time(timing, began.elapsed());
        }
        user.check(graph["entities"].as_array().map_or(&[], Vec::as_slice), self.journal);

        for _ in 0..WRITES_PER_VISIT {
            if !pause.is_zero() {
                let pause = pause / 2 + self.rng.borrow_mut().duration(pause);
                sleep(pause).await;
            }
            let began = Instant::now();
            let write = user.last_id + 1;
            self.call(user, WRITE_TOOL, json!({"entities": [server::entity(write)]})).await?;
            self.journal.record_time(Timing::Write, began.elapsed());
            user.acknowledged.push(write);
        }
        Some(())
    }

    /// Returns `None` if the user's server may be running.
    fn timing_of_first_result(&self, user: &User) -> Option<Timing> {
        let is_recent = user.left_at.is_some_and(|left_at| self.visits.get() < left_at + ASLEEP_AFTER_VISITS);
        match user.session {
            _ if is_recent || !user.listener.is_empty() => None,
            _ if user.acknowledged.is_empty() => Some(Timing::FirstVisit),
            Some(_) => Some(Timing::WakeInSession),
            None => Some(Timing::WakeWithNewSession),
        }
    }

    /// Calls a tool, and returns the JSON in its result. A call that is refused too often has failed.
    async fn call(&self, user: &mut User, tool: &str, arguments: Value) -> Option<Value> {
        let session = user.session.clone().expect("a visit begins with a session");
        for attempt in 1..=ATTEMPTS_MAX {
            user.last_id += 1;
            let call = mcp::call(user.last_id, tool, arguments.clone());
            let send = async |url: &str| {
                let reply = session.post(url, &call).await?.reply()?;
                if Refusal::of(&reply).is_some() && attempt < ATTEMPTS_MAX {
                    return Ok(None);
                }
                let text = mcp::result_text(&reply).filter(|_| reply["result"]["isError"] != true);
                text.and_then(|text| text.parse().ok()).map(Some).with_context(|| reply.to_string())
            };
            match self.request(user, tool, send).await? {
                Some(result) => return Some(result),
                None => self.journal.record_refusal(),
            }
        }
        None
    }

    async fn request<T>(
        &self,
        user: &User,
        name: &str,
        send: impl AsyncFnOnce(&str) -> anyhow::Result<T>,
    ) -> Option<T> {
        let (node, url) = self.balancer.pick();
        let context = || format!("{name} of {} through {node}", user.name());
        self.journal.observe(Box::pin(async { send(&url).await.with_context(context) })).await
    }
}

/// Keeps a stream open, and reconnects as the SDKs do.
async fn listen(session: Session, balancer: Balancer) {
    loop {
        if let Ok(mut stream) = session.listen(&balancer.pick().1).await {
            if stream.status != 200 {
                progress(&format!("{CASE}: a stream was refused with status {}", stream.status));
            }
            while let Ok(Some(_)) = stream.event(Duration::MAX).await {}
        }
        sleep(RECONNECT_DELAY).await;
    }
}

async fn delete(session: &Session, url: &str) -> anyhow::Result<()> {
    let response = session.delete(url).await?;
    ensure!(response.status < 300, "status {}: {}", response.status, response.text());
    Ok(())
}

/// Returns the entities in a user's saved state.
async fn export(node: &Node, user: &User) -> anyhow::Result<Vec<Value>> {
    let response = http::get(&node.admin_url(&format!("/v1/state/{}", user.state_name()))).await?;
    if response.status == 404 {
        return Ok(Vec::new());
    }
    ensure!(response.status == 200, "status {}: {}", response.status, response.text());
    for entry in tar::Archive::new(&response.body[..]).entries()? {
        let entry = entry?;
        if entry.path()?.ends_with(server::FILE) {
            return Ok(server::parse_file(&read_to_string(entry)?)?);
        }
    }
    Ok(Vec::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_write_counts_as_lost_once() {
        let journal = Journal::default();
        let mut user = User { acknowledged: vec![2, 3], ..User::new(0) };
        for _ in 0..2 {
            user.check(&[3, 4].map(server::entity), &journal);
            assert_eq!(journal.lost_writes(), 1);
        }
    }
}

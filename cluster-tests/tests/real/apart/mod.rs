//! Tests one promise across features: with `auth`, nothing of one caller reaches another, unless
//! a line of the configuration shares it.
//!
//! On each row of the [`table`], two callers plant markers in files, lists, notifications, errors and their servers'
//! environments. Each caller then looks for the markers of all rows, and is told where the files are.

mod folders;
mod table;
mod user;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use cluster_tests::fixture::markers::PREFIX;
use cluster_tests::real::{Cluster, Cost, Node, Plan, binaries, places, run_ringway, wait_until};
use futures_util::future::join_all;
use serde_json::{Value, json};
use table::{Event, MACHINE_PLACES, Row, TABLE};
use tokio::task::JoinSet;
use user::User;

use crate::installs::registry::pack;
use crate::prepare::api_keys;

const NODES: [&str; 3] = ["a", "b", "c"];
const CALLERS: [&str; 2] = ["ann", "bob"];
const TIMEOUT: Duration = Duration::from_secs(60);

struct Site {
    cluster: Cluster,
    key_file: String,
    /// The callers of a row are adjacent.
    users: Vec<User>,
    /// The paths of all files that have had a marker.
    files: Vec<Value>,
    /// Only a route that shares the node's home may read this.
    operators_file: String,
    machine_places: Vec<&'static str>,
}

impl Site {
    /// Serves the rows of `event`. The nodes share a `state_dir`, so that every file is within reach of every server.
    async fn start(event: Event, is_sandboxed: bool) -> Site {
        let rows = TABLE.iter().filter(|row| row.event() == event);
        let command = [binaries::fixture_mcp().await.unwrap().display().to_string(), "--markers".to_owned()];
        let package = places::scratch("package").unwrap().join("markers.tgz");
        pack(&package, "1.0.0", &format!("exec '{}' --markers", command[0]), "");
        let npx = ["npx".to_owned(), package.display().to_string()];
        let command_of = |row: &Row| if row.uses_npx() { &npx } else { &command };
        let folders = places::scratch("folders").unwrap();
        let routes: String =
            rows.clone().map(|row| row.routes(command_of(row), &command[0], &folders)).collect();
        let (keys, key_file) = api_keys(CALLERS).await;
        let home = places::scratch("home").unwrap().display().to_string();
        let operators_file = format!("{home}/login");
        fs::write(&operators_file, format!("{PREFIX}operator-home")).unwrap();
        let machine_places = if is_sandboxed { separated_places().await } else { Vec::new() };
        let mut plan = Plan::nodes(NODES.len());
        for name in NODES {
            let mut wrapper = format!("env\n-C\n{home}\nHOME={home}\nNODE_HOME={home}\nNODE_NAME={name}");
            wrapper += &format!("\nMACHINE_PLACES={}", machine_places.join(" "));
            if nix::unistd::geteuid().is_root() {
                // Another user id might not reach the target directory.
                wrapper +=
                    "\nsetpriv\n--securebits=+noroot,+noroot_locked\n--inh-caps=-all\n--bounding-set=-all";
            }
            plan = plan.wrapper(name, wrapper.lines().map(str::to_owned).collect());
        }
        let sandbox = if is_sandboxed { "" } else { "sandbox = false\n" };
        let config = format!(
            "# {PREFIX}operator-config\n{sandbox}state_dir = 'state'\nauth.api_keys = '{key_file}'\n{routes}"
        );
        let cluster = plan.config(config).start().await.unwrap();
        let status = fs::read_to_string(format!("/proc/{}/status", cluster.node("a").process.pid())).unwrap();
        assert!(status.contains("CapPrm:\t0000000000000000"), "{status}");

        let mut users = Vec::new();
        for row in rows {
            for (name, key) in CALLERS.iter().zip(&keys) {
                let user = User::new(*row, name, key);
                if row.has_account() {
                    user.paste_token(cluster.node("b")).await;
                }
                users.push(user.connect(cluster.node("a")).await);
            }
        }
        Site {
            files: vec![json!(cluster.dir().join("ringway.toml"))],
            cluster,
            key_file,
            users,
            operators_file,
            machine_places,
        }
    }

    /// Lets all callers plant their markers at once, and then look for markers. Returns their servers' pids.
    async fn play_round(&mut self, entry: &str) -> Vec<Value> {
        let node = self.cluster.node(entry);
        let _listeners = JoinSet::from_iter(join_all(self.users.iter().map(|user| user.listen(node))).await);
        let planted = join_all(self.users.iter().map(async |user| {
            let (private, read_only) = (user.row.private_directories(), user.row.read_only_directories());
            let arguments = json!({"marker": user.marker, "directories": private, "attempts": read_only});
            user.call(node, "fail", arguments.clone()).await;
            user.call(node, "plant", arguments).await
        }))
        .await;
        self.files.extend(planted.iter().flat_map(|report| report["files"].as_array().unwrap().clone()));

        join_all(self.users.chunks(CALLERS.len()).map(async |callers| {
            for user in callers {
                self.search(user, node).await;
            }
            // New connections are served from what a node remembers of earlier ones.
            for node in NODES.map(|name| self.cluster.node(name)) {
                for user in callers {
                    let returning = user.connect(node).await;
                    self.search(&returning, node).await;
                    returning.disconnect(node).await;
                }
            }
        }))
        .await;
        planted.iter().map(|report| report["pid"].clone()).collect()
    }

    /// Returns the markers in the directories and the environment of the user's own server.
    async fn search(&self, user: &User, node: &Node) -> Value {
        let admin = BTreeMap::from(NODES.map(|name| (name, self.cluster.node(name).admin)));
        user.list(node).await;
        let mut files = self.files.clone();
        files.extend(user.row.has_private_home().then(|| json!(self.operators_file)));
        user.call(node, "search", json!({"files": files, "admin": admin})).await["own"].take()
    }

    /// Removes all keys until the callers' own servers have ended.
    async fn revoke_keys(&self, pids: &[Value]) {
        let keys = fs::read_to_string(&self.key_file).unwrap();
        self.load_keys("").await;
        for (user, pid) in self.users.iter().zip(pids).filter(|(user, _)| !user.row.is_shared()) {
            let has_ended = async || !fs::exists(format!("/proc/{pid}")).unwrap();
            wait_until(&format!("the server of {:?} ends", user.row), TIMEOUT, has_ended).await;
        }
        self.load_keys(&keys).await;
    }

    async fn load_keys(&self, keys: &str) {
        fs::write(&self.key_file, keys).unwrap();
        let count = format!("keys={}", keys.lines().count());
        let has_loaded = |name| {
            let log = self.cluster.node(name).process.log();
            log.lines()
                .rfind(|line| line.contains("the API keys were loaded"))
                .is_some_and(|line| line.contains(&count))
        };
        wait_until("the keys are loaded", TIMEOUT, async || NODES.into_iter().all(has_loaded)).await;
    }

    async fn assert_states_are_kept(&self, entry: &str) {
        join_all(self.users.iter().map(async |user| {
            let own = self.search(user, self.cluster.node(entry)).await.to_string();
            let has_state = own.contains(&format!("{}-RINGWAY_STATE", user.marker));
            assert_eq!(has_state, user.row.has_private_state(), "{:?}: {own}", user.row);
        }))
        .await;
    }

    /// Describes each marker that a caller other than its owner has seen.
    fn leaks(&self) -> BTreeSet<String> {
        let mut leaks = BTreeSet::new();
        for user in &self.users {
            let foreign = user.seen().into_iter().filter(|marker| !marker.starts_with(&user.marker));
            leaks.extend(foreign.map(|marker| format!("{} shows {marker}", user.row.path())));
        }
        leaks
    }

    /// A channel that does not even carry a caller's own marker would prove nothing.
    fn assert_owners_saw_their_markers(&self) {
        for user in &self.users {
            let mut places = user.row.private_directories();
            places.extend(user.row.has_personal_env().then_some("env"));
            let is_listed = !places.is_empty();
            if !user.row.is_shared() {
                places.extend(self.machine_places.iter().filter(|place| **place != "tmp"));
            }
            let seen = user.seen();
            for place in places.into_iter().chain(["error", "progress"]) {
                assert!(
                    seen.contains(&format!("{}-{place}", user.marker)),
                    "{:?}: no {place} in {seen:?}",
                    user.row
                );
            }
            assert_eq!(seen.iter().any(|marker| marker.ends_with("-listed")), is_listed, "{:?}", user.row);
        }
    }
}

/// Returns the places that `ringway check` says are separate on this kernel.
async fn separated_places() -> Vec<&'static str> {
    let config = "sandbox = true\nstate_dir = 'state'\n[[route]]\npath = '/a'\ncommand = 'sh'";
    let file = places::scratch_file("check.toml", config).unwrap();
    let report = run_ringway(&["check", file.to_str().unwrap()]).await.unwrap().stdout;
    let verdict = report.lines().find(|line| line.contains("on this host, the sandbox")).expect(&report);
    let separated = MACHINE_PLACES.into_iter().filter(|(_, words)| !verdict.contains(words));
    separated.map(|(place, _)| place).collect()
}

async fn users_stay_apart(event: Event) {
    let _cpu = Cost::Core.reserve().await;
    let mut site = Site::start(event, true).await;
    let mut pids = site.play_round("a").await;
    for name in NODES {
        match event {
            Event::Sleep => {
                let are_asleep = async || pids.iter().all(|pid| !fs::exists(format!("/proc/{pid}")).unwrap());
                wait_until("the servers sleep", TIMEOUT, are_asleep).await;
            }
            Event::Revoke => site.revoke_keys(&pids).await,
            Event::Move => assert!(site.cluster.drain(name, TIMEOUT).await.unwrap().success()),
            Event::Kill => site.cluster.kill_and_detect(name).await.unwrap(),
        }
        if matches!(event, Event::Move | Event::Kill) {
            site.cluster.join(name).await.unwrap();
        }
        site.assert_states_are_kept(name).await;
        pids = site.play_round(name).await;
    }
    assert_eq!(site.leaks(), BTreeSet::new());
    site.assert_owners_saw_their_markers();
    site.cluster.wait_for_log("a", "another node runs on this machine").await;
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn users_stay_apart_across_sleep() {
    users_stay_apart(Event::Sleep).await;
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn users_stay_apart_across_moves() {
    users_stay_apart(Event::Move).await;
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn users_stay_apart_across_kills() {
    users_stay_apart(Event::Kill).await;
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn users_stay_apart_across_revocations() {
    users_stay_apart(Event::Revoke).await;
}

/// Shows that the search of the other tests can find a leak.
#[tokio::test]
#[ignore = "needs Linux with setpriv, and Node.js"]
async fn finds_the_leaks_without_a_sandbox() {
    let _cpu = Cost::Core.reserve().await;
    let mut site = Site::start(Event::Sleep, false).await;
    for name in NODES {
        site.play_round(name).await;
    }
    let leaks = site.leaks();
    println!("{leaks:#?}");
    for place in ["-HOME", "NODE_HOME", "PWD", "TMPDIR", "RINGWAY_STATE", "env", "config", "admin"] {
        assert!(
            leaks.iter().any(|leak| leak.starts_with("/Unsaved") && leak.ends_with(place)),
            "{place}: {leaks:#?}"
        );
    }
}

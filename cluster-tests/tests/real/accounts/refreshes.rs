//! Twenty users call at three nodes, with tokens of two seconds, while nodes drain, freeze and die.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, mcp, wait_until};
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::sleep;

use super::{TIMEOUT, Team, User, Vendor, call, oauth};

const LIFETIME: Duration = Duration::from_secs(2);
const USERS: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Drain,
    ShortFreeze,
    Kill,
    /// Lasts until the others have taken over.
    LongFreeze,
}

struct Run {
    vendor: Vendor,
    urls: RefCell<Vec<String>>,
    /// The users who have been served, or asked to connect, since the sets were last taken.
    served: RefCell<BTreeSet<String>>,
    asked: RefCell<BTreeSet<String>>,
    calls: Cell<usize>,
}

impl Run {
    /// Calls at all nodes at once, so that they race for each refresh.
    async fn work(&self, mut user: User) {
        let urls = self.urls.borrow().clone();
        let (session, client) = (user.open(&urls[0]).await, Client::with_token(&user.key));
        user.log_in(&urls[0], "/mcp", &self.vendor).await.unwrap();
        for round in 0.. {
            let urls = self.urls.borrow().clone();
            let at_each_node = join_all(urls.iter().map(|url| call_without_session(&client, url)));
            let (mut answers, in_session) =
                tokio::join!(at_each_node, call(&session, &urls[round % urls.len()], "whoami"));
            answers.push(in_session);
            assert!(
                answers.iter().all(|it| !it.starts_with("user") || *it == user.name),
                "{}: {answers:?}",
                user.name
            );
            if answers.iter().all(|answer| *answer == user.name) {
                self.served.borrow_mut().insert(user.name.clone());
                self.calls.set(self.calls.get() + answers.len());
            } else if let Some(answer) = answers.iter().find(|answer| answer.contains("/accounts")) {
                eprintln!("{}: {answer}", user.name);
                self.asked.borrow_mut().insert(user.name.clone());
                let _ = user.log_in(&urls[round % urls.len()], "/mcp", &self.vendor).await;
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Returns the users whose token is due, or whose new token has not been used yet.
    fn refreshing_users(&self) -> BTreeSet<String> {
        let books = self.vendor.books();
        let newest =
            std::collections::BTreeMap::from_iter(books.grants.iter().map(|grant| (&grant.user, grant)));
        let due = newest.values().filter(|it| {
            it.used < it.issued.len() || it.issued.last().is_none_or(|at| at.elapsed() > LIFETIME / 2)
        });
        due.map(|grant| grant.user.clone()).collect()
    }

    /// Returns the users who may have to connect again.
    async fn inject(&self, cluster: &mut Cluster, fault: Fault, name: &str) -> BTreeSet<String> {
        // Users' tokens fall due together, so several refreshes are then under way.
        for _ in 0..5 {
            self.vendor.refreshing.notified().await;
        }
        if fault == Fault::Drain {
            assert!(cluster.drain(name, TIMEOUT).await.unwrap().success());
            cluster.join(name).await.unwrap();
            return BTreeSet::new();
        }
        cluster.freeze(name).unwrap();
        let exposed = self.refreshing_users();
        if fault == Fault::ShortFreeze {
            sleep(LIFETIME).await;
            cluster.thaw(name).unwrap();
            return BTreeSet::new();
        }
        if fault == Fault::LongFreeze {
            cluster.wait_for_problem(if name == "a" { "b" } else { "a" }, "node_dead", "forget").await;
            sleep(LIFETIME).await;
            cluster.thaw(name).unwrap();
            cluster.settled_within(TIMEOUT).await.unwrap();
        } else {
            cluster.kill(name).await.unwrap();
            cluster.join(name).await.unwrap();
        }
        exposed
    }

    /// Waits until every user has been served with a token that is newer than the last fault.
    async fn settle(&self) {
        for _ in 0..2 {
            sleep(LIFETIME).await;
            self.served.take();
            wait_until("all users are served", TIMEOUT, async || self.served.borrow().len() == USERS).await;
        }
    }
}

/// The called node serves such a request itself.
async fn call_without_session(client: &Client, url: &str) -> String {
    let headers = [("content-type", "application/json"), ("mcp-protocol-version", "2025-06-18")];
    let response = client.request("POST", url, &headers, mcp::call(1, "whoami", json!({})).to_string()).await;
    mcp::result_text(&response.and_then(|it| it.reply()).unwrap_or_default()).unwrap_or_default().to_owned()
}

#[tokio::test]
#[ignore = "takes two minutes"]
async fn no_refresh_token_is_spent_twice() {
    let vendor = Vendor::start(LIFETIME).await;
    let (mut team, users) =
        Team::start::<USERS>(3, "takeover_after = '10s'", &[oauth::route(&vendor, "/stateless")]).await;
    let run = Run {
        vendor,
        urls: team.cluster.urls().into(),
        served: RefCell::default(),
        asked: RefCell::default(),
        calls: Cell::new(0),
    };
    let faults = async {
        run.settle().await;
        let mut has_hit_a_refresh = false;
        let faults = [Fault::Drain, Fault::ShortFreeze, Fault::Kill, Fault::LongFreeze].into_iter().cycle();
        for (round, (fault, name)) in faults.zip(["a", "b", "c"].into_iter().cycle()).enumerate() {
            let exposed = run.inject(&mut team.cluster, fault, name).await;
            run.urls.replace(team.cluster.urls());
            run.settle().await;
            let (asked, books) = (run.asked.take(), run.vendor.books());
            eprintln!(
                "{fault:?} of {name}: {} reconnected; {} refreshes and {} calls so far",
                asked.len(),
                books.refreshes,
                run.calls.get()
            );
            assert_eq!(books.reuses, 0);
            assert!(
                asked.is_subset(&exposed),
                "{fault:?}: {asked:?} had to reconnect, but only {exposed:?} were refreshing"
            );
            has_hit_a_refresh |= !asked.is_empty();
            assert!(round < 60, "no node was lost during a refresh");
            if round >= 3 && has_hit_a_refresh && books.refreshes >= 1_000 {
                break;
            }
        }
    };
    tokio::select! {
        _ = join_all(users.map(|user| run.work(user))) => unreachable!(),
        () = Box::pin(faults) => {}
    }
    team.assert_no_token_shows().await;
}

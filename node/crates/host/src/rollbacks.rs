//! The latest saves that were refused and undone. Their calls end as tool errors, whose text only the user sees.

use proto::id::Principal;
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::SystemTime;

const COUNT_MAX: usize = 100;

static RECENT: Mutex<VecDeque<Rollback>> = Mutex::new(VecDeque::new());

#[derive(Clone, Debug)]
pub struct Rollback {
    pub at: SystemTime,
    pub route: String,
    pub caller: Option<Principal>,
    pub cause: String,
}

pub(crate) fn record(route: &str, caller: Option<Principal>, cause: String) {
    let mut recent = RECENT.locked();
    recent.push_front(Rollback { at: SystemTime::now(), route: route.to_owned(), caller, cause });
    recent.truncate(COUNT_MAX);
}

/// Returns a route's rollbacks at this node, newest first.
pub fn of_route(route: &str) -> Vec<Rollback> {
    RECENT.locked().iter().filter(|it| it.route == route).cloned().collect()
}

//! Keeps the tasks of different members apart (MCP 2025-11-25).
//!
//! The id of a member's task is [wrapped](member_ids::wrap), so any merger finds its member. The client runs tasks too, for
//! members' requests, and their ids pass unchanged.

use crate::member_ids;
use ringway_mcp::{Message, edit};
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::sync::Mutex;

const RELATED: &str = "io.modelcontextprotocol/related-task";
pub(crate) const IN_PARAMS: &[&str] = &["params", "taskId"];
pub(crate) const IN_RESULT: &[&str] = &["result", "taskId"];
pub(crate) const CREATED: &[&str] = &["result", "task", "taskId"];
const RELATED_IDS: [&[&str]; 2] =
    [&["params", "_meta", RELATED, "taskId"], &["result", "_meta", RELATED, "taskId"]];
const CLIENT_TASKS_MAX: usize = 256;
const CLIENT_TASK_ID_LEN_MAX: usize = 256;

/// Returns whether a message may contain a task id, without parsing it.
pub(crate) fn may_name_task(json: &[u8]) -> bool {
    edit::as_text_if_contains(json, "\"taskId\"").is_some()
}

/// The latest tasks that the client has created for one member.
#[derive(Default)]
pub(crate) struct ClientTasks(Mutex<VecDeque<String>>);

impl ClientTasks {
    pub(crate) fn has_id_at(&self, json: &[u8], path: &[&str]) -> bool {
        edit::string_at(json, path).is_some_and(|id| self.0.locked().contains(&id))
    }

    /// Wraps the id of the member's task that a message relates to.
    pub(crate) fn for_client(&self, mut json: Message, member: &str) -> Message {
        for path in RELATED_IDS {
            if may_name_task(&json) && !self.has_id_at(&json, path) {
                json = member_ids::wrap(json, path, member);
            }
        }
        json
    }

    /// Reverses [`Self::for_client`], and hides the tasks that the client runs for other members.
    pub(crate) fn for_member(&self, mut json: Message, member: &str) -> Message {
        if !may_name_task(&json) {
            return json;
        }
        if let Some(id) = edit::string_at(&json, CREATED).filter(|id| id.len() <= CLIENT_TASK_ID_LEN_MAX) {
            let mut ids = self.0.locked();
            ids.push_front(id);
            ids.truncate(CLIENT_TASKS_MAX);
        }

        for path in RELATED_IDS {
            if let Some((_, own)) =
                member_ids::unwrap(json.clone(), path).filter(|(owner, _)| owner == member)
            {
                json = own;
            }
        }
        edit::replace(json, &["result", "tasks"], |tasks| {
            let mut tasks = edit::elements(tasks.as_bytes(), &[]);
            tasks.retain(|task| self.has_id_at(task.as_bytes(), &["taskId"]));
            format!("[{}]", tasks.join(","))
        })
    }
}

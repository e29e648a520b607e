//! Serves a client's requests about the members' tasks.

use crate::calls::Call;
use crate::capabilities::{ANY, TASK_LIST};
use crate::gateway::MemberEvent;
use crate::member::Mount;
use crate::reply::ErrorResponse;
use crate::{member_ids, omissions, pages, task_ids};
use bytes::Bytes;
use futures_util::future::join_all;
use ringway_mcp::{INVALID_PARAMS, METHOD_NOT_FOUND, Message, Method};
use serde_json::{Value, json};
use tokio::time::timeout;

impl Call {
    /// Serves a session's request about one task.
    pub(crate) async fn serve_task(&self) -> Result<Message, ErrorResponse> {
        let (mount, response) = self.forward_to_task().await?;
        if self.request.json.method() == Method::GetTaskResult {
            return Ok(self.mark_links(mount, response).await);
        }
        Ok(member_ids::wrap(response, task_ids::IN_RESULT, &mount.member.path))
    }

    /// Forwards a request to the member that the task's id names. Returns the member and its response.
    pub(crate) async fn forward_to_task(&self) -> Result<(&Mount, Message), ErrorResponse> {
        let unknown = || self.error(INVALID_PARAMS, "Unknown task");
        let (path, json) =
            member_ids::unwrap(self.request.json.clone(), task_ids::IN_PARAMS).ok_or_else(unknown)?;
        let mount = self.mounts.iter().find(|mount| mount.member.path == path).ok_or_else(unknown)?;
        let response = self.forward(mount, ANY, json).await?.ok_or_else(unknown)?;
        Ok((mount, response))
    }

    pub(crate) async fn list_tasks(&self) -> Result<Message, ErrorResponse> {
        if !self.mounts.iter().any(|mount| mount.member.may_offer(TASK_LIST)) {
            return Err(self.error(METHOD_NOT_FOUND, "Method not found"));
        }

        let listing = self.mounts.iter().filter(|mount| mount.member.offers(TASK_LIST));
        let fetches = listing.map(|Mount { member, .. }| async move {
            member.retry();
            let fetching = Box::pin(pages::fetch(member, Method::ListTasks, "tasks", &self.request.headers));
            let fetching = member.observe(Method::ListTasks, fetching);
            (member, timeout(self.context.client.list_timeout(), fetching).await)
        });

        let mut tasks = Vec::new();
        let mut incomplete = Vec::new();
        for (member, list) in join_all(fetches).await {
            let path = &*member.path;
            let Ok(Ok(list)) = list else {
                omissions::fail_if_overloaded(member, Method::ListTasks, self.id())?;
                incomplete.push(path);
                self.context.warn(path, MemberEvent::ListFailed, "its tasks can't be listed").await;
                continue;
            };
            incomplete.extend((!list.is_whole).then_some(path));
            let wrapped =
                list.items.into_iter().map(|task| member_ids::wrap(Bytes::from(task), &["taskId"], path));
            tasks.extend(wrapped.filter_map(|task| serde_json::from_slice::<Value>(&task).ok()));
        }
        tasks.retain(|task| task["taskId"].is_string() && task["status"].is_string());
        Ok(omissions::name_incomplete(self.result(json!({ "tasks": tasks })), &incomplete))
    }
}

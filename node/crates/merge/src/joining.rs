//! Joins the members' lists into one page.

use crate::capabilities::TASKS;
use crate::gateway::MemberEvent;
use crate::list_items::{APP_URIS, FORBIDDEN, ListItem, ListKind, TASK_SUPPORT, template_start};
use crate::lists::{Freshness, MountList, await_any, gather};
use crate::member::{Member, Mount};
use crate::{cached_lists, marks, omissions, resolve};
use bytes::Bytes;
use proto::wire::Reason;
use ringway_http::budget::{BUDGET, BudgetPriority};
use ringway_http::headers::Headers;
use ringway_mcp::{self as mcp, Message, edit};
use serde_json::value::RawValue;
use std::collections::HashMap;
use std::sync::Arc;

/// Limit on the length of a tool's name. Several model APIs reject longer names.
const NAME_LEN_MAX: usize = 64;

/// Returns the response to a client's list request.
pub(crate) async fn respond(
    mounts: &[Mount],
    kind: ListKind,
    freshness: Freshness,
    id: &RawValue,
    headers: &Arc<Headers>,
) -> Message {
    cached_lists::check_oldest_lists(mounts);
    let mut lists = gather(mounts.iter().collect(), kind, freshness, headers).await;
    for (mount, items) in &mut lists {
        if items.is_none() {
            *items = mount.member.shared_list(kind, headers);
        }
    }
    // The deadline keeps a slow member from withholding the others' answers, so it needs one answer.
    if lists.iter().all(|(mount, items)| items.is_none() || mount.member.is_excluded) {
        await_any(&mut lists, kind).await;
    }

    if let Err(error) = omissions::retry_overloaded(&mut lists, kind, id, headers).await {
        return error;
    }

    let items =
        if kind.has_prefixes() { join_tools_or_prompts(&lists, kind) } else { join_uris(&lists, kind) };
    let mut permit = BUDGET.permit(BudgetPriority::Response);
    if permit.grow_to(items.iter().map(Bytes::len).sum()).is_err() {
        return Message::not_served(
            id,
            "No memory is free for this list; try again later",
            Reason::Overloaded,
            false,
        );
    }
    let items = items.join(&b',');
    let items = mcp::to_text(&items).unwrap_or_default();
    let response = Message::result(id, format_args!(r#"{{"{}":[{items}]}}"#, kind.field()));
    let incomplete = lists.iter().filter(|list| omissions::is_incomplete(list));
    omissions::name_incomplete(response, &Vec::from_iter(incomplete.map(|(mount, _)| &*mount.member.path)))
}

/// Returns each well-formed item with its member.
fn items<'a>((mount, items): &'a MountList<'a>) -> impl Iterator<Item = (&'a Mount, &'a ListItem)> {
    let items = items.as_deref().unwrap_or_default().iter();
    items.filter(|item| item.json.is_some()).map(move |item| (*mount, item))
}

/// Joins lists of tools or prompts. If several members list a name, the member with the longest prefix owns it.
fn join_tools_or_prompts(lists: &[MountList<'_>], kind: ListKind) -> Vec<Bytes> {
    let mut owners = HashMap::new();
    for (mount, ListItem { key, .. }) in lists.iter().flat_map(items) {
        let owner = owners.entry(format!("{}{key}", mount.prefix)).or_insert(mount);
        if mount.prefix.len() > owner.prefix.len() {
            *owner = mount;
        }
    }

    if kind == ListKind::Tools {
        report_app_conflicts(lists, &owners);
    }

    let mut app_owners = HashMap::new();
    let mut joined = Vec::new();
    for (mount, item @ ListItem { key, .. }) in lists.iter().flat_map(items) {
        let Mount { member, prefix } = mount;
        let name = format!("{prefix}{key}");
        let reserved = resolve::member_reserving_name(lists.iter().map(|(mount, _)| *mount), kind, &name);
        let owner = &reserved.unwrap_or(owners[&name]).member.path;
        if *owner != member.path {
            let detail = || {
                format!(
                    "{name:.200} is left out: it conflicts with {owner}; give the members distinct prefixes"
                )
            };
            member.report_once(MemberEvent::NameConflict, detail);
            continue;
        }

        // A member whose list is unknown would own the name if it listed it under a longer prefix.
        let rival = lists.iter().find(|(other, items)| {
            items.is_none()
                && other.outranks(mount, &name)
                && resolve::lists_name(other, kind, &name) != Some(false)
        });
        if let Some((Mount { member: rival, .. }, _)) = rival {
            rival.list(kind).send_modify(|cache| cache.hides_names = true);
            let reason = format!("it has the prefix of {}, whose list is unknown", rival.path);
            member.report_omitted(kind, key, reason);
            continue;
        }

        let Some(mut json) = item.json_with_prefix(prefix) else { continue };
        if kind == ListKind::Tools {
            if name.len() > NAME_LEN_MAX {
                let detail = || format!("{name:.200} has more than {NAME_LEN_MAX} characters");
                member.report_once(MemberEvent::NameTooLong, detail);
            }
            if item.supports_tasks {
                let Some(tool) = adjust_task_support(member, key, json) else { continue };
                json = tool;
            }
            if item.names_app {
                json = mark_shared_app(json, owner, &mut app_owners);
            }
        }
        joined.push(json);
    }
    joined
}

/// Reports the tools that a member's MCP Apps can't call. An app omits the prefix, so its call looks like a call of
/// another member's tool.
fn report_app_conflicts(lists: &[MountList<'_>], owners: &HashMap<String, &Mount>) {
    for (Mount { member, prefix }, tools) in lists {
        let tools = tools.as_deref().unwrap_or_default();
        let conflict = tools.iter().find_map(|tool| {
            let owner = &owners.get(&*tool.key)?.member.path;
            (*owner != member.path).then_some((&tool.key, owner))
        });
        if let Some((name, owner)) = conflict
            && !prefix.is_empty()
            && tools.iter().any(resolve::has_mcp_app)
        {
            let detail = || {
                format!(
                    "this server's apps call {name:.200}, which is also a tool of {owner}; give {owner} a prefix"
                )
            };
            member.report_once(MemberEvent::NameConflict, detail);
        }
    }
}

/// Removes a tool's task support if tasks are unavailable. Returns `None` if the tool can run only as a task.
fn adjust_task_support(member: &Member, name: &str, tool: Bytes) -> Option<Bytes> {
    let cause = if !member.may_offer(TASKS) {
        "it runs only as a task, and its server announces no tasks"
    } else if member.context.announced.get().is_some_and(|bits| bits & TASKS == 0) {
        "it runs only as a task, and the session began when no member offered tasks"
    } else {
        return Some(tool);
    };
    if edit::string_at(&tool, TASK_SUPPORT).is_some_and(|support| support == "required") {
        member.report_omitted(ListKind::Tools, name, cause);
        return None;
    }
    Some(edit::replace(tool, TASK_SUPPORT, |_| FORBIDDEN.into()))
}

/// Adds the member's path to the URI of a tool's MCP App, if an earlier member uses the same URI.
fn mark_shared_app<'a>(mut tool: Bytes, member: &'a str, owners: &mut HashMap<String, &'a str>) -> Bytes {
    for path in APP_URIS {
        if edit::string_at(&tool, path).is_some_and(|uri| *owners.entry(uri).or_insert(member) != member) {
            tool = marks::add_at(tool, path, member);
        }
    }
    tool
}

/// Joins lists of resources or templates. A URI is marked with its member's path if an earlier member has or may have
/// the same URI. A pinned URI keeps its member.
fn join_uris(lists: &[MountList<'_>], kind: ListKind) -> Vec<Bytes> {
    let mut owners = HashMap::new();
    let mut follows_unknown = false;
    let mut joined = Vec::new();
    for list in lists {
        follows_unknown |= list.1.is_none();
        let member = &list.0.member;
        let mut unmarked = Vec::new();
        for (_, item) in items(list) {
            let (key, Some(json)) = (&*item.key, item.json.clone()) else { continue };
            let uri_start = if kind == ListKind::Templates { template_start(key) } else { key };
            let is_shared = *owners.entry(uri_start).or_insert(&member.path) != &member.path;
            let is_contested = match member.context.pinned_member(key) {
                Some(owner) => owner != member.path,
                None => is_shared || follows_unknown,
            };

            let needs_mark = is_contested || marks::split(key).is_some();
            if !needs_mark && kind == ListKind::Resources {
                unmarked.push(key);
            }
            joined.push(if needs_mark { marks::add_at(json, &[kind.key()], &member.path) } else { json });
        }
        member.context.pin_uris(&unmarked, &member.path);
    }
    joined
}

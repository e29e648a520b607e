//! The four kinds of lists, their items, and the state of one member's list in one session.

use crate::cache_key::KeyHasher;
use crate::interner::Interner;
use bytes::Bytes;
use proto::wire::MemberSession;
use ringway_http::budget::BUDGET;
use ringway_mcp::{self as mcp, Json, Method};
use serde_json::Value;
use std::ops::Deref;
use std::sync::{Arc, LazyLock, Weak};
use tokio::time::Instant;

pub(crate) const TASK_SUPPORT: &[&str] = &["execution", "taskSupport"];
/// The JSON at [`TASK_SUPPORT`] of a tool that can't run as a task.
pub(crate) const FORBIDDEN: &str = "\"forbidden\"";
/// The JSON paths at which a tool's definition can name the URI of its MCP App.
pub(crate) const APP_URIS: [&[&str]; 3] =
    [&["_meta", "ui", "resourceUri"], &["_meta", "ui/resourceUri"], &["_meta", "openai/outputTemplate"]];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub(crate) enum ListKind {
    Tools,
    Prompts,
    Resources,
    Templates,
}

impl ListKind {
    pub(crate) const ALL: [Self; 4] = [Self::Tools, Self::Prompts, Self::Resources, Self::Templates];

    pub(crate) fn method(self) -> Method {
        match self {
            Self::Tools => Method::ListTools,
            Self::Prompts => Method::ListPrompts,
            Self::Resources => Method::ListResources,
            Self::Templates => Method::ListTemplates,
        }
    }

    /// Returns the result's key that holds the items.
    pub(crate) fn field(self) -> &'static str {
        match self {
            Self::Tools => "tools",
            Self::Prompts => "prompts",
            Self::Resources => "resources",
            Self::Templates => "resourceTemplates",
        }
    }

    /// Returns the key that identifies an item.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Tools | Self::Prompts => "name",
            Self::Resources => "uri",
            Self::Templates => "uriTemplate",
        }
    }

    pub(crate) fn has_prefixes(self) -> bool {
        matches!(self, Self::Tools | Self::Prompts)
    }

    pub(crate) fn capability(self) -> u32 {
        match self {
            Self::Tools => MemberSession::TOOLS,
            Self::Prompts => MemberSession::PROMPTS,
            Self::Resources | Self::Templates => MemberSession::RESOURCES,
        }
    }

    /// Returns the kinds whose change the notification `method` announces.
    pub(crate) fn changed_by(method: Method) -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(move |kind| kind.change_notification() == method)
    }

    /// Returns the notification that announces a change.
    pub(crate) fn change_notification(self) -> Method {
        match self {
            Self::Tools => Method::ToolsChanged,
            Self::Prompts => Method::PromptsChanged,
            Self::Resources | Self::Templates => Method::ResourcesChanged,
        }
    }
}

/// A tool, prompt, resource or template, as its member lists it.
pub(crate) struct ListItem {
    /// The name, URI or URI template.
    pub(crate) key: Box<str>,
    /// `None` if the item is malformed. Clients can still ask for such an item by its key.
    pub(crate) json: Option<Bytes>,
    /// Whether a tool offers to run as a task. Like the next fields, this spares each join a parse of the item.
    pub(crate) supports_tasks: bool,
    /// Whether a tool has one of the [`APP_URIS`].
    pub(crate) names_app: bool,
    /// The offset of the name's first character in `json`.
    name_offset: Option<usize>,
}

impl ListItem {
    pub(crate) fn new(key: Box<str>, json: Option<Bytes>) -> Self {
        let text = json.as_deref().unwrap_or_default();
        let value_at = |path| mcp::value_at(Json::valid(text), path);
        let name = value_at(&["name"]).filter(|name| name.starts_with('"'));
        Self {
            supports_tasks: value_at(TASK_SUPPORT).is_some_and(|support| support != FORBIDDEN),
            names_app: APP_URIS.into_iter().any(|path| value_at(path).is_some()),
            name_offset: name.map(|name| name.as_ptr().addr() - text.as_ptr().addr() + 1),
            key,
            json,
        }
    }

    /// Returns the item's JSON with `prefix` before its name.
    pub(crate) fn json_with_prefix(&self, prefix: &str) -> Option<Bytes> {
        let json = self.json.as_ref()?;
        let (Some(offset), false) = (self.name_offset, prefix.is_empty()) else { return Some(json.clone()) };
        let quoted = Value::from(prefix).to_string();
        let escaped = &quoted.as_bytes()[1..quoted.len() - 1];
        Some(BUDGET.count_copy([&json[..offset], escaped, &json[offset..]].concat().into()))
    }
}

/// Returns whether a well-formed item has `key`.
pub(crate) fn has_item(items: &[ListItem], key: &str) -> bool {
    items.iter().any(|item| *item.key == *key && item.json.is_some())
}

/// Returns about how many bytes a list takes.
pub(crate) fn list_len(items: &ListItems) -> usize {
    let item_len =
        |item: &ListItem| size_of::<ListItem>() + item.key.len() + item.json.as_ref().map_or(0, Bytes::len);
    items.iter().map(item_len).sum()
}

/// Returns the text with which all URIs of a template begin.
pub(crate) fn template_start(template: &str) -> &str {
    template.split_once('{').map_or(template, |(start, _)| start)
}

/// One member's list. Equal lists share their memory.
#[derive(Clone)]
pub(crate) struct ListItems(Arc<StoredList>);

/// Finds a list again for as long as it is in use.
#[derive(Clone)]
pub(crate) struct WeakListItems(Weak<StoredList>);

impl WeakListItems {
    pub(crate) fn upgrade(&self) -> Option<ListItems> {
        self.0.upgrade().map(ListItems)
    }
}

struct StoredList {
    digest: blake3::Hash,
    items: Box<[ListItem]>,
    is_whole: bool,
}

impl ListItems {
    pub(crate) fn new(items: Vec<ListItem>, is_whole: bool) -> Self {
        static LISTS: Interner<StoredList> = Interner::new();
        let mut hasher = KeyHasher::default();
        for ListItem { key, json, .. } in &items {
            hasher.add(&**key).add(json.as_deref().unwrap_or_default());
        }
        let digest = hasher.add([u8::from(is_whole)]).finish();
        Self(LISTS.intern(digest, StoredList { digest, items: items.into(), is_whole }))
    }

    pub(crate) fn downgrade(&self) -> WeakListItems {
        WeakListItems(Arc::downgrade(&self.0))
    }

    pub(crate) fn digest(&self) -> blake3::Hash {
        self.0.digest
    }

    /// Returns whether the list was read to its last page.
    pub(crate) fn is_whole(&self) -> bool {
        self.0.is_whole
    }
}

impl Default for ListItems {
    fn default() -> Self {
        static EMPTY: LazyLock<ListItems> = LazyLock::new(|| ListItems::new(Vec::new(), true));
        EMPTY.clone()
    }
}

impl PartialEq for ListItems {
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}

impl Deref for ListItems {
    type Target = [ListItem];

    fn deref(&self) -> &[ListItem] {
        &self.0.items
    }
}

#[derive(Default)]
pub(crate) struct ListState {
    /// The latest list, if the member has ever sent one.
    pub(crate) items: Option<ListItems>,
    /// When the list was fetched, and a digest of the caller's headers. `None` if it may have changed unannounced.
    pub(crate) fetched: Option<(Instant, blake3::Hash)>,
    /// Whether the list comes from the node's cache.
    pub(crate) is_from_cache: bool,
    /// Whether another member's name was left out because this list was unknown.
    pub(crate) hides_names: bool,
    /// Whether the member has announced a change since the latest list.
    pub(crate) is_stale: bool,
    /// Counts the announced changes, to detect one during a fetch.
    pub(crate) changes: u64,
    /// The time until which requests wait for the running fetch. `None` if no fetch is running.
    pub(crate) deadline: Option<Instant>,
    /// Whether the latest fetch was slow, so that requests don't wait for the next.
    pub(crate) was_slow: bool,
    /// The number of consecutive fetches that have found a change which the member had not announced.
    pub(crate) surprises: u8,
    /// The number of consecutive failed fetches. After a failure, calls for other members don't wait for the next
    /// fetch.
    pub(crate) failures: u32,
}

//! The MCP methods that Ringway tells apart.

use proto::wire::RequestKind;
use std::fmt;

macro_rules! methods {
    ($($variant:ident = $name:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Method {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
            /// Any other method, or none.
            Other,
        }

        impl Method {
            pub fn from_name(name: &str) -> Self {
                match name {
                    $($name => Self::$variant,)*
                    _ => Self::Other,
                }
            }

            /// Returns the name in messages, which is empty for [`Self::Other`].
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                    Self::Other => "",
                }
            }
        }
    };
}

methods! {
    CallTool = "tools/call",
    Initialize = "initialize",
    Discover = "server/discover",
    Ping = "ping",
    ListTools = "tools/list",
    ListPrompts = "prompts/list",
    GetPrompt = "prompts/get",
    ListResources = "resources/list",
    ListTemplates = "resources/templates/list",
    ReadResource = "resources/read",
    Subscribe = "resources/subscribe",
    Unsubscribe = "resources/unsubscribe",
    Listen = "subscriptions/listen",
    ListEvents = "events/list",
    PollEvents = "events/poll",
    SubscribeEvents = "events/subscribe",
    UnsubscribeEvents = "events/unsubscribe",
    ListSkills = "skills/list",
    GetSkill = "skills/get",
    StreamEvents = "events/stream",
    Complete = "completion/complete",
    SetLevel = "logging/setLevel",
    ListTasks = "tasks/list",
    GetTask = "tasks/get",
    GetTaskResult = "tasks/result",
    UpdateTask = "tasks/update",
    CancelTask = "tasks/cancel",
    Elicit = "elicitation/create",
    ListRoots = "roots/list",
    Resume = "ringway/resume",
    Acknowledged = "notifications/subscriptions/acknowledged",
    TaskStatus = "notifications/tasks/status",
    Initialized = "notifications/initialized",
    Cancelled = "notifications/cancelled",
    Progress = "notifications/progress",
    Log = "notifications/message",
    ToolsChanged = "notifications/tools/list_changed",
    PromptsChanged = "notifications/prompts/list_changed",
    ResourcesChanged = "notifications/resources/list_changed",
    ResourceUpdated = "notifications/resources/updated",
    RootsChanged = "notifications/roots/list_changed",
    ElicitationComplete = "notifications/elicitation/complete",
}

impl Method {
    /// The capability and the change notification of each kind of list.
    pub const LIST_CHANGES: [(&str, Self); 3] = [
        ("tools", Self::ToolsChanged),
        ("prompts", Self::PromptsChanged),
        ("resources", Self::ResourcesChanged),
    ];

    /// Classifies a request or notification (schemas of 2025-11-25 and 2026-07-28).
    pub fn request_kind(self) -> RequestKind {
        crate::peek::classify_method(self.name())
    }

    /// Returns whether a request stays open for as long as the client listens.
    pub fn is_streaming(self) -> bool {
        matches!(self, Self::Listen | Self::StreamEvents)
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

//! Collects the kinds and fields of the events on a node's `/v1/events`.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::real::{Node, Stream, http};
use serde_json::{Map, Value};

use super::shape::Shape;

/// The slowest event, a silent node's death, takes 2 s. The rest is margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The shapes of the events received so far, by kind.
pub(super) struct EventCollector {
    stream: Stream,
    kinds: BTreeMap<String, Shape>,
    /// The fields common to all events.
    common: Shape,
}

impl EventCollector {
    pub(super) async fn listen(node: &Node, headers: &[(&str, &str)]) -> EventCollector {
        let stream = http::open_stream("GET", &node.admin_url("/v1/events"), headers, "").await.unwrap();
        EventCollector { stream, kinds: BTreeMap::new(), common: Shape::default() }
    }

    /// Reads until an event of `kind` arrives. Returns silently on timeout, since the comparison reports what is
    /// missing.
    pub(super) async fn wait_for_kind(&mut self, kind: &str) {
        while !self.kinds.contains_key(kind) {
            let Ok(Some(event)) = self.stream.event(TIMEOUT).await else { return };
            let Ok(Value::Object(mut facts)) = serde_json::from_str(&event.data) else { continue };
            let common: Map<_, _> =
                ["id", "at", "node", "kind"].iter().filter_map(|key| facts.remove_entry(*key)).collect();
            self.common.add(&Value::Object(common));
            self.kinds.entry(event.name.unwrap_or_default()).or_default().add(&Value::Object(facts));
        }
    }

    pub(super) fn interface(self) -> Vec<String> {
        let mut interface: Vec<_> = self.common.lines().map(|line| format!("event {line}")).collect();
        for (kind, facts) in self.kinds {
            interface.extend(facts.lines().map(|line| format!("event kind={kind} {line}")));
            interface.push(format!("event kind={kind}"));
        }
        interface
    }
}

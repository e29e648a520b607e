//! Cluster events. [`Events::emit`] logs an event, counts it in the metrics and publishes it at `/v1/events`: on this
//! node, and on the others if they can't detect it themselves. [`Events::import`] adds what this node has missed, such as
//! its own death. [`upstream_watch`] emits the events about replicas.

pub mod departures;
mod event;
mod log;
pub mod upstream_watch;

pub use event::{DeathDetection, Event};

use proto::id::NodeName;
use proto::wire::{EVENT_JSON_LEN_MAX, EventNotice};
use ringway_metrics::{EventLabels, Metrics};
use ringway_runtime::MutexExt;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::sync::{broadcast, mpsc};

/// Events replayed to a new subscriber: the last minutes of a cluster in trouble. 256 x 300 bytes are 75 KiB.
const BACKLOG_MAX: usize = 256;
/// A subscriber that lags by more events than this is notified of how many it missed.
const LAG_MAX: usize = 256;
/// Capacity of the queue of events for other nodes. Events that overflow it are published on this node only.
const OUTGOING_MAX: usize = 256;

/// An event serialized for subscribers.
#[derive(Debug)]
pub struct PublishedEvent {
    /// Increases with each event, also across restarts.
    pub id: u64,
    pub event: EventRecord,
    /// A JSON object on one line.
    pub text: String,
}

/// An event as any node publishes it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EventRecord {
    #[serde(rename = "at")]
    pub at_ms: u64,
    /// The node that has observed the event.
    pub node: String,
    pub kind: String,
    pub fields: Value,
    /// Whether each node reports the event by itself.
    is_seen_everywhere: bool,
}

/// An event to be sent to the other nodes.
#[derive(Debug)]
pub struct OutgoingEvent {
    pub at_ms: u64,
    pub kind: &'static str,
    pub fields: String,
}

#[derive(Debug)]
pub struct Events {
    name: NodeName,
    /// When this process has started, as Unix time.
    pub started_ms: u64,
    metrics: Arc<Metrics>,
    backlog: Mutex<EventBacklog>,
    live: broadcast::Sender<Arc<PublishedEvent>>,
    outgoing_tx: mpsc::Sender<OutgoingEvent>,
}

#[derive(Debug)]
struct EventBacklog {
    events: VecDeque<Arc<PublishedEvent>>,
    next_id: u64,
    /// The time of the latest event that an import has considered.
    imported_until_ms: u64,
}

impl Events {
    /// Creates the event bus, and a receiver of the events to be sent to the other nodes.
    pub fn new(name: NodeName, metrics: Arc<Metrics>) -> (Self, mpsc::Receiver<OutgoingEvent>) {
        let (outgoing_tx, outgoing) = mpsc::channel(OUTGOING_MAX);
        // No process emits 1,000 events per millisecond, so ids keep increasing across restarts. They stay below 2^53,
        // JavaScript's largest exact integer.
        let started_ms = now_ms();
        let backlog =
            EventBacklog { events: VecDeque::new(), next_id: started_ms * 1_000, imported_until_ms: 0 };
        let live = broadcast::Sender::new(LAG_MAX);
        (Self { name, started_ms, metrics, backlog: Mutex::new(backlog), live, outgoing_tx }, outgoing)
    }

    /// Logs, counts and publishes an event observed by this node.
    pub fn emit(&self, event: Event) {
        log::log_event(&event);
        let kind = event.kind();
        let fields = Value::Object(event.fields());
        let (at_ms, is_seen_everywhere) = (now_ms(), event.is_seen_everywhere());
        self.metrics.events.get_or_create(&EventLabels { kind }).inc();
        if !is_seen_everywhere {
            // If the queue is full, the other nodes miss this event.
            let _ = self.outgoing_tx.try_send(OutgoingEvent { at_ms, kind, fields: fields.to_string() });
        }
        let (node, kind) = (self.name.to_string(), kind.to_owned());
        self.publish(
            &mut self.backlog.locked(),
            EventRecord { at_ms, node, kind, fields, is_seen_everywhere },
        );
    }

    /// Publishes an event received from another node.
    pub(crate) fn handle_peer_event(&self, notice: &EventNotice<'_>) {
        let fields = Some(notice.facts).filter(|facts| facts.len() <= EVENT_JSON_LEN_MAX);
        let Some(fields) = fields.and_then(|facts| serde_json::from_str(facts).ok()).map(Value::Object)
        else {
            return tracing::debug!(by = %notice.by, "another node's event can't be parsed");
        };
        let (node, kind) = (notice.by.to_string(), notice.kind.to_owned());
        let event = EventRecord { at_ms: notice.at_ms, node, kind, fields, is_seen_everywhere: false };
        self.publish_foreign(&mut self.backlog.locked(), event);
    }

    /// Returns the time from which the next [import](Self::import) needs a peer's events.
    pub fn imported_until_ms(&self) -> u64 {
        self.backlog.locked().imported_until_ms
    }

    /// Publishes those of a peer's events that this node has neither received nor could have seen.
    pub fn import(&self, events: Vec<EventRecord>) {
        let mut backlog = self.backlog.locked();
        let considered_until_ms = backlog.imported_until_ms;
        for event in events {
            backlog.imported_until_ms = backlog.imported_until_ms.max(event.at_ms);
            let is_own_death =
                matches!(&*event.kind, "died" | "verdict") && event.fields["name"] == self.name.as_str();
            let is_unseen = event.at_ms < self.started_ms || is_own_death;
            // Each observer has its own record of such an event, and an earlier import may have taken another's.
            if !event.is_seen_everywhere || (is_unseen && event.at_ms > considered_until_ms) {
                self.publish_foreign(&mut backlog, event);
            }
        }
    }

    /// An event can arrive both from its node and by an import.
    fn publish_foreign(&self, backlog: &mut EventBacklog, event: EventRecord) {
        let is_word =
            event.kind.len() <= 64 && event.kind.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
        if is_word && backlog.events.iter().all(|known| known.event != event) {
            self.publish(backlog, event);
        }
    }

    fn publish(&self, backlog: &mut EventBacklog, event: EventRecord) {
        let id = backlog.next_id;
        backlog.next_id += 1;
        let mut object = Map::new();
        object.insert("id".to_owned(), id.into());
        object.insert("at".to_owned(), event.at_ms.into());
        object.insert("node".to_owned(), event.node.as_str().into());
        object.insert("kind".to_owned(), event.kind.as_str().into());

        for (key, value) in event.fields.as_object().into_iter().flatten() {
            object.entry(key).or_insert_with(|| value.clone());
        }
        let published = Arc::new(PublishedEvent { id, event, text: Value::Object(object).to_string() });
        backlog.events.push_back(published.clone());
        if backlog.events.len() > BACKLOG_MAX {
            backlog.events.pop_front();
        }
        // Sent under the lock, so that a new subscriber gets each event exactly once.
        let _ = self.live.send(published);
    }

    /// Returns the buffered events from the time `since_ms` on, oldest first.
    pub fn since(&self, since_ms: u64) -> Vec<EventRecord> {
        let backlog = self.backlog.locked();
        let all = backlog.events.iter().map(|published| &published.event);
        let mut events = Vec::from_iter(all.filter(|event| event.at_ms >= since_ms).cloned());
        events.sort_by_key(|event| event.at_ms);
        events
    }

    /// Returns the buffered events after the id `after` (all if `None`), and a receiver for future events.
    pub fn subscribe(
        &self,
        after: Option<u64>,
    ) -> (Vec<Arc<PublishedEvent>>, broadcast::Receiver<Arc<PublishedEvent>>) {
        let backlog = self.backlog.locked();
        // An id from the future is another node's, or from before the clock was set back.
        let after = after.filter(|after| *after < backlog.next_id).unwrap_or(0);
        let last = backlog.events.iter().filter(|published| published.id > after).cloned().collect();
        (last, self.live.subscribe())
    }
}

/// Milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events() -> (Events, mpsc::Receiver<OutgoingEvent>) {
        Events::new("a".parse().expect("a plain name"), Arc::new(Metrics::new()))
    }

    fn active(name: &str) -> Event {
        Event::Active { name: name.parse().expect("a plain name") }
    }

    #[test]
    fn subscriber_gets_backlog_then_each_event_once() {
        let (events, _outgoing) = events();
        for index in 0..BACKLOG_MAX + 10 {
            events.emit(active(&format!("n{index}")));
        }

        let (last, mut live) = events.subscribe(None);
        assert_eq!(last.len(), BACKLOG_MAX);
        assert!(last[0].text.contains("\"n10\"") && last.is_sorted_by(|a, b| a.id < b.id));
        events.emit(active("late"));
        assert!(live.try_recv().expect("a live event").text.contains("late"));
        assert!(live.try_recv().is_err());

        let (rest, _) = events.subscribe(Some(last[last.len() - 2].id));
        assert_eq!(rest.len(), 2, "received events are not replayed");
        let backlog_len = events.subscribe(Some(u64::MAX)).0.len();
        assert_eq!(backlog_len, BACKLOG_MAX, "an id from the future is ignored");
    }

    #[test]
    fn broadcasts_only_events_that_peers_cannot_detect() {
        let (here, mut outgoing) = events();
        here.emit(active("b"));
        assert!(outgoing.try_recv().is_err());
        here.emit(Event::Takeover { from: "b".to_owned(), sessions: 7 });
        let notice = outgoing.try_recv().expect("a broadcast event");
        let (there, _outgoing) = events();
        let by = "c".parse().expect("a plain name");
        there.handle_peer_event(&EventNotice {
            by,
            at_ms: notice.at_ms,
            kind: notice.kind,
            facts: &notice.fields,
        });

        let (published, _) = there.subscribe(None);
        let published: Value = serde_json::from_str(&published[0].text).expect("JSON");
        assert_eq!((&published["node"], &published["kind"]), (&"c".into(), &"takeover".into()));
        assert_eq!((&published["from"], &published["sessions"]), (&"b".into(), &7.into()));
    }

    #[test]
    fn restarted_node_imports_what_it_has_missed_once() {
        let (peer, _outgoing) = Events::new("b".parse().expect("a plain name"), Arc::new(Metrics::new()));
        let (mut restarted, _outgoing) = events();
        let name = "a".parse().expect("a plain name");
        peer.emit(Event::Died { name, how: DeathDetection::Proven });
        peer.emit(Event::Takeover { from: "a".to_owned(), sessions: 6 });
        peer.emit(active("c"));
        let kinds_after_import = |events: &Events| {
            events.import(peer.since(0));
            Vec::from_iter(events.since(0).into_iter().map(|event| event.kind))
        };

        restarted.started_ms = 0; // it has seen c become active
        for _ in 0..2 {
            assert_eq!(kinds_after_import(&restarted), ["died", "takeover"]);
        }
        let late = Events { started_ms: u64::MAX, ..events().0 };
        assert_eq!(kinds_after_import(&late), ["died", "takeover", "active"]);
    }

    #[test]
    fn peer_event_cannot_forge_origin_or_break_stream() {
        let (events, _outgoing) = events();
        let by: NodeName = "c".parse().expect("a plain name");
        let receive = |kind, fields| {
            events.handle_peer_event(&EventNotice { by: by.clone(), at_ms: 1, kind, facts: fields })
        };
        receive("parked", "{\"node\":\"z\",\"id\":0}");
        receive("two\nlines", "{}");
        receive("parked", "no object");
        let (published, _) = events.subscribe(None);
        assert_eq!(published.len(), 1);
        assert!(published[0].text.contains("\"node\":\"c\"") && published[0].id > 0);
    }
}

//! Cluster events. [`Events::emit`] logs an event, counts it in the metrics and publishes it at `/v1/events`: on this
//! node, and on the others if they can't detect it themselves. [`upstream_watch`] emits the events about replicas.

pub mod departures;
mod event;
mod log;
pub mod upstream_watch;

pub use event::{DeathDetection, Event};

use proto::id::NodeName;
use proto::wire::{EVENT_JSON_LEN_MAX, EventNotice};
use ringway_metrics::{EventLabels, Metrics};
use ringway_runtime::MutexExt;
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
    pub kind: String,
    /// A JSON object on one line.
    pub text: String,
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
    metrics: Arc<Metrics>,
    backlog: Mutex<EventBacklog>,
    live: broadcast::Sender<Arc<PublishedEvent>>,
    outgoing_tx: mpsc::Sender<OutgoingEvent>,
}

#[derive(Debug)]
struct EventBacklog {
    events: VecDeque<Arc<PublishedEvent>>,
    next_id: u64,
}

impl Events {
    /// Creates the event bus, and a receiver of the events to be sent to the other nodes.
    pub fn new(name: NodeName, metrics: Arc<Metrics>) -> (Self, mpsc::Receiver<OutgoingEvent>) {
        let (outgoing_tx, outgoing) = mpsc::channel(OUTGOING_MAX);
        // No process emits 1,000 events per millisecond, so ids keep increasing across restarts. They stay below 2^53,
        // JavaScript's largest exact integer.
        let backlog = EventBacklog { events: VecDeque::new(), next_id: now_ms() * 1_000 };
        let live = broadcast::Sender::new(LAG_MAX);
        (Self { name, metrics, backlog: Mutex::new(backlog), live, outgoing_tx }, outgoing)
    }

    /// Logs, counts and publishes an event observed by this node.
    pub fn emit(&self, event: Event) {
        log::log_event(&event);
        let kind = event.kind();
        let fields = event.fields();
        let at_ms = now_ms();
        self.metrics.events.get_or_create(&EventLabels { kind }).inc();
        if !event.is_seen_everywhere() {
            let fields = Value::Object(fields.clone()).to_string();
            // If the queue is full, the other nodes miss this event.
            let _ = self.outgoing_tx.try_send(OutgoingEvent { at_ms, kind, fields });
        }
        self.publish(&self.name, at_ms, kind, fields);
    }

    /// Publishes an event received from another node.
    pub(crate) fn handle_peer_event(&self, notice: &EventNotice<'_>) {
        let is_word = notice.kind.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
        let is_short = notice.facts.len() <= EVENT_JSON_LEN_MAX && notice.kind.len() <= 64;
        match serde_json::from_str(notice.facts) {
            Ok(fields) if is_word && is_short => self.publish(&notice.by, notice.at_ms, notice.kind, fields),
            Ok(_) | Err(_) => tracing::debug!(by = %notice.by, "another node's event can't be parsed"),
        }
    }

    fn publish(&self, by: &NodeName, at_ms: u64, kind: &str, fields: Map<String, Value>) {
        let mut backlog = self.backlog.locked();
        let id = backlog.next_id;
        backlog.next_id += 1;
        let mut object = Map::new();
        object.insert("id".to_owned(), id.into());
        object.insert("at".to_owned(), at_ms.into());
        object.insert("node".to_owned(), by.as_str().into());
        object.insert("kind".to_owned(), kind.into());

        for (key, value) in fields {
            object.entry(key).or_insert(value);
        }
        let published =
            Arc::new(PublishedEvent { id, kind: kind.to_owned(), text: Value::Object(object).to_string() });
        if backlog.events.len() == BACKLOG_MAX {
            backlog.events.pop_front();
        }
        backlog.events.push_back(published.clone());
        // Sent under the lock, so that a new subscriber gets each event exactly once.
        let _ = self.live.send(published);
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

//! Remembers the sessions whose notification stream this node can't open at their servers, to pace the attempts and to
//! list the servers that keep refusing.

use crate::timers::{NOTIFICATION_PAUSE_MAX, REOPEN_PAUSE_MIN, STREAM_OUTAGE_GRACE};
use hyper::StatusCode;
use proto::id::Nonce;
use ringway_runtime::{Backoff, MutexExt};
use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Refusals in a row that make a problem. They take several seconds, and a former owner that is alive lets go in 1.2 s.
const REFUSALS_MIN: u32 = 4;

#[derive(Default)]
pub struct StreamOutages(Mutex<HashMap<Nonce, Outage>>);

/// A server's response in place of a stream.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamRefusal {
    pub route: String,
    pub replica: String,
    pub status: StatusCode,
}

struct Outage {
    backoff: Backoff,
    /// The latest of the refusals in a row, and their number.
    refusals: Option<(StreamRefusal, u32)>,
    /// When the client has left, unless it has made another attempt.
    expires: Instant,
}

impl StreamOutages {
    /// Records a failed attempt, and returns the pause before the next. `refusal` is `None` if no server has responded.
    pub(crate) fn record(&self, session: Nonce, refusal: Option<StreamRefusal>) -> Duration {
        let mut outages = self.0.locked();
        let outage = outages.entry(session).or_insert_with(|| Outage {
            backoff: Backoff::new(REOPEN_PAUSE_MIN, NOTIFICATION_PAUSE_MAX),
            refusals: None,
            expires: Instant::now(),
        });
        let count = outage.refusals.as_ref().map_or(1, |(_, count)| count.saturating_add(1));
        outage.refusals = refusal.map(|refusal| (refusal, count));

        // A server's sessions all fail at once. Their random nonces spread them over the second half of each pause.
        let pause = outage.backoff.next_delay() * (256 + u32::from(session.0[0])) / 512;
        outage.expires = Instant::now() + pause + STREAM_OUTAGE_GRACE;
        pause
    }

    /// Ends a session's outage, and returns whether it had one.
    pub(crate) fn end(&self, session: Nonce) -> bool {
        self.0.locked().remove(&session).is_some()
    }

    pub(super) fn expire(&self) {
        let now = Instant::now();
        let mut outages = self.0.locked();
        outages.retain(|_, outage| outage.expires > now);
        let len = outages.len();
        outages.shrink_to(2 * len);
    }

    /// Returns the refusals that keep coming while a client waits.
    pub fn lasting_refusals(&self) -> BTreeSet<StreamRefusal> {
        self.expire();
        let outages = self.0.locked();
        let refusals = outages.values().filter_map(|outage| outage.refusals.as_ref());
        let lasting = refusals.filter(|(_, count)| *count >= REFUSALS_MIN).map(|(refusal, _)| refusal);
        BTreeSet::from_iter(lasting).into_iter().cloned().collect()
    }
}

impl StreamRefusal {
    pub fn remedy(&self) -> &'static str {
        match self.status {
            StatusCode::CONFLICT => {
                "the server still holds the streams' former connections: close those at its host or proxy, as with \
                 `ss -K dst ADDRESS` for a lost node, or restart the server, which loses its sessions' state"
            }
            StatusCode::TOO_MANY_REQUESTS => {
                "raise the limit on requests or connections at the server or its proxy"
            }
            _ => "repair the server or its proxy; a server without notifications must answer GET with 405",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: Nonce = Nonce([0; 12]);
    const BOB: Nonce = Nonce([128; 12]);

    fn conflict() -> Option<StreamRefusal> {
        Some(StreamRefusal { route: "/mcp".into(), replica: "server".into(), status: StatusCode::CONFLICT })
    }

    #[test]
    fn pauses_grow_and_differ_by_session() {
        let outages = StreamOutages::default();
        let pauses = |session| [(); 6].map(|()| outages.record(session, None).as_millis());
        assert_eq!(pauses(ANN), [500, 1_000, 2_000, 4_000, 7_500, 7_500]);
        assert_eq!(pauses(BOB), [750, 1_500, 3_000, 6_000, 11_250, 11_250]);
        assert!(outages.end(ANN) && !outages.end(ANN));
        assert_eq!(pauses(ANN)[0], 500);
    }

    #[tokio::test(start_paused = true)]
    async fn only_repeated_refusals_of_a_waiting_client_are_listed() {
        let outages = StreamOutages::default();
        let listed_after = |refusal| {
            outages.record(ANN, refusal);
            outages.lasting_refusals().len()
        };
        assert_eq!([(); 4].map(|()| listed_after(conflict())), [0, 0, 0, 1]);
        assert_eq!(listed_after(None), 0, "an unreachable server is another problem");
        assert_eq!([(); 4].map(|()| listed_after(conflict())), [0, 0, 0, 1]);
        tokio::time::sleep(NOTIFICATION_PAUSE_MAX + STREAM_OUTAGE_GRACE).await;
        assert!(outages.lasting_refusals().is_empty());
    }
}

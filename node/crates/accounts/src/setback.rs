//! A vendor's last failure. It is stored with the account, so that all nodes back off together.

use crate::account::now_ms;
use crate::stand_in::Obstacle;
use crate::timers::{BACKOFF_MAX_MS, BACKOFF_MIN_MS, RETRY_AFTER_MAX_MS};
use crate::vendor::{Outcome, VendorError};
use proto::wire::Reason;
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Setback {
    /// For the operator only.
    pub(crate) cause: String,
    status: Option<u16>,
    /// Whether a new login is likely to help.
    pub(crate) is_refusal: bool,
    backoff_ms: u64,
    /// In Unix time.
    pub(crate) retry_ms: u64,
}

impl Setback {
    pub(crate) fn after(former: Option<&Self>, error: &VendorError) -> Self {
        let backoff_ms = former.map_or(BACKOFF_MIN_MS, |former| BACKOFF_MAX_MS.min(former.backoff_ms * 2));
        Self {
            cause: error.to_string(),
            status: error.status,
            is_refusal: error.outcome == Outcome::Refused,
            backoff_ms,
            retry_ms: now_ms() + error.retry_after_ms.clamp(backoff_ms, RETRY_AFTER_MAX_MS),
        }
    }

    pub(crate) fn lasts(&self) -> bool {
        now_ms() < self.retry_ms
    }

    /// Returns what the user is told of a failed refresh.
    pub(crate) fn to_obstacle(&self) -> Obstacle {
        let what = match self.status {
            _ if self.is_refusal => return Obstacle::NotConnected,
            Some(status) => format!("has answered {status}"),
            None => "was not reached".to_owned(),
        };
        let text = format!(
            "its token can't be refreshed, because the vendor {what}. `ringway accounts` shows the operator more."
        );
        Obstacle::Unavailable(Reason::UpstreamUnreachable, text)
    }
}

#[test]
fn pauses_double_unless_the_vendor_asks_for_longer_ones() {
    let mut last = None;
    let pauses = [0, 0, 30_000, 1, 0, 0, 0, u64::MAX].map(|retry_after_ms| {
        let error = VendorError { retry_after_ms, ..Outcome::NotDone.because("") };
        let before = now_ms();
        let retry_ms = last.insert(Setback::after(last.as_ref(), &error)).retry_ms;
        retry_ms.saturating_sub(now_ms())..=retry_ms - before
    });
    for (pause, seconds) in pauses.iter().zip([1, 2, 30, 8, 16, 32, 60, 3_600]) {
        assert!(pause.contains(&(seconds * 1_000)), "{pause:?} is not {seconds} s");
    }
}

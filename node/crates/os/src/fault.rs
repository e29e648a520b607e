//! The [condition](Condition) of a setting whose file is not in use, or only in part. It also becomes an event.

use crate::{Condition, ConditionKind};
use std::fmt::Display;
use std::sync::{Mutex, PoisonError};
use tokio::sync::mpsc;

/// The setting and the reason of each new fault.
pub type FaultReports = mpsc::Receiver<(&'static str, String)>;

/// Further reports go to the log.
const UNREAD_REPORTS_MAX: usize = 256;
const REMEDY: &str = "correct the file, which the node then reloads; don't restart the node before";

static SUBSCRIBER: Mutex<Option<mpsc::Sender<(&'static str, String)>>> = Mutex::new(None);

/// Whoever applies the file holds this value until the file changes.
#[derive(Clone, Debug)]
#[must_use = "a fault ends when it is dropped"]
pub struct Fault {
    _listed: Condition,
}

impl Fault {
    /// `why` names the file, the cause and the effect.
    pub fn report(setting: &'static str, why: impl Display) -> Self {
        let why = why.to_string();
        let listed = Condition::list(ConditionKind::FileRefused, setting, why.clone(), REMEDY.to_owned());
        let subscriber = SUBSCRIBER.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let sent = subscriber.map(|subscriber| subscriber.try_send((setting, why.clone())));
        if !matches!(sent, Some(Ok(()))) {
            tracing::error!(setting, "{why}");
        }
        Self { _listed: listed }
    }

    /// Sends each new fault to the returned receiver instead of the log, or of an earlier receiver.
    pub fn subscribe() -> FaultReports {
        let (sender, reports) = mpsc::channel(UNREAD_REPORTS_MAX);
        *SUBSCRIBER.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        reports
    }
}

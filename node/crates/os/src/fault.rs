//! Lists the settings whose files are not in use, or only in part.
//!
//! The list belongs to the process, like the log that it extends. Certificates, keys and credentials are reloaded deep
//! inside several crates, and a fault that was reported to any other list would be hidden from the operator.

use std::fmt::Display;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::mpsc;

/// The setting and the reason of each new fault.
pub type FaultReports = mpsc::Receiver<(&'static str, String)>;

/// Further reports go to the log.
const UNREAD_REPORTS_MAX: usize = 256;

static SUBSCRIBER: Mutex<Option<mpsc::Sender<(&'static str, String)>>> = Mutex::new(None);
static REPORTED: Mutex<Vec<Weak<Description>>> = Mutex::new(Vec::new());

/// Keeps a fault [listed](Self::current). Whoever applies the file holds this value until the file changes.
#[derive(Clone, Debug)]
#[must_use = "a fault ends when it is dropped"]
pub struct Fault(Arc<Description>);

#[derive(Debug)]
struct Description {
    setting: &'static str,
    why: String,
}

impl Fault {
    /// `why` names the file, the cause and the effect.
    pub fn report(setting: &'static str, why: impl Display) -> Self {
        let why = why.to_string();
        let subscriber = SUBSCRIBER.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let sent = subscriber.map(|subscriber| subscriber.try_send((setting, why.clone())));
        if !matches!(sent, Some(Ok(()))) {
            tracing::error!(setting, "{why}");
        }
        let fault = Arc::new(Description { setting, why });
        let mut reported = REPORTED.lock().unwrap_or_else(PoisonError::into_inner);
        reported.retain(|other| other.strong_count() > 0);
        reported.push(Arc::downgrade(&fault));
        Self(fault)
    }

    /// Returns this process's faults, oldest first.
    pub fn current() -> Vec<Self> {
        REPORTED
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .filter_map(Weak::upgrade)
            .map(Self)
            .collect()
    }

    /// Sends each new fault to the returned receiver instead of the log, or of an earlier receiver.
    pub fn subscribe() -> FaultReports {
        let (sender, reports) = mpsc::channel(UNREAD_REPORTS_MAX);
        *SUBSCRIBER.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        reports
    }

    pub fn setting(&self) -> &'static str {
        self.0.setting
    }

    pub fn why(&self) -> &str {
        &self.0.why
    }
}

//! Lists the settings whose files are not in use, or only in part.

use std::fmt::Display;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

type Handler = Box<dyn Fn(&'static str, &str) + Send + Sync>;

static HANDLER: OnceLock<Handler> = OnceLock::new();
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
        match HANDLER.get() {
            Some(handler) => handler(setting, &why),
            None => tracing::error!(setting, "{why}"),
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

    /// Sends each new fault to `handler` instead of the log. Only the first call has an effect.
    pub fn set_handler(handler: impl Fn(&'static str, &str) + Send + Sync + 'static) {
        HANDLER.get_or_init(|| Box::new(handler));
    }

    pub fn setting(&self) -> &'static str {
        self.0.setting
    }

    pub fn why(&self) -> &str {
        &self.0.why
    }
}

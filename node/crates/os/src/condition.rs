//! The one list of lasting conditions. A condition is logged when it begins, and `ringway status` lists it until it ends.
//!
//! The list belongs to the process, like the log that it extends. Conditions arise deep inside several crates, and one
//! that was reported to any other list would be hidden from the operator.

use std::fmt::Display;
use std::sync::{Arc, Mutex, PoisonError, Weak};

static BEGUN: Mutex<Vec<Weak<Description>>> = Mutex::new(Vec::new());

/// Keeps a condition [listed](Self::current).
#[derive(Clone, Debug)]
#[must_use = "a condition ends when it is dropped"]
pub struct Condition(Arc<Description>);

/// Decides the kind of the condition's problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConditionKind {
    /// A [`Fault`](crate::Fault).
    FileRefused,
    AuditFailing,
    Restarting,
    Other,
}

#[derive(Debug)]
struct Description {
    kind: ConditionKind,
    subject: &'static str,
    cause: String,
    remedy: String,
}

impl Condition {
    /// `subject` is the setting that the condition concerns.
    pub fn begin(
        kind: ConditionKind,
        subject: &'static str,
        cause: impl Display,
        remedy: impl Display,
    ) -> Self {
        tracing::warn!(subject, "{cause}; {remedy}");
        Self::list(kind, subject, cause.to_string(), remedy.to_string())
    }

    pub(crate) fn list(kind: ConditionKind, subject: &'static str, cause: String, remedy: String) -> Self {
        let description = Arc::new(Description { kind, subject, cause, remedy });
        let mut begun = BEGUN.lock().unwrap_or_else(PoisonError::into_inner);
        begun.retain(|other| other.strong_count() > 0);
        begun.push(Arc::downgrade(&description));
        Self(description)
    }

    /// Returns this process's conditions, oldest first.
    pub fn current() -> Vec<Self> {
        let begun = BEGUN.lock().unwrap_or_else(PoisonError::into_inner);
        begun.iter().filter_map(Weak::upgrade).map(Self).collect()
    }

    /// Keeps a condition that only a restart can end.
    pub fn keep_until_exit(self) {
        std::mem::forget(self);
    }

    pub fn kind(&self) -> ConditionKind {
        self.0.kind
    }

    pub fn subject(&self) -> &'static str {
        self.0.subject
    }

    pub fn cause(&self) -> &str {
        &self.0.cause
    }

    pub fn remedy(&self) -> &str {
        &self.0.remedy
    }
}

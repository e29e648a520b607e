//! Lets a fenced owner claim its state again if no other owner has used the state.
//!
//! A repair fences a silent owner, and so does a claim that then fails. The owner's server still has all of the state, and
//! more in its memory, so stopping that server would only lose work.

use super::client::Patience;
use super::decide::rules::Rule;
use super::error::{Result, StateError};
use super::states::{OpenMode, States};
use super::volume::Draft;
use proto::wire::StateHead;
use ringway_runtime::awake::Instant;
use ringway_runtime::{BoxFuture, boxed};
use tokio::time::sleep;

/// Identifies the versions from which an owner may continue without having missed anything.
#[derive(Clone, Copy, Debug)]
pub struct LastUse {
    history: u64,
    /// The owner's own term.
    term: u64,
    /// The last use before that term. Once the owner has saved a version, no later version names it.
    inherited_term: u64,
}

impl LastUse {
    fn of(draft: &Draft) -> Self {
        let version = draft.head.version;
        Self { history: version.history, term: version.term, inherited_term: draft.inherited_term }
    }

    pub(super) fn matches(self, head: &StateHead) -> bool {
        let is_own = [self.term, self.inherited_term].contains(&head.last_use_term());
        head.root.is_some()
            && head.version.history == self.history
            && (is_own || !Rule::RenewOnlyUnused.is_enabled())
    }
}

/// Replaces `draft` with one of a new term. Fails with [`StateError::Fenced`] if the state has a later owner.
pub(super) fn renew_claim<'a>(states: &'a States, draft: &'a mut Draft) -> BoxFuture<'a, Result<()>> {
    // Boxed, because it is rare and would enlarge the future of every save.
    boxed(async move {
        let renewed = if draft.is_superseded { Err(StateError::Fenced) } else { renew(states, draft).await };
        draft.is_superseded = matches!(renewed, Err(StateError::Fenced));
        renewed
    })
}

async fn renew(states: &States, draft: &mut Draft) -> Result<()> {
    let (id, last_use) = (draft.copy.id, LastUse::of(draft));
    let began = Instant::now();
    loop {
        let mut survey = states.client.survey_with(id, Patience::Quorum).await?;
        if survey.newest().is_none_or(|newest| !last_use.matches(newest)) {
            return Err(StateError::Fenced);
        }

        let me = states.network().me().name;
        for report in survey.reports.iter_mut().filter(|report| report.node == me) {
            report.is_open = false;
        }
        match states.claim(id, OpenMode::Renew(last_use), Some(survey)).await {
            Ok((_, mut renewed)) => {
                tracing::info!(state = %id, "claimed a state again that no other node has used");
                if renewed.head.is_incomplete && !draft.head.is_incomplete {
                    states.holder().record_loss(id);
                }
                renewed.head.label = draft.head.label.clone();
                *draft = renewed;
                return Ok(());
            }
            // Another owner may be a repair, which ends soon.
            Err(error) if error.is_transient() && states.may_retry(began) => {
                sleep(states.retry_delay(began)).await;
            }
            Err(error) if error.is_silence() => return Err(error),
            Err(_) => return Err(StateError::Fenced),
        }
    }
}

//! Polls for a condition, and fails with its description after a timeout.

use std::time::Duration;

use tokio::time::Instant;

use super::Refusal;

/// Short relative to gossip and process startup, but long relative to the cost of a poll.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Polls until `condition` holds. Panics with the description `what` after `deadline`.
pub async fn wait_until(what: &str, deadline: Duration, mut condition: impl AsyncFnMut() -> bool) {
    wait_for(what, deadline, async || {
        anyhow::ensure!(condition().await, "the condition is false");
        Ok(())
    })
    .await;
}

/// Polls until `poll` returns a value. Panics with `what` and the last error after `deadline`, and at once if
/// the error is a [`Refusal`].
pub async fn wait_for<T>(what: &str, deadline: Duration, poll: impl AsyncFnMut() -> anyhow::Result<T>) -> T {
    match try_wait_for(what, deadline, poll).await {
        Ok(value) => value,
        Err(error) => panic!("{error:#}"),
    }
}

/// Like [`wait_for`], but returns an error instead of panicking.
pub async fn try_wait_for<T>(
    what: &str,
    deadline: Duration,
    mut poll: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let end = Instant::now() + deadline;
    let mut last = anyhow::anyhow!("the first poll did not finish");
    loop {
        // A poll that hangs must also stop at the deadline.
        match tokio::time::timeout_at(end, poll()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(reason)) if reason.is::<Refusal>() => {
                anyhow::bail!("a call was refused while waiting until {what}: {reason:#}")
            }
            Ok(Err(reason)) => last = reason,
            Err(_) => {}
        }
        if Instant::now() >= end {
            // One line, so that the cause stays beside the location of a panic.
            anyhow::bail!("timed out after {deadline:?} waiting until {what}: {last:#}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn returns_once_condition_holds() {
        let mut polls = 0;
        wait_until("the third poll", Duration::from_secs(10), async || {
            polls += 1;
            polls == 3
        })
        .await;
    }

    #[tokio::test]
    async fn timeout_error_has_description_and_last_error() {
        let poll = async || -> anyhow::Result<()> { anyhow::bail!("it rains") };
        let error =
            try_wait_for("the sun shines", Duration::from_millis(60), poll).await.expect_err("it rains");
        let message = format!("{error:#}");
        assert!(message.contains("the sun shines") && message.contains("it rains"), "{message}");
    }

    #[tokio::test]
    async fn refusal_is_not_polled_away() {
        let mut outcomes = vec![Ok(()), Err(anyhow::Error::new(Refusal::Restarted).context("its text"))];
        let poll = async || outcomes.pop().expect("two polls at most");
        assert!(try_wait_for("a call succeeds", Duration::from_secs(10), poll).await.is_err());
    }

    #[tokio::test]
    async fn hanging_poll_stops_at_deadline() {
        let poll = async || std::future::pending::<anyhow::Result<()>>().await;
        assert!(try_wait_for("never", Duration::from_millis(60), poll).await.is_err());
    }
}

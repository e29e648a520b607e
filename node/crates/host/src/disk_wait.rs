//! Lets the start of a server wait for hanging disks, as a save does.

use crate::timers::{FOLDER_POLL, SILENCE_WAIT};
use ringway_runtime::awake::Instant;
use tokio::time::sleep;

/// Repeats `start` while it fails during a hang of this node's disk. `start` must try the other nodes itself.
pub async fn outlast_hang<T, E, F: Future<Output = Result<T, E>>>(
    is_hanging: impl Fn() -> bool,
    needs_disk: impl Fn(&E) -> bool,
    start: impl Fn() -> F,
) -> Result<T, E> {
    let mut deadline = None;
    loop {
        let mut was_hanging = is_hanging();
        let mut starting = std::pin::pin!(start());
        let started = loop {
            tokio::select! {
                biased;
                started = &mut starting => break started,
                () = sleep(FOLDER_POLL), if !was_hanging => was_hanging = is_hanging(),
            }
        };
        match started {
            Err(error)
                if needs_disk(&error)
                    && (was_hanging || is_hanging())
                    && Instant::now() < *deadline.get_or_insert(Instant::now() + SILENCE_WAIT) => {}
            started => return started,
        }
        sleep(FOLDER_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn start_waits_only_for_a_hanging_disk() {
        for (hang_s, needs_disk, expected) in
            [(20, true, (true, 20)), (20, false, (false, 0)), (0, true, (false, 0)), (90, true, (false, 30))]
        {
            let began = Instant::now();
            let is_before = |seconds| began.elapsed() < Duration::from_secs(seconds);
            let start = || std::future::ready(if is_before(hang_s.max(1)) { Err(()) } else { Ok(()) });
            let started = outlast_hang(|| is_before(hang_s), |()| needs_disk, start).await;
            assert_eq!((started.is_ok(), began.elapsed().as_secs()), expected, "a hang of {hang_s} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn start_is_repeated_after_a_hang_within_it() {
        let began = Instant::now();
        let start = || async {
            sleep(Duration::from_secs(15)).await;
            if began.elapsed().as_secs() < 20 { Err(()) } else { Ok(()) }
        };
        assert_eq!(
            outlast_hang(|| (10..13).contains(&began.elapsed().as_secs()), |()| true, start).await,
            Ok(())
        );
    }
}

//! Runs a few tasks ahead of all others, so that a node keeps its lease however busy it is.
//!
//! tokio runs ready tasks in order, which takes most of a second with ten thousand busy connections. But it polls the
//! future of `block_on` after every 61 tasks, so that future polls the tasks with priority.

use crate::PollOnWake;
use std::cell::RefCell;
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot};

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

thread_local! {
    static NEW_TASKS: RefCell<Option<mpsc::UnboundedSender<Task>>> = const { RefCell::new(None) };
}

/// Runs `main` with [`run`].
pub fn block_on<F: Future>(runtime: &Runtime, main: F) -> F::Output {
    /// Not generic, so that the scheduler's loop gets this crate's optimizations. Every call passes through that loop.
    #[inline(never)]
    fn schedule(runtime: &Runtime, main: Pin<&mut dyn Future<Output = ()>>) {
        runtime.block_on(run(main));
    }

    let mut output = None;
    schedule(runtime, pin!(async { output = Some(main.await) }));
    output.expect("`main` has ended")
}

/// Runs `main`, and this thread's tasks with priority. Must be passed to `block_on` of a single-threaded runtime.
pub async fn run<F: Future>(main: F) -> F::Output {
    let (sender, mut new_tasks) = mpsc::unbounded_channel();
    NEW_TASKS.set(Some(sender));
    let main = pin!(main);
    let mut main = PollOnWake::new(main);
    let mut tasks = Vec::new();
    poll_fn(|cx| {
        while let Poll::Ready(Some(task)) = new_tasks.poll_recv(cx) {
            tasks.push(PollOnWake::new(task));
        }
        tasks.retain_mut(|task| Pin::new(task).poll(cx).is_pending());
        Pin::new(&mut main).poll(cx)
    })
    .await
}

/// Runs `task` with priority, if this thread is in [`run`]. Dropping the returned future cancels the task.
///
/// Each poll of `task` must be short, because it delays all other tasks. A panic in `task` ends [`run`].
pub async fn with_priority<F>(task: F) -> F::Output
where
    F: Future<Output: Send> + Send + 'static,
{
    let Some(new_tasks) = NEW_TASKS.with_borrow(Clone::clone) else { return task.await };
    let (mut done, output) = oneshot::channel();
    let _ = new_tasks.send(Box::pin(async move {
        tokio::select! {
            biased;
            output = task => drop(done.send(output)),
            () = done.closed() => {}
        }
    }));
    match output.await {
        Ok(output) => output,
        Err(_) => pending().await, // `run` has ended, and with it the runtime
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::task::yield_now;

    const BUSY_TASKS: usize = 10_000;

    /// Wakes a task behind `BUSY_TASKS` ready ones, and returns how many of those run first.
    async fn tasks_run_first() -> usize {
        let count = Arc::new(AtomicUsize::new(0));
        let (started, has_started) = oneshot::channel();
        let (wake, woken) = oneshot::channel();
        let urgent = tokio::spawn(with_priority({
            let count = count.clone();
            async move {
                started.send(()).expect("a receiver");
                woken.await.expect("a sender");
                count.load(Ordering::Relaxed)
            }
        }));
        has_started.await.expect("a sender");
        for _ in 0..BUSY_TASKS {
            let count = count.clone();
            tokio::spawn(async move { count.fetch_add(1, Ordering::Relaxed) });
        }
        wake.send(()).expect("a receiver");
        urgent.await.expect("no panic")
    }

    #[tokio::test]
    async fn task_with_priority_overtakes_ready_tasks() {
        assert!(run(tasks_run_first()).await < 100);
    }

    #[tokio::test]
    async fn task_waits_its_turn_outside_of_run() {
        assert_eq!(tasks_run_first().await, BUSY_TASKS);
    }

    #[tokio::test]
    async fn abort_cancels_the_task() {
        let (held, released) = oneshot::channel::<()>();
        run(async {
            let task = tokio::spawn(with_priority(async move {
                let _held = held;
                pending::<()>().await;
            }));
            yield_now().await;
            task.abort();
            assert!(released.await.is_err());
        })
        .await;
    }
}

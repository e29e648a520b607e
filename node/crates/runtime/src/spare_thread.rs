//! Keeps one thread in a runtime's blocking pool, because stdio servers can use up the node's limit on threads.
//!
//! When the system refuses a thread, tokio leaves the job to the pool's other threads, and panics if there are none. The
//! pool has no minimum size, so a *placeholder* job occupies one thread. Whenever the pool tries to grow, the placeholder
//! moves to the end of the queue, and its thread runs the waiting jobs. This also covers the jobs of libraries.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use tokio::runtime::{Builder, Runtime};

thread_local! {
    /// Whether this thread is queuing the placeholder, which is no demand for a thread.
    static IS_REQUEUING: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn build_with_spare_thread(builder: &mut Builder) -> io::Result<Runtime> {
    let (sender, demands) = sync_channel(1);
    let sender = Arc::new(sender);
    let weak_sender = Arc::downgrade(&sender);
    // The only hook that runs for a refused thread too.
    builder.thread_name_fn(move || {
        if let Some(sender) = weak_sender.upgrade().filter(|_| !IS_REQUEUING.get()) {
            let _ = sender.try_send(()); // one pending demand is enough
        }
        "blocking".to_owned()
    });

    let runtime = builder.build()?;
    // A runtime drops its tasks before it waits for its blocking jobs, which ends the placeholder.
    runtime.spawn(async move {
        let _sender = sender;
        std::future::pending::<()>().await;
    });
    let _context = runtime.enter();
    queue_placeholder(demands);
    Ok(runtime)
}

fn queue_placeholder(demands: Receiver<()>) {
    IS_REQUEUING.set(true);
    tokio::task::spawn_blocking(move || {
        if demands.recv().is_ok() {
            queue_placeholder(demands);
        }
    });
    IS_REQUEUING.set(false);
}

//! Tells a client when the process that it has used is replaced.
//!
//! Each process is one *generation* of its server's memory, and reports that generation ahead of a client's first tool
//! result. The client's record names the generation that it has used last. If the two differ, the result carries a notice.
//! Nobody outside a process knows what its memory held, so the notice claims a loss only if the route's settings imply one.
//! A session has its own record, and [`CallerMemory`] has those of callers without sessions.

mod callers;
pub(crate) mod homes;
mod variables;

pub use callers::CallerMemoryRequest;
pub(crate) use callers::{CallerKey, CallerMemory};
pub(crate) use variables::with_variables;

use crate::Hubs;
use homes::HomeWatch;
use proto::wire::MemoryUse;
use ringway_mcp::channel::{Channel, RenewableFlag};
use ringway_mcp::memory::MemoryLink;
use ringway_mcp::{Message, loss};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::mpsc;

pub(crate) fn new_generation() -> u64 {
    u64::from_le_bytes(ringway_os::random().expect("the system's random source works"))
}

/// Takes the reports out of a server's messages, and adds the notices.
#[derive(Default)]
pub(crate) struct MemoryWatch {
    link: Arc<MemoryLink>,
    /// A client without a session gets only the mark, and no log message.
    is_sessionless: bool,
    homes: Option<HomeWatch>,
    current: MemoryUse,
    /// The notices for the next result. Until then, the record keeps the former generation.
    process_notice: Option<Message>,
    home_notice: Option<Message>,
}

impl MemoryWatch {
    pub(crate) fn new(
        hubs: &Hubs,
        sessionless_caller: Option<CallerKey>,
        homes: Option<HomeWatch>,
        is_renewable: RenewableFlag,
    ) -> Self {
        let link = Arc::new(MemoryLink { is_renewable, ..MemoryLink::default() });
        let watch = Self { link, is_sessionless: sessionless_caller.is_some(), homes, ..Self::default() };
        if let Some(key) = sessionless_caller {
            watch.link.record.get_or_init(|| hubs.caller_memory.record(key));
        }
        watch
    }

    /// Passes the channel's messages through this watch.
    pub(crate) fn spawn(mut self, channel: &mut Channel) -> Arc<MemoryLink> {
        let (output, watched) = mpsc::channel(1);
        let input = std::mem::replace(&mut channel.from, watched);
        let link = self.link.clone();
        ringway_runtime::spawn(async move {
            self.forward(input, output).await;
            if self.link.is_idle_stop.load(Relaxed)
                && let Some(stopped) = self.current.after_idle_stop()
            {
                self.handle_report(stopped).await;
            }
        });
        link
    }

    async fn forward(
        &mut self,
        mut input: mpsc::Receiver<Message>,
        output: mpsc::Sender<Message>,
    ) -> Option<()> {
        loop {
            let mut message = tokio::select! {
                biased;
                message = input.recv() => message?,
                () = output.closed() => return None,
            };
            if let Some(current) = message.memory_use() {
                self.handle_report(current).await;
                continue;
            }

            if let Some(homes) = &self.homes
                && message.is_response()
            {
                homes.record_result(self.current.node);
            }
            if let Some(marked) = self.with_marks(&message) {
                message = marked;
                self.send_notices(&output).await?;
            }
            output.send(message).await.ok()?;
        }
    }

    async fn handle_report(&mut self, current: MemoryUse) {
        self.current = current;
        self.link.has_helpers.store(current.has_helpers, Relaxed);
        if let Some(homes) = &mut self.homes
            && let Some(notice) = homes.notice(current.node).await
        {
            self.home_notice = Some(notice);
        }

        let Some(record) = self.link.record.get() else { return };
        let used = record.load(current).await;
        if !used.is_replaced_by(current) {
            return record.store(current).await;
        }
        self.process_notice.get_or_insert_with(|| match used.loss {
            Some(lost) => loss::notice(lost.description()),
            None => loss::restart_notice(current.has_saved_state()),
        });
    }

    /// Returns a result with the marks of the waiting notices. `None` if none waits, or `message` can't carry a mark.
    fn with_marks(&self, message: &Message) -> Option<Message> {
        let mut notices = self.process_notice.iter().chain(&self.home_notice);
        let marked = loss::with_mark_of(message, notices.next()?)?;
        notices.try_fold(marked, |marked, notice| loss::with_mark_of(&marked, notice))
    }

    async fn send_notices(&mut self, output: &mpsc::Sender<Message>) -> Option<()> {
        for slot in [&mut self.process_notice, &mut self.home_notice] {
            if let Some(notice) = slot.take()
                && !self.is_sessionless
            {
                output.send(notice).await.ok()?;
            }
        }
        if let Some(record) = self.link.record.get() {
            record.store(self.current).await;
        }
        Some(())
    }
}

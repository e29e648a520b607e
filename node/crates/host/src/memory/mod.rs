//! Keeps the record of the process that a client relies on, so that the client is told when that process is replaced.
//!
//! Each process is one *generation* of its server's memory, and reports that generation ahead of a client's first result.
//! The next process asks for the record, and [refuses](crate::machine) the client's tool calls if it names another one.
//! A session has its own record, and [`CallerMemory`] has those of callers without sessions.

mod callers;
pub(crate) mod homes;
pub(crate) mod key_nodes;
mod variables;

pub use callers::CallerMemoryRequest;
pub(crate) use callers::{CallerKey, CallerMemory};
pub(crate) use variables::with_variables;

use homes::HomeWatch;
use proto::wire::MemoryUse;
use ringway_mcp::Message;
use ringway_mcp::channel::{Channel, RenewableFlag, ServerBoundMessage};
use ringway_mcp::loss::{self, Loss};
use ringway_mcp::memory::{MemoryLink, MemoryMessage, MemoryRecord};
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::mpsc;

pub(crate) fn new_generation() -> u64 {
    u64::from_le_bytes(ringway_os::random().expect("the system's random source works"))
}

/// Takes the reports and questions out of a server's messages.
#[derive(Default)]
pub(crate) struct MemoryWatch {
    link: Arc<MemoryLink>,
    /// A client without a session gets no log message.
    is_sessionless: bool,
    homes: Option<HomeWatch>,
    current: MemoryUse,
    /// The process that has asked last, if the client had used another one.
    successor: Option<MemoryUse>,
    /// What the client has lost with that change of process, until the successor's next report.
    due_loss: Option<Loss>,
    /// The loss that the next result is marked with, because no refusal has told of it.
    mark: Option<Loss>,
    home_notice: Option<Message>,
}

impl MemoryWatch {
    pub(crate) fn new(
        caller_record: Option<Box<dyn MemoryRecord>>,
        homes: Option<HomeWatch>,
        is_renewable: RenewableFlag,
    ) -> Self {
        let is_sessionless = caller_record.is_some();
        let record = caller_record.map(Into::into).unwrap_or_default();
        let link = Arc::new(MemoryLink { record, is_renewable, ..MemoryLink::default() });
        Self { link, is_sessionless, homes, ..Self::default() }
    }

    /// Passes the messages of a new channel through this watch.
    pub(crate) fn spawn(mut self, channel: &mut Channel) -> Arc<MemoryLink> {
        let (output, watched) = mpsc::channel(1);
        let input = std::mem::replace(&mut channel.from, watched);
        // A new channel has room, unless its server has ended.
        let _ = channel.to.try_send(Message::from(MemoryMessage::Offer).into());
        let (link, to_server) = (self.link.clone(), channel.to.downgrade());
        ringway_runtime::spawn(async move {
            self.forward(input, output, to_server).await;
        });
        link
    }

    async fn forward(
        &mut self,
        mut input: mpsc::Receiver<Message>,
        output: mpsc::Sender<Message>,
        to_server: mpsc::WeakSender<ServerBoundMessage>,
    ) -> Option<()> {
        loop {
            let mut message = tokio::select! {
                biased;
                message = input.recv() => message?,
                () = output.closed() => return None,
            };
            match message.memory() {
                Some(MemoryMessage::Report(current)) => self.handle_report(current).await,
                Some(MemoryMessage::Question(current)) => self.answer(current, &to_server).await,
                Some(MemoryMessage::Offer | MemoryMessage::Answer(_)) => {}
                None => {
                    if message.is_response() {
                        message = self.handle_response(message, &output).await;
                    }
                    output.send(message).await.ok()?;
                }
            }
        }
    }

    async fn recorded(&self, current: MemoryUse) -> MemoryUse {
        let Some(record) = self.link.record.get() else { return MemoryUse::default() };
        record.load(current).await
    }

    async fn answer(&mut self, current: MemoryUse, to_server: &mpsc::WeakSender<ServerBoundMessage>) {
        let at_call = self.link.use_at_call.locked().filter(|used| used.is_replaced_by(current));
        let used = match at_call {
            Some(used) => used,
            None => self.recorded(current).await,
        };
        self.successor = used.is_replaced_by(current).then_some(current);
        self.due_loss = Loss::between(used, current);
        let answer = Message::from(MemoryMessage::Answer(used));
        let Some(to_server) = to_server.upgrade() else { return };
        // The server may read no more input until this watch has passed on its output.
        if let Err(mpsc::error::TrySendError::Full(answer)) = to_server.try_send(answer.into()) {
            ringway_runtime::spawn(async move { to_server.send(answer).await.is_ok() });
        }
    }

    async fn handle_report(&mut self, current: MemoryUse) {
        self.record_report(current).await;
        // Not earlier: a call that follows a refusal may have read the former record meanwhile.
        *self.link.use_at_call.locked() = Some(current);
    }

    async fn record_report(&mut self, current: MemoryUse) {
        self.current = current;
        self.due_loss = None;
        self.link.has_helpers.store(current.has_helpers, Relaxed);
        self.link.is_relied_on.store(current.is_used(), Relaxed);
        if let Some(homes) = &mut self.homes
            && let Some(notice) = homes.notice(current.node).await
        {
            self.home_notice = Some(notice);
            self.mark = Some(Loss::Everything);
        }

        let Some(record) = self.link.record.get() else { return };
        let successor = self.successor.take();
        if !current.is_used() {
            // A caller may have been told through another node too, and have used the new process since.
            if let Some(successor) = successor
                && record.load(successor).await.generation == successor.generation
            {
                return;
            }
            return record.store(MemoryUse::default()).await;
        }
        // A process at a node of 0.8.0 runs the call without asking.
        self.mark = self.mark.or(Loss::between(record.load(current).await, current));
        record.store(current).await;
    }

    async fn handle_response(&mut self, response: Message, output: &mpsc::Sender<Message>) -> Message {
        if let Some(record) = self.link.record.get() {
            record.keep_alive();
            // The process decides whether the change needs a refusal.
            if let Some(loss) = self.due_loss
                && loss::is_marked(&response)
            {
                record.note_refusal(loss);
            }
        }
        if let Some(homes) = &self.homes {
            homes.record_result(self.current.node);
        }

        let Some(marked) = self.mark.and_then(|loss| loss.mark(&response)) else { return response };
        self.mark = None;
        if let Some(notice) = self.home_notice.take()
            && !self.is_sessionless
        {
            let _ = output.send(notice).await; // the response notices a closed channel
        }
        marked
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_runtime::{BoxFuture, boxed};
    use std::sync::Mutex;

    struct SharedRecord(Arc<Mutex<MemoryUse>>);

    impl MemoryRecord for SharedRecord {
        fn load(&self, _: MemoryUse) -> BoxFuture<'_, MemoryUse> {
            boxed(async { *self.0.locked() })
        }

        fn peek(&self) -> Option<MemoryUse> {
            Some(*self.0.locked())
        }

        fn store(&self, used: MemoryUse) -> BoxFuture<'_, ()> {
            boxed(async move { *self.0.locked() = used })
        }
    }

    fn process(generation: u64) -> MemoryUse {
        MemoryUse { generation, ..MemoryUse::default() }
    }

    /// Returns the watches of two channels of a caller that has used process 1, and the caller's record.
    fn two_channels() -> ([MemoryWatch; 2], Arc<Mutex<MemoryUse>>) {
        let record = Arc::new(Mutex::new(process(1)));
        let watch = |()| {
            MemoryWatch::new(Some(Box::new(SharedRecord(record.clone()))), None, RenewableFlag::default())
        };
        ([(); 2].map(watch), record)
    }

    /// Lets process 2 ask, and returns whether it must refuse.
    async fn is_refused(watch: &mut MemoryWatch) -> bool {
        let (to_server, _answers) = mpsc::channel(1);
        watch.answer(process(2), &to_server.downgrade()).await;
        watch.successor.is_some()
    }

    #[tokio::test]
    async fn late_refusal_keeps_the_record_of_the_new_process() {
        let ([mut early, mut late], record) = two_channels();
        assert!(is_refused(&mut early).await && is_refused(&mut late).await);
        early.handle_report(process(2).unused()).await;
        assert!(!record.locked().is_used());
        early.handle_report(process(2)).await;
        late.handle_report(process(2).unused()).await;
        assert_eq!(*record.locked(), process(2));
    }

    #[tokio::test]
    async fn waiting_call_is_refused_after_another_channel_has_told_the_caller() {
        let ([mut fast, mut slow], _) = two_channels();
        slow.link.note_first_call();
        assert!(is_refused(&mut fast).await);
        fast.handle_report(process(2).unused()).await;

        assert!(is_refused(&mut slow).await);
        slow.handle_report(process(2).unused()).await;
        assert!(!is_refused(&mut slow).await, "the repeated call runs");
    }
}

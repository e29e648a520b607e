//! The simulator's events and its event queue.

use super::requests::{Pid, RequestId, RpcId, RpcResponse, Uid};
use proto::id::{NodeRef, Nonce};
use proto::wire::LeaseMessage;
use ringway_decisions::lease::Ms;
use std::collections::VecDeque;

#[derive(Clone, Debug)]
pub(super) enum Event {
    Tick(Pid),
    Gossip(Pid),
    /// A datagram arrives.
    Datagram {
        host: usize,
        message: LeaseMessage,
    },
    /// A process opens or reopens a lifeline to a peer.
    Dial {
        pid: Pid,
        peer: NodeRef,
    },
    /// A request on a stream arrives.
    Request(RpcId),
    /// A response on a stream arrives.
    Reply(RpcId, Box<RpcResponse>),
    /// A requester finds its stream broken.
    Broken(RpcId),
    /// The backend has run a call.
    Done {
        pid: Pid,
        uid: Uid,
    },
    /// The timeout for replicating a new session expires.
    OpenDue {
        pid: Pid,
        nonce: Nonce,
    },
    /// The timeout for notifying standbys of a session's end expires.
    EndDue {
        pid: Pid,
        nonce: Nonce,
    },
    RecallDue {
        pid: Pid,
        nonce: Nonce,
    },
    /// A waiting request is routed again.
    Resume {
        request_id: RequestId,
        round: u32,
    },
    Deadline(RequestId),
    Client(usize),
    /// A client starts overlapping work.
    Work(usize),
    /// A client answers an elicitation, or asks for a task's result.
    FollowUp(Uid),
    /// A rolling restart takes its next step.
    Roll,
    /// Every session gets a request after a lasting fault, through any node but the one that is cut off.
    ProbeRecovery {
        cut_off: Option<usize>,
    },
    /// Every session gets a request through every node, and every node opens a session.
    ProbeEveryNode,
    /// Such a request must have ended.
    ProbeDue(RequestId),
    /// A client of a cut-off node must have continued.
    ClientDue(usize),
    /// The majority of a lasting division must serve, and no other node.
    DivisionDue,
    Fault(usize),
    Thaw(usize),
    Crash {
        host: usize,
        for_good: bool,
    },
    /// An operator declares this machine permanently gone.
    Forget(usize),
    Start {
        host: usize,
        clock_back: bool,
    },
    NetworkFaultEnds(super::network::NetworkFault),
    Heal,
    Probe,
    Finish,
}

/// Events ordered by time, then by insertion. Has one queue per millisecond, since a run lasts minutes at most and most
/// milliseconds have events.
#[derive(Debug, Default)]
pub(super) struct EventQueue {
    queues: Vec<VecDeque<Event>>,
    now: usize,
    planned: u64,
}

impl EventQueue {
    pub(super) fn schedule(&mut self, due: Ms, event: Event) {
        self.planned += 1;
        let due = due as usize;
        debug_assert!(due >= self.now, "nothing is planned for the past");
        if due >= self.queues.len() {
            self.queues.resize_with(due + 1, VecDeque::new);
        }
        self.queues[due].push_back(event);
    }

    pub(super) fn pop(&mut self) -> Option<(Ms, Event)> {
        loop {
            let queue = self.queues.get_mut(self.now)?;
            if let Some(event) = queue.pop_front() {
                return Some((self.now as Ms, event));
            }
            *queue = VecDeque::new();
            self.now += 1;
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.planned
    }
}

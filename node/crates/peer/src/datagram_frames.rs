//! Carries gossip messages and events in control datagrams, so that a node needs no connection to each of its peers.
//!
//! A datagram is `0xfd | the sender's advertised address (18) | its process (8) | a piece of the frame`. Frames are
//! numbered, so a replayed one is dropped.

use crate::relay::{Piece, Reassembly, put_address, split, take, take_address};
use crate::tunnels::canonical_address;
use bytes::Bytes;
use ringway_runtime::MutexExt;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::sync::mpsc;

pub(super) const FRAME_BYTE: u8 = 0xfd;
/// One lost datagram loses its frame, so a longer frame needs a connection.
pub(super) const FRAME_LEN_MAX: usize = 16 * 1024;
const INBOX_LEN: usize = 256;
const SENDERS_MAX: usize = 8_192;

#[derive(Debug)]
pub(super) struct DatagramFrames {
    /// Random, since incarnations change within a process.
    process: [u8; 8],
    next_number: AtomicU32,
    senders: Mutex<Senders>,
    inbox_tx: mpsc::Sender<(SocketAddr, Bytes)>,
    pub(super) inbox: tokio::sync::Mutex<mpsc::Receiver<(SocketAddr, Bytes)>>,
}

#[derive(Debug, Default)]
struct Senders {
    reassembly: Reassembly,
    last_numbers: HashMap<[u8; 8], u32>,
    /// The peers whose last frame came in datagrams.
    addresses: HashSet<SocketAddr>,
}

impl DatagramFrames {
    pub(super) fn new() -> Self {
        let (inbox_tx, inbox) = mpsc::channel(INBOX_LEN);
        let process = RandomState::new().hash_one(()).to_le_bytes();
        Self { process, next_number: 0.into(), senders: Mutex::default(), inbox_tx, inbox: inbox.into() }
    }

    pub(super) fn encode(&self, own: SocketAddr, frame: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        split(self.next_number.fetch_add(1, Ordering::Relaxed), frame).map(move |piece| {
            let mut payload = vec![FRAME_BYTE];
            put_address(&mut payload, own);
            payload.extend(self.process);
            piece.encode(&mut payload);
            payload
        })
    }

    /// Returns `Some` if the datagram has completed a frame, which is then in the inbox.
    pub(super) fn receive(&self, mut payload: Bytes) -> Option<()> {
        take::<1>(&mut payload)?;
        let (from, process) = (take_address(&mut payload)?, take(&mut payload)?);
        let piece = Piece::decode(payload)?;
        let number = piece.datagram;

        let mut senders = self.senders.locked();
        if senders
            .last_numbers
            .get(&process)
            .is_some_and(|last| number.wrapping_sub(*last).cast_signed() <= 0)
        {
            return None;
        }
        let frame = senders.reassembly.add(from, piece)?;
        if senders.last_numbers.len() == SENDERS_MAX {
            *senders = Senders::default();
        }
        senders.last_numbers.insert(process, number);
        senders.addresses.insert(from);
        self.inbox_tx.try_send((from, frame.into())).ok()
    }

    pub(super) fn are_used_by(&self, peer: SocketAddr) -> bool {
        self.senders.locked().addresses.contains(&canonical_address(peer))
    }

    /// Records a frame that came over a connection. The peer may have been downgraded, or may lose datagrams.
    pub(super) fn record_stream(&self, peer: SocketAddr) {
        self.senders.locked().addresses.remove(&canonical_address(peer));
    }
}

#[test]
fn frame_arrives_once_and_a_restart_begins_anew() {
    let (from, frame) = (SocketAddr::from(([127, 0, 0, 1], 1)), Bytes::from(vec![7; FRAME_LEN_MAX]));
    let mut receiver = DatagramFrames::new();
    for sender in [DatagramFrames::new(), DatagramFrames::new()] {
        let payloads = Vec::from_iter(sender.encode(from, &frame).map(Bytes::from));
        assert!((0..=33).all(|len| receiver.receive(payloads[0].slice(..len)).is_none()));
        for payload in payloads.iter().rev().chain(&payloads) {
            assert!(payload.len() <= crate::datagrams::CONTROL_LEN_MAX);
            receiver.receive(payload.clone());
        }
        assert_eq!(receiver.inbox.get_mut().try_recv(), Ok((from, frame.clone())));
        assert!(receiver.inbox.get_mut().is_empty() && receiver.are_used_by(from));
    }
}

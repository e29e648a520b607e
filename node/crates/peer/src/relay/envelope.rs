//! The messages of relaying. Each is the payload of one control datagram: `0xff | leg (1) | origin (18) | target (18) |
//! kind (1) | body`. An address is an IPv6 or IPv4-mapped address and a port.
//!
//! A datagram may fill the path's MTU and leave no room for an envelope, so it travels in pieces that fit any path.

use crate::tunnels::canonical_address;
use bytes::{Buf, BufMut, Bytes};
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The first byte of an envelope. No other payload starts with it.
pub(crate) const ENVELOPE_BYTE: u8 = 0xff;
/// The most bytes of a datagram in one envelope.
pub(super) const PIECE_LEN_MAX: usize = 1_024;
/// Limit on incomplete datagrams. The oldest one makes room, since its missing pieces are probably lost.
const INCOMPLETE_MAX: usize = 64;

/// The hop that an envelope is on. Only [`Leg::ToRelay`] is passed on, and only as [`Leg::FromRelay`], so nothing can
/// loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leg {
    Direct = 0,
    ToRelay = 1,
    FromRelay = 2,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    pub(super) leg: Leg,
    pub(super) origin: SocketAddr,
    pub(super) target: SocketAddr,
    pub(super) body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Body {
    Ping(Probe),
    /// The answer to a ping, sent back along the same path.
    Pong(Probe),
    Piece(Piece),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Probe {
    pub(super) round: u64,
    /// The relay, or the pinged node itself on the direct path.
    pub(super) first_hop: SocketAddr,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) datagram: u32,
    index: u8,
    count: u8,
    bytes: Bytes,
}

impl Piece {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.datagram);
        out.put_slice(&[self.index, self.count]);
        out.put_slice(&self.bytes);
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        let (datagram, [index, count]) = (u32::from_be_bytes(take(&mut bytes)?), take(&mut bytes)?);
        (index < count && !bytes.is_empty()).then_some(Self { datagram, index, count, bytes })
    }
}

impl Envelope {
    pub(crate) fn is_piece(&self) -> bool {
        matches!(self.body, Body::Piece(_))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![ENVELOPE_BYTE, self.leg as u8];
        put_address(&mut out, self.origin);
        put_address(&mut out, self.target);
        match &self.body {
            Body::Ping(probe) | Body::Pong(probe) => {
                out.put_u8(matches!(self.body, Body::Pong(_)).into());
                out.put_u64(probe.round);
                put_address(&mut out, probe.first_hop);
            }
            Body::Piece(piece) => {
                out.put_u8(2);
                piece.encode(&mut out);
            }
        }
        out
    }

    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        let leg = match take(&mut bytes)? {
            [ENVELOPE_BYTE, 0] => Leg::Direct,
            [ENVELOPE_BYTE, 1] => Leg::ToRelay,
            [ENVELOPE_BYTE, 2] => Leg::FromRelay,
            _ => return None,
        };

        let (origin, target) = (take_address(&mut bytes)?, take_address(&mut bytes)?);
        let body = match take(&mut bytes)? {
            [0] => Body::Ping(take_probe(&mut bytes)?),
            [1] => Body::Pong(take_probe(&mut bytes)?),
            [2] => Body::Piece(Piece::decode(bytes)?),
            _ => return None,
        };
        Some(Self { leg, origin, target, body })
    }
}

pub(crate) fn put_address(out: &mut Vec<u8>, addr: SocketAddr) {
    let ip = match addr.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    out.put_slice(&ip.octets());
    out.put_u16(addr.port());
}

pub(crate) fn take<const LEN: usize>(bytes: &mut Bytes) -> Option<[u8; LEN]> {
    let taken = *bytes.first_chunk()?;
    bytes.advance(LEN);
    Some(taken)
}

pub(crate) fn take_address(bytes: &mut Bytes) -> Option<SocketAddr> {
    let ip = Ipv6Addr::from(take::<16>(bytes)?);
    Some(canonical_address((ip, u16::from_be_bytes(take(bytes)?)).into()))
}

fn take_probe(bytes: &mut Bytes) -> Option<Probe> {
    Some(Probe { round: u64::from_be_bytes(take(bytes)?), first_hop: take_address(bytes)? })
}

/// Splits a datagram into pieces. `id` tells it from the sender's other datagrams.
pub(crate) fn split(id: u32, datagram: &[u8]) -> impl Iterator<Item = Piece> {
    let chunks = datagram.chunks(PIECE_LEN_MAX);
    let count = u8::try_from(chunks.len()).expect("a datagram has at most 64 KiB");
    let piece =
        move |(index, bytes)| Piece { datagram: id, index, count, bytes: Bytes::copy_from_slice(bytes) };
    (0..count).zip(chunks).map(piece)
}

/// Joins pieces, which may be lost, duplicated or reordered.
#[derive(Debug, Default)]
pub(crate) struct Reassembly(VecDeque<Incomplete>);

#[derive(Debug)]
struct Incomplete {
    /// The origin, the datagram's id and its number of pieces.
    key: (SocketAddr, u32, u8),
    /// Empty where a piece is missing.
    pieces: Vec<Bytes>,
}

impl Reassembly {
    /// Returns the datagram that `piece` completes.
    pub(crate) fn add(&mut self, origin: SocketAddr, piece: Piece) -> Option<Vec<u8>> {
        let key = (origin, piece.datagram, piece.count);
        let known =
            self.0.iter().position(|incomplete| incomplete.key == key).and_then(|index| self.0.remove(index));
        let mut pieces = known.map_or_else(|| vec![Bytes::new(); piece.count.into()], |known| known.pieces);
        pieces[usize::from(piece.index)] = piece.bytes;
        if !pieces.iter().any(Bytes::is_empty) {
            return Some(pieces.concat());
        }
        self.0.truncate(INCOMPLETE_MAX - 1);
        self.0.push_front(Incomplete { key, pieces });
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn envelope(body: Body) -> Envelope {
        let [origin, target] = ["10.0.0.1:258", "[::1]:3"].map(|addr| addr.parse().expect("an address"));
        Envelope { leg: Leg::ToRelay, origin, target, body }
    }

    /// Pins the wire format, which nodes of other versions read.
    #[test]
    fn encodes_and_rejects_truncation() {
        let origin = b"\0\0\0\0\0\0\0\0\0\0\xff\xff\x0a\0\0\x01\x01\x02".as_slice();
        let head = [b"\xff\x01", origin, &[0; 15], b"\x01\0\x03"].concat();
        let probe = Probe { round: 9, first_hop: "10.0.0.1:258".parse().expect("an address") };
        for (body, tail) in [
            (Body::Ping(probe), [b"\0\0\0\0\0\0\0\0\x09", origin].concat()),
            (Body::Pong(probe), [b"\x01\0\0\0\0\0\0\0\x09", origin].concat()),
            (Body::Piece(split(7, b"x").next().expect("a piece")), b"\x02\0\0\0\x07\0\x01x".to_vec()),
        ] {
            let (envelope, bytes) = (envelope(body), Bytes::from([head.clone(), tail].concat()));
            assert_eq!(envelope.encode(), bytes);
            assert!((0..bytes.len()).all(|len| Envelope::decode(bytes.slice(..len)).is_none()));
            assert_eq!(Envelope::decode(bytes), Some(envelope));
        }
        let beyond_count = [head.as_slice(), b"\x02\0\0\0\x07\x01\x01x"].concat();
        assert_eq!(Envelope::decode(beyond_count.into()), None);
    }

    #[test]
    fn joins_reordered_pieces_and_forgets_old_ones() {
        let datagram: Vec<u8> = (0..=250).cycle().take(2 * PIECE_LEN_MAX + 1).collect();
        let pieces: Vec<_> = split(0, &datagram).collect();
        let full = envelope(Body::Piece(pieces[0].clone()));
        assert!(full.encode().len() <= crate::datagrams::CONTROL_LEN_MAX);
        let mut joined = Reassembly::default();
        for (origin, index) in [(full.origin, 2), (full.origin, 0), (full.origin, 0), (full.target, 1)] {
            assert_eq!(joined.add(origin, pieces[index].clone()), None);
        }
        assert_eq!(joined.add(full.origin, pieces[1].clone()).as_ref(), Some(&datagram));
        for id in 1..200 {
            joined.add(full.origin, split(id, &datagram).next().expect("a piece"));
        }
        assert_eq!(joined.0.len(), INCOMPLETE_MAX);
    }
}

//! The parts of the fuzz target `peers` that need quinn's types.

use super::datagrams::{ControlKeys, extract_control_datagrams};
use super::tunnel::receive;
use super::tunnels::Tunnels;
use crate::framed_body;
use bytes::Bytes;
use http_body_util::BodyExt;
use proto::id::{ClusterName, ClusterSecret};
use quinn::udp::RecvMeta;
use ringway_http::body::{BodyStream, full, with_prefix};
use std::io::IoSliceMut;
use std::pin::pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};

/// Smaller than some datagrams and batches, to exercise dropping and splitting.
const BUFFER_LEN: usize = 64;

/// Checks that a tunnel delivers exactly the datagrams of its complete frames, in order.
pub fn check_tunnel(input: &[u8]) {
    let mut rest = input;
    let mut expected = Vec::new();
    while let [a, b, c, d, after @ ..] = rest {
        let [stride, len] = [[*a, *b], [*c, *d]].map(|number| usize::from(u16::from_be_bytes(number)));
        let Some((batch, after)) = after.split_at_checked(len).filter(|_| stride > 0 || len == 0) else {
            break;
        };
        if (1..=BUFFER_LEN).contains(&stride) {
            expected.extend(batch.chunks(stride));
        }
        rest = after;
    }

    let (tunnels, mut arrived) = Tunnels::new();
    let mut receiving = pin!(receive(&tunnels, ([127, 0, 0, 1], 1).into(), proto::id::Incarnation(1), input));
    let mut cx = Context::from_waker(Waker::noop());
    let mut expected = expected.into_iter();
    let mut has_ended = false;
    while !has_ended {
        has_ended = receiving.as_mut().poll(&mut cx).is_ready();
        let (mut buffer, mut meta) = ([0; BUFFER_LEN], [RecvMeta::default()]);
        while arrived.poll(&mut cx, false, &mut [IoSliceMut::new(&mut buffer)], &mut meta) > 0 {
            for one in buffer[..meta[0].len].chunks(meta[0].stride) {
                assert_eq!(Some(one), expected.next());
            }
        }
    }
    assert_eq!(expected.next(), None);
}

/// Checks that a framed body decodes alike wherever it is cut, and survives another encoding.
pub fn check_framed_body(input: &[u8]) {
    let read = |stream: BodyStream| {
        let collecting = pin!(framed_body::decode(stream).collect());
        let Poll::Ready(body) = collecting.poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("all input is ready");
        };
        body.map(|body| (body.trailers().cloned(), body.to_bytes()))
    };
    let input = Bytes::copy_from_slice(input);
    let whole = read(full(input.clone()));
    let cut = input.len() / 2;
    assert_eq!(read(with_prefix(input.slice(..cut), full(input.slice(cut..)))), whole);
    assert_eq!(read(framed_body::encode(framed_body::decode(full(input)))), whole);
}

/// Checks that QUIC packets pass unchanged and only authentic control datagrams decrypt. The first byte is the stride.
pub fn check_datagrams(input: &[u8]) {
    static KEYS: LazyLock<ControlKeys> =
        LazyLock::new(|| ControlKeys::new(&[ClusterSecret::from_entropy([1; 32])], &ClusterName::default()));
    let Some((&stride, received)) = input.split_first() else { return };
    let mut meta = RecvMeta { len: received.len(), stride: stride.into(), ..RecvMeta::default() };
    let mut buffer = received.to_vec();
    extract_control_datagrams(&mut buffer, &mut meta, |datagram| assert_eq!(KEYS.open(datagram), None));
    let quic = received.chunks(meta.stride.max(1)).filter(|datagram| datagram[0] & 0x40 != 0);
    assert!(quic.flatten().eq(&buffer[..meta.len]));

    let mut sealed = KEYS.seal(received);
    assert_eq!(KEYS.open(&mut sealed.clone()).as_deref(), Some(received));
    let index = meta.stride % sealed.len();
    sealed[index] ^= 1;
    assert_eq!(KEYS.open(&mut sealed), None);
}

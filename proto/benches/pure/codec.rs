//! Benchmarks the codec for forwarded request and response heads, with and without copying the borrowed headers.

use criterion::Criterion;
use proto::id::{Fingerprint, RouteId};
use proto::wire::{
    Caller, ForwardAffinity, ForwardHead, ForwardResponseHead, Headers, RequestKind, WireVersion, codec,
};
use std::hint::black_box;

pub(crate) fn benches(criterion: &mut Criterion) {
    let session = format!("rw1.{}", "x".repeat(160));
    let forward = forward(&session);
    let answer = answer();
    let mut group = criterion.benchmark_group("codec");
    let forward_frame = expect_frame(codec::encode_frame(&forward, WireVersion::NEWEST));
    let answer_frame = expect_frame(codec::encode_frame(&answer, WireVersion::NEWEST));

    group.bench_function("encode Forward", |bencher| {
        bencher.iter(|| codec::encode_frame(black_box(&forward), WireVersion::NEWEST))
    });
    group.bench_function("decode Forward", |bencher| {
        bencher.iter(|| {
            codec::read::<ForwardHead<'_>>(black_box(&forward_frame)).map(|read| read.headers.len())
        });
    });
    group.bench_function("decode Forward, and copy it out", |bencher| {
        bencher.iter(|| {
            let read = codec::read::<ForwardHead<'_>>(black_box(&forward_frame)).expect("a Forward");
            (read.method.to_owned(), read.target.to_owned(), copy_headers(&read.headers))
        });
    });
    group.bench_function("encode Answer", |bencher| {
        bencher.iter(|| codec::encode_frame(black_box(&answer), WireVersion::NEWEST))
    });
    group.bench_function("decode Answer", |bencher| {
        bencher.iter(|| {
            codec::read::<ForwardResponseHead<'_>>(black_box(&answer_frame)).map(|read| read.headers.len())
        });
    });
    group.bench_function("decode Answer, and copy it out", |bencher| {
        bencher.iter(|| {
            let read = codec::read::<ForwardResponseHead<'_>>(black_box(&answer_frame)).expect("an Answer");
            copy_headers(&read.headers)
        });
    });
    group.finish();
}

fn expect_frame(frame: Result<Vec<u8>, codec::CodecError>) -> Vec<u8> {
    frame.expect("a short message")
}

fn copy_headers(headers: &Headers<'_>) -> Vec<(Vec<u8>, Vec<u8>)> {
    headers.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the head of a typical tool call from an SDK client.
fn forward(session: &str) -> ForwardHead<'_> {
    let headers: [(&str, &[u8]); 8] = [
        ("host", b"gateway.example:8080"),
        ("user-agent", b"node"),
        ("accept", b"application/json, text/event-stream"),
        ("accept-encoding", b"gzip, deflate"),
        ("content-type", b"application/json"),
        ("content-length", b"137"),
        ("mcp-session-id", session.as_bytes()),
        ("mcp-protocol-version", b"2025-11-25"),
    ];
    ForwardHead {
        view: Fingerprint(0x0123_4567_89ab_cdef),
        route: RouteId::from_path("/mcp"),
        affinity: ForwardAffinity::Session,
        kind: RequestKind::NotRepeatable,
        uid: 0xfedc_ba98_7654_3210,
        copies: 0,
        may_have_run: false,
        caller: Caller::Anyone,
        method: "POST",
        target: "/mcp",
        headers: headers.map(|(name, value)| (name.as_bytes(), value)).to_vec(),
        client: Some([10, 1, 2, 3].into()),
        wants_upstream: false,
    }
}

fn answer() -> ForwardResponseHead<'static> {
    let headers: [(&str, &[u8]); 3] = [
        ("content-type", b"application/json"),
        ("content-length", b"190"),
        ("date", b"Sat, 28 Nov 2026 13:38:25 GMT"),
    ];
    ForwardResponseHead {
        view: Fingerprint(0x0123_4567_89ab_cdef),
        sessions: 10_000,
        status: 200,
        headers: headers.map(|(name, value)| (name.as_bytes(), value)).to_vec(),
        upstream: None,
    }
}

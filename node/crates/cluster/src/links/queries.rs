//! Both ends of a query's QUIC stream, for each [`Channel`].

use super::Links;
use crate::Services;
use crate::queries::{Channel, Transport};
use proto::id::RouteId;
use proto::wire::{JsonAnswer, JsonQuery, Lane, NodeInfo, StateStream, StreamCode};
use ringway_peer::{Frame, FrameReader, FrameWriter, OpenStream, read_prefixed, write_prefixed};
use ringway_runtime::{BoxFuture, boxed};

impl Transport for Links {
    fn exchange<'a>(
        &'a self,
        to: &'a NodeInfo,
        channel: Channel,
        query: Vec<u8>,
    ) -> BoxFuture<'a, Option<Vec<u8>>> {
        boxed(async move {
            // A long query or answer would delay the calls on their lane.
            let lane = if matches!(channel, Channel::Frame(_)) { Lane::Calls } else { Lane::Streams };
            let stream = self.peers.open_stream(to.node, to.peer, lane).await?;
            match channel {
                Channel::Json => exchange_json(stream, query).await,
                Channel::Link => exchange_on_link(stream, query).await,
                Channel::Frame(_) | Channel::Frames(..) => exchange_frames(stream, query).await,
            }
        })
    }

    fn test_path(&self, to: &NodeInfo) {
        self.peer(to.node).test_path();
    }
}

async fn exchange_json(mut stream: OpenStream, query: Vec<u8>) -> Option<Vec<u8>> {
    let json = String::from_utf8(query).ok()?;
    stream.writer.write_message(&JsonQuery { json }).await.ok()?;
    stream.writer.finish();

    let mut answer = Vec::new();
    loop {
        let JsonAnswer { part, has_more } = stream.reader.read_frame().await.ok()?.read().ok()?;
        answer.extend(part);
        if !has_more {
            return Some(answer);
        }
    }
}

async fn exchange_on_link(mut stream: OpenStream, query: Vec<u8>) -> Option<Vec<u8>> {
    let no_route = RouteId::from_path("");
    stream.writer.write_message(&StateStream::Server(no_route)).await.ok()?;
    write_prefixed(&mut stream.writer, query.into()).await?;
    let answer = read_prefixed(&mut stream.reader).await?;
    stream.writer.finish();
    Some(answer.into())
}

async fn exchange_frames(mut stream: OpenStream, query: Vec<u8>) -> Option<Vec<u8>> {
    stream.writer.write_chunk(query.into()).await.ok()?;
    stream.writer.finish();
    Some(stream.reader.read_frame().await.ok()?.to_bytes())
}

impl Services {
    /// Answers the query that begins with `first`. Resets the stream if this node has no answer.
    ///
    /// A query on [`Channel::Link`] arrives at the host instead, which calls [`Self::respond`].
    pub fn serve(&self, first: Frame, reader: FrameReader, mut writer: FrameWriter) -> BoxFuture<'_, ()> {
        boxed(async move {
            match self.answer(&first, reader, &mut writer).await {
                Some(()) => writer.finish(),
                None => {
                    tracing::debug!(kind = ?first.kind, "a query from another node gets no answer");
                    writer.reset(StreamCode::Malformed);
                }
            }
        })
    }

    async fn answer(&self, first: &Frame, reader: FrameReader, writer: &mut FrameWriter) -> Option<()> {
        let channel = self.channel_of(first.kind)?;
        let query = match channel {
            Channel::Json => first.read::<JsonQuery>().ok()?.json.into_bytes(),
            Channel::Link | Channel::Frame(_) => first.to_bytes(),
            Channel::Frames(_, len_max) => read_frames(first, reader, len_max).await?,
        };
        let answer = self.respond(channel, &query)?.await?;

        if channel != Channel::Json {
            return writer.write_chunk(answer.into()).await.ok();
        }
        for part in JsonAnswer::split(&answer) {
            writer.write_message(&part).await.ok()?;
        }
        Some(())
    }
}

async fn read_frames(first: &Frame, mut reader: FrameReader, len_max: usize) -> Option<Vec<u8>> {
    let mut frames = first.to_bytes();
    while let Some(chunk) = reader.read_chunk().await.ok()? {
        if frames.len() + chunk.len() > len_max {
            return None;
        }
        frames.extend_from_slice(&chunk);
    }
    Some(frames)
}

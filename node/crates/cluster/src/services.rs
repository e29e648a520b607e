//! Everything that this node offers to its peers' features: responders and tables.

use crate::queries::{Channel, Query, Responder};
use crate::table::{AnyTable, Entry, Table};
use futures_util::future::join_all;
use proto::wire::FrameKind;
use ringway_runtime::{BoxFuture, boxed};
use std::sync::Arc;

#[derive(Default, derive_more::Debug)]
#[debug("Services")]
pub struct Services {
    responders: Vec<AnyResponder>,
    tables: Vec<Arc<dyn AnyTable>>,
}

/// Yields the encoded answer, or `None` if this node can't give one.
pub type PendingAnswer = BoxFuture<'static, Option<Vec<u8>>>;

/// A [`Responder`] without the type of its query.
struct AnyResponder {
    name: &'static str,
    channel: Channel,
    respond: Box<RespondFn>,
}

/// Returns `None` for another query's bytes.
type RespondFn = dyn Fn(&[u8]) -> Option<PendingAnswer> + Send + Sync;

impl Services {
    /// Lets `responder` answer the peers' queries of type `Q`.
    ///
    /// # Panics
    /// If another query has the same name.
    pub fn add<Q: Query>(&mut self, responder: &Arc<impl Responder<Q>>) {
        assert!(
            self.responders.iter().all(|other| other.name != Q::NAME),
            "two queries are named {}",
            Q::NAME
        );
        let responder = responder.clone();
        let respond = move |bytes: &[u8]| -> Option<PendingAnswer> {
            let query = Q::decode(bytes)?;
            let responder = responder.clone();
            Some(boxed(async move { Q::encode_answer(&responder.respond(query).await?) }))
        };
        self.responders.push(AnyResponder { name: Q::NAME, channel: Q::CHANNEL, respond: Box::new(respond) });
    }

    /// Lets a table exchange entries with its peers, follow the cluster's changes, and take part in a drain.
    pub fn add_table<E: Entry>(&mut self, table: &Arc<Table<E>>) {
        self.add::<E::Message>(table);
        self.tables.push(table.clone());
    }

    /// Starts to answer a query. Returns `None` if no responder knows the query, which may be a later version's.
    pub fn respond(&self, channel: Channel, query: &[u8]) -> Option<PendingAnswer> {
        let mut on_channel = self.responders.iter().filter(|responder| responder.channel == channel);
        on_channel.find_map(|responder| (responder.respond)(query))
    }

    /// Copies the tables' entries whenever the nodes change. Never returns if there is a table.
    pub async fn keep_copies(self: Arc<Self>) {
        join_all(self.tables.iter().map(|table| table.clone().keep_copies())).await;
    }

    /// Gives the tables' entries to the nodes that stay, before this node leaves.
    pub async fn hand_over(&self) {
        join_all(self.tables.iter().map(|table| table.clone().hand_over())).await;
    }

    /// Returns the channel of the query that begins with a frame of this kind.
    pub(crate) fn channel_of(&self, kind: FrameKind) -> Option<Channel> {
        self.responders.iter().map(|responder| responder.channel).find(|channel| match *channel {
            Channel::Json => kind == FrameKind::JsonQuery,
            Channel::Link => false,
            Channel::Frame(first) | Channel::Frames(first, _) => kind == first,
        })
    }
}

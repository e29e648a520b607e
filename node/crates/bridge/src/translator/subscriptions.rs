//! Keeps one `subscriptions/listen` open for the lists that can change and the resources that the client subscribed to.

use super::link::{BROKEN, CallContext, CallError, result_of};
use super::session::Session;
use crate::timers::{ACKNOWLEDGEMENT_WAIT, LISTEN_PAUSE_MAX};
use ringway_mcp::modern::resubscribe::{self, Feed};
use ringway_mcp::{INVALID_PARAMS, METHOD_NOT_FOUND, Message, Method, RawObject};
use ringway_runtime::BoxFuture;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// Limit on the total length of a session's URIs, which every renewal sends.
const URIS_LEN_MAX: usize = 256 * 1024;

pub(super) struct Subscriptions {
    session: Arc<Session>,
    offers_resources: bool,
    filter: Filter,
    listener: Option<AbortOnDropHandle<()>>,
}

#[derive(Clone, Default, PartialEq)]
struct Filter {
    lists: Vec<(&'static str, Method)>,
    uris: BTreeSet<String>,
}

impl Subscriptions {
    pub(super) fn new(session: Arc<Session>, capabilities: &RawObject<'_>) -> Self {
        let offers = |kind, feature| capabilities.object(kind).get(feature) == Some(true);
        let lists = Method::LIST_CHANGES.into_iter().filter(|(kind, _)| offers(*kind, "listChanged"));
        let filter = Filter { lists: lists.collect(), uris: BTreeSet::new() };
        Self { session, offers_resources: offers("resources", "subscribe"), filter, listener: None }
    }

    /// Replaces the subscription. The old one ends only afterwards, so that no notification is missed.
    pub(super) async fn renew(&mut self) {
        self.listener = if self.filter == Filter::default() {
            None
        } else {
            Some(self.listen(self.filter.clone()).await.0)
        };
    }

    /// Adds a resource. If the server refuses, the subscription stays as it was.
    pub(super) async fn subscribe(&mut self, uri: String) -> Result<(), CallError> {
        if !self.offers_resources {
            return Err(CallError::new(METHOD_NOT_FOUND, "Method not found"));
        }
        let mut filter = self.filter.clone();
        if !filter.uris.insert(uri) {
            return Ok(());
        }
        if filter.uris.iter().map(String::len).sum::<usize>() > URIS_LEN_MAX {
            return Err(CallError::new(INVALID_PARAMS, "The session has too many subscriptions"));
        }
        match self.listen(filter.clone()).await {
            (_, Some(error @ CallError::Rpc(_))) => return Err(error),
            (listener, Some(CallError::Undelivered(_)) | None) => self.listener = Some(listener),
        }
        self.filter = filter;
        Ok(())
    }

    pub(super) async fn unsubscribe(&mut self, uri: &str) {
        if self.filter.uris.remove(uri) {
            self.renew().await;
        }
    }

    /// Starts a listener. Also returns the error of its first attempt.
    async fn listen(&self, filter: Filter) -> (AbortOnDropHandle<()>, Option<CallError>) {
        let (first, failed) = oneshot::channel();
        let feed = Listener { session: self.session.clone(), filter, first: Some(first) };
        let listening = async { _ = resubscribe::follow(feed, None).await };
        let listener = AbortOnDropHandle::new(ringway_runtime::spawn(listening));
        (listener, timeout(ACKNOWLEDGEMENT_WAIT, failed).await.ok().and_then(Result::ok))
    }
}

struct Listener {
    session: Arc<Session>,
    filter: Filter,
    /// Gets the first attempt's error, or is dropped.
    first: Option<oneshot::Sender<CallError>>,
}

impl Listener {
    /// Fails if the server has no subscriptions.
    fn record_end(&mut self, error: CallError) -> Result<(), ()> {
        let code = error.code();
        tracing::debug!(code, "the subscription of a translated session has ended");
        if let Some(first) = self.first.take() {
            let _ = first.send(error);
        }
        if code == Some(METHOD_NOT_FOUND) { Err(()) } else { Ok(()) }
    }
}

impl Feed for Listener {
    type Stream = BoxFuture<'static, CallError>;
    type End = ();
    const PAUSE_MAX: Duration = LISTEN_PAUSE_MAX;

    async fn subscribe(&mut self) -> Result<Option<Self::Stream>, ()> {
        let (session, params, mut context) =
            (self.session.clone(), self.filter.to_params(), CallContext::default());
        let acknowledged = context.acknowledged.clone();
        let mut listening: Self::Stream = Box::pin(async move {
            let ended = session.request(Method::Listen, &params, &mut context).await;
            ended.map_or_else(CallError::from, |response| result_of(&response).err().unwrap_or(BROKEN.into()))
        });
        match acknowledged.run_until_cancelled(&mut listening).await {
            Some(error) => self.record_end(error).map(|()| None),
            None => Ok(Some(listening)),
        }
    }

    async fn forward(&mut self, listening: Self::Stream, after_gap: bool) -> Result<(), ()> {
        // A client that still waits for its subscription has missed nothing.
        let is_awaited = self.first.take().is_some_and(|waiting| !waiting.is_closed());
        let catching_up = async {
            if after_gap && !is_awaited {
                self.filter.notify_all_changed(&self.session).await;
            }
        };
        let (error, ()) = tokio::join!(listening, catching_up);
        self.record_end(error)
    }
}

impl Filter {
    fn to_params(&self) -> RawObject<'static> {
        let mut wanted = RawObject::default();
        for (kind, _) in &self.lists {
            wanted = wanted.with(&format!("{kind}ListChanged"), true);
        }
        if !self.uris.is_empty() {
            wanted = wanted.with("resourceSubscriptions", json!(self.uris));
        }
        RawObject::of("notifications", wanted)
    }

    /// Sends change notifications for all lists and subscribed resources, since the client may have missed one.
    async fn notify_all_changed(&self, session: &Session) {
        for (_, change) in &self.lists {
            session.output.send(Message::notification(*change, "{}")).await;
        }
        for uri in &self.uris {
            session.output.send(Message::notification(Method::ResourceUpdated, json!({ "uri": uri }))).await;
        }
    }
}

//! Starts a child, behind a gate if it has state.

use super::gate::{self, Server};
use crate::config::ChildCommand;
use crate::state::{Checkout, Expect, Result, States, Volume, new_state};
use crate::upstream::pipe::{Pipe, PipeState};
use crate::upstream::stdio::Children;
use proto::id::Principal;
use proto::wire::{Content, Label, StateRef};
use std::{collections::BTreeMap, sync::Arc};

/// The child to start.
#[derive(Clone)]
pub(in crate::upstream) struct Launch {
    pub(in crate::upstream) route: String,
    pub(in crate::upstream) command: Arc<ChildCommand>,
    /// Variables from the caller's headers.
    pub(in crate::upstream) env: BTreeMap<String, String>,
}

impl Launch {
    /// Tells apart a caller's requests that need different variables.
    pub(in crate::upstream) fn client_of(&self, caller: Principal) -> Principal {
        if self.env.is_empty() {
            return caller;
        }
        let hash = blake3::hash(format!("{caller} {:?}", self.env).as_bytes());
        Principal(*hash.as_bytes().first_chunk().expect("32 bytes"))
    }

    fn label(&self, content: Content) -> Label {
        Label { route: self.route.clone(), content, ..Label::default() }
    }
}

#[derive(Debug)]
pub(in crate::upstream) struct Launcher {
    pub(in crate::upstream) children: Children,
    pub(in crate::upstream) states: Arc<States>,
}

impl Launcher {
    /// Starts the first child of a session.
    pub(in crate::upstream) async fn start_new(&self, launch: &Launch) -> Result<Pipe> {
        let Some(content) = launch.command.content() else { return self.start_plain(launch).await };
        let volume = self.states.try_open(new_state(), Expect::New(&launch.label(content))).await?;
        self.start_with(launch, volume).await
    }

    /// Starts a child that continues from a session's state.
    pub(in crate::upstream) async fn resume(&self, launch: &Launch, state: &StateRef) -> Result<Pipe> {
        let volume =
            self.states.open(state.id, Expect::StoredAt(&launch.label(state.content), &state.holder)).await?;
        self.start_with(launch, volume).await
    }

    pub(super) async fn start_with(&self, launch: &Launch, volume: Arc<Volume>) -> Result<Pipe> {
        let Launch { route, command, env } = launch;
        if command.state.scope.is_some() {
            volume.draft().await.head.label.content = Content::Folder; // the route may have had no folder before
        }
        let checkout = Checkout::new(&self.states, volume).await?;
        let content = if checkout.path().is_some() { Content::Folder } else { Content::Text };
        let state = PipeState::Kept(checkout.volume.id, content);
        let (pipe, control) = self.children.start_next(route, command, checkout.path(), env).await?;
        let server = Server { pipe, control, saved_by: command.saved_by.clone(), offers_state: false };
        Ok(Pipe { state, ..gate::guard(server, async { Ok(checkout) }) })
    }

    /// The child gets a gate only if its answer to `initialize` offers its state.
    async fn start_plain(&self, launch: &Launch) -> Result<Pipe> {
        let (pipe, control) =
            self.children.start_next(&launch.route, &launch.command, None, &launch.env).await?;
        let states = self.states.clone();
        let label = launch.label(Content::Text);
        let add_gate = move |pipe| {
            let id = new_state();
            let checkout =
                async move { Checkout::new(&states, states.open(id, Expect::New(&label)).await?).await };
            let server = Server { pipe, control, saved_by: None, offers_state: true };
            Pipe { state: PipeState::Kept(id, Content::Text), ..gate::guard(server, checkout) }
        };
        Ok(Pipe { state: PipeState::IfOffered(Box::new(add_gate)), ..pipe })
    }
}

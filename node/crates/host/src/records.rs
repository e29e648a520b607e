//! Changes the record in a session's state, at whichever node has that state open.

use crate::remote::{self, RemoteRequest};
use proto::id::NodeName;
use proto::wire::{Record, StateId, StateLabel, StateRef};
use ringway_runtime::awake::Instant;
use ringway_state::{OpenMode, Result, StateError, States, Volume, operations};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::time::sleep;

#[derive(Serialize, Deserialize)]
pub(crate) struct StoreRecord {
    state: StateRef,
    route: String,
    /// As [`Record::to_stored`] encodes it.
    record: Vec<u8>,
}

/// Stores a session's record with its state.
pub async fn store_record(
    states: &States,
    route: String,
    record: &Record,
    state: &StateRef,
    open_mode: fn(&StateLabel) -> OpenMode<'_>,
) -> Result<()> {
    let label = record.label(route.clone(), state.content);
    let request = || {
        let record = record.to_stored(state).unwrap_or_default().to_vec();
        RemoteRequest::StoreRecord(StoreRecord { state: state.clone(), route: route.clone(), record })
    };
    match open_or_ask(states, state.id, open_mode(&label), request).await? {
        Some(volume) => write(&volume, label, record, state).await,
        None => Ok(()),
    }
}

/// Opens a state. Returns `None` if a peer has the state open, and has carried out the request instead.
async fn open_or_ask(
    states: &States,
    id: StateId,
    mode: OpenMode<'_>,
    request: impl Fn() -> RemoteRequest,
) -> Result<Option<Arc<Volume>>> {
    let began = Instant::now();
    loop {
        match states.try_open(id, mode).await {
            Err(StateError::OwnedBy(owner)) if is_done_by(states, &owner, &request()).await => {
                return Ok(None);
            }
            Err(error) if error.is_transient() && states.may_retry(began) => {
                sleep(states.retry_delay(began)).await
            }
            opened => return opened.map(Some),
        }
    }
}

pub(crate) async fn store_for_peer(
    states: &States,
    StoreRecord { state, route, record }: StoreRecord,
) -> Result<()> {
    let record = Record::from_stored(&record).ok_or(std::io::Error::other("the record is malformed"))?;
    let volume = states.try_open(state.id, OpenMode::Existing).await?;
    write(&volume, record.label(route, state.content), &record, &state).await
}

async fn write(volume: &Volume, label: StateLabel, record: &Record, state: &StateRef) -> Result<()> {
    let mut draft = volume.draft().await;
    let StateLabel { caller_name, caller_alias, .. } = std::mem::take(&mut draft.head.label);
    draft.head.label = StateLabel { caller_name, caller_alias, ..label };
    draft.touch();

    let mut manifest = draft.manifest().await?;
    // Skip the write if the stored record is equivalent. A takeover then changes nothing, so a node without peers
    // can still serve reads.
    let is_up_to_date = |stored: Record| {
        stored.settings_digest() == record.settings_digest()
            && stored.initialize == record.initialize
            && stored.state().is_some_and(|stored| stored.content == state.content)
    };
    if !manifest.record.as_deref().and_then(Record::from_stored).is_some_and(is_up_to_date) {
        manifest.record = record.to_stored(state);
    }
    draft.save(manifest).await
}

/// Deletes the state of a session that its client has ended. Another node does so if this node's disk is down.
pub async fn delete_session(states: &States, id: StateId) -> Result<()> {
    let request = || RemoteRequest::DeleteSession(id);
    let deleted = match open_or_ask(states, id, OpenMode::Existing, request).await {
        Ok(Some(_volume)) => operations::delete_session(states, id).await,
        Ok(None) | Err(StateError::NotFound) => Ok(()),
        Err(error) => Err(error),
    };
    if !matches!(deleted, Err(StateError::DiskDown)) {
        return deleted;
    }

    for peer in remote::candidates(states, id) {
        if is_done_by(states, &peer.name, &request()).await {
            return Ok(());
        }
    }
    Err(StateError::DiskDown)
}

async fn is_done_by(states: &States, name: &NodeName, request: &RemoteRequest) -> bool {
    let Some(peer) = states.network().others().into_iter().find(|peer| peer.name == *name) else {
        return false;
    };
    remote::change_state(states, peer.node, request).await.unwrap_or(false)
}

//! Lists, exports and restores the earlier versions that a state's holders keep.

use crate::copy::LocalCopy;
use crate::decide::aging::version_key;
use crate::disk::history_file::VersionList;
use crate::history::sharing;
use crate::operations::{self, EXPORT_ATTEMPTS, Export, NewContent, Undo};
use crate::transfer::{self, HistoryRequest, StoreRequest};
use crate::{FrameLink, OpenMode, Result, StateError, StatePeer, States};
use proto::id::NodeName;
use proto::wire::{PastVersion, StateHead, StateId, TimelineId};
use std::cmp::Reverse;

/// The versions of one state in the whole cluster.
#[derive(Debug)]
pub struct Versions {
    id: StateId,
    pub current: StateHead,
    /// The newest first.
    pub past: Vec<PastVersion>,
    /// The holders that have not listed their versions.
    pub unreachable: Vec<NodeName>,
    /// Whether each holder that has responded may lack versions because of damage.
    pub is_damaged: bool,
    by_holder: Vec<(StatePeer, Vec<PastVersion>)>,
}

/// The result of a restore. The times are those at which the versions were saved.
#[derive(Clone, Copy, Debug)]
pub struct Restored {
    pub saved_ms: u64,
    /// False if the chosen version is the current one.
    pub has_changed: bool,
    pub undo: Undo,
}

impl Versions {
    /// Asks the nodes that have a copy. `is_forced` accepts a current version that may be old.
    pub async fn list(states: &States, id: StateId, is_forced: bool) -> Result<Self> {
        let survey = states.client.survey(id).await?;
        let current = operations::head_to_export(states, &survey, is_forced)?;
        let unreachable =
            current.holders.iter().filter(|name| survey.silent.contains(name)).cloned().collect();
        let mut versions =
            Self { id, current, past: Vec::new(), unreachable, is_damaged: false, by_holder: Vec::new() };
        let Some(timeline) = versions.current.timeline_id() else { return Ok(versions) };

        for peer in states.client.live_nodes() {
            let mut reports = survey.reports.iter();
            if reports.any(|report| report.node == peer.name && report.stored.timeline_id() == Some(timeline))
            {
                match versions.list_at(states, &peer).await {
                    Ok(VersionList { versions: list, is_damaged }) => {
                        versions.is_damaged =
                            is_damaged && (versions.is_damaged || versions.by_holder.is_empty());
                        versions.by_holder.push((peer, list));
                    }
                    Err(_) => versions.unreachable.push(peer.name),
                }
            }
        }

        // A version is both current and past if a change has followed the survey, or has failed.
        let listed = versions.by_holder.iter().flat_map(|(_, list)| list);
        versions.past =
            listed.filter(|version| version.saved_ms != versions.current.saved_ms()).copied().collect();
        versions.past.sort_by_key(|version| Reverse(version_key(version)));
        versions.past.dedup_by_key(|version| version_key(version));
        Ok(versions)
    }

    async fn connect(&self, states: &States, peer: &StatePeer, request: HistoryRequest) -> Result<FrameLink> {
        let timeline = self.current.timeline_id().ok_or(StateError::NoVersion)?;
        states.client.start_request(peer, &StoreRequest::History { id: self.id, timeline, request }).await
    }

    async fn list_at(&self, states: &States, peer: &StatePeer) -> Result<VersionList> {
        let mut link = self.connect(states, peer, HistoryRequest::List).await?;
        Ok(VersionList { versions: link.receive_json().await?, is_damaged: link.receive_json().await? })
    }

    /// Returns the last version that was saved at or before `time_ms`. `None` stands for the current version.
    pub fn at(&self, time_ms: u64) -> Result<Option<PastVersion>> {
        let past = self.past.iter().copied().find(|version| version.saved_ms <= time_ms);
        if (past.map_or(0, |past| past.saved_ms)..=time_ms).contains(&self.current.saved_ms()) {
            return Ok(None);
        }
        if !self.unreachable.is_empty() && past.is_none_or(|past| past.ended_ms <= time_ms) {
            return Err(StateError::AwaitingNodes(self.unreachable.clone()));
        }
        past.map(Some).ok_or(if self.is_damaged { StateError::HistoryDamaged } else { StateError::NoVersion })
    }

    async fn export(&self, states: &States, version: PastVersion) -> Result<Export> {
        let copy = LocalCopy::new_temporary(self.id, states.store()).await?;
        let mut failure = StateError::HistoryDamaged;
        for (peer, _) in self.by_holder.iter().filter(|(_, list)| !list.is_empty()) {
            let pulling = async {
                let mut link = self.connect(states, peer, HistoryRequest::Fetch).await?;
                transfer::pull(&mut link, &copy, version.root).await
            };
            match pulling.await {
                Ok(_) => {
                    let head =
                        StateHead { root: Some(version.root), len: version.len, ..self.current.clone() };
                    let export = copy.run(move |copy| Export::from_pack(copy.take_pack()?, head)).await?;
                    return Ok(export.saved_at(version.saved_ms));
                }
                Err(StateError::Damaged) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Adds the intact past versions to this node's history of another state.
    pub(crate) async fn copy_to(&self, states: &States, id: StateId, timeline: TimelineId) -> Result<()> {
        if !self.unreachable.is_empty() {
            return Err(StateError::AwaitingNodes(self.unreachable.clone()));
        }
        for (peer, list) in self.by_holder.iter().filter(|(_, list)| !list.is_empty()) {
            let mut link = self.connect(states, peer, HistoryRequest::Fetch).await?;
            match sharing::receive(states.holder(), &mut link, id, timeline, list.clone()).await {
                Err(StateError::Damaged) => {}
                received => received?,
            }
        }
        Ok(())
    }
}

/// Reads the last version that was saved at or before `time_ms`.
pub async fn export_at(states: &States, id: StateId, time_ms: u64, is_forced: bool) -> Result<Export> {
    for _ in 0..EXPORT_ATTEMPTS {
        let versions = Versions::list(states, id, is_forced).await?;
        if let Some(version) = versions.at(time_ms)? {
            return versions.export(states, version).await;
        }
        let export = Export::from_cluster(states, id, is_forced).await?;
        if export.saved_ms() <= time_ms {
            return Ok(export);
        }
    }
    Err(StateError::NoVersion)
}

/// Replaces a state's content with the last version that was saved at or before `time_ms`. If `is_exact`, an earlier
/// version does not count: the operator has confirmed one, which may have been dropped since. With `file`, only that file or
/// directory goes back.
pub async fn restore(
    states: &States,
    id: StateId,
    time_ms: u64,
    is_exact: bool,
    file: Option<&str>,
) -> Result<Restored> {
    let versions = match Versions::list(states, id, false).await {
        // Open the state first. That waits for absent nodes, and records the possible loss if they don't return.
        Err(StateError::MayBeOld(_)) => {
            states.open(id, OpenMode::Existing).await?.draft().await.save_head().await?;
            Versions::list(states, id, false).await?
        }
        versions => versions?,
    };
    let chosen = versions.at(time_ms)?;
    let saved_ms = chosen.map_or(versions.current.saved_ms(), |version| version.saved_ms);
    if is_exact && saved_ms != time_ms {
        return Err(StateError::NoVersion);
    }
    let Some(version) = chosen else {
        return Ok(Restored { saved_ms, has_changed: false, undo: Undo::default() });
    };
    let mut export = versions.export(states, version).await?;
    // Before the server is stopped for nothing.
    let path = file.map(|file| export.find(file).ok_or(StateError::NoSuchFile)).transpose()?;

    let volume = states.open(id, OpenMode::Overwrite(&versions.current.label)).await?;
    let _exclusive = volume.evict().await;
    let mut draft = volume.draft().await;
    if draft.head.timeline_id() != versions.current.timeline_id() {
        return Err(StateError::NotFound); // deleted meanwhile
    }
    if let Some(path) = path {
        export.keep_only(&path, draft.manifest().await?)?;
    }
    let content = NewContent::Version(Box::new(export));
    let undo = operations::replace_content(states, &mut draft, content, |_| {}).await?;
    Ok(Restored { saved_ms, has_changed: true, undo })
}

//! Copies of the folders in which servers keep files. The owner of a session makes one when its server is quiet after a call,
//! and notes it in the record; whoever gets the record fetches the copy.

use super::progress::Saved;
use super::saver::StateSaver;
use crate::cluster::seconds_since_epoch;
use crate::config::Upstream;
use crate::peer::Reader;
use crate::shared::MutexExt;
use crate::upstream::{Copied, Folder, KeptCopy};
use proto::core::view::Phase;
use proto::id::{NodeRef, Nonce};
use proto::wire::{CopyVersion, FetchFolder, FolderCopy, Give, Item, Record};
use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{sync::watch, time::timeout};

/// How long the next piece of a copy may take.
const PIECE_TIME_MAX: Duration = Duration::from_secs(10);
/// How long a node that gives a session away waits at once; it asks again.
const GIVEN_TIME_MAX: Duration = Duration::from_secs(2);

/// What a session's next server finds in its folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sessions) enum Restored {
    /// What the last one has left, or nothing was ever there.
    AsItWas,
    /// What was in it when it was last copied.
    Latest,
    /// The last copy can't be had, but an earlier one.
    Earlier,
    /// There was a copy, but it can't be had.
    Lost,
}

/// What a node has given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fetched {
    Copy,
    Nothing,
    /// There was one, which has no room here.
    NoRoom,
}

impl StateSaver {
    /// Not, while somebody writes to the folder: then it is to be tried again.
    pub(super) async fn copy_folder(&self, nonce: Nonce, folder: &Arc<Folder>) -> Saved {
        let _one = folder.copying.lock().await; // so that each copy has a version of its own
        let Some(record) = self.table.record(nonce) else { return Saved::Before };
        let number = record.folder_copy().filter(|copy| copy.version.0 == record.epoch);
        let version = (record.epoch, number.map_or(0, |copy| copy.version.1) + 1);
        match self.backends.folders().save(nonce, folder, version, seconds_since_epoch()).await {
            Ok(Copied::Before) => Saved::Before,
            Ok(Copied::Changing) => Saved::Not,
            Ok(Copied::Now(copy)) => {
                self.table.change(nonce, |record| record.note_folder_copy(&copy));
                Saved::Now
            }
            Err(error) => {
                self.count_state("refused");
                if error.kind() != io::ErrorKind::StorageFull && !folder.is_refused.swap(true, Relaxed) {
                    tracing::warn!(%error, "the folder of a session's server could not be copied");
                }
                Saved::Before
            }
        }
    }

    /// The folder for a session's next server, if its last one had one at another node.
    pub(in crate::sessions) async fn restore_folder(
        self: &Arc<Self>,
        record: &Record,
    ) -> (Option<Arc<Folder>>, Restored) {
        let Some(about) = record.folder_copy() else { return (None, Restored::AsItWas) };
        let route = self.backends.route(record.birth.route);
        let len_max = route.iter().flat_map(|route| &route.upstreams).find_map(|upstream| match upstream {
            Upstream::Stdio(command) => command.state.scope.map(|_| command.state.len_max),
            Upstream::Http(_) | Upstream::HttpSse(_) => None,
        });
        let Some(len_max) = len_max else { return (None, Restored::AsItWas) };
        self.fetch(record.nonce, about.version, None).await;
        let lost = |error: &dyn std::fmt::Display| {
            self.count_state("lost");
            tracing::warn!(%error, "the folder of a session's server is lost");
            (None, Restored::Lost)
        };
        let Some(copy) = self.backends.folders().copy(record.nonce) else {
            return lost(&"no node has a copy");
        };
        let is_latest = copy.about.version >= about.version;
        match self.backends.folders().restore(copy, len_max).await {
            Ok(folder) => {
                self.count_state("carried");
                (Some(folder), if is_latest { Restored::Latest } else { Restored::Earlier })
            }
            Err(error) => lost(&error),
        }
    }

    /// Fetches the copy that a record names, in the background.
    pub(in crate::sessions) fn fetch_soon(self: &Arc<Self>, from: NodeRef, record: &Record) {
        if let Some(about) = record.folder_copy()
            && !self.has_copy(record.nonce, about.version)
        {
            drop(self.fetch(record.nonce, about.version, Some(from)));
        }
    }

    /// Whether this node has what the server of a session has saved that is given to it, as far as anybody has it.
    pub(in crate::sessions) async fn has_fetched(self: &Arc<Self>, give: &Give) -> bool {
        let (nonce, from) = (give.record.nonce, Some(give.from));
        let Some(about) = give.record.folder_copy() else { return true };
        let fetching = async {
            self.fetch(nonce, about.version, from).await;
            // That may have been for an earlier one.
            self.fetch(nonce, about.version, from).await;
        };
        timeout(GIVEN_TIME_MAX, fetching).await.is_ok()
    }

    /// Resolves when this node has a copy that is at least as new, or can't get it.
    fn fetch(
        self: &Arc<Self>,
        nonce: Nonce,
        version: CopyVersion,
        from: Option<NodeRef>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let mut ends = self.fetches.ends.locked();
        let end = match ends.get(&nonce) {
            _ if self.has_copy(nonce, version) => None,
            Some(end) => Some(end.clone()),
            None => {
                let (fetching, end) = watch::channel(());
                ends.insert(nonce, end.clone());
                let saver = self.clone();
                tokio::spawn(async move {
                    saver.fetch_newest(nonce, version, from).await;
                    saver.fetches.ends.locked().remove(&nonce);
                    drop(fetching);
                });
                Some(end)
            }
        };
        async move {
            if let Some(mut end) = end {
                let _ = end.changed().await;
            }
        }
    }

    /// The owner may have made a newer one meanwhile.
    async fn fetch_newest(self: &Arc<Self>, nonce: Nonce, mut version: CopyVersion, from: Option<NodeRef>) {
        let Ok(_room) = self.fetches.room.acquire().await else { return };
        while !self.has_copy(nonce, version) {
            let (me, world) = (self.cluster.me(), self.cluster.world());
            let others = world.view.members().iter().filter(|member| member.phase != Phase::Dead);
            let others = others.map(|member| member.node).filter(|node| *node != me && Some(*node) != from);
            let mut fetched = Fetched::Nothing;
            for other in from.into_iter().chain(others) {
                fetched = self.fetch_from(other, nonce, version).await;
                if fetched != Fetched::Nothing {
                    break;
                }
            }
            if fetched != Fetched::Copy {
                return;
            }
            if let Some(Item::Live(record)) = self.table.recall(nonce) {
                version = version.max(record.folder_copy().map_or(version, |copy| copy.version));
            }
        }
    }

    async fn fetch_from(&self, from: NodeRef, nonce: Nonce, version: CopyVersion) -> Fetched {
        let at = self.cluster.world().view.get(from).map(|member| member.peer);
        let Some(at) = at else { return Fetched::Nothing };
        let fetched = self.peers.fetch_folder(from, at, FetchFolder { nonce, version }).await;
        let Some((about, reader)) = fetched else { return Fetched::Nothing };
        match self.receive_copy(nonce, about, reader).await {
            Ok(()) => Fetched::Copy,
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                self.count_state("refused");
                Fetched::NoRoom
            }
            Err(error) => {
                tracing::debug!(%error, "the copy of a session's folder could not be fetched");
                Fetched::Nothing
            }
        }
    }

    async fn receive_copy(&self, nonce: Nonce, about: FolderCopy, mut reader: Reader) -> io::Result<()> {
        let mut copy = self.backends.folders().receive(nonce, about).await?;
        loop {
            let piece = timeout(PIECE_TIME_MAX, reader.chunk()).await.map_err(io::Error::from)?;
            match piece.map_err(io::Error::other)? {
                Some(piece) => copy.write(&piece).await?,
                None => return copy.finish().await,
            }
        }
    }

    fn has_copy(&self, nonce: Nonce, version: CopyVersion) -> bool {
        self.backends.folders().copy(nonce).is_some_and(|copy| copy.about.version >= version)
    }

    /// For another node.
    pub(crate) fn folder_copy(&self, asked: FetchFolder) -> Option<Arc<KeptCopy>> {
        let copy = self.backends.folders().copy(asked.nonce);
        copy.filter(|copy| copy.about.version >= asked.version)
    }

    /// Drops the copies of sessions that this node has nothing to do with any more.
    pub(in crate::sessions) fn drop_copies(&self) {
        let is_known = |nonce| self.table.records(|records, _| records.version(nonce).is_some());
        self.backends.folders().drop_copies(is_known);
    }
}

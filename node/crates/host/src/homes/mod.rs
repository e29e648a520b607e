//! Opens callers' *saved homes*.
//!
//! Such a home is a state that the processes of all the caller's sessions use at once, as on the caller's own computer. They
//! all run at the state's owner, to which [`remote`](crate::remote) follows a referral. The state has the id and the layout
//! of `state = "caller"`, so a route can change between the two.

mod carry;

use crate::saver::Sharing;
use crate::{LaunchSpec, Launcher};
use proto::id::Principal;
use proto::wire::{StateContent, StateId, StateLabel};
use ringway_runtime::MutexExt;
use ringway_state::{Checkout, OpenMode, Result, StateError, caller_state_id};
use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};

pub use carry::LeftHome;

/// The home's folder while any server uses it. Locked while a server joins.
type Slot = tokio::sync::Mutex<Weak<Sharing>>;

#[derive(Debug, Default)]
pub(crate) struct Homes {
    slots: Mutex<HashMap<StateId, Arc<Slot>>>,
    left: Mutex<BTreeMap<PathBuf, LeftHome>>,
}

impl Homes {
    fn slot(&self, id: StateId) -> Arc<Slot> {
        let mut slots = self.slots.locked();
        let is_used = |slot: &Slot| slot.try_lock().is_ok_and(|sharing| sharing.strong_count() > 0);
        slots.retain(|_, slot| Arc::strong_count(slot) > 1 || is_used(slot));
        slots.entry(id).or_default().clone()
    }
}

impl LaunchSpec {
    /// Returns the caller whose saved home the process gets.
    pub(crate) fn home_owner(&self) -> Option<Principal> {
        self.caller.filter(|caller| self.command.state.saves_homes && *caller != Principal::ANYONE)
    }
}

impl Launcher {
    /// Makes one attempt to get a caller's home at this node.
    pub(crate) async fn open_home(&self, launch: &LaunchSpec, caller: Principal) -> Result<Arc<Sharing>> {
        let id = caller_state_id(launch.state_name(), caller);
        let slot = self.homes.slot(id);
        let mut current = slot.lock().await;
        if let Some(sharing) = current.upgrade().filter(|sharing| sharing.is_open()) {
            sharing.checkout.check_claim().await?;
            return Ok(sharing);
        }

        let route = launch.state_name().to_owned();
        let label = StateLabel { route, caller: Some(caller), ..launch.label(StateContent::Folder) };
        let volume = match self.states.try_open(id, OpenMode::Existing).await {
            Err(StateError::NotFound) => {
                carry::refer_to_unsaved_home(self, launch, caller).await?;
                self.states.try_open(id, OpenMode::OrCreate(&label)).await?
            }
            opened => opened?,
        };
        drop(volume.lock_exclusive().await);
        volume.check_claim().await?;
        volume.draft().await.head.label.content = StateContent::Folder; // the route may have had save tools

        let checkout =
            Checkout::excluding(&self.states, volume, launch.command.excluded_files.clone()).await?;
        carry::carry_over(self, launch, caller, &checkout).await?;
        let sharing = Sharing::new(checkout);
        *current = Arc::downgrade(&sharing);
        Ok(sharing)
    }
}

//! What each event of the month has done to the customers.

use std::collections::BTreeSet;
use std::fmt;

use super::cart::Finding;
use super::customer::Name;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    DeploymentByCommand,
    Canary,
    Rollback,
    DeploymentByFile,
    MoreReplicas,
    FewerReplicas,
    RollingRestart,
    LostHost,
    NewSecret,
}

impl Event {
    pub(super) const ALL: [Event; 9] = [
        Event::DeploymentByCommand,
        Event::Canary,
        Event::Rollback,
        Event::DeploymentByFile,
        Event::MoreReplicas,
        Event::FewerReplicas,
        Event::RollingRestart,
        Event::LostHost,
        Event::NewSecret,
    ];
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    customers: BTreeSet<Name>,
    calls: usize,
    failures: Vec<(Name, String)>,
    pub(super) lost_and_told: BTreeSet<Name>,
    pub(super) lost_silently: BTreeSet<Name>,
    pub(super) told_needlessly: BTreeSet<Name>,
}

impl Tally {
    pub(super) fn record(&mut self, name: Name, finding: Finding) {
        self.customers.insert(name);
        self.calls += 1;
        match finding {
            Finding::Kept | Finding::Told => {}
            Finding::Failed(text) => self.failures.push((name, text)),
            Finding::LostAndTold => self.lost_and_told.extend([name]),
            Finding::LostSilently => self.lost_silently.extend([name]),
            Finding::ToldNeedlessly => self.told_needlessly.extend([name]),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) events: Vec<(Event, Tally)>,
    /// The customers whose carts were on the lost host.
    pub(super) at_lost_replica: BTreeSet<Name>,
}

impl Report {
    pub(super) fn of(&self, event: Event) -> &Tally {
        &self.events.iter().find(|(other, _)| *other == event).unwrap().1
    }

    pub(super) fn events_with_losses(&self) -> Vec<Event> {
        let has_losses = |tally: &Tally| !tally.lost_and_told.is_empty() || !tally.lost_silently.is_empty();
        self.events.iter().filter(|(_, tally)| has_losses(tally)).map(|(event, _)| *event).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "EVENT                CARTS  CALLS  FAILED  LOST AND TOLD  LOST SILENTLY  TOLD NEEDLESSLY"
        )?;
        for (event, tally) in &self.events {
            writeln!(
                f,
                "{:19}  {:5}  {:5}  {:6}  {:13}  {:13}  {:15}",
                format!("{event:?}"),
                tally.customers.len(),
                tally.calls,
                tally.failures.len(),
                tally.lost_and_told.len(),
                tally.lost_silently.len(),
                tally.told_needlessly.len(),
            )?;
        }

        let customers: BTreeSet<_> = self.events.iter().flat_map(|(_, tally)| &tally.customers).collect();
        writeln!(f, "{} carts in all; on the lost host: {:?}", customers.len(), self.at_lost_replica)?;
        for (event, tally) in &self.events {
            for (name, text) in &tally.failures {
                writeln!(f, "{event:?}: a call of {name:?} failed: {text}")?;
            }
        }
        Ok(())
    }
}

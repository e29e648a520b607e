//! Names the safety rules, so that the simulator can show that each is needed. They are always on in the product.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A running cluster objects to a later claim.
    Object,
    /// A restore ignores the generations of a cluster whose claim was undone.
    Disown,
    /// A successor erases its predecessor's snapshots only after the grace period.
    GracePeriod,
    /// An outdated copy of a deleted state is deleted too.
    DeleteOutdated,
    /// A restore leaves a state alone only if its copy is the backup's latest or later.
    CompareVersions,
}

ringway_runtime::switchable_rules!(Rule);

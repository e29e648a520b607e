//! What only this harness needs to know of a [`FaultKind`].

use clap::ValueEnum;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use ringway_chaos::schedule::{FaultKind, Glitch, UpstreamFault};

/// Parses the name of any fault, including those that are not injected by default.
pub(super) fn parser() -> impl TypedValueParser<Value = FaultKind> {
    let node_faults = FaultKind::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    let upstream_faults = UpstreamFault::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    let glitches = Glitch::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    let zone_loss = PossibleValue::new(FaultKind::ZoneLoss.name())
        .help("Every host of one zone vanishes until all sessions are served; needs --zones");
    let all = node_faults.chain(glitches).chain([zone_loss]).chain(upstream_faults);
    PossibleValuesParser::new(all).try_map(|name| {
        if name == FaultKind::ZoneLoss.name() {
            return Ok(FaultKind::ZoneLoss);
        }
        FaultKind::from_str(&name, false)
            .or_else(|_| Glitch::from_str(&name, false).map(FaultKind::Glitch))
            .or_else(|_| UpstreamFault::from_str(&name, false).map(FaultKind::Upstream))
    })
}

/// Returns whether every node keeps serving, so that no session needs a new owner.
pub(super) fn keeps_owners(kind: FaultKind) -> bool {
    kind.is_partial() || matches!(kind, FaultKind::Loss | FaultKind::Busy | FaultKind::Upstream(_))
}

/// Returns whether the fault needs controllable network links.
pub(super) fn needs_links(kind: FaultKind) -> bool {
    (kind == FaultKind::Loss || kind.is_silent() || kind.is_glitch()) && !kind.freezes()
}

#[test]
fn faults_that_cut_links_need_them() {
    let glitches = Glitch::value_variants().iter().copied().map(FaultKind::Glitch);
    for kind in FaultKind::value_variants().iter().copied().chain(glitches).chain([FaultKind::ZoneLoss]) {
        let fault = ringway_chaos::schedule::Fault { kind, nodes: ["a", "c"].map(String::from).into() };
        // `Loss` drops some packets of every link, and cuts none.
        assert_eq!(
            needs_links(kind),
            kind == FaultKind::Loss || !fault.links(&["a", "b", "c"].map(String::from)).is_empty(),
            "{kind:?}"
        );
    }
}

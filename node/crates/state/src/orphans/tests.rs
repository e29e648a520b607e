use super::OrphanCause::{AffinityChanged, KeysJoined, KeysSeparated, ScopeChanged};
use super::*;
use proto::wire::KeyDerivation;
use ringway_config::{Flags, load};
use std::path::Path;

const ANN: Principal = Principal([1; 16]);
/// The principals of one request of Ann's, without and with `affinity_per_caller`.
const KEY: Principal = Principal([2; 16]);
const ANNS_KEY: Principal = Principal([3; 16]);

const AUTH: &str = "auth = { header = 'user' }";
const BY_KEY: &str = "state = true\naffinity = { header = 'Mcp-Param-Key' }";
const SEPARATED: &[&str] = &[AUTH, BY_KEY, "affinity_per_caller = true"];
const JOINED: &[&str] = &[AUTH, BY_KEY, "affinity_per_caller = false"];
const BY_PRINCIPAL: &[&str] = &[AUTH, "state = true\naffinity = { principal = true }"];

/// Returns a label as 0.8.0 writes it.
fn label(caller: Principal) -> StateLabel {
    StateLabel { route: "/mcp".to_owned(), caller: Some(caller), ..StateLabel::default() }
}

fn derived(is_per_caller: bool) -> StateLabel {
    let (caller, counterpart) = if is_per_caller { (ANNS_KEY, KEY) } else { (KEY, ANNS_KEY) };
    let derivation = KeyDerivation { is_per_caller, counterpart: Some(counterpart) };
    StateLabel { key_derivation: Some(derivation), ..label(caller) }
}

fn causes<const N: usize>(settings: &[&str], labels: &[StateLabel; N]) -> [Option<OrphanCause>; N] {
    let text =
        format!("sandbox = false\n[[route]]\npath = '/mcp'\ncommand = ['sh']\n{}", settings.join("\n"));
    let routes = load(Some((Path::new("ringway.toml"), &text)), Flags::default()).expect("valid").routes;
    let check = OrphanCheck::new(&routes, |_, name, principal| (name, principal) == ("ann", ANN), labels);
    labels.each_ref().map(|label| check.cause(label))
}

#[test]
fn affinity_per_caller_hides_the_states_of_the_other_setting() {
    let labels = [derived(false), derived(true)];
    assert_eq!(causes(SEPARATED, &labels), [Some(KeysSeparated), None]);
    assert_eq!(causes(JOINED, &labels), [None, Some(KeysJoined)]);
    assert_eq!(causes(&[BY_KEY], &labels), [None, Some(KeysJoined)], "without auth, the key alone counts");
}

#[test]
fn state_of_unknown_derivation_is_never_orphaned() {
    for settings in [SEPARATED, JOINED, BY_PRINCIPAL, &[BY_KEY]] {
        assert_eq!(causes(settings, &[label(KEY), label(ANNS_KEY)]), [None, None], "{settings:?}");
    }
}

#[test]
fn successor_reveals_the_derivation_of_a_state_of_0_8_0() {
    let labels = [label(KEY), derived(true), label(Principal([4; 16]))];
    assert_eq!(causes(SEPARATED, &labels), [Some(KeysSeparated), None, None]);
    assert_eq!(causes(JOINED, &labels), [None, Some(KeysJoined), None]);

    let labels = [label(ANNS_KEY), derived(false)];
    assert_eq!(causes(JOINED, &labels), [Some(KeysJoined), None]);
    assert_eq!(causes(SEPARATED, &labels), [None, Some(KeysSeparated)]);
}

#[test]
fn change_between_callers_and_keys_hides_states() {
    let labels = [StateLabel { caller_name: Some("ann".to_owned()), ..label(ANN) }, derived(true)];
    assert_eq!(causes(SEPARATED, &labels), [Some(AffinityChanged), None]);
    assert_eq!(causes(BY_PRINCIPAL, &labels), [None, Some(AffinityChanged)]);
    assert_eq!(causes(&[AUTH, "state = 'caller'"], &labels), [None, Some(ScopeChanged)]);
}

//! Tests what a hub records in the label of its state.

use super::client::translate;
use super::node::Capacity;
use super::user::request;
use super::world::{Era, Phase, Settings, World};
use crate::stub;
use proto::id::Principal;
use proto::wire::KeyDerivation;
use ringway_config::StateScope;
use ringway_state::caller_state_id;
use ringway_state::names::find_label;
use serde_json::json;

#[test]
fn hub_at_any_node_saves_the_derivation_of_its_key() {
    let settings = Settings { server_eras: &[Era::Sessions], ..Settings::default() };
    let checker = World::run(1, settings, async |world| {
        world.set_phase(Phase::Steady);
        (0..3).for_each(|_| world.add_node(Capacity { permits: 8, cores: 1, budget: 1_000 }));
        world.maintain_states().await;
        let owner = world.node('a');

        let mut is_local = Vec::new();
        for number in 1..=8 {
            let (caller, launch) = (Principal([number; 16]), world.launch(Some(StateScope::Caller), number));
            let id = caller_state_id(launch.state_name(), caller);
            let derivation = KeyDerivation { is_per_caller: true, counterpart: Some(Principal([9; 16])) };
            let mut channel = stub(owner.hubs.clone(), launch, caller, Some(derivation), translate);
            let hello = json!({ "protocolVersion": "2025-11-25", "capabilities": {}, "call": 0 });
            request(&mut channel, "initialize", hello).await.expect("a session");
            let params = json!({ "caller": number, "call": world.next_number() });
            let result = request(&mut channel, "tools/call", params).await.expect("a result");
            is_local.push(result["node"] == json!(owner.name));

            let label = find_label(&owner.hubs.launcher.states, id).await.expect("a saved state");
            assert_eq!(label.key_derivation, Some(derivation));
        }
        assert!(
            is_local.contains(&true) && is_local.contains(&false),
            "some hubs are local, and some remote"
        );
    });
    assert_eq!(checker.violation, None);
}

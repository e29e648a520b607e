//! Tests a stub whose route ends sessions with their process.

use super::decode;
use super::node::Node;
use super::silence::{call, params, set_silent, with_remote_hub_in};
use super::user::{Failure, request};
use super::world::{Era, Settings, World};
use crate::{IdleServers, Need};
use proto::id::RouteId;
use ringway_config::StateScope;
use ringway_mcp::channel::Channel;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const A_WHILE: Duration = Duration::from_secs(30);

fn with_expiring_session(test: impl AsyncFn(&World, &mut Channel, &Node)) {
    let settings = Settings { server_eras: &[Era::Sessions], ends_sessions: true, ..Settings::default() };
    with_remote_hub_in(settings, test);
}

/// Sends a call whose run would be a violation, and returns its error.
async fn forbidden_call(world: &World, channel: &mut Channel) -> String {
    let params = params(world);
    world.checker().check_first_run(params["call"].as_u64().expect("a number"));
    match request(channel, "tools/call", params).await {
        Err(Failure::Other(error)) => error,
        outcome => panic!("{outcome:?}"),
    }
}

#[test]
fn session_ends_with_a_crashed_server() {
    with_expiring_session(async |world, channel, _| {
        world.checker().processes.values().for_each(|process| process.killed.cancel());
        channel.to.closed().await;
    });
}

#[test]
fn session_ends_with_the_drain_of_its_server() {
    with_expiring_session(async |world, channel, host| {
        host.drain(world, A_WHILE).await;
        forbidden_call(world, channel).await;
        assert!(channel.to.is_closed());
    });
}

#[test]
fn call_that_waits_for_a_lost_node_has_not_run() {
    with_expiring_session(async |world, channel, host| {
        set_silent(world, host.name);
        let mut waiting = pin!(forbidden_call(world, channel));
        assert!(timeout(A_WHILE, &mut waiting).await.is_err());
        host.kill(world);
        assert_eq!(decode(waiting.await.as_bytes())["error"]["data"]["mayHaveRun"], false);
    });
}

#[test]
fn server_with_a_session_does_not_give_way() {
    with_expiring_session(async |world, channel, host| {
        sleep(A_WHILE).await;
        for scope in [StateScope::Caller, StateScope::Shared] {
            let route = RouteId::from_path(&world.launch(Some(scope), 1).route);
            for need in [Need::Place, Need::Memory, Need::Balance] {
                assert_eq!(host.hubs.idlest(route, need), None);
            }
        }
        assert_eq!(call(world, channel, "tools/call").await.expect("a result"), host.name);
    });
}

//! Tests a stub whose process runs at a node that falls silent.

use super::client::translate;
use super::encode;
use super::node::{Capacity, Node};
use super::user::{Failure, request};
use super::world::{Era, Phase, Settings, World};
use crate::{KeepResponse, LinkCall, LinkResults, stub};
use bytes::Bytes;
use proto::id::{Principal, Tag};
use ringway_config::StateScope;
use ringway_mcp::channel::Channel;
use ringway_runtime::{BoxFuture, boxed};
use serde_json::{Value, json};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const SILENCE: Duration = Duration::from_secs(30);

fn with_remote_hub(test: impl AsyncFn(&World, &mut Channel, &Node)) {
    with_remote_hub_in(Settings { server_eras: &[Era::Sessions], ..Settings::default() }, test);
}

/// Runs `test` with a used session of each kind of hub, and the other node that runs the hub.
pub(super) fn with_remote_hub_in(settings: Settings, test: impl AsyncFn(&World, &mut Channel, &Node)) {
    for scope in [StateScope::Caller, StateScope::Shared] {
        let checker = World::run(1, settings, async |world| {
            world.set_phase(Phase::Steady);
            (0..3).for_each(|_| world.add_node(Capacity { permits: 2, cores: 1, budget: 1_000 }));
            world.maintain_states().await;
            for owner in world.nodes() {
                let mut channel = stub(
                    owner.hubs.clone(),
                    world.launch(Some(scope), 1),
                    Principal([1; 16]),
                    None,
                    translate,
                );
                let capabilities = json!({ "elicitation": {}, "sampling": {}, "roots": {} });
                let hello =
                    json!({ "protocolVersion": "2025-11-25", "capabilities": capabilities, "call": 0 });
                request(&mut channel, "initialize", hello).await.expect("a session");
                let host = call(world, &mut channel, "tools/call").await.expect("a result");
                if host != owner.name {
                    return timeout(10 * SILENCE, test(world, &mut channel, &world.node(host)))
                        .await
                        .expect("an end");
                }
            }
            panic!("the hub follows its sessions");
        });
        assert_eq!(checker.violation, None);
    }
}

pub(super) fn params(world: &World) -> Value {
    json!({ "caller": 1, "call": world.next_number() })
}

/// Returns the node that has run the call.
pub(super) async fn call(world: &World, channel: &mut Channel, method: &str) -> Result<char, Failure> {
    let mut result = request(channel, method, params(world)).await?;
    Ok(serde_json::from_value(result["node"].take()).expect("a name"))
}

pub(super) fn set_silent(world: &World, nodes: impl Into<String>) {
    world.cluster().network_state().without_beats = nodes.into();
}

fn take_probes(world: &World) -> usize {
    std::mem::take(&mut world.cluster().network_state().probes)
}

#[test]
fn only_a_waiting_call_probes() {
    with_remote_hub(async |world, channel, host| {
        set_silent(world, host.name);
        take_probes(world);
        sleep(SILENCE).await;
        assert_eq!(take_probes(world), 0);

        let mut waiting = pin!(call(world, channel, "tools/call"));
        assert!(timeout(SILENCE, &mut waiting).await.is_err());
        assert!(take_probes(world) >= 25);
        set_silent(world, "");
        assert_eq!(waiting.await.expect("a result"), host.name);
    });
}

#[test]
fn unsent_call_goes_to_the_next_process() {
    with_remote_hub(async |world, channel, host| {
        set_silent(world, host.name);
        let mut waiting = pin!(call(world, channel, "tools/call"));
        assert!(timeout(SILENCE, &mut waiting).await.is_err());
        host.kill(world);
        assert_ne!(waiting.await.expect("a result"), host.name);
    });
}

#[test]
fn sent_call_is_repeated_only_if_its_method_reads() {
    for method in ["tools/call", "resources/read"] {
        with_remote_hub(async |world, channel, host| {
            let (outcome, ()) = tokio::join!(call(world, channel, method), async {
                sleep(Duration::from_millis(1)).await; // less than a link's latency
                host.kill(world);
            });
            if method == "tools/call" {
                let Err(Failure::Other(error)) = outcome else { panic!("{outcome:?}") };
                let data = &super::decode(error.as_bytes())["error"]["data"];
                assert_eq!(*data, json!({ "reason": "server_lost", "mayHaveRun": true }));
            } else {
                assert_ne!(outcome.expect("a result"), host.name);
            }
            call(world, channel, "tools/call").await.expect("the session continues");
        });
    }
}

/// Keeps no response, and says so only after a silence.
#[derive(Debug)]
struct LateResults;

impl LinkResults for LateResults {
    fn begin_call(self: Arc<Self>, _: LinkCall, _: Principal) -> KeepResponse {
        Box::new(drop)
    }

    fn fetch(self: Arc<Self>, _: Tag, _: LinkCall) -> BoxFuture<'static, Option<Bytes>> {
        boxed(async {
            sleep(SILENCE).await;
            None
        })
    }
}

#[test]
fn unsent_call_outlasts_a_link_whose_node_returns() {
    with_remote_hub(async |world, channel, host| {
        for node in world.nodes() {
            node.launcher.link_results.set(Arc::new(LateResults)).expect("the first");
        }
        world.breaks_links.notify_waiters(); // only a new link fetches results
        sleep(SILENCE).await;
        call(world, channel, "tools/call").await.expect("a result");

        let send = async |id| {
            let call = json!({ "id": id, "method": "tools/call", "params": params(world) });
            channel.to.send(encode(call).into()).await.expect("an open channel");
            sleep(Duration::from_millis(1)).await; // less than a link's latency
        };
        send("sent").await;
        set_silent(world, host.name);
        send("unsent").await;
        world.breaks_links.notify_waiters();
        sleep(SILENCE / 2).await;
        set_silent(world, "");

        let mut outcomes = Vec::new();
        while outcomes.len() < 2 {
            let message = super::decode(&channel.from.recv().await.expect("an open channel"));
            let Some(id) = message.get("id") else { continue };
            if message["method"].is_null() {
                outcomes.push(json!([id, message["error"]["data"]["reason"]]));
            } else {
                let answer = json!({ "id": id, "result": { "caller": 1 } });
                channel.to.send(encode(answer).into()).await.expect("an open channel");
            }
        }
        assert_eq!(outcomes, [json!(["sent", "server_lost"]), json!(["unsent", null])]);
    });
}

#[test]
fn cancelled_call_is_never_sent() {
    with_remote_hub(async |world, channel, host| {
        set_silent(world, host.name);
        let params = params(world);
        let number = params["call"].as_u64().expect("a number");
        world.checker().check_first_run(number); // makes any run a violation
        assert!(timeout(SILENCE, request(channel, "tools/call", params)).await.is_err());
        let cancel = json!({ "method": "notifications/cancelled", "params": { "requestId": number } });
        channel.to.send(encode(cancel).into()).await.expect("an open channel");
        sleep(SILENCE).await;
        set_silent(world, "");
        call(world, channel, "tools/call").await.expect("a result");
    });
}

//! One caller's lists, stalls and failures don't concern other callers.

use crate::known_lists::{STDIO, set_tool, stdio};
use crate::world::{SECOND, Server, World, status};
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use proto::id::RouteId;
use ringway_http::body::full;
use ringway_http::response::Response;
use ringway_merge::{Gateway, ListPrefetches};
use ringway_runtime::MutexExt;
use serde_json::json;
use std::sync::Arc;
use tokio::time::sleep;

const AUTH: &str = "auth = { header = 'X-User' }";
/// The default, a private home, makes a server personal.
const IMPERSONAL: &str = "home = 'shared'";
const PATHS: [&str; 3] = ["/a", "/b", "/c"];

/// Returns three stdio members with `auth` and `setting`, after the prefetch.
async fn team(setting: &str) -> Arc<World> {
    let world = World::new(["a", "b", "c"].map(stdio));
    for path in PATHS {
        world.server(path, |server| server.settings = Some(format!("{STDIO}\n{AUTH}\n{setting}").leak()));
    }
    world.configure(&PATHS, AUTH);
    let gateway: Arc<dyn Gateway> = world.clone();
    ListPrefetches::default().start(&gateway, &world.route(RouteId::from_path("/all")).unwrap());
    sleep(SECOND).await;
    world
}

fn starts(world: &World) -> [usize; 3] {
    PATHS.map(|path| world.received(path, "initialize").len())
}

#[tokio::test(start_paused = true)]
async fn no_setting_shares_a_sessions_lists_or_instructions() {
    for setting in [IMPERSONAL, "", "state = true", "state = 'shared'"] {
        let world = team(setting).await;
        // Not even a client that looks like a probe writes the prefetched lists.
        world.caller.locked().initialize = world
            .received("/a", "initialize")
            .first()
            .map_or(json!({}), |probe| probe.json["params"].clone());
        for (principal, own, foreign) in [(1, "of_ann", "of_bob"), (2, "of_bob", "of_ann")] {
            world.caller.locked().principal = principal;
            set_tool(&world, own);
            world.server("/a", |server| server.initialize_result["instructions"] = own.into());
            let mut session = world.connect_anew().await;
            assert!(!session.initialize_response.to_string().contains(foreign), "{setting}");
            let tool = session.tools().await.remove(0);
            assert!(tool == own || (tool == "a" && setting == IMPERSONAL), "{setting}: {tool}");
            session.call(&tool).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn new_callers_start_no_impersonal_member() {
    let world = team(IMPERSONAL).await;
    for principal in [1, 2] {
        world.caller.locked().principal = principal;
        assert_eq!(world.connect_anew().await.tools().await, ["a", "b", "c"]);
    }
    assert_eq!(starts(&world), [2; 3], "only the probes");
}

#[tokio::test(start_paused = true)]
async fn returning_caller_starts_one_member_at_most() {
    for setting in ["home = 'private'", "state = 'caller'", "env = { K = '${header:X-Key}' }"] {
        let world = team(setting).await;
        world.connect().await.messages_after(1).await;
        let before = starts(&world);
        for (hours, checks) in [(0, 0), (24, 1), (24, 2), (24, 3)] {
            sleep(hours * 3_600 * SECOND).await;
            let mut session = world.connect_anew().await;
            Arc::make_mut(&mut session.headers)
                .insert(AUTHORIZATION, HeaderValue::from_static("Bearer renewed"));
            for _ in 0..3 {
                assert_eq!(session.tools().await, ["a", "b", "c"]);
                session.messages_after(1).await;
            }
            assert_eq!(
                starts(&world).iter().sum::<usize>(),
                before.iter().sum::<usize>() + checks,
                "{setting}"
            );
        }
        assert_eq!(starts(&world), before.map(|count| count + 1), "each member has had its turn");
    }
}

#[tokio::test(start_paused = true)]
async fn one_callers_stall_hides_nothing_from_another() {
    for method in ["initialize", "tools/list"] {
        for server in [stdio("own"), Server::with_tools("", &["own"])] {
            let world = World::new([server.delay(method, 25), stdio("other")]);
            let mut slow = world.connect().await;
            assert_eq!(slow.tools().await, ["other"]);
            slow.messages_after(1).await;
            world.server("/a", |server| server.delays.insert(method, SECOND));
            world.caller.locked().principal = 2;
            assert_eq!(world.connect_anew().await.tools().await, ["own", "other"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn member_waits_for_a_missing_key_but_not_after_an_outage() {
    let command = "command = ['s']\nsandbox = false\nenv = { K = '${header:X-Token}' }";
    let url = "upstream = 'http://127.0.0.1:1/mcp'\nheaders = { K = '${header:X-Token}' }";
    for (settings, code, waits) in
        [(command, 503, true), (url, 401, true), (url, 503, false), (STDIO, 503, false)]
    {
        let server = Server { settings: Some(settings), ..stdio("own") }
            .script(move |request| (!request.headers.contains_key("x-token")).then(|| status(code)));
        let world = World::new([server, stdio("other")]);
        let mut session = world.connect().await;
        for _ in 0..3 {
            assert_eq!(session.tools().await, ["other"]);
            session.messages_after(600).await;
        }
        assert_eq!(world.received("/a", "initialize").len() == 1, waits, "{settings}: {code}");
        if waits {
            Arc::make_mut(&mut session.headers)
                .insert(HeaderName::from_static("x-token"), HeaderValue::from_static("t"));
            session.request("ping", json!({})).await;
            assert_eq!(session.notifications_after(1).await, ["tools/list_changed"]);
            assert_eq!(session.tools().await, ["own", "other"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_client_restarts_its_own_server_only_after_a_fault_of_the_cluster() {
    for (header, reason, is_retried) in [
        ("X-Key", "upstream_broke", false),
        ("X-Key", "owner_lost", true),
        ("X-Optional", "owner_lost", true),
        ("X-Optional", "state_unavailable", true),
    ] {
        let settings = format!("{STDIO}\nenv.K = '${{header:{header}}}'").leak();
        let server = Server { settings: Some(settings), ..stdio("own") }.script(move |request| {
            let error = json!({ "code": -31001, "message": "no", "data": { "reason": reason } });
            Some(Response::new(full(
                json!({ "jsonrpc": "2.0", "id": request.json["id"], "error": error }).to_string(),
            )))
        });
        let world = World::new([server, stdio("other")]);
        let mut session = world.connect().await;
        session.messages_after(60).await;
        let before = world.received("/a", "initialize").len();
        session.messages_after(600).await;
        assert_eq!(world.received("/a", "initialize").len() > before, is_retried, "{header}: {reason}");

        world.server("/a", |server| server.script = None);
        session.request("ping", json!({})).await;
        session.messages_after(600).await;
        assert_eq!(world.received("/a", "notifications/initialized").len(), 1, "{header}: {reason}");
    }
}

//! Tests what keeps the state of stdio servers in the supplied deployments, without containers.

use std::os::unix::fs::PermissionsExt as _;

use cluster_tests::real::http::Client;
use cluster_tests::real::{Plan, Session, places, prepared, run_ringway};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{STATE_ROUTE, assert_refused, chart, helm, stateful_set, stdout_of};

#[tokio::test]
#[ignore = "needs Helm"]
async fn state_needs_a_lasting_place_or_consent() {
    let with_state = |mut values: Value| {
        values.as_object_mut().unwrap().entry("config").or_insert(json!(STATE_ROUTE));
        values
    };
    for values in [
        json!({}),
        json!({ "config": format!("{STATE_ROUTE}\nunparsable") }),
        json!({ "config": "", "env": [{ "name": "RINGWAY_ROUTE", "value": "[{ state = true }]" }] }),
        json!({ "backup": { "url": "file:///tmp/a", "existingSecret": "a" } }),
        json!({ "backup": { "url": "s3://a", "existingSecret": "a", "readOnly": true } }),
        json!({ "persistence": { "enabled": true }, "config": format!("state_dir = '/tmp/a'\n{STATE_ROUTE}") }),
    ] {
        assert_refused(with_state(values), "acceptEphemeralState=true").await;
    }
    for values in [
        json!({ "acceptEphemeralState": true }),
        json!({ "persistence": { "enabled": true } }),
        json!({ "backup": { "url": "s3://a", "existingSecret": "a" } }),
        json!({ "config": format!("{STATE_ROUTE}\n[backup]\nurl = 's3://a'") }),
        json!({
            "volumes": [{ "name": "a", "persistentVolumeClaim": { "claimName": "a" } }],
            "volumeMounts": [{ "name": "a", "mountPath": "/var/lib/ringway" }],
        }),
    ] {
        assert!(stateful_set(&with_state(values)).await.contains("drain-in-turn"));
    }
}

#[tokio::test]
async fn pod_drains_once_an_earlier_pod_is_active() {
    // Each `ringway members` prints the next line of the file `views`, or its last one, and counts as a second.
    let ringway = r#"#!/bin/sh
        [ "$1" = members ] || exec echo "$* after $(($(wc -l <polls)))"
        echo >>polls
        head -n $(wc -l <polls) views | tail -n 1 | tr , '\n'"#;
    let commands = "sleep() { :; }; date() { echo $(wc -l <polls); }; uname() { echo $POD; }";
    let script = std::fs::read_to_string(chart().join("files/drain-in-turn")).unwrap();
    for (pod, views, polls) in [
        ("a-b-0", "a-b-0 active", 0),
        ("a-b-10", "NAME PHASE,a-b-9 active,a-b-10 active", 1),
        ("a-b-1", "a-b-0 draining,a-b-1 active\na-b-1 active\na-b-0 active,a-b-1 active", 3),
        ("a-b-1", "a-b-0 dead,a-b-1 active,a-b-2 active,other-0 active", 5),
        ("a-b-1", "a-b-0 draining,a-b-1 active", 12),
        ("a-b-1", "a-b-1 joining", 1),
    ] {
        let program = places::scratch_file("ringway", ringway).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        let dir = program.parent().unwrap();
        std::fs::write(dir.join("views"), format!("{views}\n")).unwrap();
        std::fs::write(dir.join("polls"), "").unwrap();

        let mut hook = Command::new("sh");
        hook.args(["-c", &format!("PATH=.:$PATH; {commands}\n{script}"), "drain-in-turn", "7", "5"]);
        let output = stdout_of(hook.current_dir(dir).env("POD", pod).output().await.unwrap());
        assert_eq!(output.trim(), format!("drain --deadline 7 after {polls}"), "{pod}: {views}");
    }
}

async fn parse_yaml(text: &str) -> Value {
    let mut python = Command::new(prepared::python("kubernetes").unwrap());
    python.args(["-c", "import json, sys, yaml; print(json.dumps(yaml.safe_load(sys.argv[1])))", text]);
    serde_json::from_str(&stdout_of(python.output().await.unwrap())).unwrap()
}

/// Runs an example's configuration with the prepared memory server. Ann writes, the node dies, and both users read.
async fn assert_keeps_graphs(config: &str, keys_path: &str) {
    let ann = run_ringway(&["api-key", "ann"]).await.unwrap();
    let bob = run_ringway(&["api-key", "bob"]).await.unwrap();
    let keys = places::scratch_file("api-keys", format!("{}{}", ann.stdout, bob.stdout)).unwrap();
    let [ann, bob] = [ann, bob].map(|key| Client::with_token(key.stderr.split_whitespace().last().unwrap()));
    let npx = r#""npx", "-y", "@modelcontextprotocol/server-memory""#;
    assert!(config.contains(npx), "{config}");
    let server = json!(prepared::npm("typescript").unwrap().bin("mcp-server-memory")).to_string();
    let config = config.replace(npx, &server).replace(keys_path, keys.to_str().unwrap());

    let mut cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let url = cluster.node("a").url("/memory");
    let entities = json!({ "entities": [{ "name": "teapot", "entityType": "thing", "observations": [] }] });
    let session = Session::open_as(ann.clone(), &url).await.unwrap();
    session.call(&url, 2, "create_entities", entities).await.unwrap();

    cluster.kill("a").await.unwrap();
    cluster.join("a").await.unwrap();
    let url = cluster.node("a").url("/memory");
    for (client, has_written) in [(ann, true), (bob, false)] {
        let session = Session::open_as(client, &url).await.unwrap();
        let graph = session.call(&url, 2, "read_graph", json!({})).await.unwrap();
        assert_eq!(graph.contains("teapot"), has_written, "{graph}");
    }
}

#[tokio::test]
#[ignore = "needs Helm, Python and Node.js"]
async fn stdio_example_of_the_guide_keeps_state() {
    let guide = std::fs::read_to_string(places::workspace().join("docs/guides/kubernetes.md")).unwrap();
    let example = guide.split("```").find(|block| block.contains("server-memory")).unwrap();
    let values = parse_yaml(example.strip_prefix("yaml").unwrap()).await;
    assert!(stateful_set(&values).await.contains("volumeClaimTemplates"));
    let rendered = stdout_of(helm(&["template", "--show-only", "templates/config.yaml"], &values).await);
    let config_map = parse_yaml(&rendered).await;
    assert_keeps_graphs(config_map["data"]["node.toml"].as_str().unwrap(), "/run/keys/api-keys").await;
}

#[tokio::test]
#[ignore = "needs Python and Node.js"]
async fn stdio_example_for_compose_keeps_state() {
    let compose = std::fs::read_to_string(places::workspace().join("deploy/compose-state.yaml")).unwrap();
    let variables = &parse_yaml(&compose).await["services"]["ringway-a"]["environment"];
    let [auth, route] = ["RINGWAY_AUTH", "RINGWAY_ROUTE"].map(|name| variables[name].as_str().unwrap());
    let config = format!("auth = {auth}\nroute = {route}\n");
    assert_keeps_graphs(&config, "/run/secrets/api-keys").await;
}

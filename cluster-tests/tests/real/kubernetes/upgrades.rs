//! Upgrades and rolls back the chart on a real API server, which fills in and keeps fields that a render does not show.

use serde_json::{Value, json};

use super::api_server::{ApiServer, Release};
use super::{STATE_ROUTE, chart, helm, released_chart, stdout_of};

/// The default of Helm 4, and the method of Helm 3.
const APPLY_METHODS: [(&str, &str); 2] =
    [("server", "--server-side=true"), ("client", "--server-side=false")];

/// Returns a setting other than the default for each value that an upgrade can change.
fn changed_values() -> Value {
    let text = include_str!("changed_values.json");
    serde_json::from_str(text).unwrap()
}

#[test]
fn every_value_is_toggled() {
    let schema = std::fs::read(chart().join("values.schema.json")).unwrap();
    let schema: Value = serde_json::from_slice(&schema).unwrap();
    let changed = changed_values();
    // Helm's own values, and those that the tests of refusals and editions change.
    let others = ["global", "enabled", "check", "edition", "persistence", "nameOverride", "fullnameOverride"];
    for name in schema["properties"].as_object().unwrap().keys() {
        let is_toggled = changed.as_array().unwrap().iter().any(|values| values.get(name).is_some());
        assert!(is_toggled || others.contains(&name.as_str()), "add {name} to changed_values.json");
    }
}

async fn define_monitoring_kinds(release: &Release<'_>) {
    for (kind, plural) in [("ServiceMonitor", "servicemonitors"), ("PrometheusRule", "prometheusrules")] {
        let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": { "name": format!("{plural}.monitoring.coreos.com") },
            "spec": {
                "group": "monitoring.coreos.com",
                "scope": "Namespaced",
                "names": { "kind": kind, "plural": plural },
                "versions": [{ "name": "v1", "served": true, "storage": true, "schema": { "openAPIV3Schema": schema } }],
            },
        });
        release.run_with_file("kubectl create", definition).await;
    }
}

/// Returns the name and content of the release's objects, beginning with the StatefulSet.
async fn objects(release: &Release<'_>) -> Vec<Value> {
    let kinds = "sts,cm,svc,sa,hpa,pdb,netpol,ing,servicemonitors,prometheusrules";
    let list = release.get(kinds).await;
    let content = |object: &Value| {
        let metadata = &object["metadata"];
        json!([object["spec"], object["data"], metadata["name"], metadata["annotations"]])
    };
    list["items"].as_array().unwrap().iter().map(content).collect()
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn each_value_turns_on_and_off_again() {
    let server = ApiServer::start().await;
    let release = server.release("values").await;
    define_monitoring_kinds(&release).await;
    release.run("kubectl create priorityclass high").await;
    release.run("kubectl create serviceaccount existing").await;
    release.upgrade("", json!({})).await;
    let off = objects(&release).await;

    for values in changed_values().as_array().unwrap() {
        release.upgrade("", values.clone()).await;
        let on = objects(&release).await;
        assert_ne!(on, off, "{values} has no effect");
        assert_eq!(on[0][0]["replicas"], values["replicas"].as_u64().unwrap_or(3), "{values}");
        stdout_of(release.try_create_pod(&on[0][0]).await);

        release.upgrade("--reset-values", json!({})).await;
        assert_eq!(objects(&release).await, off, "{values}");
    }
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn rollbacks_restore_the_stateful_set() {
    let server = ApiServer::start().await;
    let charts = [("released", released_chart().await), ("new", chart())];
    for (method, flag) in APPLY_METHODS {
        for (age, first_chart) in &charts {
            let release = server.release(&format!("{method}-{age}")).await;
            stdout_of(release.try_upgrade(first_chart, flag, &json!({})).await);
            let off = release.spec().await;
            let values = json!({ "serviceAccount": { "create": true }, "autoscaling": { "enabled": true } });
            release.upgrade("--reuse-values", values).await;
            let on = release.spec().await;
            assert_eq!(on["replicas"], 3);

            for expected in [off, on] {
                release.run("helm rollback ringway").await;
                assert_eq!(release.spec().await, expected, "{method}, {age}");
                stdout_of(release.try_create_pod(&expected).await);
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn autoscaling_keeps_the_live_count() {
    let server = ApiServer::start().await;
    let autoscaling = json!({ "autoscaling": { "enabled": true } });
    for (method, flag) in APPLY_METHODS {
        let release = server.release(method).await;
        release.upgrade(flag, json!({ "replicas": 5 })).await;
        release.upgrade("", autoscaling.clone()).await;
        release.upgrade("--reuse-values", json!({ "drainSeconds": 9 })).await;
        assert_eq!(release.spec().await["replicas"], 5);
        release.run("kubectl scale statefulset ringway --replicas 7").await;
        release.upgrade("", autoscaling.clone()).await;
        assert_eq!(release.spec().await["replicas"], 7);

        // A release whose manifest lacks the field `replicas`.
        let old = server.release(&format!("{method}-old")).await;
        let released = released_chart().await;
        stdout_of(old.try_upgrade(&released, flag, &autoscaling).await);
        old.run("kubectl annotate hpa ringway ringway/replicas-").await;
        stdout_of(old.try_upgrade(&released, flag, &autoscaling).await);
        old.run("kubectl scale statefulset ringway --replicas 4").await;
        old.upgrade("--reuse-values", json!({})).await;
        old.run("helm rollback ringway").await;
        assert_eq!(old.spec().await["replicas"], 4);
    }

    // The manual's steps for a chart that is rendered without a cluster.
    let release = server.release("rendered").await;
    let template = ["template", "--show-only", "templates/statefulset.yaml"];
    release.run_with_file("kubectl apply", stdout_of(helm(&template, &json!({})).await)).await;
    for line in ["kubectl apply set-last-applied", "kubectl apply"] {
        release.run_with_file(line, stdout_of(helm(&template, &autoscaling).await)).await;
    }
    assert_eq!(release.spec().await["replicas"], 3);
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn refuses_changes_that_lose_state() {
    let server = ApiServer::start().await;
    let release = server.release("three").await;
    release.upgrade("", json!({ "config": STATE_ROUTE, "acceptEphemeralState": true })).await;
    release.start_pods().await;
    let new_pod = json!({ "drainSeconds": 9 });
    for (changes, message) in [
        (json!({ "replicas": 1, "drainSeconds": 9 }), "removed and replaced"),
        (
            json!({ "autoscaling": { "enabled": true, "min": 1, "max": 1 }, "zone": "a" }),
            "removed and replaced",
        ),
        (json!({ "replicas": 0 }), "no ready pod"),
        (json!({ "fullnameOverride": "other" }), "without the state of ringway"),
        (json!({ "config": format!("cluster = 'other'\n{STATE_ROUTE}") }), "another cluster name"),
    ] {
        release.assert_refused(changes, message).await;
    }

    // A reduction during a rollout, and a rollout during a reduction.
    release.run("kubectl label pod ringway-0 controller-revision-hash=old").await;
    release.assert_refused(json!({ "replicas": 2 }), "removed and replaced").await;
    release.run("kubectl label pod ringway-0 controller-revision-hash-").await;
    release.upgrade("--reuse-values", json!({ "replicas": 2 })).await;
    release.assert_refused(new_pod.clone(), "removed and replaced").await;
    release.run("kubectl delete pod ringway-2").await;

    release.set_ready(0, "False").await;
    release.assert_refused(new_pod.clone(), "no ready pod").await;
    release.set_ready(0, "True").await;
    release.upgrade("--reuse-values", json!({ "replicas": 1 })).await;
    release.run("kubectl delete pod ringway-1").await;
    release.assert_refused(new_pod.clone(), "no ready pod").await;
    release.upgrade("--reuse-values", json!({ "replicas": 2, "drainSeconds": 9 })).await;

    let rollback = release.command("helm rollback ringway").output().await.unwrap();
    let error = String::from_utf8_lossy(&rollback.stderr);
    assert!(error.contains("could lose all state"), "{error}");
    let cancel = error.split('`').nth(1).unwrap();
    release.run(cancel).await;
    assert_eq!(release.spec().await["replicas"], 2);
    release.upgrade("--reuse-values", json!({ "replicas": 0, "check": { "state": false } })).await;

    let single = server.release("single").await;
    single
        .upgrade("", json!({ "config": STATE_ROUTE, "replicas": 1, "persistence": { "enabled": true } }))
        .await;
    single.start_pods().await;
    single.upgrade("--reuse-values", new_pod).await;
    single.run("helm rollback ringway").await;
    let moved = format!("state_dir = '/var/lib/ringway/other'\n{STATE_ROUTE}");
    single.assert_refused(json!({ "config": moved }), "no ready pod").await;
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn refuses_changes_that_break_the_stateful_set() {
    let server = ApiServer::start().await;
    let release = server.release("fixed").await;
    // The API server stores this size as 1Gi.
    release.upgrade("", json!({ "persistence": { "enabled": true, "size": "1024Mi" } })).await;
    release.upgrade("--reuse-values", json!({ "serviceAccount": { "create": true } })).await;
    for (changes, message) in [
        (json!({ "persistence": { "enabled": false } }), "can't change persistence.enabled"),
        (json!({ "persistence": { "size": "2Gi" } }), "can't change persistence.size"),
        (json!({ "persistence": { "storageClass": "fast" } }), "can't change persistence.storageClass"),
        (json!({ "nameOverride": "other", "fullnameOverride": "ringway" }), "can't change nameOverride"),
        (
            json!({ "serviceAccount": { "create": false, "name": "ringway" } }),
            "would delete the ServiceAccount",
        ),
        (json!({ "serviceAccount": { "create": false, "name": "typo" } }), "has no ServiceAccount typo"),
    ] {
        release.assert_refused(changes, message).await;
    }
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn check_pod_is_rejected_like_the_nodes() {
    let server = ApiServer::start().await;
    let release = server.release("limited").await;
    release.run("kubectl label namespace limited pod-security.kubernetes.io/enforce=restricted").await;
    let limits = json!({ "limits": [{ "type": "Container", "max": { "memory": "2Gi" } }] });
    let range =
        json!({ "apiVersion": "v1", "kind": "LimitRange", "metadata": { "name": "a" }, "spec": limits });
    release.run_with_file("kubectl create", range).await;
    release.upgrade("", json!({})).await;

    for (setting, expected) in [
        ("resources.limits.memory=2Gi", "created"),
        ("resources.limits.memory=3Gi", "maximum memory usage"),
        ("sidecars[0].name=a,sidecars[0].image=a", "violates PodSecurity"),
    ] {
        // Nothing runs the Job here, so the upgrade times out and leaves it.
        let mut upgrade = release.command(&format!("helm upgrade ringway --timeout 1s --set {setting}"));
        assert!(!upgrade.arg(chart()).output().await.unwrap().status.success());
        let verdict = release.try_create_pod(&release.get("jobs").await["items"][0]["spec"]).await;
        assert!(format!("{verdict:?}").contains(expected), "{setting}: {verdict:?}");
        release.run("kubectl delete jobs --all").await;
    }
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn check_pod_gets_the_previous_commands() {
    let server = ApiServer::start().await;
    let release = server.release("commands").await;
    let config = |program| format!("[[route]]\npath = '/a'\ncommand = ['{program}']");
    release.upgrade("", json!({ "config": config("old") })).await;
    let mut upgrade = release.command("helm upgrade ringway --timeout 1s");
    assert!(
        !upgrade
            .arg(format!("--set-literal=config={}", config("new")))
            .arg(chart())
            .output()
            .await
            .unwrap()
            .status
            .success()
    );

    let job = &release.get("jobs").await["items"][0]["spec"];
    let pod = &job["template"];
    assert!(pod["metadata"]["annotations"]["ringway/previous"].as_str().unwrap().contains(&config("old")));
    assert_eq!(pod["spec"].to_string().matches("previous.toml").count(), 2, "{pod}");
    assert_eq!(pod["spec"]["containers"][0]["resources"]["limits"]["memory"], "1Gi");
    stdout_of(release.try_create_pod(job).await);
}

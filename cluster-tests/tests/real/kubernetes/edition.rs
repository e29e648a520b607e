//! Tests the way from 0.8.0, whose pods are safe only with edition 2027.3, and whose volumes need it for one start.

use cluster_tests::real::EDITION;
use serde_json::{Value, json};

use super::api_server::{ApiServer, Release};
use super::{assert_refused, chart, helm, released_chart, stateful_set, stdout_of};

fn image(tag: &str) -> Value {
    json!({ "image": { "tag": tag } })
}

/// Returns the edition that a pod of this StatefulSet gets as a variable.
fn variable(spec: &Value) -> Option<&str> {
    let variables = spec["template"]["spec"]["containers"][0]["env"].as_array().unwrap();
    variables.iter().find(|variable| variable["name"] == "RINGWAY_EDITION")?["value"].as_str()
}

/// Returns the file that a pod of this StatefulSet would reload; `None` if its ConfigMap is gone.
async fn file(release: &Release<'_>, spec: &Value) -> Option<String> {
    let volumes = spec["template"]["spec"]["volumes"].as_array().unwrap();
    let name = &volumes.iter().find(|volume| volume["name"] == "config").unwrap()["configMap"]["name"];
    let maps = release.get("configmaps").await;
    let map = maps["items"].as_array().unwrap().iter().find(|map| map["metadata"]["name"] == *name)?;
    Some(map["data"]["node.toml"].as_str().unwrap().to_owned())
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn chart_accepts_only_the_last_edition() {
    let rendered = stdout_of(helm(&["template"], &json!({})).await);
    assert!(!rendered.to_lowercase().contains("edition"), "{rendered}");

    for values in [
        json!({ "edition": EDITION }),
        json!({ "edition": 2027.3, "config": "edition = 2027.3" }),
        json!({ "config": "edition = '2027.3'" }),
        json!({ "edition": EDITION, "image": { "tag": "0.8.0" } }),
    ] {
        assert!(stateful_set(&values).await.contains(r#"RINGWAY_EDITION value: "2027.3""#), "{values}");
    }
    for values in [
        json!({ "edition": "2027.1" }),
        json!({ "edition": 2027.1 }),
        json!({ "edition": EDITION, "config": "edition = '2027.1'" }),
        json!({ "env": [{ "name": "RINGWAY_EDITION", "value": "2027.1" }] }),
    ] {
        assert_refused(values, r#"edition "2027.1" was removed. With chart and image 0.8.0"#).await;
    }
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn chart_refuses_unsafe_images() {
    assert_refused(json!({ "edition": EDITION, "image": { "tag": "v0.7.0" } }), "older than 0.8.0").await;
    assert_refused(image("0.8.0"), r#"unsafe defaults without the value edition: "2027.3""#).await;
    for values in [image("0.10.0"), json!({ "image": { "repository": "tools", "tag": "0.7.0" } })] {
        stateful_set(&values).await;
    }
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn release_with_the_edition_upgrades_without_a_step() {
    let server = ApiServer::start().await;
    let release = server.release("upgraded").await;
    stdout_of(release.try_upgrade(&released_chart().await, "", &json!({})).await);
    let old = release.spec().await;
    let old_file = file(&release, &old).await;
    assert!(old_file.as_ref().unwrap().contains(EDITION));

    for (flags, values) in [
        ("--reuse-values", json!({})),
        ("--reset-values", image("0.8.0")),
        ("--reset-values", json!({ "nameOverride": "renamed" })),
        ("--reset-values", json!({})),
    ] {
        release.upgrade(flags, values.clone()).await;
        let sets = release.get("statefulsets").await;
        assert_eq!(variable(&sets["items"][0]["spec"]), Some(EDITION), "{values}");
        assert_eq!(file(&release, &old).await, None, "the old pods would reload");
    }

    release.run("helm rollback ringway 1").await;
    assert_eq!(release.spec().await, old);
    assert_eq!(file(&release, &old).await, old_file);

    // Adding volumes takes a new StatefulSet.
    release.run("kubectl delete statefulset ringway").await;
    release.upgrade("", json!({ "persistence": { "enabled": true } })).await;
    assert_eq!(variable(&release.spec().await), Some(EDITION));
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn new_release_gets_the_edition_only_for_0_8_0() {
    let server = ApiServer::start().await;
    let release = server.release("new").await;
    for _ in ["install", "upgrade"] {
        release.upgrade("", json!({})).await;
        assert_eq!(variable(&release.spec().await), None);
    }
    release.upgrade("", image("0.8.0")).await;
    assert_eq!(variable(&release.spec().await), Some(EDITION));

    release.run("helm rollback ringway 1").await;
    stdout_of(release.try_upgrade(&released_chart().await, "--reset-values", &json!({})).await);
    assert!(file(&release, &release.spec().await).await.unwrap().contains(EDITION));

    let derived = json!({ "image": { "repository": "tools", "tag": "1" } });
    let release = server.release("derived").await;
    release.upgrade("", derived.clone()).await;
    assert_eq!(variable(&release.spec().await), Some(EDITION));

    // A claim that is left may have earlier defaults, which only the node can tell.
    release.run("helm uninstall ringway").await;
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
    let metadata = json!({ "name": "state-ringway-0" });
    let claim =
        json!({ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec });
    release.run_with_file("kubectl create", claim).await;
    release.upgrade("", derived).await;
    assert_eq!(variable(&release.spec().await), None);
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn release_with_earlier_defaults_needs_a_choice() {
    let server = ApiServer::start().await;
    let released = released_chart().await;
    for (name, edition, keeps_home) in [("first", "2026", true), ("later", "2027.1", false)] {
        let release = server.release(name).await;
        stdout_of(release.try_upgrade(&released, "", &json!({ "edition": edition })).await);
        release.assert_refused(json!({}), &format!("edition {edition:?} was removed")).await;

        for values in [json!({}), image("0.8.0"), image("latest")] {
            let output = release.try_upgrade(&chart(), "--reset-values", &values).await;
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(error.contains(&format!("earlier defaults of edition {edition}.")), "{output:?}");
            assert!(error.contains(r#"edition: "2027.3""#), "{error}");
            assert_eq!(error.contains(r#"home = "shared""#), keeps_home, "{error}");
        }
        release.upgrade("--reuse-values", json!({ "edition": EDITION })).await;
        assert_eq!(variable(&release.spec().await), Some(EDITION));
    }

    let release = server.release("image").await;
    stdout_of(release.try_upgrade(&released, "", &image("0.7.0")).await);
    let values = json!({ "edition": EDITION, "image": { "tag": "" } });
    release.assert_refused(values, "runs ringway:0.7.0, which is older than 0.8.0").await;
}

#[tokio::test]
#[ignore = "needs Helm and Kubernetes"]
async fn rendered_upgrade_checks_the_old_pods_file_and_leaves_it() {
    let server = ApiServer::start().await;
    let release = server.release("rendered").await;
    let template = "helm template ringway --set secret.existing=ringway";
    let mut render = release.command(&format!("{template} --no-hooks --set edition={EDITION}"));
    let manifest = stdout_of(render.arg(released_chart().await).output().await.unwrap());
    release.run_with_file("kubectl apply", manifest).await;
    let old = release.spec().await;
    let old_file = file(&release, &old).await.unwrap();

    let manifest = stdout_of(release.command(template).arg(chart()).output().await.unwrap());
    release.run_with_file("kubectl apply", manifest).await;
    assert_eq!(file(&release, &old).await.unwrap(), old_file);
    assert_eq!(variable(&release.spec().await), None);

    let jobs = release.get("jobs").await;
    let variables = jobs["items"][0]["spec"]["template"]["spec"]["containers"][0]["env"].as_array().unwrap();
    let earlier = variables.iter().find(|variable| variable["name"] == "RINGWAY_EARLIER_CONFIG").unwrap();
    let source = &earlier["valueFrom"]["configMapKeyRef"];
    let map = release.get(&format!("configmap/{}", source["name"].as_str().unwrap())).await;
    assert_eq!(map["data"][source["key"].as_str().unwrap()], old_file);
}

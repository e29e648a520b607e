//! Validates the Helm chart and the plain YAML rendered from it. `RINGWAY_WRITE_KUBERNETES=1` regenerates that file.

mod api_server;
mod edition;
mod memory;
mod state;
mod upgrades;

use std::path::PathBuf;
use std::process::Output;

use cluster_tests::real::{places, prepared, run_ringway};
use serde_json::{Value, json};
use tokio::process::Command;

/// The comment header of the rendered YAML.
const HEAD: &str = "\
# Three nodes in front of an MCP server, without Helm. Set the image, the selector of the Service ringway-servers,
# and the servers' port (3001) in that Service and in the ConfigMap. Then:
#
#   kubectl create secret generic ringway --from-literal=cluster.key=\"$(ringway secret)\" \\
#       --from-literal=admin.token=\"$(openssl rand -hex 32)\"
#   kubectl apply -f deploy/kubernetes.yaml
#
# To update an installation of 0.8.0, first read docs/kubernetes.md#edition.
#
# Made from deploy/helm/ringway; a test compares the two.
";

/// Includes booleans and numbers where Kubernetes needs strings.
const EVERYTHING: &str = "autoscaling.enabled=true,config=log=\"debug\",sidecars[0].name=a,\
    sidecars[0].image=b,persistence.enabled=true,serviceAccount.create=true,check.connect=true,\
    ingress.enabled=true,ingress.hosts[0].host=mcp.example.com,imagePullSecrets[0].name=c,\
    podAnnotations.a=true,podLabels.a=1,nodeSelector.a=true,service.annotations.a=1,ingress.annotations.a=1,\
    serviceAccount.annotations.a=1,env[0].name=A,env[0].value=1,sidecars[0].env[0].name=A,\
    sidecars[0].env[0].value=false,tolerations[0].key=a,tolerations[0].value=true,zoneLookup=true,\
    backup.url=s3://a/b,backup.existingSecret=a";

const STATE_ROUTE: &str = "[[route]]\npath = '/a'\ncommand = ['a']\nstate = true";

fn chart() -> PathBuf {
    places::workspace().join("deploy/helm/ringway")
}

/// Returns a copy of the chart of 0.8.0.
async fn released_chart() -> PathBuf {
    let mut releases = include_str!("../../released/commits").lines();
    let commit = releases.find_map(|line| line.strip_prefix("0.8.0")).unwrap().trim();
    let mut git = Command::new("git");
    git.args(["archive", &format!("{commit}:deploy/helm/ringway")]).current_dir(places::workspace());
    let archive = stdout_of(git.output().await.unwrap());
    let dir = places::scratch("chart").unwrap();
    tar::Archive::new(archive.as_bytes()).unpack(&dir).unwrap();
    dir
}

/// A chart can't read files outside its directory.
#[test]
fn chart_has_the_current_alert_rules() {
    let deploy = places::workspace().join("deploy");
    let original = std::fs::read(deploy.join("prometheus/alerts.yml")).unwrap();
    let copy = std::fs::read(deploy.join("helm/ringway/files/alerts.yml")).unwrap();
    assert!(original == copy, "copy deploy/prometheus/alerts.yml to deploy/helm/ringway/files/");
}

#[tokio::test]
#[ignore = "needs Helm and Python"]
async fn chart_is_valid_and_matches_plain_yaml() {
    let helm = prepared::program("helm").unwrap();
    let python = prepared::python("kubernetes").unwrap();
    let chart = chart();
    stdout_of(Command::new(&helm).args(["lint", "--strict"]).arg(&chart).output().await.unwrap());

    let dir = places::scratch("kubernetes").unwrap();
    let render = async |settings: &str| {
        let mut template = Command::new(&helm);
        template.args(["template", "ringway"]).arg(&chart).args(["--set", settings]);
        stdout_of(template.output().await.unwrap())
    };
    let without_hooks = "secret.existing=ringway,check.config=false,servers.selector.app=mcp";
    let plain = HEAD.to_owned() + &render(without_hooks).await;
    let everything = render(EVERYTHING).await;
    assert!(everything == render(EVERYTHING).await, "two renders differ");
    for (name, yaml) in [("plain", &plain), ("everything", &everything)] {
        let file = dir.join(format!("{name}.yaml"));
        std::fs::write(&file, yaml).unwrap();
        let validate = python.with_file_name("kubernetes-validate");
        stdout_of(Command::new(validate).arg("--strict").arg(&file).output().await.unwrap());
    }
    let monitoring = render("serviceMonitor=true,prometheusRule=true,monitoringLabels.a=1").await;
    assert!(monitoring.contains(r#" a: "1""#), "{monitoring}");
    assert!(monitoring.contains("kind: ServiceMonitor"));
    assert!(monitoring.contains(r#"job="ringway-peers"} == 0"#), "{monitoring}");

    assert!(plain.contains("RINGWAY_LOG_FORMAT"));
    assert!(!render("config=log_format=\"text\"").await.contains("RINGWAY_LOG_FORMAT"));
    let inverted = ["--set", "autoscaling.enabled=true,autoscaling.min=5,autoscaling.max=2"];
    let refused = Command::new(&helm).arg("template").arg(&chart).args(inverted).output().await.unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("is above autoscaling.max"));

    let committed = places::workspace().join("deploy/kubernetes.yaml");
    if std::env::var_os("RINGWAY_WRITE_KUBERNETES").is_some() {
        std::fs::write(&committed, &plain).unwrap();
    }
    let committed = std::fs::read_to_string(committed).unwrap();
    let how = "RINGWAY_WRITE_KUBERNETES=1 .ci/slow-tests chart_is_valid writes it";
    assert!(committed == plain, "deploy/kubernetes.yaml is not the chart's output: {how}");
}

/// Asserts that a command succeeded and returns its stdout.
fn stdout_of(output: Output) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// Runs `helm` with these arguments, the chart and these values.
async fn helm(arguments: &[&str], values: &Value) -> Output {
    let file = places::scratch_file("values.json", values.to_string()).unwrap();
    let mut command = Command::new(prepared::program("helm").unwrap());
    command.args(arguments).arg("ringway").arg(chart());
    command.arg("--values").arg(file).env("KUBECONFIG", "/dev/null").output().await.unwrap()
}

/// Returns the nodes' StatefulSet, with each run of white space as one space.
async fn stateful_set(values: &Value) -> String {
    let yaml = stdout_of(helm(&["template", "--show-only", "templates/statefulset.yaml"], values).await);
    yaml.split_whitespace().collect::<Vec<_>>().join(" ")
}

async fn assert_refused(values: Value, message: &str) {
    let output = helm(&["template"], &values).await;
    assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{values}: {output:?}");
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn chart_derives_grace_period_from_drain_timeout() {
    let config = |time: &str| format!("drain_timeout = '{time}'\n");
    let variable = json!([{ "name": "RINGWAY_DRAIN_TIMEOUT", "value": "7200s" }]);
    let reference = json!([{
        "name": "RINGWAY_DRAIN_TIMEOUT",
        "valueFrom": { "configMapKeyRef": { "name": "a", "key": "b" } },
    }]);
    // The values, the node's timeout, the hook's deadline, and whether the notes warn.
    let cases = [
        (json!({ "drainSeconds": 600 }), Some(600), 600, false),
        (json!({ "config": config("1.5h 2min500ms") }), Some(5521), 5521, false),
        (json!({ "config": config("20s") }), Some(20), 20, false),
        (json!({ "config": config("10m") + "unparsable" }), Some(600), 600, false),
        (json!({ "config": config("10m"), "env": variable }), Some(7200), 7200, false),
        (json!({ "config": config("10m"), "drainSeconds": 90 }), Some(600), 600, true),
        (json!({ "config": config("20s"), "drainSeconds": 90 }), Some(20), 90, true),
        (json!({ "env": reference }), None, 60, true),
    ];
    for (values, timeout, deadline, warns) in cases {
        let output = stdout_of(helm(&["install", "--dry-run=client", "--no-hooks"], &values).await);
        let text = output.split_whitespace().collect::<Vec<_>>().join(" ");
        let source = timeout.map_or("valueFrom:".to_owned(), |seconds| format!("value: {seconds}s"));
        for expected in [
            format!("RINGWAY_DRAIN_TIMEOUT {source}"),
            format!("--deadline, \"{deadline}\""),
            format!("terminationGracePeriodSeconds: {} affinity:", deadline + 15),
            format!("terminationGracePeriodSeconds: {} lifecycle:", deadline.min(60) + 15),
        ] {
            assert!(text.contains(&expected), "{values} lacks `{expected}`:\n{output}");
        }
        assert_eq!(text.contains("Set the time in one place"), warns, "{values}");
    }
    for time in ["60", "5M", "24h1s"] {
        assert_refused(json!({ "config": config(time) }), "not a time of at most a day").await;
    }
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn chart_gives_nodes_their_zone() {
    let label = "RINGWAY_ZONE valueFrom: fieldRef: fieldPath: metadata.labels['topology.kubernetes.io/zone']";
    // `--reuse-values` leaves newer values unset.
    assert!(stateful_set(&json!({ "zone": null, "zoneLookup": null })).await.contains(label));
    assert!(stateful_set(&json!({ "zone": 0 })).await.contains(r#"RINGWAY_ZONE value: "0""#));
    assert!(!stateful_set(&json!({ "config": "zone = 'a'" })).await.contains("RINGWAY_ZONE"));

    let lookup = stateful_set(&json!({ "zoneLookup": true, "serviceAccount": { "name": "a" } })).await;
    assert!(lookup.contains("RINGWAY_ZONE value: ${file:/run/ringway-zone/name:-}"), "{lookup}");
    let (init, node) = lookup.split_once(" containers:").unwrap();
    assert!(init.contains("mountPath: /run/account") && !node.contains("/run/account"), "{lookup}");
    assert!(node.contains("mountPath: /run/ringway-zone"), "{lookup}");
    assert_refused(json!({ "zoneLookup": true }), "needs a service account").await;
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn chart_spreads_pods_by_default() {
    let key = "preferredDuringSchedulingIgnoredDuringExecution";
    let term = json!({ "weight": 50, "podAffinityTerm": { "topologyKey": "rack" } });
    let spread = stateful_set(&json!({ "affinity": { "podAntiAffinity": { key: [term] } } })).await;
    for expected in [
        "topology.kubernetes.io/zone whenUnsatisfiable: ScheduleAnyway",
        "kubernetes.io/hostname weight: 1",
        "rack weight: 50",
    ] {
        assert!(spread.contains(expected), "no `{expected}`: {spread}");
    }
    let own = stateful_set(&json!({ "topologySpreadConstraints": [{ "topologyKey": "rack" }] })).await;
    assert_eq!(own.matches("topologyKey").count(), 1, "{own}");
}

#[tokio::test]
async fn zone_lookup_writes_the_label_or_fails() {
    let script = std::fs::read_to_string(places::workspace().join("deploy/helm/ringway/files/read-zone"));
    let script = format!("curl() {{ printf %s \"$NODE\"; return $STATUS; }}\n{}", script.unwrap());
    let label = "topology.kubernetes.io/zone";
    let node = |labels: Value| {
        let annotations = json!({ "applied": json!({ label: "stale" }).to_string() });
        let fields = json!({ format!("f:{label}"): {} });
        json!({ "metadata": { "annotations": annotations, "labels": labels, "managedFields": [fields] } })
    };
    let zoned = node(json!({ label: "eu-1a" }));
    for (response, status, zone) in [
        (zoned.to_string(), 0, Some("eu-1a")),
        (format!("{zoned:#}"), 0, Some("eu-1a")),
        (node(json!({})).to_string(), 0, None),
        (String::new(), 22, None),
    ] {
        let dir = places::scratch("zone").unwrap();
        std::fs::write(dir.join("token"), "token").unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", &script, "read-zone", ".", "zone"]).current_dir(&dir);
        command.envs([("KUBERNETES_SERVICE_HOST", "::1"), ("KUBERNETES_SERVICE_PORT", "1")]);
        command.envs([("NODE_NAME", "a"), ("NODE", &response), ("STATUS", &status.to_string())]);
        assert_eq!(command.output().await.unwrap().status.code(), Some(status));
        assert_eq!(std::fs::read_to_string(dir.join("zone")).ok().as_deref(), zone, "{response}");
    }
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn chart_gives_a_valid_backup_setting() {
    assert_refused(json!({ "backup": { "url": "s3://a/b" } }), "needs backup.existingSecret").await;
    let options = json!({ "region": "eu-west-1", "disable_bulk_delete": true });
    let backup = json!({ "url": "s3://a/b", "existingSecret": "a", "options": options, "readOnly": true });
    let yaml = stateful_set(&json!({ "backup": backup })).await;
    let setting = yaml.split_once("RINGWAY_BACKUP value: '").expect(&yaml).1.split('\'').next().unwrap();

    let key = places::scratch_file("backup.key", run_ringway(&["secret"]).await.unwrap().stdout).unwrap();
    let config = key.with_file_name("node.toml");
    std::fs::write(&config, format!("backup = {}", setting.replace("/run/ringway-backup/", ""))).unwrap();
    let checked = run_ringway(&["check", config.to_str().unwrap()]).await.unwrap().assert_code(0);
    assert!(checked.stdout.contains("only reads the backup in s3://a/b"), "{checked:?}");
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn chart_keeps_package_caches_on_the_volume() {
    let enabled = json!({ "enabled": true });
    let own_tmp = json!([{ "name": "home", "mountPath": "/tmp" }]);
    let installer =
        json!([{ "name": "a", "image": "b", "volumeMounts": [{ "name": "tmp", "mountPath": "/a" }] }]);
    for (values, is_kept) in [
        (json!({}), false),
        (json!({ "persistence": enabled }), true),
        (json!({ "persistence": enabled, "volumeMounts": own_tmp }), false),
        (json!({ "persistence": enabled, "initContainers": installer }), false),
    ] {
        assert_eq!(stateful_set(&values).await.contains("/tmp/.npm name: state"), is_kept, "{values}");
    }
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn chart_requires_programs_unless_turned_off() {
    for (values, count) in [(json!({}), 1), (json!({ "check": { "programs": false } }), 0)] {
        let yaml = stdout_of(helm(&["template"], &values).await);
        assert_eq!(yaml.matches("RINGWAY_REQUIRE_PROGRAMS").count(), count, "{values}");
    }
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn chart_renders_the_manuals_examples() {
    let page = std::fs::read_to_string(places::workspace().join("docs/kubernetes.md")).unwrap();
    let blocks: Vec<_> = page.split("```yaml\n").skip(1).collect();
    assert!(!blocks.is_empty(), "the page has no example");

    for block in blocks {
        let (values, _) = block.split_once("```").unwrap();
        let file = places::scratch_file("values.yaml", values).unwrap();
        let mut command = Command::new(prepared::program("helm").unwrap());
        command.args(["template", "ringway"]).arg(chart()).arg("--values").arg(file);
        let output = command.env("KUBECONFIG", "/dev/null").output().await.unwrap();
        assert!(output.status.success(), "{values}{}", String::from_utf8_lossy(&output.stderr));
    }
}

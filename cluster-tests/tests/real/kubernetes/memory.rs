//! Tests the chart's memory request and limit, and autoscaling by memory.

use serde_json::{Value, json};

use super::{assert_refused, helm, stateful_set, stdout_of};

fn stdio_route(settings: &str) -> String {
    format!("[[route]]\npath = '/a'\ncommand = ['a']\n{settings}\n")
}

fn resources(request: &str, limit: &str) -> Value {
    json!({ "requests": { "memory": request }, "limits": { "memory": limit } })
}

async fn assert_memory(values: &Value, request: &str, limit: &str) {
    let yaml = stateful_set(values).await;
    let expected = format!("limits: memory: {limit} requests: cpu: 250m memory: {request} ");
    assert!(yaml.contains(&expected), "{values} lacks `{expected}`: {yaml}");
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn memory_follows_stdio_routes() {
    for (config, request, limit) in [
        (String::new(), "64Mi", "1024Mi"),
        (stdio_route("max_sessions = 20\nspare = 5"), "1408Mi", "2304Mi"),
        (stdio_route(""), "1024Mi", "16160Mi"),
        (stdio_route("").repeat(2), "1024Mi", "32160Mi"),
        (format!("max_sessions = 2\n{}", stdio_route("")), "256Mi", "1152Mi"),
        (stdio_route("max_sessions = 20\nstate = 'shared'"), "192Mi", "2304Mi"),
    ] {
        let values = json!({ "config": config, "acceptEphemeralState": true });
        assert_memory(&values, request, limit).await;
    }
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn explicit_memory_takes_precedence() {
    let config = stdio_route("max_sessions = 20");
    for (resources, request, limit) in [
        (resources("64Mi", "auto"), "64Mi", "2304Mi"),
        (resources("2400M", "auto"), "2400M", "2304Mi"),
        (resources("2.5G", "auto"), "2.5G", "2.5G"),
        (resources("auto", "1Gi"), "1Gi", "1Gi"),
        (resources("auto", "4Gi"), "1408Mi", "4Gi"),
    ] {
        let values = json!({ "config": config, "resources": resources });
        assert_memory(&values, request, limit).await;
    }
}

#[tokio::test]
#[ignore = "needs Helm"]
async fn autoscaling_needs_a_reachable_memory_target() {
    let autoscaling = json!({ "enabled": true, "memoryPercent": 80 });
    let mut values = json!({ "config": stdio_route("max_sessions = 20"), "autoscaling": autoscaling });
    assert_memory(&values, "1408Mi", "2304Mi").await;
    let yaml = stdout_of(helm(&["template"], &values).await);
    assert!(yaml.contains("name: memory") && yaml.contains("averageUtilization: 80"), "{yaml}");

    for (request, message) in [("64Mi", "without any server"), ("1Gi", "beyond 80% of its memory limit")] {
        values["resources"] = resources(request, "1Gi");
        assert_refused(values.clone(), message).await;
    }
}

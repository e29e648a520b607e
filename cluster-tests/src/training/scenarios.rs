//! The training's client scenarios and their weights. Calls in open sessions dominate, most with small results.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::client::{Client, Stream, call_params};
use super::connection::Connection;
use super::deployment::{Deployment, JOBS, LOCAL, MERGED, SITE, SSE, TEAM, TOOLS};
use super::sdk::Request;
use super::web::PAGE_LEN_MAX;
use crate::dice::SeededRng;
use crate::real::HttpResponse;
use crate::real::http_sse::SseClient;

/// One client's behavior, from its first request to its last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scenario {
    /// A session with many calls and an open GET stream.
    Work,
    /// A short session that lists tools, resources and prompts, and makes a few calls.
    Browse,
    /// A GET stream that receives notifications and is resumed once.
    Listen,
    /// Calls with progress, sampling and elicitation.
    Interactive,
    /// Large arguments and results.
    Documents,
    /// Sessionless requests.
    Modern,
    /// A session with a stdio upstream.
    Stdio,
    /// A session on a merged route.
    Merged,
    /// A session with an HTTP+SSE upstream.
    SseServer,
    SseClient,
    /// Plain HTTP requests.
    Site,
}

/// The weight of each scenario, out of 95.
pub(super) const SHARES: [(Scenario, usize); 11] = [
    (Scenario::Work, 24),
    (Scenario::Browse, 40),
    (Scenario::Listen, 5),
    (Scenario::Interactive, 3),
    (Scenario::Documents, 3),
    (Scenario::Modern, 8),
    (Scenario::Stdio, 3),
    (Scenario::Merged, 3),
    (Scenario::SseServer, 1),
    (Scenario::SseClient, 1),
    (Scenario::Site, 4),
];

impl Scenario {
    /// Runs the scenario. Fails on any unexpected response.
    pub(super) async fn run(
        self,
        deployment: &Deployment,
        mut rng: SeededRng,
        calls: usize,
    ) -> anyhow::Result<()> {
        let route = [TOOLS, TEAM][rng.below(2)];
        match self {
            Scenario::Work => work(Client::open(deployment, route, rng).await?, calls).await,
            Scenario::Browse => browse(Client::open(deployment, route, rng).await?).await,
            Scenario::Listen => listen(Client::open(deployment, route, rng).await?).await,
            Scenario::Interactive => interactive(Client::open(deployment, TOOLS, rng).await?).await,
            Scenario::Documents => documents(Client::open(deployment, route, rng).await?).await,
            Scenario::Modern => modern(Client::modern(deployment, route, rng), calls).await,
            Scenario::Stdio => work(Client::open(deployment, LOCAL, rng).await?, calls).await,
            Scenario::Merged => work(Client::open(deployment, MERGED, rng).await?, calls).await,
            Scenario::SseServer => browse(Client::open(deployment, SSE, rng).await?).await,
            Scenario::SseClient => sse_client(deployment).await,
            Scenario::Site => site(deployment, rng).await,
        }
    }
}

async fn work(mut client: Client<'_>, calls: usize) -> anyhow::Result<()> {
    let _listening: Stream = client.listen(None).await?;
    list_tools(&mut client).await?;
    for _ in 0..calls {
        usual_call(&mut client).await?;
        // Pause before some calls to simulate a model's think time, much shortened.
        if client.rng.below(4) == 0 {
            let pause = Duration::from_millis(client.rng.below(20) as u64);
            tokio::time::sleep(pause).await;
        }
    }
    client.close().await
}

async fn browse(mut client: Client<'_>) -> anyhow::Result<()> {
    list_tools(&mut client).await?;
    let resources = client.rpc("resources/list", "").await?;
    let uri = resources["resources"][0]["uri"].as_str().context("no resources")?.to_owned();
    let read = client.rpc("resources/read", &format!(r#"{{"uri":"{uri}"}}"#)).await?;
    ensure!(read["contents"][0]["uri"] == uri, "not {uri}: {read}");
    let prompts = client.rpc("prompts/list", "").await?;
    ensure!(prompts["prompts"].is_array(), "no prompts: {prompts}");
    let arguments = r#"{"arg1":"one","arg2":"two"}"#;
    let prompt = client.rpc("prompts/get", &call_params("test_prompt_with_arguments", arguments)).await?;
    ensure!(prompt["messages"][0]["content"]["text"].is_string(), "no prompt: {prompt}");
    client.rpc("ping", "").await?;
    for _ in 0..3 {
        usual_call(&mut client).await?;
    }
    client.close().await
}

async fn listen(mut client: Client<'_>) -> anyhow::Result<()> {
    client.rpc("logging/setLevel", r#"{"level":"info"}"#).await?;
    let mut stream = client.listen(None).await?;
    let mut last = None;
    for number in 0..40 {
        if number == 30 {
            // Simulate a brief network outage.
            drop(stream);
            stream = client.listen(last.as_deref()).await?;
        }
        client.call("announce", &format!(r#"{{"n":{number}}}"#)).await?;
        let message = stream.next_message().await?.context("the stream has ended")?;
        ensure!(message["params"]["data"]["announced"] == number, "not {number}: {message}");
        last = stream.last_id.clone();
    }
    client.close().await
}

async fn interactive(mut client: Client<'_>) -> anyhow::Result<()> {
    let mut reported = 0;
    let mut on_progress = |_: &Value| {
        reported += 1;
        "{}"
    };
    client.call_streaming("test_tool_with_progress", "{}", &mut on_progress).await?;
    ensure!(reported == 3, "{reported} reports of progress instead of three");
    let sampled = r#"{"role":"assistant","content":{"type":"text","text":"four"},"model":"a-model"}"#;
    let text = client.call_streaming("test_sampling", r#"{"prompt":"two and two?"}"#, |_| sampled).await?;
    ensure!(text == "LLM response: four", "{text}");
    let filled = r#"{"action":"accept","content":{"username":"ann","email":"ann@example.com"}}"#;
    let text = client.call_streaming("test_elicitation", r#"{"message":"Who are you?"}"#, |_| filled).await?;
    ensure!(text.contains("ann@example.com"), "{text}");
    client.close().await
}

async fn documents(mut client: Client<'_>) -> anyhow::Result<()> {
    for len in [10_000, 60_000, 200_000] {
        let len = len / 2 + client.rng.below(len);
        let arguments = json!({"name": random_text(&mut client.rng, len)}).to_string();
        let text = client.call("json_schema_2020_12_tool", &arguments).await?;
        ensure!(text == arguments, "a document of {len} bytes came back as another one");
        fetch_text(&mut client, len).await?;
    }
    client.close().await
}

async fn modern(mut client: Client<'_>, calls: usize) -> anyhow::Result<()> {
    let found = client.rpc("server/discover", "").await?;
    ensure!(found["supportedVersions"].is_array(), "no versions: {found}");
    list_tools(&mut client).await?;
    for _ in 0..calls / 4 {
        usual_call(&mut client).await?;
    }
    let begun =
        client.rpc("tools/call", &call_params("slow_compute", r#"{"seconds":0,"label":"sum"}"#)).await?;
    let task = begun["taskId"].as_str().with_context(|| format!("no task: {begun}"))?;
    let seen = client.rpc("tasks/get", &format!(r#"{{"taskId":"{task}"}}"#)).await?;
    ensure!(seen["taskId"] == task, "not {task}: {seen}");
    Ok(())
}

async fn sse_client(deployment: &Deployment) -> anyhow::Result<()> {
    let [a, b] = ["a", "b"].map(|name| deployment.cluster.node(name).url(""));
    let mut client = SseClient::open(&a).await?;
    for (number, base) in (1..=10).zip([&a, &b].into_iter().cycle()) {
        let counted = client.count(base, number).await?;
        ensure!(counted == number, "{counted} instead of {number}");
    }
    Ok(())
}

async fn site(deployment: &Deployment, mut rng: SeededRng) -> anyhow::Result<()> {
    let endpoint = &deployment.endpoints[deployment.pick_endpoint(&mut rng)];
    let mut connection = Connection::open(endpoint).await?;
    for number in 0..40 {
        let len = 1 + rng.below(PAGE_LEN_MAX / 4);
        let job = rng.below(1_000);
        let (method, path, body) = match number % 4 {
            0 => ("POST", format!("{JOBS}/{job}"), vec![b'x'; len]),
            _ => ("GET", format!("{SITE}/pages/{len}"), Vec::new()),
        };
        let mut headers = vec![
            ("Host", endpoint.address.to_string()),
            (
                "User-Agent",
                "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0".to_owned(),
            ),
            ("Accept", "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8".to_owned()),
            ("Accept-Language", "en-US,en;q=0.5".to_owned()),
            ("Accept-Encoding", "gzip, deflate".to_owned()),
            ("Cookie", format!("theme=dark; sid={:016x}", rng.next_u64())),
        ];
        if !body.is_empty() {
            headers.extend([("X-Job-Id", job.to_string()), ("Content-Length", len.to_string())]);
        }
        let request = Request { method, path, headers, body: body.into(), split_write: false };
        let HttpResponse { status, body, .. } = connection.exchange(&request).await?;
        ensure!(status == 200 && body.len() == len, "{status}, {} bytes", body.len());
    }
    Ok(())
}

async fn list_tools(client: &mut Client<'_>) -> anyhow::Result<()> {
    let listed = client.rpc("tools/list", "").await?;
    let count = listed["tools"].as_array().map_or(0, Vec::len);
    ensure!(count > 10, "only {count} tools");
    Ok(())
}

/// Makes a call with a sentence-sized payload, or occasionally a few kilobytes. One call in eight returns rows.
async fn usual_call(client: &mut Client<'_>) -> anyhow::Result<()> {
    if client.rng.below(8) == 0 {
        return fetch_rows(client).await;
    }
    let len = match client.rng.below(10) {
        0 => 1_000 + client.rng.below(3_000),
        _ => 10 + client.rng.below(200),
    };
    if client.rng.below(4) == 0 {
        return fetch_text(client, len * 4).await;
    }
    greet(client, len).await
}

async fn greet(client: &mut Client<'_>, len: usize) -> anyhow::Result<()> {
    let name = random_text(&mut client.rng, len);
    let message = client.call("greet", &json!({"name": name}).to_string()).await?;
    ensure!(message == format!("Hello, {name}!"), "{message}");
    Ok(())
}

async fn fetch_text(client: &mut Client<'_>, len: usize) -> anyhow::Result<()> {
    let text = client.call("long", &format!(r#"{{"len":{len}}}"#)).await?;
    ensure!(text.len() == len, "{} bytes instead of {len}", text.len());
    Ok(())
}

/// Fetches rows of about 300 bytes each: usually 2 to 30 kB, and sometimes up to 300 kB.
async fn fetch_rows(client: &mut Client<'_>) -> anyhow::Result<()> {
    let count_max = if client.rng.below(16) == 0 { 1_000 } else { 100 };
    let count = 6 + client.rng.below(count_max);
    let row = json!({ "note": random_text(&mut client.rng, 50), "items": [{ "price": 9.5 }], "paid": null });
    let arguments = json!({ "rows": count, "row": row }).to_string();
    let result = client.rpc("tools/call", &call_params("long", &arguments)).await?;
    ensure!(result["structuredContent"]["rows"][count - 1]["row"] == row, "not {count} rows");
    Ok(())
}

/// Returns random text of about `len` bytes, including characters that JSON escapes.
fn random_text(rng: &mut SeededRng, len: usize) -> String {
    const WORDS: [&str; 16] = [
        "the",
        "order",
        "of",
        "a",
        "customer",
        "in",
        "Zürich",
        "was",
        "\"sent\"",
        "on",
        "2026-08-14",
        "and",
        "has",
        "arrived",
        "at\n",
        "https://shop.example/orders/17?full=yes",
    ];
    let mut text = String::with_capacity(len + 40);
    while text.len() < len {
        text += WORDS[rng.below(WORDS.len())];
        text.push(' ');
    }
    text
}

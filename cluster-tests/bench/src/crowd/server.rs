//! The users' server: the official server-memory, or a stand-in with two of its tools and the same file.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use cluster_tests::real::route::Route;
use cluster_tests::real::{mcp, prepared};

pub(crate) const PACKAGE: &str = "@modelcontextprotocol/server-memory";
/// Holds one JSON entity per line.
pub(crate) const FILE: &str = "graph.jsonl";
pub(crate) const READ_TOOL: &str = "read_graph";
pub(crate) const WRITE_TOOL: &str = "create_entities";

const FILE_VARIABLE: &str = "MEMORY_FILE_PATH";
const BALLAST_LEN: usize = 50 << 20;
const HUGE_PAGE_LEN: usize = 2 << 20;
const PAGE_LEN: usize = 4_096;

#[derive(Debug)]
pub(crate) struct Server {
    command: [String; 2],
    /// What nodes run by `npx` in place of `command`.
    pub(super) package: Option<String>,
}

impl Server {
    pub(super) fn official() -> anyhow::Result<Server> {
        let dir = prepared::npm("typescript")?.module(PACKAGE);
        let manifest: Value = fs::read_to_string(dir.join("package.json"))?.parse()?;
        let package = format!("{PACKAGE}@{}", manifest["version"].as_str().context("no version")?);
        Ok(Server {
            command: ["node".to_owned(), dir.join("dist/index.js").display().to_string()],
            package: Some(package),
        })
    }

    pub(crate) fn stand_in() -> anyhow::Result<Server> {
        Ok(Server {
            command: [std::env::current_exe()?.display().to_string(), "crowd-server".to_owned()],
            package: None,
        })
    }

    /// Returns a stand-in without the memory, which takes a varying time to fill.
    pub(crate) fn light() -> anyhow::Result<Server> {
        let mut server = Server::stand_in()?;
        "light-server".clone_into(&mut server.command[1]);
        Ok(server)
    }

    pub(crate) fn route(&self) -> Route {
        match &self.package {
            Some(package) => route(&["npx", "-y", package].map(str::to_owned)).toml("install", "true"),
            None => route(&self.command),
        }
    }

    /// Starts the server in `dir`, and returns the time until it has answered a handshake and a read.
    pub(crate) async fn time_start(&self, dir: &Path) -> anyhow::Result<Duration> {
        let began = Instant::now();
        let mut command = Command::new(&self.command[0]);
        command.arg(&self.command[1]).env(FILE_VARIABLE, dir.join(FILE)).kill_on_drop(true);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let mut input = child.stdin.take().context("no stdin")?;
        let mut output = BufReader::new(child.stdout.take().context("no stdout")?).lines();

        for request in [mcp::initialize(1), mcp::call(2, READ_TOOL, json!({}))] {
            input.write_all(format!("{request}\n").as_bytes()).await?;
            let reply: Value = output.next_line().await?.context("the server has exited")?.parse()?;
            ensure!(reply["result"].is_object(), "the server answered {reply}");
        }
        Ok(began.elapsed())
    }
}

pub(crate) fn route(command: &[String]) -> Route {
    Route::command(command).text("state", "caller").env(&[(FILE_VARIABLE, &format!("{{state}}/{FILE}"))])
}

/// Returns the entity that a user's write creates.
pub(crate) fn entity(write: u64) -> Value {
    json!({"type": "entity", "name": write.to_string(), "entityType": "note", "observations": []})
}

pub(super) fn parse_file(text: &str) -> serde_json::Result<Vec<Value>> {
    text.lines().map(str::parse).collect()
}

/// Runs the stand-in until its input ends.
pub fn run_stand_in() -> anyhow::Result<()> {
    let _ballast = allocate_ballast();
    run_light()
}

/// Runs the stand-in without occupying memory.
pub fn run_light() -> anyhow::Result<()> {
    let path = std::env::var(FILE_VARIABLE).context(FILE_VARIABLE)?;
    for line in io::stdin().lines() {
        let request: Value = line?.parse()?;
        if let Some(id) = request.get("id") {
            writeln!(io::stdout(), "{}", mcp::result(id, respond(&request, Path::new(&path))?))?;
        }
    }
    Ok(())
}

fn respond(request: &Value, path: &Path) -> anyhow::Result<Value> {
    let params = &request["params"];
    let text = |value: &Value| json!({"content": [{"type": "text", "text": value.to_string()}]});
    let tool = |name| json!({"name": name, "inputSchema": {"type": "object"}});
    Ok(match (request["method"].as_str(), params["name"].as_str()) {
        (Some("initialize"), _) => {
            let info = json!({"name": "crowd", "version": "1"});
            json!({"protocolVersion": mcp::PROTOCOL, "capabilities": {"tools": {}}, "serverInfo": info})
        }
        (Some("tools/list"), _) => json!({"tools": [tool(READ_TOOL), tool(WRITE_TOOL)]}),
        (_, Some(READ_TOOL)) => {
            let entities = if path.exists() { parse_file(&fs::read_to_string(path)?)? } else { Vec::new() };
            text(&json!({"entities": entities}))
        }
        (_, Some(WRITE_TOOL)) => {
            let entity = &params["arguments"]["entities"][0];
            File::options()
                .create(true)
                .append(true)
                .open(path)?
                .write_all(format!("{entity}\n").as_bytes())?;
            text(entity)
        }
        _ => json!({}),
    })
}

/// Occupies private memory. Huge pages save most of the CPU time, which the nodes need.
fn allocate_ballast() -> Vec<u8> {
    let mut ballast = Vec::with_capacity(BALLAST_LEN + HUGE_PAGE_LEN);
    let spare = ballast.spare_capacity_mut();
    let start = spare.as_ptr().align_offset(HUGE_PAGE_LEN);
    let pages = &mut spare[start..start + BALLAST_LEN];

    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "madvise(2) has no safe wrapper")]
    // SAFETY: the range is allocated, and neither call changes its content.
    unsafe {
        libc::prctl(libc::PR_SET_THP_DISABLE, 0_usize, 0_usize, 0_usize, 0_usize); // the allocator has set it
        libc::madvise(pages.as_mut_ptr().cast(), pages.len(), libc::MADV_HUGEPAGE);
    }
    for byte in pages.iter_mut().step_by(PAGE_LEN) {
        byte.write(1);
    }
    std::hint::black_box(ballast)
}

//! `fixture-mcp`: the fixture MCP server. Without arguments it speaks stdio; with `--http ADDR` it listens, and
//! says on stdout, in one line, where. With `--json` too, it answers with JSON instead of events where it can.
//! With `--notes` it is a stdio server that stores numbers.

use std::net::SocketAddr;
use std::process::ExitCode;

use cluster_tests::fixture::notes::{self, Storage};
use cluster_tests::fixture::{HttpFixture, serve_stdio};

const USAGE: &str = "usage: fixture-mcp [--http ADDR [--json] | --notes (folder DIR | tools | capability)]";

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let outcome = match words.as_slice() {
        [] => serve_stdio().await,
        ["--http", address, flags @ ..] if matches!(flags, [] | ["--json"]) => match address.parse() {
            Ok(address) => serve_http(address, !flags.is_empty()).await,
            Err(error) => return misused(&format!("`{address}` is not an address: {error}")),
        },
        ["--notes", "folder", folder] => notes::serve(Storage::Folder(folder.into())),
        ["--notes", "tools"] => notes::serve(Storage::Tools),
        ["--notes", "capability"] => notes::serve(Storage::Capability),
        _ => return misused("unknown arguments"),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("fixture-mcp: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn serve_http(address: SocketAddr, prefers_json: bool) -> anyhow::Result<()> {
    let mut fixture = HttpFixture::bind(address).await?;
    if prefers_json {
        fixture = fixture.prefer_json();
    }
    println!("fixture-mcp ready {}", fixture.url());
    fixture.run().await
}

fn misused(why: &str) -> ExitCode {
    eprintln!("fixture-mcp: {why}\n{USAGE}");
    ExitCode::from(2)
}

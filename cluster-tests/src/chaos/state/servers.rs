//! The MCP servers under test. Each stores a list of numbers.

use anyhow::Context as _;
use clap::ValueEnum;
use serde_json::{Value, json};

use crate::real::route::Route;
use crate::real::{binaries, places, prepared};

/// A tool's name and arguments.
type Call = (&'static str, Value);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Server {
    /// The official server-memory; needs .ci/prepare
    Memory,
    /// SQLite in WAL mode; needs Python
    Sqlite,
    /// A file that is rewritten in place
    File,
    /// State in memory, with save_state and load_state
    Tools,
    /// State in memory, with the capability ringway/session-state
    Capability,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scope {
    /// All writers share a session
    Session,
    /// The writers use two sessions, no session, or a mix
    Caller,
}

impl Server {
    pub fn path(self, scope: Scope) -> String {
        format!("/{self:?}-{scope:?}").to_lowercase()
    }

    /// Returns a route at [`Server::path`] whose child processes get `env`. A route with caller state still needs
    /// `auth`.
    pub async fn route(self, scope: Scope, env: &[(&str, &str)]) -> anyhow::Result<Route> {
        let command = |words: &[&str]| Route::command(&Vec::from_iter(words.iter().map(|&word| word.into())));
        let fixture = binaries::fixture_mcp().await?.display().to_string();
        let mut env = env.to_vec();
        let route = match self {
            Server::Memory => {
                let script =
                    prepared::npm("typescript")?.module("@modelcontextprotocol/server-memory/dist/index.js");
                env.push(("MEMORY_FILE_PATH", "{state}/graph.jsonl"));
                // This server loses overlapping writes even without a gateway.
                command(&["node", &script.to_string_lossy()]).toml("serial_calls", "true")
            }
            Server::Sqlite => {
                let script = places::client_sources().join("python/sqlite_notes.py");
                command(&["python3", "-S", &script.to_string_lossy(), "{state}/notes.db"])
            }
            Server::File => command(&[&fixture, "--notes", "folder", "{state}"]),
            Server::Tools => command(&[&fixture, "--notes", "tools"])
                .toml("save_state", r#"{ tool = "save" }"#)
                .toml("load_state", r#"{ tool = "load", arguments = { saved = "{saved}" } }"#),
            Server::Capability => command(&[&fixture, "--notes", "capability"]),
        };
        let route = route.at(&self.path(scope)).env(&env);
        Ok(match scope {
            Scope::Caller => route.text("state", "caller"),
            Scope::Session if matches!(self, Server::Tools | Server::Capability) => route,
            Scope::Session => route.toml("state", "true"),
        })
    }

    /// The call that must precede the first write.
    pub(super) fn setup(self) -> Option<Call> {
        let entity = json!({"name": "notes", "entityType": "list", "observations": []});
        (self == Server::Memory).then(|| ("create_entities", json!({"entities": [entity]})))
    }

    pub(super) fn write(self, number: u64) -> Call {
        match self {
            Server::Memory => {
                let observation = json!({"entityName": "notes", "contents": [number.to_string()]});
                ("add_observations", json!({"observations": [observation]}))
            }
            Server::File => ("write", json!({"n": number, "pause_ms": 2})),
            Server::Sqlite | Server::Tools | Server::Capability => ("write", json!({"n": number})),
        }
    }

    pub(super) fn read(self) -> Call {
        (if self == Server::Memory { "read_graph" } else { "read" }, json!({}))
    }

    /// Parses the result of [`Server::read`].
    pub(super) fn parse(self, text: &str) -> anyhow::Result<Vec<u64>> {
        if self != Server::Memory {
            return Ok(serde_json::from_str(text)?);
        }
        let graph: Value = serde_json::from_str(text)?;
        let observations = graph["entities"][0]["observations"].as_array().into_iter().flatten();
        observations.map(|number| Ok(number.as_str().context("not a string")?.parse()?)).collect()
    }
}

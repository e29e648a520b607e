//! Tests the commands of an operator on call: `status`, `failures` and `remove-user`.

mod failures;
mod harmless;
mod remedies;
mod removal;
mod status;

use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Plan, Route, Session, issuer, places};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A server with a tool for each way to fail. `note` counts its calls in the folder `$1`, or else in its home.
pub(crate) const SERVER: &str = r#"
while read -r line; do
  id=$(printf '%s' "$line" | sed -nE 's/.*"id":("[^"]*"|[0-9]+).*/\1/p')
  tool='"inputSchema":{"type":"object"},"name"'
  case $line in
    *'"initialize"'*) result='{"protocolVersion":"2025-11-25","capabilities":{"tools":{}},"serverInfo":{"name":"s","version":"1"}}' ;;
    *'"tools/list"'*) result="{\"tools\":[{$tool:\"note\"},{$tool:\"limited\"},{$tool:\"denied\"},{$tool:\"hangs\"},{$tool:\"crashes\"},{$tool:\"fails\"}]}" ;;
    *'"hangs"'*) continue ;;
    *'"crashes"'*) echo "KeyError: project with $TOKEN" >&2; exit 1 ;;
    *'"fails"'*) echo "quota exceeded" >&2; result='{"content":[{"type":"text","text":"hunter2"}],"isError":true}' ;;
    *'"note"'*) printf x >> "${1:-$HOME}/notes"; result="{\"content\":[{\"type\":\"text\",\"text\":\"$(cat "${1:-$HOME}/notes")\"}]}" ;;
    *) result='{"content":[]}' ;;
  esac
  [ -z "$id" ] || echo "{\"jsonrpc\":\"2.0\",\"id\":$id,\"result\":$result}"
done"#;

pub(crate) fn server(path: &str, arguments: &[&str]) -> Route {
    let words = ["sh", "-c", SERVER, "sh"].iter().chain(arguments).map(ToString::to_string);
    Route::command(&words.collect::<Vec<_>>()).at(path).env(&[("TOKEN", "a-secret-token")])
}

/// A cluster whose users are ann and bob.
pub(crate) struct Office {
    pub(crate) cluster: Cluster,
    pub(crate) config: String,
    pub(crate) key_file: PathBuf,
    /// Each user's key, and its line in the file.
    pub(crate) keys: [(String, String); 2],
}

impl Office {
    pub(crate) async fn start(nodes: usize, settings: &str, routes: &[Route]) -> Self {
        let keys = [issuer::api_key("ann").await.unwrap(), issuer::api_key("bob").await.unwrap()];
        let key_file = places::scratch_file("api-keys", format!("{}{}", keys[0].1, keys[1].1)).unwrap();
        let routes: String = routes.iter().map(Route::to_string).collect();
        let config = format!("sandbox = false\nauth = {{ api_keys = {key_file:?} }}\n{settings}\n{routes}");
        let cluster = Plan::nodes(nodes).config(&config).start().await.unwrap();
        Self { cluster, config, key_file, keys }
    }

    pub(crate) async fn open(&self, user: &str, url: &str) -> anyhow::Result<Session> {
        Session::open_as(Client::with_token(&self.keys[usize::from(user == "bob")].0), url).await
    }
}

//! Tests a server's requests to a client that opens no GET stream.

use super::*;

/// Completes the handshake only after the response to a ping. Asks for roots before any call.
const SERVER: &str = r#"
send() { printf '{"jsonrpc":"2.0",%s}\n' "$1"; }
while read -r line; do
  id=$(printf %s "$line" | sed -n 's/.*"id":\([^,}]*\).*/\1/p')
  case $line in
    *'"initialize"'*)
      send '"id":"ping","method":"ping"'
      read -r pong
      send '"id":"roots","method":"roots/list"'
      send '"id":'"$id"',"result":{"protocolVersion":"2025-06-18","capabilities":{"tools":{}}}' ;;
    *'"tools/list"'*) send '"id":'"$id"',"result":{"tools":[{"name":"t","inputSchema":{"type":"object"}}]}' ;;
  esac
done
"#;

#[tokio::test]
async fn server_requests_need_no_get_stream() {
    let command = ["sh", "-c", SERVER].map(str::to_owned);
    let routes = [Route::merge(&[("/own", "")]), Route::command(&command).at("/own")];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();

    for url in [cluster.url("a").replace("/mcp", "/own"), cluster.url("a")] {
        let session = Session::open(&url).await.unwrap();
        let mut stream = session.post_stream(&url, &call(2, "t", json!({}))).await.unwrap();
        assert_eq!(stream.message(TIMEOUT).await.unwrap().unwrap()["method"], "roots/list", "{url}");
    }
}

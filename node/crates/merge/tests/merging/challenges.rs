//! Members that refuse the client's token.

use crate::client::Session;
use crate::world::{Server, World, status};
use hyper::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use serde_json::json;
use std::sync::Arc;

const PUBLIC: Option<&str> = Some("upstream = 'http://127.0.0.1:1/mcp'\nauth = 'none'");
const PASS: Option<&str> = Some("upstream = 'http://127.0.0.1:1/mcp'\nauthorization = 'pass'");

fn refusing(method: &'static str, code: u16, prefix: &'static str, settings: Option<&'static str>) -> Server {
    Server { settings, ..Server::with_tools(prefix, &["t"]) }.script(move |request| {
        let mut response = status(code);
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer scope=\"a\""));
        (request.method == method).then_some(response)
    })
}

fn challenge(session: &mut Session) -> Option<u16> {
    let refusal = session.refusal.try_recv().ok()?;
    assert_eq!(refusal.headers().get(WWW_AUTHENTICATE).unwrap().as_bytes(), b"Bearer scope=\"a\"");
    Some(refusal.status().as_u16())
}

#[tokio::test(start_paused = true)]
async fn auth_challenge_is_forwarded_only_for_clients_token() {
    for (method, code) in [("tools/call", 401), ("tools/call", 403), ("initialize", 401)] {
        let members = [
            refusing(method, code, "a_", PASS),
            refusing(method, code, "b_", None),
            Server::with_tools("", &["t"]),
        ];
        let mut session = World::new(members).connect().await;
        for (tool, expected) in [("a_t", Some(code)), ("b_t", None), ("t", None)] {
            session.call(tool).await;
            assert_eq!(challenge(&mut session), expected, "{method} {tool}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn initialize_is_challenged_only_if_no_member_opens() {
    let member = || refusing("initialize", 401, "", PASS);
    assert_eq!(challenge(&mut World::new([member()]).initialize().await), Some(401));
    assert_eq!(challenge(&mut World::new([member(), Server::with_tools("", &[])]).initialize().await), None);
}

#[tokio::test(start_paused = true)]
async fn renewed_token_is_sent_to_idle_member_by_ping() {
    let world = World::new([
        Server { settings: PASS, ..Server::with_tools("a_", &[]) },
        Server::with_tools("b_", &[]),
    ]);
    let mut session = world.connect().await;
    Arc::make_mut(&mut session.headers).insert(AUTHORIZATION, HeaderValue::from_static("Bearer new"));
    for _ in 0..2 {
        session.call("b_t").await;
    }
    assert!(session.messages_after(1).await.is_empty());
    assert_eq!(["/a", "/b"].map(|path| world.received(path, "ping").len()), [1, 0]);
    assert_eq!(world.received("/a", "ping")[0].headers.get(AUTHORIZATION).unwrap(), "Bearer new");
}

#[tokio::test(start_paused = true)]
async fn call_without_required_scope_gets_auth_challenge() {
    let auth = "auth = { jwt = { issuer = 'a', audience = 'a', jwks = 'https://127.0.0.1:1' } }";
    let settings =
        format!("upstream = 'http://127.0.0.1:1/mcp'\ntools = [{{ name = 'write', scope = 'a' }}]\n{auth}");
    let world = World::new([Server::with_tools("", &[]), refusing("tools/call", 403, "", None)]);
    world.server("/a", |server| server.settings = PUBLIC);
    world.server("/b", |server| server.settings = Some(settings.leak()));
    world.configure(&["/a", "/b"], auth);
    let mut session = world.connect().await;
    for (tool, expected) in [("write", Some(403)), ("mistyped", None)] {
        session.call(tool).await;
        assert_eq!(challenge(&mut session), expected);
    }

    let naming = |path: &str| {
        let url = format!("https://mcp.example/.well-known/oauth-protected-resource{path}");
        HeaderValue::from_str(&format!("Bearer resource_metadata=\"{url}\"")).unwrap()
    };
    let member = Server::default().script(move |_| {
        let mut response = status(403);
        response.headers_mut().insert(WWW_AUTHENTICATE, naming("/b"));
        Some(response)
    });
    world.server("/b", |server| server.script = member.script);
    session.call("write").await;
    let refusal = session.refusal.try_recv().unwrap();
    assert_eq!(refusal.headers().get_owned(WWW_AUTHENTICATE), Some(naming("/all")));
}

#[tokio::test(start_paused = true)]
async fn member_with_require_follows_the_latest_token() {
    const AUTH: &str = "auth.jwt = { issuer = 'i', audience = 'a', jwks = 'https://id.test' }";
    let world = World::new([Server::with_tools("a_", &["t"]), Server::with_tools("", &["u"])]);
    let settings = format!("upstream = 'http://127.0.0.1:1/mcp'\nrequire.groups = 'a'\n{AUTH}");
    world.server("/a", |server| server.settings = Some(settings.leak()));
    world.server("/b", |server| server.settings = PUBLIC);
    world.configure(&["/a", "/b"], AUTH);
    let mut session = world.connect().await;
    assert_eq!(session.tools().await, ["u"]);
    assert!(world.received("/a", "initialize").is_empty());

    for (token, tools, calls) in [("/a", &["a_t", "u"][..], 1), ("none", &["u"], 1), ("/a", &["a_t", "u"], 2)]
    {
        Arc::make_mut(&mut session.headers).insert(AUTHORIZATION, HeaderValue::from_static(token));
        session.call("a_t").await;
        assert!(
            session.notifications_after(5).await.iter().any(|method| method.contains("tools/list_changed"))
        );
        assert_eq!(session.tools().await, tools);
        assert_eq!(["/a", "/b"].map(|member| world.received(member, "tools/call").len()), [calls, 0]);
    }
    assert_eq!(world.received("/a", "initialize").len(), 1, "the member's session is kept");

    world.emit("/a", json!({ "id": 0, "method": "elicitation/create" }));
    let question = session.messages_after(1).await.remove(0);
    Arc::make_mut(&mut session.headers).insert(AUTHORIZATION, HeaderValue::from_static("none"));
    session.send(json!({ "id": question["id"], "result": {} }));
    session.messages_after(1).await;
    assert_eq!(world.received("/a", "POST").len(), 1, "a running call gets its answer");
}

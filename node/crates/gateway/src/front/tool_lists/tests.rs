use super::*;
use ringway_config::{Flags, load};
use ringway_http::body::BodyStream;
use ringway_mcp::EVENT_LEN_MAX;
use std::path::Path;

const LIST: &str = "data: {\"id\":1,\"result\":{\"tools\":[{\"name\":\"a\"},{\"name\":\"b\"}]}}\n\n";
const ONLY_A: &str = "data: {\"id\":1,\"result\":{\"tools\":[{\"name\":\"a\"}]}}\n\n";
const RULES: &str = "tools = [{ name = 'a' }]";

fn routes(settings: &str) -> Arc<ServedRoutes> {
    let text = format!("[[route]]\npath = '/x'\nupstream = 'http://127.0.0.1:1/'\n{settings}");
    let config = load(Some((Path::new("/node.toml"), &text)), Flags::default()).expect("valid");
    Arc::new(ServedRoutes::default().updated(&config.routes))
}

struct FilteredEvents {
    body: BodyStream,
    view: ToolView,
    routes: Routes,
}

fn stream(source: ResponseKind, settings: &str, chunks: &[&str]) -> FilteredEvents {
    let routes = routes(settings);
    let calls = mcp::peek(br#"{"jsonrpc":"2.0","id":1,"method":"a"}"#, false).expect("a request").calls;
    let view = || ToolView { route: routes[0].clone(), identity: None, calls: calls.clone(), source };
    let body = chunks.iter().rfold(full(""), |rest, chunk| with_prefix(chunk.to_string().into(), rest));
    let routes = Routes::new(routes.clone());
    FilteredEvents {
        body: body.through(EventAdapter::new(ListStage::new(view(), routes.clone()))),
        view: view(),
        routes,
    }
}

async fn next(stream: &mut FilteredEvents) -> String {
    let frame = stream.body.frame().await.expect("a frame").expect("no error");
    String::from_utf8(frame.into_data().expect("data").into()).expect("text")
}

#[tokio::test]
async fn open_stream_follows_new_rules() {
    let mut stream = stream(ResponseKind::Stream, "", &[LIST, LIST, LIST]);
    assert_eq!(next(&mut stream).await, LIST);
    stream.routes.send_replace(routes("audit_arguments = true"));
    assert_eq!(next(&mut stream).await, LIST);
    stream.routes.send_replace(routes(RULES));
    assert!(next(&mut stream).await.contains(mcp::Method::ToolsChanged.name()));
    assert_eq!(next(&mut stream).await, ONLY_A);
}

#[tokio::test]
async fn new_headers_announce_the_tools() {
    let mut stream = stream(ResponseKind::Stream, "", &[LIST]);
    stream.routes.send_replace(routes("headers = { x-tenant = 'b' }"));
    assert!(next(&mut stream).await.contains(mcp::Method::ToolsChanged.name()));
}

#[tokio::test]
async fn rule_change_does_not_interrupt_large_result() {
    let beginning = format!("data: {{\"result\":{{\"content\":\"{}", "x".repeat(EVENT_LEN_MAX));
    let mut stream = stream(ResponseKind::Stream, "tools = []", &[&beginning, &format!("\"}}}}\n\n{LIST}")]);
    assert!(next(&mut stream).await == beginning);
    stream.routes.send_replace(routes(RULES));
    assert_eq!(next(&mut stream).await, format!("\"}}}}\n\n{ONLY_A}"));
    assert!(next(&mut stream).await.contains(mcp::Method::ToolsChanged.name()));
}

#[tokio::test]
async fn list_after_large_result_in_batch_is_filtered() {
    let beginning = format!("data: [{{\"result\":{{\"content\":\"{}", "x".repeat(BUFFERED_LEN_MAX));
    let end = "\"}},{\"result\":{\"tools\":[{\"name\":\"b\"}]}}]\n\n";
    let mut stream = stream(ResponseKind::Batch, RULES, &[&beginning, end]);
    assert!(next(&mut stream).await.ends_with("\"tools\":[]}}]\n\n"));
}

#[tokio::test]
async fn oversized_list_names_the_limit() {
    let list = format!("{{\"result\":{{\"tools\":[\"{}", "x".repeat(EVENT_LEN_MAX));
    let mut stream = stream(ResponseKind::List, RULES, &[&format!("data: {list}")]);
    assert!(next(&mut stream).await.contains("exceeds 16 MiB"));
    let response = stream.view.filter_response(Response::new(full(list)), &stream.routes).await;
    assert_eq!(response.err(), Some(FilterError::TooLarge));
}

#[tokio::test]
async fn unreadable_list_becomes_error() {
    let too_long = format!("data: {{\"result\":{{\"tools\":[\"{}", "x".repeat(EVENT_LEN_MAX));
    for event in [too_long, LIST.replace(']', "")] {
        let error = next(&mut stream(ResponseKind::List, RULES, &[&event])).await;
        assert!(error.contains(r#""id":1,"error""#) && !error.contains("\"b\""), "{error}");
    }
}

#[tokio::test]
async fn only_subscribers_to_tools_are_notified() {
    let meta = r#""_meta":{"io.modelcontextprotocol/subscriptionId":1}"#;
    for (key, is_notified) in [("toolsListChanged", true), ("promptsListChanged", false)] {
        let acknowledged =
            format!("data: {{\"params\":{{{meta},\"notifications\":{{\"{key}\":true}}}}}}\n\n");
        let mut stream = stream(ResponseKind::Subscription, "", &[&acknowledged, ": \n\n"]);
        stream.routes.send_replace(routes(RULES));
        assert_eq!(next(&mut stream).await, acknowledged);
        let event = next(&mut stream).await;
        assert_eq!(
            event.contains(mcp::Method::ToolsChanged.name()) && event.contains(meta),
            is_notified,
            "{event}"
        );
    }
}

#[tokio::test]
async fn list_in_response_to_a_call_is_filtered() {
    let list = r#"{"id":1,"result":{"tools":[{"name":"b","inputSchema":{}}]}}"#;
    let result = list.replace("]}", r#"],"content":[]}"#);
    for (json, expected) in [(list, r#"{"id":1,"result":{"tools":[]}}"#), (&result, &result)] {
        let mut stream = stream(ResponseKind::Call, RULES, &[&format!("data: {json}\n\n")]);
        assert_eq!(next(&mut stream).await, format!("data: {expected}\n\n"));
        let response =
            stream.view.filter_response(Response::new(full(json.to_owned())), &stream.routes).await;
        let filtered = response.expect("readable").into_body().collect().await.expect("whole").to_bytes();
        assert_eq!(filtered, expected);
    }
}

#[test]
fn result_in_partial_event_is_not_a_list() {
    assert!(
        !stream(ResponseKind::Stream, RULES, &[]).view.may_be_list(br#"data: {"result":{"content":[]}}"#)
    );
}

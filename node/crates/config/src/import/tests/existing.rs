//! Tests of imports into an existing configuration.

use super::*;

const ROUTES: &str = "# mine\n[[route]]\npath = '/a'\nupstream = 'http://edited'\n[[route]]\npath = '/mcp'\n";

fn extend(text: &str) -> Result<String, ImportError> {
    let file = json!({ "a": { "url": "http://a" }, "b": { "url": "http://b" } }).to_string();
    let imported = import(Path::new("/.mcp.json"), file.as_bytes(), Some("/mcp"))?;
    let mut text = text.to_owned() + &imported.missing_routes(text, &mut Vec::new())?;
    imported.merge_in(&mut text, &mut Vec::new())?;
    Ok(text)
}

#[test]
fn member_is_added_once_in_any_layout() {
    for (before, after) in [
        ("merge = [A] # ]", "merge = [A, B] # ]"),
        ("merge = [A,]", "merge = [A, B,]"),
        ("merge = [\n\tA, # ä\n]\n", "merge = [\n\tA, # ä\n\tB,\n]\n"),
        ("merge = [\r\n  A # a, b\r\n]", "merge = [\r\n  A, # a, b\r\n  B,\n]"),
        ("merge = [A\n,]", "merge = [A, B\n,]"),
        (
            "[[route.merge]]\nroute = '/a' # a",
            "[[route.merge]]\nroute = '/a' # a\n\n[[route.merge]]\nroute = \"/b\"",
        ),
    ] {
        let [before, after] = [before, after].map(|merge| {
            ROUTES.to_owned() + &merge.replace('A', "{ route = '/a' }").replace('B', "{ route = \"/b\" }")
        });
        let text = extend(&before).expect(&before);
        assert!(text.starts_with(&after), "{text}");
        let config = load(Some((Path::new("/node.toml"), &text)), Flags::default()).expect(&text);
        assert_eq!((config.routes.len(), config.routes[1].members.len()), (3, 2));
        assert_eq!(extend(&text).expect(&text), text);
    }
}

#[test]
fn merged_route_is_added_but_replaces_no_server() {
    assert!(extend("").expect("a free path").contains("path = \"/mcp\"\nmerge"));
    assert!(matches!(extend(&format!("{ROUTES}command = 'x'")), Err(ImportError::NotMerged(_))));
}

#[test]
fn settings_are_added_above_the_routes_and_replace_nothing() {
    let settings = NodeSettings { api_keys: Some("k".into()), ..Default::default() };
    for top in ["", "#:schema s.json\n"] {
        let mut text = format!("{top}{ROUTES}");
        for _ in 0..2 {
            settings.add_to(&mut text, &mut Vec::new()).expect(top);
            assert_eq!(text, format!("{top}auth = {{ api_keys = \"k\" }}\n{ROUTES}"));
        }
    }
    let refused = settings.add_to(&mut "auth.header = 'A'".to_owned(), &mut Vec::new());
    assert!(matches!(refused, Err(ImportError::OtherValue("auth"))));
}

#[test]
fn new_file_advises_only_the_missing_settings() {
    let text = convert_server(&json!({ "command": "x" })).toml;
    let advice = |settings: NodeSettings| {
        let text = settings.without_examples(&text);
        ["set `auth` before", "# listen =", "For a cluster", "# peer =", "# secret_file ="]
            .map(|it| text.contains(it))
    };
    assert_eq!(advice(NodeSettings::default()), [true; 5]);
    let (api_keys, secret_file) = (Some("k".to_owned()), Some("s".to_owned()));
    let team = NodeSettings { api_keys, secret_file, seeds: vec!["a:1".into()], ..Default::default() };
    assert_eq!(advice(team), [false, true, false, false, false]);
}

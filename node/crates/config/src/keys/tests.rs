//! Compares the declared keys with the parser and the manual.

use super::*;
use crate::variables::variable_name;
use std::path::Path;

const TEXT: &str = "'x'";
const TEXTS: &str = "['x']";
const TABLE: &str = "{ header = 'x' }";
const TABLES: &str = "[{}]";

/// Formats `name` as code, with a link to the key's section of the manual.
fn linked(name: &str, key: &Key) -> String {
    match key.manual {
        Some(link) => format!("[`{name}`]({})", link.trim_start_matches("docs/")),
        None => format!("`{name}`"),
    }
}

fn settings_table(keys: &[Key]) -> String {
    let mut table = String::from("| key | default | meaning |\n|---|---|---|\n");
    for key in keys {
        let default = key.default.unwrap_or_default();
        table += &format!("| {} | {default} | {} |\n", linked(key.name, key), key.description);
    }
    table
}

fn variables_table() -> String {
    let mut table = String::from("| variable | meaning |\n|---|---|\n");
    for key in node::VARIABLES {
        table += &format!("| {} | {} |\n", linked(&variable_name(key.name), key), key.description);
    }
    table
}

fn restart_list() -> String {
    let fixed = NODE.iter().filter(|key| key.fixed.is_some());
    let names: Vec<String> = fixed.map(|key| format!("`{}`", key.name)).collect();
    let lines: Vec<String> = names.chunks(6).map(|line| line.join(", ")).collect();
    format!("{}.\n", lines.join(",\n"))
}

fn replace_region(page: &str, name: &str, text: &str) -> String {
    let start = format!("<!-- generated: {name} -->");
    let end = "<!-- end -->";
    let (before, rest) = page.split_once(start.as_str()).expect("the page has the region");
    let (_, after) = rest.split_once(end).expect("the region has an end");
    format!("{before}{start}\n\n{text}\n{end}{after}")
}

fn errors(text: &str) -> Vec<String> {
    let errors = crate::load(Some(("node.toml".as_ref(), text)), Default::default()).err();
    errors.unwrap_or_default().0.into_iter().map(|error| error.message).collect()
}

/// Returns the keys at any depth, each with a file that has `@` in place of the key's value.
fn nested_keys(keys: &'static [Key], file: &str) -> Vec<(&'static Key, String)> {
    let mut found = Vec::new();
    for key in keys {
        let file = file.replace('@', &format!("{} = @", key.name));
        let table = if matches!(key.shape, Shape::Tables(_)) { "[{ @ }]" } else { "{ @ }" };
        // The parser reads this table as one value; `affinity_keys_are_accepted` covers it.
        if key.name != "affinity" {
            found.extend(nested_keys(key.shape.keys(), &file.replace('@', table)));
        }
        found.push((key, file));
    }
    found
}

fn samples(shape: &Shape) -> Vec<&'static str> {
    match shape {
        Shape::Text | Shape::Words(_) => vec![TEXT],
        Shape::Texts => vec![TEXT, TEXTS],
        Shape::Integer => vec!["1"],
        Shape::Integers => vec!["[1]"],
        Shape::Number => vec!["1", "0.5"],
        Shape::Boolean => vec!["true"],
        Shape::Edition => vec![TEXT, "1", "0.5"],
        Shape::TextTable | Shape::AnyTable | Shape::Table(_) => vec![TABLE],
        Shape::IntegerTable => vec!["{ a = 1 }"],
        Shape::Tables(_) => vec![TABLES],
        Shape::Either(shapes) => shapes.iter().flat_map(samples).collect(),
    }
}

#[test]
fn parser_takes_exactly_the_declared_shapes() {
    for (Key { name, shape, .. }, file) in nested_keys(NODE, "@") {
        let starts =
            [format!("{name}: expected"), format!("{name} must be a table"), format!("write [[{name}]]")];
        for sample in [TEXT, TEXTS, TABLE, TABLES, "1", "0.5", "true"] {
            let file = file.replace('@', sample);
            let errors = errors(&file);
            let is_declared = samples(shape).contains(&sample);
            // A value of the right type may still lack something, but then its type is not named.
            let is_refused = errors.iter().any(|error| {
                starts.iter().any(|start| error.starts_with(start))
                    && (!is_declared || error.contains(", found "))
            });
            assert_eq!(is_refused, !is_declared, "{file}: {errors:?}");
        }
    }
}

#[test]
fn parser_takes_exactly_the_declared_words() {
    for (Key { name, shape, .. }, file) in nested_keys(NODE, "@") {
        let file = file.replacen("route = [{", "route = [{ upstream = 'http://a',", 1);
        let refusal = |word: &str| {
            let errors = errors(&file.replace('@', &format!("{word:?}")));
            errors.into_iter().find(|error| error.starts_with(&format!("{name} {word:?} is ")))
        };
        for shape in shape.alternatives() {
            let Shape::Words(words) = shape else { continue };
            assert_eq!(words.iter().find_map(|word| refusal(word)), None);
            let refusal = refusal("...").expect(name);
            let mut offered = refusal.split('"').skip(1).step_by(2);
            assert!(offered.all(|word| word == "..." || words.contains(&word)), "{refusal}");
        }
    }
}

#[test]
fn affinity_keys_are_accepted() {
    for key in find(ROUTE, "affinity").expect("declared").shape.keys() {
        let setting = format!("affinity.{} = {}", key.name, samples(&key.shape)[0]);
        assert_eq!(errors(&format!("[[route]]\npath = '/a'\nupstream = 'http://a'\n{setting}")), [""; 0]);
    }
}

#[test]
fn manual_lists_the_declared_keys() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/configuration.md");
    let read_page = || std::fs::read_to_string(&path).expect("the page is there");

    let mut expected = read_page();
    for (region, text) in [
        ("node", settings_table(NODE)),
        ("route", settings_table(ROUTE)),
        ("variables", variables_table()),
        ("restart", restart_list()),
    ] {
        expected = replace_region(&expected, region, &text);
    }
    if std::env::var_os("RINGWAY_WRITE_MANUAL").is_some() {
        std::fs::write(&path, &expected).expect("the page is writable");
    }

    let how = "RINGWAY_WRITE_MANUAL=1 cargo test -p ringway-config manual_lists writes it";
    assert!(read_page() == expected, "docs/configuration.md is not current: {how}");
}

#[test]
fn unknown_key_gets_a_short_hint() {
    for (file, hint) in [
        ("sedes = []", "did you mean \"seeds\"?"),
        ("secret = 'a'", "did you mean \"secret_file\"?"),
        ("[[routes]]", "did you mean \"route\"?"),
        ("[[route]]\nidleTimeout = '1s'", "did you mean \"idle_timeout\"?"),
        ("tls.crt = 'a'", "did you mean \"cert\"?"),
        ("tls.chain = 'a'", "known are cert, key, allow_plain"),
        ("command = 'a'", "below a [[route]]"),
        ("[[route]]\nmerge = []\nstate = true", "a member's route"),
        ("colour = 1", "list the keys"),
    ] {
        let errors = errors(file);
        assert!(errors.iter().any(|error| error.ends_with(hint)), "{file}: {errors:?}");
    }
}

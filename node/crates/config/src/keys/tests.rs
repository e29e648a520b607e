//! Compares the declared keys with the parser and the manual.

use super::*;
use crate::variables::variable_name;
use std::collections::BTreeSet;

const TEXT: &str = "'x'";
const TEXTS: &str = "['x']";
const TABLE: &str = "{ header = 'x' }";
const TABLES: &str = "[{}]";

/// Returns the code spans in the first column of the selected table rows below a heading of the manual.
fn documented(heading: &str, select: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let lines = include_str!("../../../../../docs/configuration.md").lines();
    let section = lines.skip_while(|line| *line != heading).skip(1);
    let rows = section.take_while(|line| !line.starts_with("##")).filter(|row| select(row));
    let cells = rows.filter_map(|row| row.strip_prefix('|')?.split('|').next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

fn names<'a>(keys: impl IntoIterator<Item = &'a Key>) -> BTreeSet<String> {
    keys.into_iter().map(|key| key.name.to_owned()).collect()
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
        Shape::Number => vec!["1", "0.5"],
        Shape::Boolean => vec!["true"],
        Shape::Edition => vec![TEXT, "1", "0.5"],
        Shape::TextTable | Shape::AnyTable | Shape::Table(_) => vec![TABLE],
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
    let limits = documented("## Limits", |row| !row.contains("(route)"));
    assert_eq!(&documented("## Node", |_| true) | &limits, names(NODE));
    assert_eq!(documented("## Routes", |_| true), names(ROUTE));

    let listed = documented("## Environment variables", |row| row.starts_with("| `RINGWAY_"));
    assert_eq!(listed, node::VARIABLES.iter().map(|key| variable_name(key.name)).collect());
    let listed = documented("## Changes without a restart", |row| row.contains("rolling restart"));
    assert_eq!(listed, names(NODE.iter().filter(|key| key.fixed.is_some())));
}

#[test]
fn unknown_key_gets_a_short_hint() {
    for (file, hint) in [
        ("sedes = []", "did you mean \"seeds\"?"),
        ("secret = 'a'", "did you mean \"secret_file\"?"),
        ("[[routes]]", "did you mean \"route\"?"),
        ("[[route]]\nidleTimeout = '1s'", "did you mean \"idle_timeout\"?"),
        ("tls.crt = 'a'", "did you mean \"cert\"?"),
        ("tls.chain = 'a'", "known are cert, key"),
        ("command = 'a'", "below a [[route]]"),
        ("[[route]]\nmerge = []\nstate = true", "a member's route"),
        ("colour = 1", "list the keys"),
    ] {
        let errors = errors(file);
        assert!(errors.iter().any(|error| error.ends_with(hint)), "{file}: {errors:?}");
    }
}

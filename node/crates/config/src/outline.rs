//! Tells which settings a reload has changed. Values are kept only as hashes, since they may be secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use toml::{Table, Value};

/// The keys of a configuration file, by the path of their route.
#[derive(Clone, Debug, Default)]
pub struct FileOutline(BTreeMap<Option<String>, BTreeMap<String, u64>>);

impl FileOutline {
    pub(crate) fn new(text: &str) -> Self {
        let mut node = text.parse::<Table>().unwrap_or_default();
        let routes = node.remove("route");
        let mut outline = Self::default();
        for route in routes.iter().filter_map(Value::as_array).flatten().filter_map(Value::as_table) {
            let path = route.get("path").and_then(Value::as_str).unwrap_or("/mcp");
            outline.add(Some(path.to_owned()), "", route);
        }
        outline.add(None, "", &node);
        outline
    }

    /// Describes each difference, with the route that it is limited to.
    pub fn changes_since(&self, before: &Self) -> Vec<(Option<String>, String)> {
        let mut changes = Vec::new();
        for route in BTreeSet::from_iter(self.0.keys().chain(before.0.keys())) {
            let (old, new) = (before.0.get(route), self.0.get(route));
            let Some((old, new)) = old.zip(new) else {
                changes.extend(
                    route.as_ref().map(|path| (None, format!("{} the route {path}", verb(old, new)))),
                );
                continue;
            };
            let place = route.as_ref().map(|path| format!(" of {path}")).unwrap_or_default();
            for key in BTreeSet::from_iter(old.keys().chain(new.keys())) {
                if old.get(key) != new.get(key) {
                    changes
                        .push((route.clone(), format!("{} {key}{place}", verb(old.get(key), new.get(key)))));
                }
            }
        }
        changes
    }

    fn add(&mut self, route: Option<String>, prefix: &str, table: &Table) {
        self.0.entry(route.clone()).or_default();
        for (key, value) in table {
            if let Value::Table(inner) = value {
                self.add(route.clone(), &format!("{prefix}{key}."), inner);
            } else {
                let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(format!("{value:?}"));
                self.0.entry(route.clone()).or_default().insert(format!("{prefix}{key}"), hash);
            }
        }
    }
}

fn verb<T>(old: Option<&T>, new: Option<&T>) -> &'static str {
    match (old, new) {
        (None, _) => "added",
        (_, None) => "removed",
        _ => "changed",
    }
}

#[test]
fn names_changed_keys_without_their_values() {
    let before =
        FileOutline::new("route = [{ path = '/a', spare = 1, env = { TOKEN = 'x' } }, { path = '/b' }]");
    let after = FileOutline::new("log = 'x'\n[[route]]\nspare = 2 # more\npath = \"/a\"");
    assert_eq!(
        Vec::from_iter(after.changes_since(&before).into_iter().map(|(_, change)| change)),
        ["added log", "removed env.TOKEN of /a", "changed spare of /a", "removed the route /b"]
    );
}

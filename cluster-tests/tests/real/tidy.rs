//! The shape of the source: which file imports which, and which files name a library. The floors are those of the code
//! map in ARCHITECTURE.md.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cluster_tests::real::places;
use syn::visit::{self, Visit};
use syn::{Attribute, ItemMod, ItemUse, UseTree, Visibility};

/// The libraries that few files may name, so that another one in their place changes only these.
const NAMED_BY: [(&str, &[&str]); 12] = [
    ("bincode", &["proto/src/encoding/mod.rs"]),
    ("hashring", &["proto/src/core/ring.rs"]),
    ("chitchat", &["node/src/gossip/"]),
    ("quinn", &["node/src/peer/"]),
    ("rustls", &["node/src/peer/", "node/src/tls/"]),
    ("tokio_rustls", &["node/src/peer/", "node/src/tls/"]),
    ("jsonwebtoken", &["node/src/auth/"]),
    ("prometheus_client", &["node/src/telemetry/", "node/src/peer/"]),
    ("hickory_resolver", &["node/src/shared/names.rs", "node/src/upstream/names.rs"]),
    ("h2", &["node/src/upstream/http/http_2/"]),
    ("cookie", &["node/src/http/cookies.rs"]),
    ("tar", &["node/src/state/folder/archive.rs"]),
];
/// They reach into every floor: benchmarks, fuzz targets, and the made-up next version that tests upgrade to.
const BESIDE: [&str; 3] = ["node/src/benching.rs", "node/src/fuzzing/", "node/src/made_up_next.rs"];

/// A module by its path in its crate.
type Module = Vec<String>;

struct File {
    path: String,
    /// Paths as they are written.
    named: Vec<Vec<String>>,
    /// What it hands on from elsewhere, by name.
    hands_on: BTreeMap<String, Vec<String>>,
}

struct Source(BTreeMap<Module, File>);

#[test]
fn no_file_is_in_a_circle_of_more_than_three() {
    let mut circles = BTreeSet::new();
    for source in ["node/src", "proto/src", "cluster-tests/src"].map(Source::read) {
        let imports = source.imports();
        let reach: BTreeMap<_, _> =
            imports.keys().map(|module| (module, reached(&imports, module))).collect();
        for (module, others) in &reach {
            let circle = others.iter().filter(|other| reach[other].contains(*module));
            circles.insert(circle.map(|other| source.0[other].path.clone()).collect::<Vec<_>>());
        }
    }
    circles.retain(|circle| circle.len() > 3);
    assert!(circles.is_empty(), "these files import each other: {circles:#?}");
}

#[test]
fn no_import_goes_up_a_floor() {
    let floors = floors();
    let floor = |path: &str| {
        let known = floors.iter().filter(|(place, _)| path.starts_with(place.as_str()));
        known.max_by_key(|(place, _)| place.len()).map(|(_, floor)| *floor)
    };
    let mut seen = 0;
    for source in [Source::read("node/src"), Source::read("proto/src")] {
        for (module, imported) in source.imports() {
            let from = &source.0[&module].path;
            if module.is_empty() || BESIDE.iter().any(|beside| from.starts_with(beside)) {
                continue;
            }
            let own =
                floor(from).unwrap_or_else(|| panic!("{from} is not in the code map of ARCHITECTURE.md"));
            for to in imported.iter().map(|to| &source.0[to].path) {
                seen += 1;
                let is_beside = BESIDE.iter().any(|beside| to.starts_with(beside));
                assert!(
                    is_beside || floor(to) <= Some(own),
                    "{from} (floor {own}) imports {to}, which is above it"
                );
            }
        }
    }
    assert!(seen > 1_000, "only {seen} imports were found");
}

#[test]
fn few_files_name_a_library() {
    for source in [Source::read("node/src"), Source::read("proto/src")] {
        for file in source.0.values() {
            for (library, places) in NAMED_BY {
                let names = file.named.iter().any(|path| path[0] == library);
                let may = places.iter().any(|place| file.path.starts_with(place));
                assert!(!names || may || file.path.contains("made_up"), "{} names {library}", file.path);
            }
        }
    }
}

/// By place, as the code map says.
fn floors() -> Vec<(String, u8)> {
    let map = std::fs::read_to_string(places::workspace().join("ARCHITECTURE.md")).unwrap();
    let rows = map.lines().filter_map(|line| {
        let mut cells = line.split('|').map(str::trim).skip(1);
        Some((cells.next()?.parse::<u8>().ok()?, cells.next()?.to_owned()))
    });
    let places = rows.flat_map(|(floor, places)| {
        let places: Vec<_> = places.split('`').skip(1).step_by(2).map(str::to_owned).collect();
        places.into_iter().map(move |place| (place.replacen('/', "/src/", 1), floor))
    });
    let floors: Vec<_> = places.collect();
    let missing: Vec<_> = floors.iter().filter(|(at, _)| !places::workspace().join(at).exists()).collect();
    assert!(floors.len() > 20 && missing.is_empty(), "the code map names what is not there: {missing:?}");
    floors
}

fn reached(imports: &BTreeMap<Module, BTreeSet<Module>>, from: &Module) -> BTreeSet<Module> {
    let (mut reached, mut next) = (BTreeSet::new(), vec![from.clone()]);
    while let Some(module) = next.pop() {
        for to in &imports[&module] {
            if reached.insert(to.clone()) {
                next.push(to.clone());
            }
        }
    }
    reached
}

impl Source {
    fn read(folder: &str) -> Source {
        let (root, mut files) = (places::workspace().join(folder), BTreeMap::new());
        let mut folders = vec![root.clone()];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    folders.push(path);
                } else if let Some(module) = module(path.strip_prefix(&root).unwrap()) {
                    files.insert(module, File::read(&path));
                }
            }
        }
        Source(files)
    }

    fn imports(&self) -> BTreeMap<Module, BTreeSet<Module>> {
        let of = |module: &Module, file: &File| {
            let imported =
                file.named.iter().filter_map(|path| self.defines(&self.absolute(module, path)?, 0));
            imported.filter(|to| to != module && !to.is_empty()).collect()
        };
        self.0.iter().map(|(module, file)| (module.clone(), of(module, file))).collect()
    }

    /// A path from the root of the crate; `None` for another crate's.
    fn absolute(&self, module: &Module, path: &[String]) -> Option<Vec<String>> {
        let ups = path.iter().take_while(|name| *name == "super").count();
        let base = match path[0].as_str() {
            "crate" => return Some(path[1..].to_vec()),
            "self" => return Some([module, &path[1..]].concat()),
            "super" => &module[..module.len().checked_sub(ups)?],
            child => {
                let child = [&module[..], &[child.to_owned()]].concat();
                return self.0.contains_key(&child).then(|| [module, path].concat());
            }
        };
        Some([base, &path[ups..]].concat())
    }

    /// The file in which that is defined, however it is handed on.
    fn defines(&self, path: &[String], depth: usize) -> Option<Module> {
        let len = (0..=path.len()).rev().find(|len| self.0.contains_key(&path[..*len]))?;
        let module = path[..len].to_vec();
        let elsewhere = path.get(len).and_then(|name| self.0[&module].hands_on.get(name));
        match elsewhere.and_then(|elsewhere| self.absolute(&module, elsewhere)) {
            Some(elsewhere) if depth < 9 => {
                self.defines(&[&elsewhere[..], &path[len + 1..]].concat(), depth + 1)
            }
            Some(_) | None => Some(module),
        }
    }
}

/// `None` for what is no part of the library: programs and tests.
fn module(path: &Path) -> Option<Module> {
    path.extension().filter(|extension| *extension == "rs")?;
    let path = path.with_extension("");
    let mut names: Vec<_> = path.iter().map(|name| name.to_str().unwrap().to_owned()).collect();
    if names[0] == "bin" || names == ["main"] || names.iter().any(|name| name == "tests") {
        return None;
    }
    names.pop_if(|last| last == "mod" || last == "lib");
    Some(names)
}

impl File {
    fn read(path: &PathBuf) -> File {
        let syntax = syn::parse_file(&std::fs::read_to_string(path).unwrap()).unwrap();
        let path = path.strip_prefix(places::workspace()).unwrap().to_str().unwrap().to_owned();
        let mut file = File { path, named: Vec::new(), hands_on: BTreeMap::new() };
        file.visit_file(&syntax);
        file
    }

    fn note(&mut self, tree: &UseTree, before: &[String], is_public: bool) {
        let and = |name: &syn::Ident| [before, &[name.to_string()]].concat();
        let (path, name) = match tree {
            UseTree::Path(path) => return self.note(&path.tree, &and(&path.ident), is_public),
            UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.note(tree, before, is_public));
            }
            UseTree::Name(name) if name.ident == "self" => (before.to_vec(), before.last().cloned()),
            UseTree::Name(name) => (and(&name.ident), Some(name.ident.to_string())),
            UseTree::Rename(name) => (and(&name.ident), Some(name.rename.to_string())),
            UseTree::Glob(_) => (before.to_vec(), None),
        };
        if let Some(name) = name.filter(|_| is_public) {
            self.hands_on.insert(name, path.clone());
        }
        self.named.push(path);
    }
}

fn is_test(attributes: &[Attribute]) -> bool {
    let mut conditions = attributes.iter().filter(|attribute| attribute.path().is_ident("cfg"));
    conditions.any(|it| it.parse_args::<syn::Path>().is_ok_and(|it| it.is_ident("test")))
}

impl<'a> Visit<'a> for File {
    fn visit_item_mod(&mut self, module: &'a ItemMod) {
        if !is_test(&module.attrs) {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_use(&mut self, it: &'a ItemUse) {
        if !is_test(&it.attrs) {
            self.note(&it.tree, &[], !matches!(it.vis, Visibility::Inherited));
        }
    }

    /// `pub(in crate::front)` imports nothing.
    fn visit_visibility(&mut self, _: &'a Visibility) {}

    fn visit_path(&mut self, path: &'a syn::Path) {
        if path.segments.len() > 1 {
            self.named.push(path.segments.iter().map(|segment| segment.ident.to_string()).collect());
        }
        visit::visit_path(self, path);
    }
}

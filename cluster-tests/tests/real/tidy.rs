//! Rules of the source that the compiler does not check: no import cycles within a crate, and wrapped libraries.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cluster_tests::real::places;
use syn::visit::{self, Visit};
use syn::{Attribute, ItemMod, ItemUse, UseTree, Visibility};

/// Libraries that only one module of their crate may use.
const WRAPPED: [(&str, &str); 6] = [
    ("bincode", "proto/src/encoding/"),
    ("bincode", "node/crates/state/src/disk/manifest.rs"),
    ("hashring", "proto/src/core/ring.rs"),
    ("h2", "node/crates/upstream/src/http/http_2/"),
    ("cookie", "node/crates/http/src/cookies.rs"),
    ("tar", "node/crates/state/src/folder/archive"),
];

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
fn import_cycles_have_at_most_three_files() {
    let harness = ["cluster-tests/src", "cluster-tests/bench/src", "cluster-tests/sim/src"];
    for source in product().into_iter().chain(harness.map(Source::read)) {
        let paths =
            |cycle: &Vec<Module>| cycle.iter().map(|module| &source.0[module].path).collect::<Vec<_>>();
        let large: Vec<_> =
            cycles(&source.imports()).iter().filter(|cycle| cycle.len() > 3).map(paths).collect();
        assert!(large.is_empty(), "these files import each other: {large:#?}");
    }
}

#[test]
fn top_level_modules_of_the_node_form_no_cycle() {
    let mut imports: BTreeMap<Module, BTreeSet<Module>> = BTreeMap::new();
    for (from, to) in Source::read("node/src").imports().iter().filter(|(from, _)| !from.is_empty()) {
        let others = to.iter().filter(|to| to[0] != from[0]).map(|to| to[..1].to_vec());
        imports.entry(from[..1].to_vec()).or_default().extend(others);
    }
    assert!(imports.values().flatten().count() > 40, "the imports were not found");
    assert_eq!(cycles(&imports), BTreeSet::new());
}

#[test]
fn wrapped_libraries_stay_in_their_modules() {
    for file in product().iter().flat_map(|source| source.0.values()) {
        for (library, _) in WRAPPED {
            let uses = file.named.iter().any(|path| path[0] == library);
            let is_wrapper =
                WRAPPED.iter().any(|(name, wrapper)| *name == library && file.path.starts_with(wrapper));
            assert!(!uses || is_wrapper, "{} uses {library}", file.path);
        }
    }
}

fn product() -> Vec<Source> {
    let crates = std::fs::read_dir(places::workspace().join("node/crates")).unwrap();
    let crates = crates.map(|entry| format!("node/crates/{}/src", entry.unwrap().file_name().display()));
    crates.chain(["node/src", "proto/src"].map(String::from)).map(|folder| Source::read(&folder)).collect()
}

fn cycles(imports: &BTreeMap<Module, BTreeSet<Module>>) -> BTreeSet<Vec<Module>> {
    let reach: BTreeMap<_, _> = imports.keys().map(|module| (module, reached(imports, module))).collect();
    let cycle =
        |module| reach[module].iter().filter(|other| reach[other].contains(module)).cloned().collect();
    imports.keys().map(cycle).filter(|cycle: &Vec<_>| !cycle.is_empty()).collect()
}

fn reached(imports: &BTreeMap<Module, BTreeSet<Module>>, from: &Module) -> BTreeSet<Module> {
    let mut reached = BTreeSet::new();
    let mut next = vec![from.clone()];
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
        let root = places::workspace().join(folder);
        let mut files = BTreeMap::new();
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

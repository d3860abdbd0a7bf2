//! Checks the layers of the crate: `recipes` is above `driver`, then come `events` and the ports,
//! and `proto` is at the bottom. Imports only point down. `recipes` uses only what the crate
//! exports. `proto` is pure, and its modules have no import cycles.
#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// What `proto` must not use: clocks, randomness, threads, async code and I/O.
const IMPURE: [&str; 12] = [
    "async ",
    ".await",
    "futures::",
    "tokio::",
    "rand::",
    "Instant",
    "SystemTime",
    "std::thread",
    "std::net",
    "std::fs",
    "std::env",
    "Mutex",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Layer {
    Proto,
    Port,
    Events,
    Driver,
    Recipes,
}

impl Layer {
    /// The layer of a source file. `None` for `lib.rs`, which only exports.
    fn of(path: &Path) -> Option<Self> {
        let module = path
            .strip_prefix(src())
            .unwrap()
            .iter()
            .next()
            .unwrap()
            .to_str()
            .unwrap();
        match module.strip_suffix(".rs").unwrap_or(module) {
            "lib" => None,
            "proto" => Some(Self::Proto),
            "cache" | "node" | "random" | "runtime" => Some(Self::Port),
            "events" | "secret_search" => Some(Self::Events),
            "driver" => Some(Self::Driver),
            "recipes" => Some(Self::Recipes),
            other => panic!("add `{other}` to a layer"),
        }
    }

    fn may_import(self, module: &str) -> bool {
        match self {
            Self::Proto | Self::Port => module == "proto",
            Self::Events => ["events", "node", "proto", "secret_search"].contains(&module),
            Self::Driver => module != "recipes",
            // Modules are in lower case, and exported types are not.
            Self::Recipes => module.starts_with(char::is_uppercase),
        }
    }

    /// Lists everything in this source text that the layer forbids.
    fn violations(self, text: &str) -> Vec<String> {
        let code = shipped_code(text);
        let imports = crate_imports(&code)
            .into_iter()
            .filter(|module| !self.may_import(module));
        let mut found: Vec<_> = imports
            .map(|module| format!("imports crate::{module}"))
            .collect();
        if self == Self::Proto {
            let impure = IMPURE.iter().filter(|word| code.contains(**word));
            found.extend(impure.map(|word| format!("uses `{}`", word.trim())));
        }
        found
    }
}

#[test]
fn imports_only_point_down() {
    let mut layers = BTreeSet::new();
    for (path, text) in sources() {
        let Some(layer) = Layer::of(&path) else {
            continue;
        };
        assert_eq!(layer.violations(&text), [""; 0], "{}", path.display());
        layers.insert(layer);
    }
    assert_eq!(layers.len(), 5, "every layer was checked");
}

#[test]
fn imports_that_point_up_are_found() {
    let node_and_clock = "use crate::node::LockNode;\nuse std::time::Instant;";
    let nested = "use crate::{\n    node::{A, B},\n    proto::{C, driver::D},\n};";
    let several =
        "use crate::{Guard, driver::{A, B}, proto::C, runtime};\nuse crate::proto::{D, E};";
    for (layer, text, expected) in [
        (Layer::Proto, node_and_clock, 2),
        (Layer::Port, node_and_clock, 1),
        (Layer::Driver, node_and_clock, 0),
        (Layer::Driver, "use crate::recipes::Semaphore;", 1),
        (Layer::Recipes, "use crate::{Lock, Redlock};", 0),
        (Layer::Recipes, "use crate::driver::Lock;", 1),
        (Layer::Port, "use crate::Redlock;", 1),
        (Layer::Port, "use crate::proto::Moment; // crate::driver", 0),
        (Layer::Events, "use crate::driver::Report;", 1),
        (Layer::Events, "use crate::node::NodeError;", 0),
        (Layer::Events, nested, 0),
        (Layer::Port, nested, 1),
        (Layer::Events, several, 3),
    ] {
        assert_eq!(layer.violations(text).len(), expected, "{layer:?}: {text}");
    }
}

#[test]
fn proto_has_no_import_cycles() {
    let folder = src().join("proto");
    let list_of_modules = fs::read_to_string(folder.join("mod.rs")).unwrap();
    let modules: BTreeMap<String, String> = sources()
        .into_iter()
        .filter(|(path, _)| path.parent() == Some(&folder))
        .map(|(path, text)| (path.file_stem().unwrap().to_str().unwrap().to_owned(), text))
        .filter(|(module, _)| module != "mod")
        .collect();
    let imports = module_imports(&modules, &exports(&list_of_modules));
    assert!(
        imports.values().any(|imported| !imported.is_empty()),
        "no imports were found"
    );
    assert_eq!(modules_in_cycles(imports), [""; 0]);
}

#[test]
fn import_cycles_are_found() {
    let modules = [
        ("a", "use super::{b::B, C};"),
        ("b", "fn f() { super::A::new(); }"),
        ("c", "use super::d::D;"),
        ("d", ""),
    ];
    let modules = modules
        .map(|(name, text)| (name.to_owned(), text.to_owned()))
        .into();
    let exports = exports("pub use a::A;\npub use c::{C, E};");
    assert_eq!(
        modules_in_cycles(module_imports(&modules, &exports)),
        ["a", "b"]
    );
}

fn src() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

/// All source files with their text, except files that only contain tests.
fn sources() -> BTreeMap<PathBuf, String> {
    fn collect(folder: &Path, sources: &mut BTreeMap<PathBuf, String>) {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let only_tests = path.ends_with("tests.rs") || path.ends_with("fixtures.rs");
            if path.is_dir() {
                collect(&path, sources);
            } else if path.extension().is_some_and(|extension| extension == "rs") && !only_tests {
                sources.insert(path.clone(), fs::read_to_string(&path).unwrap());
            }
        }
    }
    let mut sources = BTreeMap::new();
    collect(&src(), &mut sources);
    sources
}

/// The text without comments and without the tests at its end.
fn shipped_code(text: &str) -> String {
    let shipped = text.split("#[cfg(test)]").next().unwrap_or_default();
    let lines = shipped
        .lines()
        .map(|line| line.split("//").next().unwrap_or_default());
    lines.collect::<Vec<_>>().join("\n")
}

/// The names after `crate::`, including those in a list in braces.
fn crate_imports(code: &str) -> Vec<String> {
    let after_crate = code
        .match_indices("crate::")
        .map(|(at, prefix)| &code[at + prefix.len()..]);
    after_crate
        .flat_map(|path| {
            if path.starts_with('{') {
                list_items(path)
            } else {
                vec![path]
            }
        })
        .map(|path| {
            path.chars()
                .take_while(|c| c.is_alphanumeric() || *c == '_')
                .collect()
        })
        .collect()
}

/// The items of a list in braces. Nested lists are part of their item.
fn list_items(list: &str) -> Vec<&str> {
    let (mut depth, mut start, mut items) = (0, 1, Vec::new());
    for (at, c) in list.char_indices() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        if depth == 0 || (depth == 1 && c == ',') {
            items.push(list[start..at].trim());
            start = at + 1;
        }
        if depth == 0 {
            break;
        }
    }
    items.retain(|item| !item.is_empty());
    items
}

/// The module of each item that `mod.rs` exports.
fn exports(list_of_modules: &str) -> BTreeMap<String, String> {
    let exports = list_of_modules
        .split(';')
        .filter_map(|item| item.trim().strip_prefix("pub use "));
    exports
        .filter_map(|export| export.split_once("::"))
        .flat_map(|(module, items)| words(items).map(|item| (item.to_owned(), module.to_owned())))
        .collect()
}

/// Maps each module in a folder to the sibling modules that it imports.
fn module_imports(
    modules: &BTreeMap<String, String>,
    exports: &BTreeMap<String, String>,
) -> BTreeMap<String, BTreeSet<String>> {
    let imports = |module: &str, text: &str| -> BTreeSet<String> {
        let code = shipped_code(text);
        let after_super = code
            .match_indices("super::")
            .map(|(at, prefix)| &code[at + prefix.len()..]);
        let paths = after_super.map(|path| {
            let end = if path.starts_with('{') {
                path.find(';')
            } else {
                path.find([':', ';', ','])
            };
            &path[..end.unwrap_or(0)]
        });
        paths
            .flat_map(words)
            .filter_map(|name| {
                modules
                    .get_key_value(name)
                    .map(|(name, _)| name)
                    .or(exports.get(name))
            })
            .filter(|imported| *imported != module)
            .cloned()
            .collect()
    };
    modules
        .iter()
        .map(|(module, text)| (module.clone(), imports(module, text)))
        .collect()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}

/// Removes modules that import no remaining module, until only modules with cyclic imports remain.
fn modules_in_cycles(mut imports: BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    loop {
        let remaining: BTreeSet<String> = imports.keys().cloned().collect();
        imports.retain(|_, imported| !imported.is_disjoint(&remaining));
        if imports.len() == remaining.len() {
            return remaining.into_iter().collect();
        }
    }
}

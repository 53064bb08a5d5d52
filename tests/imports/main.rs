//! Checks that there are no import cycles within a crate, between the modules of a directory together with their
//! submodules, and that the commands are one layer.
//!
//! An import is a path that starts with `crate`, `self`, `super` or a child module and refers to
//! another file. A module and its submodules may import each other. Test code is ignored. Cargo
//! prevents cycles between crates.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking
#![allow(unreachable_pub)] // the modules are private to this test binary

mod graph;
mod paths;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use graph::{Graph, find_cycles};

/// The source directories of the crates.
const SOURCE_DIRS: [&str; 3] = ["storage/src", "raft/src", "src"];

/// The tests share the graphs, because parsing the sources takes seconds.
static IMPORT_GRAPHS: LazyLock<BTreeMap<&str, Graph>> = LazyLock::new(|| {
    SOURCE_DIRS
        .map(|sources| (sources, import_graph(sources)))
        .into()
});

#[test]
fn no_directory_has_an_import_cycle() {
    let dirs = SOURCE_DIRS.map(|sources| {
        let dirs = group_by_dir(&IMPORT_GRAPHS[sources]).into_iter();
        let found = dirs.map(|(dir, graph)| {
            let dir = format!("{sources}/{dir}");
            format_cycles(dir.trim_end_matches('/'), find_cycles(graph))
        });
        found.collect::<String>()
    });
    assert!(dirs.concat().is_empty(), "{}", dirs.concat());
}

#[test]
fn only_the_dispatcher_imports_a_command_and_no_command_imports_the_dispatcher() {
    let graph = &IMPORT_GRAPHS["src"];
    assert!(graph["cli"].contains("cli::commands::doctor"));
    let mut violations = Vec::new();
    for (from, imports) in graph.iter().filter(|(from, _)| from.starts_with("cli::")) {
        for to in imports {
            let is_other_command = command_of(to).is_some() && command_of(to) != command_of(from);
            if to == "cli" || is_other_command {
                violations.push(format!("{from} -> {to}"));
            }
        }
    }
    assert_eq!(violations, [""; 0]);
}

/// The command, or group of commands, to which a module belongs.
fn command_of(module: &str) -> Option<&str> {
    module.strip_prefix("cli::commands::")?.split("::").next()
}

fn format_cycles(dir: &str, cycles: Vec<Vec<String>>) -> String {
    let lines = cycles.iter().map(|cycle| {
        let names: Vec<&str> = cycle
            .iter()
            .map(|name| if name.is_empty() { "lib" } else { name })
            .collect();
        format!("\nin {dir}: {}", names.join(" -> "))
    });
    lines.collect()
}

/// Returns the imports of each file of a crate, by module path (`a::b`).
fn import_graph(sources: &str) -> Graph {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(sources);
    let mut files = Vec::new();
    collect_files(&root, &mut files);
    let modules: BTreeMap<String, PathBuf> = files
        .into_iter()
        .filter_map(|file| Some((module_of(file.strip_prefix(&root).ok()?)?, file)))
        .collect();
    assert!(modules.len() > 3, "{sources} has no code");
    let known: BTreeSet<String> = modules.keys().cloned().collect();
    let imports = |(module, file): (&String, &PathBuf)| {
        let code = fs::read_to_string(file).unwrap();
        (
            module.clone(),
            paths::imported_modules(&code, module, &known),
        )
    };
    modules.iter().map(imports).collect()
}

fn collect_files(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_files(&path, files);
        } else {
            files.push(path);
        }
    }
}

/// Returns the module path of a file: `a::b` for `a/b.rs` and `a/b/mod.rs`, and the empty path for
/// `lib.rs`. Excludes `main.rs` and its `runtime.rs`, which are a separate crate, and test files.
fn module_of(file: &Path) -> Option<String> {
    let parts = file.with_extension("");
    let mut parts: Vec<&str> = parts.iter().filter_map(|part| part.to_str()).collect();
    let is_code = file.extension().is_some_and(|extension| extension == "rs");
    if !is_code || parts.contains(&"tests") || parts == ["main"] || parts == ["runtime"] {
        return None;
    }
    if parts == ["lib"] || parts.last() == Some(&"mod") {
        parts.pop();
    }
    Some(parts.join("::"))
}

/// Groups the imports by directory, and counts submodules as part of their module.
fn group_by_dir(files: &Graph) -> BTreeMap<String, Graph> {
    let mut dirs: BTreeMap<String, Graph> = BTreeMap::new();
    for (from, imports) in files {
        for to in imports {
            let (from, to): (Vec<&str>, Vec<&str>) = (split(from), split(to));
            let shared = from
                .iter()
                .zip(&to)
                .take_while(|(one, other)| one == other)
                .count();
            // One module contains the other.
            let (Some(one), Some(other)) = (from.get(shared), to.get(shared)) else {
                continue;
            };
            let graph = dirs.entry(from[..shared].join("/")).or_default();
            let successors = graph.entry((*one).into()).or_default();
            successors.insert((*other).into());
        }
    }
    dirs
}

fn split(module: &str) -> Vec<&str> {
    module.split("::").filter(|part| !part.is_empty()).collect()
}

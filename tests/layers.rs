//! Enforces the layering of the library by scanning its source code.
//!
//! Each top-level module depends only on earlier ones, and the pure modules do not depend on time,
//! randomness, threads or hash table order. Files do not import each other in a cycle, no
//! directory is crowded, and one file writes all facts.

mod imports;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The top-level modules, lowest layer first. Each may use only those before it.
const LAYERS: [&str; 24] = [
    "platform",
    "concurrency",
    "error",
    "similarity",
    "spaces",
    "tombstone",
    "erasure",
    "storage",
    "writer",
    "search",
    "beliefs",
    "directory",
    "keys",
    "deletion",
    "process",
    "store",
    "feed",
    "json",
    "transfer",
    "exchange",
    "net",
    "monitor",
    "host",
    "testing",
];
/// The top-level modules of the package `crdt`, in the same order.
const CRDT_LAYERS: [&str; 2] = ["model", "replica"];
/// The top-level modules of the package `memory`, in the same order.
const MEMORY_LAYERS: [&str; 8] = [
    "error",
    "platform",
    "support",
    "graph",
    "search",
    "facts",
    "sync",
    "interfaces",
];
/// The most Rust files side by side. A directory that needs more holds several features.
const FILES_PER_DIRECTORY_MAX: usize = 20;
/// Paths of the library's modules that must not perform I/O. The same holds for all of `src/crdt`.
const PURE: [&[&str]; 6] = [
    &["similarity"],
    &["spaces"],
    &["tombstone"],
    &["erasure"],
    &["exchange", "protocol"],
    &["net", "proto"],
];
/// Text that must not appear in the code of a pure module.
const IMPURE: [&str; 17] = [
    "::now()",
    ".elapsed()",
    "getrandom",
    "random()",
    "Rng::new",
    "tokio",
    "Swarm",
    "libp2p::swarm",
    "Writer",
    "std::sync::mpsc",
    "std::process",
    "std::thread",
    "std::net",
    "std::fs",
    "HashMap",
    "HashSet",
    "async ",
];

struct File {
    path: PathBuf,
    /// The directory in `src`.
    package: String,
    /// The module path, relative to the crate root.
    module: Vec<String>,
    /// The source lines, without comments and unit tests.
    lines: Vec<String>,
}

impl File {
    fn layer(&self) -> &str {
        &self.module[0]
    }
}

/// Returns the source files of a package, except for the crate root.
fn modules_of(package: &str) -> Vec<File> {
    let mut files = all_files();
    files.retain(|file| file.package == package && file.layer() != "lib");
    assert!(!files.is_empty(), "src/{package} has no modules");
    files
}

fn all_files() -> Vec<File> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    let mut folders = vec![src.clone()];

    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let relative = path.strip_prefix(&src).unwrap().with_extension("");
            let mut module: Vec<String> = relative
                .iter()
                .map(|part| part.to_str().unwrap().into())
                .collect();
            // Skip directories created by tools, such as virtual environments.
            if module
                .iter()
                .any(|part| part.starts_with('.') || part == "target")
            {
                continue;
            }

            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let package = module.remove(0);
                assert!(!module.is_empty(), "{} is in no package", path.display());

                let text = fs::read_to_string(&path).unwrap();
                let without_tests = text.split("#[cfg(test)]\nmod ").next().unwrap();
                let strip_comment = |line: &str| line.split("//").next().unwrap().to_owned();
                let lines = without_tests.lines().map(strip_comment).collect();
                files.push(File {
                    path,
                    package,
                    module,
                    lines,
                });
            }
        }
    }

    assert!(files.len() > 100);
    files
}

/// Applies `rule` to every line of a package and returns the violations, one per line.
fn find_violations(package: &str, rule: impl Fn(&File, &str) -> Option<String>) -> String {
    let mut violations = Vec::new();
    for file in modules_of(package) {
        for (line, code) in (1..).zip(&file.lines) {
            if let Some(message) = rule(&file, code) {
                violations.push(format!("{}:{line}: {message}", file.path.display()));
            }
        }
    }
    violations.join("\n")
}

/// Returns the names that `code` uses from the crate root, through `crate::` or repeated `super::`.
fn from_root<'a>(file: &File, code: &'a str) -> Vec<&'a str> {
    let path_to_root = "super::".repeat(file.module.len());
    let paths = code
        .split("crate::")
        .skip(1)
        .chain(code.split(&path_to_root).skip(1));
    paths
        .filter_map(|path| {
            path.split(|c: char| !c.is_alphanumeric() && c != '_')
                .next()
        })
        .collect()
}

/// Maps each name that the crate root re-exports to the layer that defines it.
fn exported() -> BTreeMap<String, String> {
    let library = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/library/lib.rs");
    let library = fs::read_to_string(library).unwrap();
    let mut exported = BTreeMap::new();
    for path in library.split("pub use ").skip(1) {
        let (layer, names) = path.split(';').next().unwrap().split_once("::").unwrap();
        for name in names.split(|c: char| !c.is_alphanumeric() && c != '_') {
            exported.insert(name.to_owned(), layer.to_owned());
        }
    }
    exported
}

#[test]
fn dependencies_point_one_way() {
    let exported = exported();
    let rank = |layer: &str| LAYERS.iter().position(|name| *name == layer);

    let violations = find_violations("library", |file, code| {
        let own_rank = rank(file.layer())?;
        let is_above = |name: &&&str| {
            let layer = exported.get(**name).map_or(**name, String::as_str);
            rank(layer).is_none_or(|layer| layer > own_rank)
        };
        let used = from_root(file, code);
        used.iter()
            .find(is_above)
            .map(|name| format!("{} uses {name}", file.layer()))
    });
    assert!(violations.is_empty(), "{violations}");
}

fn assert_layered(package: &str, layers: &[&str]) {
    let rank = |layer: &str| layers.iter().position(|name| *name == layer);
    for file in modules_of(package) {
        let path = file.path.display();
        let own = rank(file.layer()).unwrap_or_else(|| panic!("{path} belongs to no layer"));
        for used in file.lines.iter().flat_map(|code| from_root(&file, code)) {
            assert!(
                rank(used).is_some_and(|rank| rank <= own),
                "{path} uses {used}"
            );
        }
    }
}

#[test]
fn dependencies_in_the_crdt_point_one_way() {
    assert_layered("crdt", &CRDT_LAYERS);
}

#[test]
fn dependencies_in_memory_point_one_way() {
    assert_layered("memory", &MEMORY_LAYERS);
}

#[test]
fn every_module_belongs_to_a_layer() {
    let violations = find_violations("library", |file, _| {
        (!LAYERS.contains(&file.layer()))
            .then(|| format!("module {} is not listed in LAYERS", file.layer()))
    });
    assert!(violations.is_empty(), "{violations}");
}

#[test]
fn model_and_protocol_modules_are_pure() {
    let rule = |file: &File, code: &str| {
        let is_in = |module: &&[&str]| module.iter().eq(file.module.iter().take(module.len()));
        let is_pure = file.package == "crdt" || PURE.iter().any(is_in);
        if !is_pure || file.path.ends_with("tests.rs") {
            return None;
        }
        let word = IMPURE.iter().find(|word| code.contains(**word))?;
        Some(format!("{word} is not allowed in a pure module"))
    };
    for package in ["crdt", "library"] {
        let violations = find_violations(package, rule);
        assert!(violations.is_empty(), "{violations}");
    }
}

/// The methods of the library that change patterns. `remove` and `retract` are too common as
/// names, so they are only sought on a space.
const WRITES: [&str; 22] = [
    ".observe(",
    ".observe_all(",
    ".observe_reproducibly(",
    ".queue(",
    ".feed(",
    "space.cite(",
    "space.retract(",
    ".retract_all(",
    ".withdraw(",
    "space.remove(",
    ".remove_all(",
    ".remove_forever(",
    "space.erase(",
    ".erase_with_history(",
    ".erase_space(",
    "space.forget(",
    "space.bring_back(",
    "trash.put(",
    "trash.restore(",
    "trash.retire(",
    "settings.cite(",
    "settings.remove(",
];
/// The files outside the library that may call [`WRITES`].
const WRITERS: [&str; 11] = [
    "memory/facts/commit",
    // These write records of nodes, members and remotes, in other spaces than the facts.
    "memory/sync/backup",
    "memory/sync/remotes/offers",
    "memory/sync/sharing/authors",
    "memory/sync/sharing/list",
    "memory/sync/sharing/members",
    // These give users the library's own operations on patterns.
    "cli/commands/demo",
    "cli/commands/demo/conflicts",
    "cli/commands/maintenance/overwrite",
    "cli/commands/patterns/changes",
    "python/space",
];

#[test]
fn no_code_panics_if_a_thread_cannot_start() {
    for package in ["library", "memory", "cli", "python"] {
        let violations = find_violations(package, |file, code| {
            let panics = code.contains("thread::spawn") || code.contains("scope.spawn(");
            let is_test = file.module.contains(&"tests".into());
            (panics && !is_test).then(|| "use `thread::Builder`, and handle its error".into())
        });
        assert_eq!(violations, "");
    }
}

#[test]
fn facts_are_written_in_one_place() {
    let mut writers = BTreeSet::new();
    for file in all_files() {
        if ["crdt", "library"].contains(&&*file.package) || file.module.contains(&"tests".into()) {
            continue;
        }
        // A call can span lines, and its receiver can be a method.
        let code = file
            .lines
            .concat()
            .replace([' ', '?'], "")
            .replace("()", "");
        if WRITES.iter().any(|call| code.contains(call)) {
            writers.insert(format!("{}/{}", file.package, file.module.join("/")));
        }
    }
    assert_eq!(writers, WRITERS.map(String::from).into());
}

/// Returns the text of each of a package's files by module. Tests and binaries are left out.
fn sources_of(package: &str) -> BTreeMap<imports::Segments, String> {
    let mut sources = BTreeMap::new();
    for file in all_files() {
        if file.package != package
            || file.module == ["main"]
            || file.module.contains(&"tests".into())
        {
            continue;
        }
        let module = if file.module == ["lib"] {
            Vec::new()
        } else {
            file.module
        };
        sources.insert(module, fs::read_to_string(&file.path).unwrap());
    }
    sources
}

fn assert_acyclic(directory: &str, graph: &imports::Graph) {
    let has_imports = graph.values().any(|imports| !imports.is_empty());
    assert!(has_imports, "found no imports in src/{directory}");
    if let Some(cycle) = imports::find_cycle(graph) {
        panic!("import cycle in src/{directory}: {cycle}");
    }
}

#[test]
fn files_do_not_import_each_other_in_a_cycle() {
    // A cycle cannot span layers, because dependencies point one way.
    let library = sources_of("library");
    for layer in LAYERS
        .into_iter()
        .filter(|layer| !["error", "similarity", "testing"].contains(layer))
    {
        let mut sources = library.clone();
        sources.retain(|module, _| module.first().is_some_and(|first| first == layer));
        let graph = imports::graph(&sources, &exported());
        assert_acyclic(&format!("library/{layer}"), &graph);
    }

    for package in ["cli", "crdt", "memory"] {
        let graph = imports::graph(&sources_of(package), &BTreeMap::new());
        assert_acyclic(package, &graph);
    }
}

/// Returns the cycle in a crate where `a` imports `a::b`, `c` imports `a`, the root imports `c`,
/// and `a::b` contains `code`.
fn cycle_with(code: &str) -> Option<String> {
    let files: [(&[&str], &str); 5] = [
        (&[], "mod a; mod c; mod d; pub use c::C;"),
        (&["a"], "mod b; use self::b::B;"),
        (&["a", "b"], code),
        (&["c"], "use crate::a::A;"),
        (&["d"], "pub struct D;"),
    ];
    let sources = files.map(|(module, text)| {
        let module = module.iter().map(ToString::to_string).collect();
        (module, text.to_owned())
    });
    imports::find_cycle(&imports::graph(&sources.into(), &BTreeMap::new()))
}

#[test]
fn the_cycle_check_follows_every_form_of_import() {
    let parent = "crate::a -> crate::a::b -> crate::a";
    let sibling = "crate::a -> crate::a::b -> crate::c -> crate::a";
    let root = "crate -> crate::c -> crate::a -> crate::a::b -> crate";
    for (code, cycle) in [
        ("use super::A;", parent),
        ("use super::*;", parent),
        ("use crate::a::{self as parent};", parent),
        ("mod inner { use super::super::A; }", parent),
        ("#[cfg(test)] mod tests; use super::A;", parent),
        ("#[cfg(test)] mod tests { fn f() {} } use super::A;", parent),
        ("use super::super::c;", sibling),
        ("use crate::{\n d::{D, E},\n c::C as Other,\n};", sibling),
        ("use {std::fs, crate::c::C};", sibling),
        ("fn f<'a>(x: &'a str) { crate::c::g::<u8>(x) }", sibling),
        (
            r#"fn f() { g("http://", '"', '\'', "\"", crate::c::C) }"#,
            sibling,
        ),
        ("use crate::C;", root),
    ] {
        assert_eq!(cycle_with(code).as_deref(), Some(cycle), "{code}");
    }
}

#[test]
fn the_cycle_check_ignores_what_is_not_an_import() {
    for code in [
        "use crate::d::D; use other::c::C; use self::Kind::*;",
        "/// See [`crate::c`].\n/* use super::A; */",
        r##"const TEXTS: [&str; 2] = ["super::A", r#"" crate::c"#];"##,
        "#[cfg(test)]\nmod tests { fn f() {} use crate::c::C; }",
        "mod inner { use super::B; }",
        "pub(super) struct B; pub(in crate::a) struct E;",
    ] {
        assert_eq!(cycle_with(code), None, "{code}");
    }
}

#[test]
fn no_directory_is_crowded() {
    let mut counts = BTreeMap::<PathBuf, usize>::new();
    for file in all_files() {
        // The top directory of the library has one file for each of the layers.
        if file.package == "library" && file.module.len() == 1 {
            continue;
        }
        *counts
            .entry(file.path.parent().unwrap().into())
            .or_default() += 1;
    }
    counts.retain(|_, count| *count > FILES_PER_DIRECTORY_MAX);
    assert!(counts.is_empty(), "{counts:?}");
}

//! Checks the layering of the workspace: dependencies between top-level folders point downwards,
//! sibling modules import each other in no cycle, and each module has a doc comment.
//!
//! An import is any path that starts with `crate::` or `super::`. Test modules may import anything.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use proc_macro2::{TokenStream, TokenTree};

/// Modules that are compiled only for tests, and have files of their own.
const TEST_MODULES: [&str; 4] = ["tests", "testing", "hostile", "reference"];

/// For each module, the siblings that it or its descendants import. Both are named by their whole
/// paths.
type Imports = BTreeMap<String, BTreeSet<String>>;

/// Lists the violations in a crate's `src` directory.
///
/// # Panics
/// If a source file can't be read or parsed.
#[must_use]
pub fn violations(src: &Path) -> Vec<String> {
    let (imports, mut violations) = scan(src);
    violations.extend(imports.keys().filter_map(|start| cycle(&imports, start)));
    violations
}

/// Lists the imports between the children of the module `parent`, each as `(from, to)`.
///
/// # Panics
/// If a source file can't be read or parsed.
#[must_use]
pub fn imports_between_children(src: &Path, parent: &str) -> Vec<(String, String)> {
    let (imports, _) = scan(src);

    let mut pairs = Vec::new();
    for (from, siblings) in imports {
        if from.rsplit_once("::").is_some_and(|(above, _)| above == parent) {
            pairs.extend(siblings.into_iter().map(|to| (from.clone(), to)));
        }
    }

    pairs
}

/// Reads a crate's sources. Returns their imports, and the violations of single files.
fn scan(src: &Path) -> (Imports, Vec<String>) {
    let mut imports = Imports::new();
    let mut violations = Vec::new();
    let reexports = reexports(&std::fs::read_to_string(src.join("lib.rs")).unwrap_or_default());
    for path in sources(src) {
        let module = module_of(path.strip_prefix(src).unwrap_or(&path));
        if module.first().is_none_or(|top| top == "bin")
            || module.iter().any(|name| TEST_MODULES.contains(&name.as_str()))
        {
            continue;
        }

        let code = std::fs::read_to_string(&path)
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        if !code.starts_with("//!") {
            violations.push(format!("{} has no module comment", module.join("::")));
        }

        for mut used in imported(&code, &module) {
            if let Some(origin) = used.first().and_then(|name| reexports.get(name)) {
                used.insert(0, origin.clone());
            }
            if let Some((from, to)) = siblings_above(&module, &used) {
                imports.entry(from).or_default().insert(to);
            }
        }
    }

    (imports, violations)
}

/// Returns the two modules in which two paths part, or `None` if one contains the other.
fn siblings_above(one: &[String], other: &[String]) -> Option<(String, String)> {
    let depth = one.iter().zip(other).position(|(one, other)| one != other)?;
    Some((one[..=depth].join("::"), other[..=depth].join("::")))
}

/// The shortest path of imports from a module back to itself.
fn cycle(imports: &Imports, start: &str) -> Option<String> {
    let mut paths = std::collections::VecDeque::from([(start, start.to_owned())]);
    let mut seen = BTreeSet::new();
    while let Some((module, path)) = paths.pop_front() {
        for next in imports.get(module).into_iter().flatten().filter(|next| seen.insert(*next)) {
            let path = format!("{path} -> {next}");
            if next == start {
                return Some(path);
            }
            paths.push_back((next, path));
        }
    }

    None
}

/// The items that `lib.rs` re-exports, each with the module that it comes from.
fn reexports(lib: &str) -> BTreeMap<String, String> {
    let statements = lib.split("\npub use ").skip(1).filter_map(|rest| rest.split(';').next());
    let pairs = statements.flat_map(|statement| {
        let words = statement.split(|c: char| !c.is_alphanumeric() && c != '_');
        let mut names = words.filter(|word| !["", "crate", "self"].contains(word));
        let module = names.next().unwrap_or_default();
        names.map(move |name| (name.to_owned(), module.to_owned()))
    });
    pairs.filter(|(name, _)| !lib.contains(&format!("mod {name};"))).collect()
}

fn sources(dir: &Path) -> Vec<PathBuf> {
    let entries =
        std::fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let paths = entries.map(|entry| entry.unwrap_or_else(|error| panic!("{error}")).path());
    let below = paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] });
    below.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

/// A file's module path: `send/freeze.rs` is `[send, freeze]`, and `lib.rs` is empty.
fn module_of(file: &Path) -> Vec<String> {
    let names = file.with_extension("");
    let names = names.iter().map(|name| name.to_string_lossy().into_owned());
    names.filter(|name| !["lib", "main"].contains(&name.as_str())).collect()
}

/// Every path into the crate that a module's code has, counted from the crate root.
fn imported(code: &str, module: &[String]) -> BTreeSet<Vec<String>> {
    let code: TokenStream =
        code.parse().unwrap_or_else(|error| panic!("{}: {error}", module.join("::")));
    let mut used = BTreeSet::new();
    collect(code, module, &mut used);
    used
}

fn collect(code: TokenStream, module: &[String], used: &mut BTreeSet<Vec<String>>) {
    let tokens: Vec<TokenTree> = code.into_iter().collect();
    for (at, token) in tokens.iter().enumerate() {
        match token {
            TokenTree::Group(group) => match &tokens[..at] {
                [.., TokenTree::Ident(keyword), TokenTree::Ident(name)] if keyword == "mod" => {
                    if name != "tests" {
                        collect(group.stream(), &[module, &[name.to_string()]].concat(), used);
                    }
                }
                _ => collect(group.stream(), module, used),
            },
            TokenTree::Ident(word) if word == "crate" => follow(&tokens[at + 1..], &[], used),
            // On its own, it is the visibility `pub(super)`.
            TokenTree::Ident(word)
                if word == "super" && tokens.len() > 1 && !follows_colons(&tokens[..at]) =>
            {
                follow(&tokens[at + 1..], parent(module), used);
            }
            TokenTree::Ident(_) | TokenTree::Punct(_) | TokenTree::Literal(_) => {}
        }
    }
}

fn parent(module: &[String]) -> &[String] {
    module.split_last().map_or(&[], |(_, parent)| parent)
}

fn follows_colons(before: &[TokenTree]) -> bool {
    matches!(before, [.., TokenTree::Punct(colon)] if colon.as_char() == ':')
}

/// Follows the rest of a path whose start has led to `path`, and records where it ends.
fn follow(rest: &[TokenTree], path: &[String], used: &mut BTreeSet<Vec<String>>) {
    match rest {
        [TokenTree::Punct(colon), TokenTree::Punct(_), rest @ ..] if colon.as_char() == ':' => {
            follow_segment(rest, path, used)
        }
        _ if path.is_empty() => {}
        _ => drop(used.insert(path.to_vec())),
    }
}

fn follow_segment(tokens: &[TokenTree], path: &[String], used: &mut BTreeSet<Vec<String>>) {
    match tokens {
        [TokenTree::Ident(word), rest @ ..] if word == "super" => follow(rest, parent(path), used),
        [TokenTree::Ident(name), rest @ ..] => {
            follow(rest, &[path, &[name.to_string()]].concat(), used)
        }
        // `use crate::{clock, send::Source}`
        [TokenTree::Group(list), ..] => {
            let items: Vec<TokenTree> = list.stream().into_iter().collect();
            for item in items.split(|token| token.to_string() == ",") {
                follow_segment(item, path, used);
            }
        }
        _ => follow(&[], path, used),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKSPACE: &str = include_str!("../../../Cargo.toml");

    fn root() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
    }

    /// Returns the directories of the workspace's crates.
    fn crates() -> Vec<&'static str> {
        let members = WORKSPACE.split_once("members = [").unwrap().1.split_once(']').unwrap().0;
        let crates: Vec<_> = members.split('"').skip(1).step_by(2).collect();
        assert!(crates.contains(&"scheduler"), "{crates:?}");
        crates
    }

    fn manifest(dir: &str) -> toml::Table {
        std::fs::read_to_string(root().join(dir).join("Cargo.toml")).unwrap().parse().unwrap()
    }

    /// Returns a crate's top-level folder, and the folder's height.
    fn layer(dir: &str) -> (&str, u8) {
        let folder = dir.split('/').next().unwrap();
        let height = match folder {
            "proto" => 0,
            "lib" => 1,
            "ctl" | "scheduler" | "node-agent" => 2,
            "tests" => 3,
            _ => panic!("{dir} is in no known layer"),
        };
        (folder, height)
    }

    #[test]
    fn folders_depend_only_on_lower_ones() {
        let name = |dir| manifest(dir)["package"]["name"].as_str().unwrap().to_owned();
        let dirs: BTreeMap<_, _> = crates().into_iter().map(|dir| (name(dir), dir)).collect();

        for (name, dir) in &dirs {
            let is_named_well =
                name.starts_with("dray-") && name.ends_with(dir.rsplit('/').next().unwrap());
            assert!(is_named_well || name == "clusterctl", "{dir} is named {name}");

            let manifest = manifest(dir);
            let targets =
                manifest.get("target").into_iter().flat_map(|all| all.as_table().unwrap().values());
            let entries = manifest.iter().chain(targets.flat_map(|one| one.as_table().unwrap()));
            let tables = entries.filter(|(key, _)| key.ends_with("dependencies"));
            let dependencies = tables.flat_map(|(_, table)| table.as_table().unwrap().keys());
            for used in dependencies.filter_map(|name| dirs.get(name)) {
                assert!(
                    layer(used) == layer(dir) || layer(used).1 < layer(dir).1,
                    "{dir} depends on {used}"
                );
            }
        }
    }

    #[test]
    fn every_crate_is_layered() {
        let of_crate = |dir| {
            violations(&root().join(dir).join("src"))
                .into_iter()
                .map(move |one| format!("{dir}: {one}"))
        };

        let found: Vec<_> = crates().into_iter().flat_map(of_crate).collect();
        assert!(found.is_empty(), "{}", found.join("\n"));
    }

    #[test]
    fn commands_do_not_import_each_other() {
        let src = root().join("ctl/src");
        let commands: BTreeSet<String> = std::fs::read_dir(src.join("cmd"))
            .unwrap()
            .map(|entry| format!("cmd::{}", entry.unwrap().path().file_stem().unwrap().display()))
            .collect();

        assert!(!imports_between_children(&src, "object").is_empty(), "the search finds nothing");
        let mut found = imports_between_children(&src, "cmd");
        found.retain(|(_, to)| commands.contains(to));

        assert!(found.is_empty(), "move what these share beside `cmd`: {found:?}");
    }

    #[test]
    fn product_code_has_no_filter_that_ignores_its_item() {
        let product = crates().into_iter().filter(|dir| layer(dir).0 != "tests");

        let mut found = Vec::new();
        for path in product.flat_map(|dir| sources(&root().join(dir).join("src"))) {
            let file = path.strip_prefix(root()).unwrap();
            if module_of(file).iter().any(|name| name == "tests" || name == "testing") {
                continue;
            }

            // A file's inline tests come last.
            let code = std::fs::read_to_string(&path).unwrap();
            let lines = code.lines().take_while(|line| !line.ends_with("mod tests {"));
            for (index, line) in lines.enumerate() {
                if line.contains(".filter(|_|") || line.contains(".filter(move |_|") {
                    found.push(format!("{}:{}", file.display(), index + 1));
                }
            }
        }

        assert!(found.is_empty(), "write these conditions with `if`:\n{}", found.join("\n"));
    }

    #[track_caller]
    fn check(code: &str, module: &str, used: &[&str]) {
        let module: Vec<String> = module.split("::").map(str::to_owned).collect();
        let paths: Vec<_> = imported(code, &module).iter().map(|path| path.join("::")).collect();
        assert_eq!(paths, used, "{code}");
    }

    #[test]
    fn finds_every_form_of_import() {
        check("use crate::leader::Session;", "node", &["leader::Session"]);
        check(
            "use crate::{clock, source::{Source, held}};",
            "node",
            &["clock", "source::Source", "source::held"],
        );

        check("use super::leader;", "node", &["leader"]);
        check("use super::held::Held;", "source::take", &["source::held::Held"]);
        check("use super::super::{leader, node::Node};", "source::take", &["leader", "node::Node"]);
        check("fn f() { trace!(\"{}\", crate::clock::now()) }", "node", &["clock::now"]);

        check("mod inner { use super::*; use super::super::leader; }", "node", &["leader", "node"]);
    }

    #[test]
    fn ignores_comments_strings_and_tests() {
        check(
            "//! See [`crate::leader`].\npub(crate) fn f(a: &str) { f(\"crate::leader\") }",
            "node",
            &[],
        );

        check(
            "pub(super) struct A; use std::fmt; mod tests { use crate::leader; }",
            "node::adopt",
            &[],
        );
    }

    #[test]
    fn import_counts_between_the_siblings_that_contain_its_ends() {
        let path = |text: &str| text.split("::").map(String::from).collect::<Vec<_>>();

        let siblings = siblings_above(&path("cmd::apply::project"), &path("cmd::drain::Args"));
        assert_eq!(siblings, Some(("cmd::apply".into(), "cmd::drain".into())));
        assert_eq!(siblings_above(&path("cmd"), &path("cmd::drain")), None);
    }

    #[test]
    fn reports_cycles_through_reexports_and_missing_comments() {
        let src = std::env::temp_dir().join(format!("layering-{}", std::process::id()));
        std::fs::create_dir_all(src.join("low")).unwrap();
        std::fs::write(src.join("lib.rs"), "mod high;\npub use high::{B, C};").unwrap();
        std::fs::write(src.join("high.rs"), "//! High.\nuse crate::low::A;").unwrap();
        std::fs::write(src.join("low/inner.rs"), "use crate::C;").unwrap();

        let found = violations(&src);
        std::fs::remove_dir_all(&src).unwrap();
        assert_eq!(
            found,
            ["low::inner has no module comment", "high -> low -> high", "low -> high -> low"]
        );
    }
}

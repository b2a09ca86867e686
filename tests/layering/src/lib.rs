//! Checks the layering of a crate: no import cycle between its top-level modules, and a doc comment on each of them.
//!
//! An import is any path that starts with `crate::` or `super::`. Test modules may import anything.

use proc_macro2::{TokenStream, TokenTree};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Modules that are compiled only for tests, and have files of their own.
const TEST_MODULES: [&str; 4] = ["tests", "testing", "hostile", "reference"];

/// For each top-level module, the modules that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

/// Lists the violations in a crate's `src` directory.
///
/// # Panics
/// If a source file can't be read or parsed.
#[must_use]
pub fn violations(src: &Path) -> Vec<String> {
    let (mut imports, mut violations) = (Imports::new(), Vec::new());
    let reexports = reexports(&std::fs::read_to_string(src.join("lib.rs")).unwrap_or_default());
    for path in sources(src) {
        let module = module_of(path.strip_prefix(src).unwrap_or(&path));
        let Some(top) = module.first().filter(|top| *top != "bin") else { continue };
        if module.iter().any(|name| TEST_MODULES.contains(&name.as_str())) {
            continue;
        }
        let code =
            std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        if !code.starts_with("//!") {
            violations.push(format!("{} has no module comment", module.join("::")));
        }
        let used =
            imported(&code, &module).into_iter().map(|name| reexports.get(&name).cloned().unwrap_or(name));
        imports.entry(top.clone()).or_default().extend(used.filter(|name| name != top));
    }
    violations.extend(imports.keys().filter_map(|start| cycle(&imports, start)));
    violations
}

/// The shortest path of imports from a module back to itself.
fn cycle(imports: &Imports, start: &str) -> Option<String> {
    let (mut paths, mut seen) =
        (std::collections::VecDeque::from([(start, start.to_owned())]), BTreeSet::new());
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
    let entries = std::fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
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

/// The first segment, counted from the crate root, of every path in a module's code.
fn imported(code: &str, module: &[String]) -> BTreeSet<String> {
    let code: TokenStream = code.parse().unwrap_or_else(|error| panic!("{}: {error}", module.join("::")));
    let mut used = BTreeSet::new();
    collect(code, module, &mut used);
    used
}

fn collect(code: TokenStream, module: &[String], used: &mut BTreeSet<String>) {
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
            TokenTree::Ident(word) if word == "super" && !follows_colons(&tokens[..at]) => {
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

/// Follows the rest of a path whose start has led to `module`, and records the top-level module where it ends up.
fn follow(rest: &[TokenTree], module: &[String], used: &mut BTreeSet<String>) {
    let [TokenTree::Punct(colon), TokenTree::Punct(_), next, rest @ ..] = rest else { return };
    if colon.as_char() != ':' {
        return;
    }
    match (next, module.first()) {
        (TokenTree::Ident(word), _) if word == "super" => follow(rest, parent(module), used),
        (_, Some(top)) => drop(used.insert(top.clone())),
        // `use crate::{clock, send::Source}`
        (TokenTree::Group(list), None) => used.extend(first_names(list.stream())),
        (name, None) => drop(used.insert(name.to_string())),
    }
}

/// The first segment of each path in a list.
fn first_names(list: TokenStream) -> BTreeSet<String> {
    let tokens: Vec<TokenTree> = list.into_iter().collect();
    let paths = tokens.split(|token| matches!(token, TokenTree::Punct(comma) if comma.as_char() == ','));
    paths.filter_map(|path| path.first()).map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_crate_is_layered() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let workspace = std::fs::read_to_string(root.join("Cargo.toml")).unwrap();
        let members = workspace.split_once("members = [").unwrap().1.split_once(']').unwrap().0;
        let crates: Vec<_> = members.split('"').skip(1).step_by(2).collect();
        assert!(crates.contains(&"scheduler"), "{crates:?}");
        let of_crate =
            |dir| violations(&root.join(dir).join("src")).into_iter().map(move |one| format!("{dir}: {one}"));
        // The simulation's one event queue names the messages of every participant, and every participant uses the queue.
        let found: Vec<_> = crates.into_iter().filter(|dir| *dir != "tests/sim").flat_map(of_crate).collect();
        assert!(found.is_empty(), "{}", found.join("\n"));
    }

    #[track_caller]
    fn check(code: &str, module: &str, used: &[&str]) {
        let module: Vec<String> = module.split("::").map(str::to_owned).collect();
        assert_eq!(Vec::from_iter(imported(code, &module)), used, "{code}");
    }

    #[test]
    fn finds_every_form_of_import() {
        check("use crate::leader::Session;", "node", &["leader"]);
        check("use crate::{clock, source::{Source, held}};", "node", &["clock", "source"]);
        check("use super::leader;", "node", &["leader"]);
        check("use super::held::Held;", "source::take", &["source"]);
        check("use super::super::{leader, node::Node};", "source::take", &["leader", "node"]);
        check("fn f() { trace!(\"{}\", crate::clock::now()) }", "node", &["clock"]);
        check("mod inner { use super::*; use super::super::leader; }", "node", &["leader", "node"]);
    }

    #[test]
    fn ignores_comments_strings_and_tests() {
        check("//! See [`crate::leader`].\npub(crate) fn f(a: &str) { f(\"crate::leader\") }", "node", &[]);
        check("pub(super) struct A; use std::fmt; mod tests { use crate::leader; }", "node::adopt", &[]);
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
        assert_eq!(found, ["low::inner has no module comment", "high -> low -> high", "low -> high -> low"]);
    }
}

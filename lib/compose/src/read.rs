//! Reads a project's Compose files and merges them into one tree. Implements only the Compose
//! specification, nothing Dray-specific.

pub(crate) mod dotenv;
mod long_syntax;
mod merge;
mod variables;
mod yaml;

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) use merge::merge;

use crate::node::{
    ComposeFile, Node, Result, SourceLocation, Value, display_path, normalize_path, resolve_path,
    suggestion,
};
use crate::report::Diagnostics;
use crate::{ComposeOptions, Variables};

/// Maximum size of a Compose file or env file.
const TEXT_BYTES_MAX: usize = 4 << 20;
/// Maximum depth of `extends` or `include`. A deeper chain is reported as a cycle.
const NESTING_DEPTH_MAX: usize = 32;
const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// The result of merging all Compose files of a project.
pub(crate) struct MergedProject {
    /// The Compose project's directory, with symlinks resolved.
    pub(crate) dir: PathBuf,
    /// The project's name, spelled as a namespace: `My_App` is `my-app`.
    pub(crate) name: String,
    pub(crate) root: Node,
    pub(crate) variables: Variables,
    pub(crate) profiles: Vec<String>,
}

/// Returns the Compose file in a directory and its override file, if they exist.
pub fn files_in(dir: &Path) -> Vec<PathBuf> {
    let find = |infix: &str| {
        let names = [
            ("compose", "yaml"),
            ("compose", "yml"),
            ("docker-compose", "yml"),
            ("docker-compose", "yaml"),
        ];

        names
            .iter()
            .map(|(stem, ending)| dir.join(format!("{stem}{infix}.{ending}")))
            .find(|path| path.is_file())
    };

    find("").map_or(Vec::new(), |main| [main].into_iter().chain(find(".override")).collect())
}

/// Whether `text` looks like a Compose file rather than a manifest, even if it is malformed.
pub fn is_compose(text: &str) -> bool {
    let documents = yaml::documents(&Arc::default(), text);
    let has = |key: &str| match &documents {
        Ok(documents) => documents.iter().any(|document| document.get(key).is_some()),
        Err(_) => text.lines().any(|line| line.split(':').next() == Some(key)),
    };
    let keys = ["services", "include", "version", "networks", "volumes", "secrets", "configs"];
    !has("apiVersion") && !has("kind") && keys.into_iter().any(has)
}

pub(crate) fn project(
    files: &[(PathBuf, String)],
    options: &ComposeOptions,
    report: &mut Diagnostics,
) -> Result<MergedProject> {
    let dir = dir_of(files.first().map_or(Path::new("-"), |(path, _)| path))?;
    let mut variables = with_files(&options.environment, &options.env_files, &dir)?;
    let mut documents = Vec::new();
    for (path, text) in files {
        documents.extend(parse(path, text, &dir)?);
    }

    let chosen =
        options.name.as_ref().or(variables.get(NAME_VARIABLE)).filter(|name| !name.is_empty());
    let name = match (chosen, documents.iter().rev().find_map(|document| document.find("name"))) {
        (Some(name), _) => name.clone(),
        (None, Some(name)) => {
            variables::expand(name.text()?, &variables).map_err(|why| name.diagnostic(why))?
        }
        (None, None) => dir.file_name().unwrap_or_default().to_string_lossy().to_lowercase(),
    };
    variables.insert(NAME_VARIABLE.into(), name.clone());

    let profiles = match variables.get("COMPOSE_PROFILES").filter(|_| options.profiles.is_empty()) {
        Some(list) => {
            list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(Into::into).collect()
        }
        None => options.profiles.clone(),
    };

    let root = Reader { variables: &variables, report, includes: 0 }.merged(&documents)?;
    Ok(MergedProject {
        dir: dir.canonicalize().unwrap_or_else(|_| dir.to_path_buf()),
        name: name
            .to_lowercase()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "-")
            .trim_matches('-')
            .into(),
        root,
        variables,
        profiles,
    })
}

/// Reads a file of at most `max_bytes` bytes. Errors are reported at `named_at`, the place in the
/// Compose file that references it.
pub(crate) fn bytes(path: &Path, max_bytes: usize, named_at: &SourceLocation) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(max_bytes as u64 + 1).read_to_end(&mut bytes));
    read.map_err(|cause| {
        named_at.diagnostic(format!("failed to read {}: {cause}", display_path(path)))
    })?;

    if bytes.len() > max_bytes {
        return Err(named_at.diagnostic(format!(
            "{} exceeds {} KiB",
            display_path(path),
            max_bytes >> 10
        )));
    }

    Ok(bytes)
}

/// Reads a UTF-8 text file. Errors are reported at `named_at`, the place in the Compose file that
/// references it.
pub(crate) fn text(path: &Path, named_at: &SourceLocation) -> Result<String> {
    let text = String::from_utf8(bytes(path, TEXT_BYTES_MAX, named_at)?);
    let text = text
        .map_err(|_| named_at.diagnostic(format!("{} is not valid UTF-8", display_path(path))))?;
    Ok(text.trim_start_matches('\u{feff}').into())
}

fn dir_of(file: &Path) -> Result<PathBuf> {
    let path = std::path::absolute(file).map_err(|cause| {
        SourceLocation::of(file).diagnostic(format!("failed to resolve the directory: {cause}"))
    })?;
    Ok(normalize_path(&path.join("..")))
}

fn parse(path: &Path, text: &str, dir: &Path) -> Result<Vec<Node>> {
    yaml::documents(&Arc::new(ComposeFile { name: display_path(path), dir: dir.into() }), text)
}

/// Merges the variables of env files into `outer`, which takes precedence. If `files` is empty,
/// reads `.env` in `dir`.
fn with_files(outer: &Variables, files: &[PathBuf], dir: &Path) -> Result<Variables> {
    let usual = Some(dir.join(".env")).filter(|path| files.is_empty() && path.is_file());
    let mut all = outer.clone();
    for path in files.iter().chain(&usual) {
        let found = dotenv::parse(path, &text(path, &SourceLocation::of(path))?, &all)?;
        all.extend(found.into_iter().filter(|(name, _)| !outer.contains_key(name)));
    }
    Ok(all)
}

/// Reads Compose documents that share one set of interpolation variables.
struct Reader<'a> {
    variables: &'a Variables,
    report: &'a mut Diagnostics,
    /// Current nesting depth of Compose `include` entries.
    includes: usize,
}

impl Reader<'_> {
    fn merged(&mut self, documents: &[Node]) -> Result<Node> {
        let mut root = Node::default();
        for document in documents {
            merge(&mut root, self.document(document)?);
            merge::remove_reset(&mut root);
        }
        Ok(root)
    }

    fn document(&mut self, written: &Node) -> Result<Node> {
        let mut own = written.with_keys(&[]);
        for (key, value) in written.entries()?.iter().filter(|(key, _)| !key.starts_with("x-")) {
            *own.slot(key) = value.clone();
        }

        variables::interpolate(&mut own, self.variables, self.report);
        for (name, service) in written.entries_at("services")? {
            *own.slot("services").slot(name) = self.service(written, service, 0)?;
        }

        let mut root = written.with_keys(&[]);
        for entry in own.remove("include").unwrap_or_default().items()? {
            let included = self.included(entry)?;
            let known = |(name, service): &&(String, Node)| {
                root.find("services")
                    .and_then(|all| all.get(name))
                    .is_some_and(|other| other != service)
            };

            if let Some((name, _)) = included.entries_at("services")?.iter().find(known) {
                return Err(entry.diagnostic(format!(
                    "service {name:?} is already defined in another included file"
                )));
            }

            merge(&mut root, included);
        }

        merge(&mut root, own);
        Ok(root)
    }

    /// Reads one service of a Compose document and resolves its `extends` chain.
    fn service(&mut self, document: &Node, written: &Node, chain: usize) -> Result<Node> {
        let mut service = written.clone();
        variables::interpolate(&mut service, self.variables, self.report);

        // An uninterpolated variable left in a value would be split at its colon.
        if self.report.is_ok() {
            long_syntax::rewrite(&mut service, self.report);
        }

        self.inherit_variables(&mut service);
        let Some(extends) = service.remove("extends").filter(|_| self.report.is_ok()) else {
            return Ok(service);
        };
        if chain == NESTING_DEPTH_MAX {
            return Err(extends.diagnostic("services extend each other in a cycle"));
        }

        let other = extends.find("file").map(extended_file).transpose()?;
        let document = other.as_ref().unwrap_or(document);
        let name = extends.required("service")?.text()?;
        let services = document.entries_at("services")?;
        let Some((_, base)) = services.iter().find(|(known, _)| known == name) else {
            let hint = suggestion(name, services.iter().map(|(known, _)| known.as_str()));
            return Err(extends.diagnostic(format!("service {name:?} not found{hint}")));
        };

        let mut base = self.service(document, base, chain + 1)?;
        base.location = service.location.clone();
        merge(&mut base, service);

        Ok(base)
    }

    /// Fills in a Compose service's environment variables and build arguments that are listed
    /// without a value, from the user's environment or `.env`.
    fn inherit_variables(&self, service: &mut Node) {
        for path in ["environment", "build.args"] {
            if service.find(path).is_some()
                && let Value::Map(entries) = &mut service.slot_at(path).value
            {
                for (name, node) in entries.iter_mut().filter(|(_, node)| node.is_null()) {
                    node.value = self.variables.get(name).cloned().map_or(Value::Null, Value::Text);
                }
            }
        }
    }

    /// Reads the Compose project referenced by an `include` entry. An included project has its own
    /// directory and `.env`.
    fn included(&mut self, entry: &Node) -> Result<Node> {
        if self.includes == NESTING_DEPTH_MAX {
            return Err(entry.diagnostic("files include each other in a cycle"));
        }

        let files = paths(entry.find("path").unwrap_or(entry))?;
        let first =
            files.first().ok_or_else(|| entry.diagnostic("at least one file is required"))?;
        let dir = entry.find("project_directory").map_or_else(|| dir_of(first), resolve_path)?;
        let env_files = entry.find("env_file").map_or(Ok(Vec::new()), paths)?;
        let variables = with_files(self.variables, &env_files, &dir)?;
        let mut documents = Vec::new();
        for path in &files {
            documents.extend(parse(path, &text(path, &entry.location)?, &dir)?);
        }

        Reader { variables: &variables, report: self.report, includes: self.includes + 1 }
            .merged(&documents)
    }
}

fn extended_file(file: &Node) -> Result<Node> {
    let path = resolve_path(file)?;
    Ok(parse(&path, &text(&path, &file.location)?, &dir_of(&path)?)?
        .into_iter()
        .next()
        .unwrap_or_default())
}

/// Parses a single path or a list of paths.
fn paths(node: &Node) -> Result<Vec<PathBuf>> {
    node.items().unwrap_or(std::slice::from_ref(node)).iter().map(resolve_path).collect()
}

//! Reads a project's Compose files and merges them into one tree. Implements only the Compose
//! specification, nothing Dray-specific.

pub(crate) mod dotenv;
mod long_syntax;
mod merge;
mod variables;
mod yaml;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

pub(crate) use merge::merge;

use crate::inputs::{Inputs, NAME_VARIABLE, Scope};
use crate::limits::{Budget, ENTRIES_MAX, KEY_BYTES_MAX, check_services, check_shape};
use crate::node::{ComposeFile, Node, Result, Value, resolve_path, suggestion};
use crate::report::Diagnostics;
use crate::{ComposeOptions, Variables};

/// Maximum depth of `extends` or `include`. A deeper chain is reported as a cycle. Far deeper than
/// a real project.
const NESTING_DEPTH_MAX: usize = 32;

/// The result of merging all Compose files of a project.
pub(crate) struct MergedProject<'a> {
    pub(crate) inputs: &'a Inputs<'a>,
    /// The Compose project's directory, with symlinks resolved.
    pub(crate) dir: PathBuf,
    /// The project's name, spelled as a namespace: `My_App` is `my-app`.
    pub(crate) name: String,
    pub(crate) root: Node,
    pub(crate) variables: Scope<'a>,
    pub(crate) profiles: Vec<String>,
}

/// Whether `text` looks like a Compose file rather than a manifest, even if it is malformed.
pub fn is_compose(text: &str) -> bool {
    let documents = yaml::documents(&Arc::default(), text, &Budget::default());
    let has = |key: &str| match &documents {
        Ok(documents) => documents.iter().any(|document| document.get(key).is_some()),
        Err(_) => text.lines().any(|line| line.split(':').next() == Some(key)),
    };
    let keys = ["services", "include", "version", "networks", "volumes", "secrets", "configs"];
    !has("apiVersion") && !has("kind") && keys.into_iter().any(has)
}

/// Parses and merges `files`, of which later ones override earlier ones, and determines the
/// project's name, variables and profiles. The first file's directory is the project's.
pub(crate) fn project<'a>(
    inputs: &'a Inputs<'a>,
    files: &[(PathBuf, String)],
    options: &ComposeOptions,
    report: &mut Diagnostics,
) -> Result<MergedProject<'a>> {
    let first = files.first().map_or(Path::new("-"), |(path, _)| path);
    let dir = dir_of(inputs, first);
    let mut variables = with_env_files(inputs, &Scope::new(inputs), &options.env_files, &dir)?;
    let mut documents = Vec::new();
    for (path, text) in files {
        documents.extend(parse(inputs, path, text, &dir)?);
    }

    let name = project_name(options, &variables, &documents, &dir)?;
    if name.len() > KEY_BYTES_MAX {
        return Err(inputs.location(first).diagnostic("the project's name is too long"));
    }
    variables.project = Some(name.clone());

    let profiles = profiles(options, &variables);
    if profiles.len() > ENTRIES_MAX {
        let problem = format!("more than {ENTRIES_MAX} profiles are selected");
        return Err(inputs.location(first).diagnostic(problem));
    }

    let include_depth = 0;
    let root = Reader::new(inputs, &variables, report, include_depth).read_and_merge(&documents)?;
    check_services(&root)?;
    Ok(MergedProject {
        inputs,
        dir: inputs.source.real_path(&dir).unwrap_or(dir),
        name: as_namespace(&name),
        root,
        variables,
        profiles,
    })
}

/// Returns the project's name as it is written. It comes from the options, the environment, the
/// last file that has one, or the directory, in this order.
fn project_name(
    options: &ComposeOptions,
    variables: &Scope<'_>,
    documents: &[Node],
    dir: &Path,
) -> Result<String> {
    let requested = options.name.clone().or_else(|| variables.get(NAME_VARIABLE));
    if let Some(name) = requested.filter(|name| !name.is_empty()) {
        return Ok(name);
    }

    if let Some(node) = documents.iter().rev().find_map(|document| document.find("name")) {
        let expanded = variables::expand(node.text()?, &|name| variables.get(name));
        return expanded.map_err(|why| node.diagnostic(why));
    }

    Ok(dir.file_name().unwrap_or_default().to_string_lossy().to_lowercase())
}

/// Spells a project's name as a namespace: `My_App` is `my-app`.
fn as_namespace(name: &str) -> String {
    let name = name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    name.trim_matches('-').into()
}

/// Returns the selected profiles, or more than [`ENTRIES_MAX`] of them.
fn profiles(options: &ComposeOptions, variables: &Scope<'_>) -> Vec<String> {
    if !options.profiles.is_empty() {
        return options.profiles.iter().take(ENTRIES_MAX + 1).cloned().collect();
    }

    let list = variables.get("COMPOSE_PROFILES").unwrap_or_default();
    let names = list.split(',').map(str::trim).filter(|name| !name.is_empty());
    names.take(ENTRIES_MAX + 1).map(Into::into).collect()
}

fn dir_of(inputs: &Inputs<'_>, file: &Path) -> PathBuf {
    inputs.absolute(&file.join(".."))
}

fn parse(inputs: &Inputs<'_>, path: &Path, text: &str, dir: &Path) -> Result<Vec<Node>> {
    let home =
        inputs.budget.spend_on_variable(|| inputs.source.variable("HOME")).map(PathBuf::from);
    let file = ComposeFile { name: inputs.display(path), dir: dir.into(), home };
    yaml::documents(&Arc::new(file), text, inputs.budget)
}

/// Adds the variables of env files to `outer`, which takes precedence. If `files` is empty, reads
/// `.env` in `dir`.
fn with_env_files<'a>(
    inputs: &Inputs<'_>,
    outer: &Scope<'a>,
    files: &[PathBuf],
    dir: &Path,
) -> Result<Scope<'a>> {
    let usual = Some(dir.join(".env")).filter(|path| files.is_empty() && inputs.is_file(path));
    let mut all = Variables::new();
    for path in files.iter().chain(&usual) {
        let file = inputs.location(path);
        let known = |name: &str| {
            outer.get(name).or_else(|| inputs.budget.spend_on_variable(|| all.get(name).cloned()))
        };
        let found = dotenv::parse(&file, &inputs.text(path, &file)?, &known, inputs.budget)?;
        all.extend(found);
    }

    Ok(outer.with(all))
}

/// Reads Compose documents that share one set of interpolation variables.
struct Reader<'a> {
    inputs: &'a Inputs<'a>,
    variables: &'a Scope<'a>,
    report: &'a mut Diagnostics,
    /// Current nesting depth of Compose `include` entries.
    include_depth: usize,
    /// The files that services extend. Each is parsed once.
    extended: BTreeMap<PathBuf, Rc<Node>>,
}

impl<'a> Reader<'a> {
    fn new(
        inputs: &'a Inputs<'a>,
        variables: &'a Scope<'a>,
        report: &'a mut Diagnostics,
        include_depth: usize,
    ) -> Reader<'a> {
        Reader { inputs, variables, report, include_depth, extended: BTreeMap::new() }
    }

    fn read_and_merge(&mut self, documents: &[Node]) -> Result<Node> {
        let mut root = Node::default();
        for document in documents {
            merge(&mut root, self.read_document(document)?);
            merge::remove_reset(&mut root);
            check_shape(&root)?;
        }
        Ok(root)
    }

    /// Reads one Compose document: interpolates its variables, resolves its services, and merges it
    /// over the projects that it includes.
    fn read_document(&mut self, written: &Node) -> Result<Node> {
        // Top-level `x-` keys are extensions, which are ignored.
        let empty_mapping = written.with_keys(&[]);
        let mut content = empty_mapping.clone();
        for (key, value) in written.entries()?.iter().filter(|(key, _)| !key.starts_with("x-")) {
            *content.slot(key) = value.clone();
        }

        variables::interpolate(&mut content, self.variables, self.report);

        // `resolve_service` does its own interpolation, so it starts from the service as written. A
        // second interpolation would expand a `$` that the user has escaped.
        for (name, service) in written.entries_at("services")? {
            let extends_depth = 0;
            *content.slot("services").slot(name) =
                self.resolve_service(written, service, extends_depth)?;
        }

        // The included projects come first, so that the document's own content overrides them.
        let mut root = empty_mapping;
        for entry in content.remove("include").unwrap_or_default().items()? {
            let included = self.read_included(entry)?;
            let conflicts = |(name, service): &&(String, Node)| {
                root.find("services")
                    .and_then(|services| services.get(name))
                    .is_some_and(|other| other != service)
            };

            if let Some((name, _)) = included.entries_at("services")?.iter().find(conflicts) {
                return Err(entry.diagnostic(format!(
                    "service {name:?} is already defined in another included file"
                )));
            }

            merge(&mut root, included);
            // Merging can grow a list or mapping beyond the size limit.
            check_shape(&root)?;
        }

        merge(&mut root, content);
        Ok(root)
    }

    /// Reads one service of a Compose document and resolves its `extends` chain. `depth` is the
    /// number of `extends` that have been followed so far.
    fn resolve_service(&mut self, document: &Node, written: &Node, depth: usize) -> Result<Node> {
        // A base service is copied for each service that extends it, so every copy counts against
        // the project's size budget.
        self.inputs.budget.spend_on(written)?;
        let mut service = written.clone();
        variables::interpolate(&mut service, self.variables, self.report);

        // Rewrite short syntax such as `80:80` into mappings, unless an error has been reported. A
        // value may then still contain a variable such as `${A:-b}`, which would be split at its
        // colon.
        if self.report.is_ok() {
            long_syntax::rewrite(&mut service, self.report);
        }

        self.inherit_variables(&mut service);
        let Some(extends) = service.remove("extends") else { return Ok(service) };
        // After an error, `extends` may be neither interpolated nor rewritten, so don't follow it.
        if !self.report.is_ok() {
            return Ok(service);
        }
        if depth == NESTING_DEPTH_MAX {
            return Err(extends.diagnostic("services extend each other in a cycle"));
        }

        let other_file = extends.find("file").map(|file| self.extended_file(file)).transpose()?;
        let document = other_file.as_deref().unwrap_or(document);
        let name = extends.required("service")?.text()?;
        let services = document.entries_at("services")?;
        let Some((_, base)) = services.iter().find(|(known, _)| known == name) else {
            let hint = suggestion(name, services.iter().map(|(known, _)| known.as_str()));
            return Err(extends.diagnostic(format!("service {name:?} not found{hint}")));
        };

        let mut base = self.resolve_service(document, base, depth + 1)?;
        // The merged service is reported at the extending service's location.
        base.location = service.location.clone();
        merge(&mut base, service);
        check_shape(&base)?;

        Ok(base)
    }

    fn extended_file(&mut self, file: &Node) -> Result<Rc<Node>> {
        let path = resolve_path(file)?;
        if let Some(document) = self.extended.get(&path) {
            return Ok(Rc::clone(document));
        }

        let text = self.inputs.text(&path, &file.location)?;
        let documents = parse(self.inputs, &path, &text, &dir_of(self.inputs, &path))?;
        let document = Rc::new(documents.into_iter().next().unwrap_or_default());
        self.extended.insert(path, Rc::clone(&document));
        Ok(document)
    }

    /// Fills in a Compose service's environment variables and build arguments that are listed
    /// without a value, from the user's environment or `.env`.
    fn inherit_variables(&self, service: &mut Node) {
        for path in ["environment", "build.args"] {
            if service.find(path).is_some()
                && let Value::Map(entries) = &mut service.slot_at(path).value
            {
                for (name, node) in entries.iter_mut().filter(|(_, node)| node.is_null()) {
                    node.value = self.variables.get(name).map_or(Value::Null, Value::Text);
                }
            }
        }
    }

    /// Reads the Compose project referenced by an `include` entry. An included project has its own
    /// directory and `.env`.
    fn read_included(&mut self, entry: &Node) -> Result<Node> {
        if self.include_depth == NESTING_DEPTH_MAX {
            return Err(entry.diagnostic("files include each other in a cycle"));
        }

        let files = paths(entry.find("path").unwrap_or(entry))?;
        let first =
            files.first().ok_or_else(|| entry.diagnostic("at least one file is required"))?;
        let dir = match entry.find("project_directory") {
            Some(written) => resolve_path(written)?,
            None => dir_of(self.inputs, first),
        };
        let env_files = entry.find("env_file").map_or(Ok(Vec::new()), paths)?;
        let variables = with_env_files(self.inputs, self.variables, &env_files, &dir)?;
        let mut documents = Vec::new();
        for path in &files {
            let text = self.inputs.text(path, &entry.location)?;
            documents.extend(parse(self.inputs, path, &text, &dir)?);
        }

        Reader::new(self.inputs, &variables, self.report, self.include_depth + 1)
            .read_and_merge(&documents)
    }
}

/// Parses a single path or a list of paths.
fn paths(node: &Node) -> Result<Vec<PathBuf>> {
    node.items().unwrap_or(std::slice::from_ref(node)).iter().map(resolve_path).collect()
}

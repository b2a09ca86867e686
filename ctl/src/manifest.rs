//! Reads manifests: YAML or JSON, from files, directories or standard input.
//!
//! All manifests are read and checked before anything is sent to the cluster. All
//! problems are reported together, each with its file, line, column and field.
//!
//! ```text
//! source (bytes, limits) -> index (where each field is) -> parse (types) -> check (meaning)
//! ```

mod compose;
mod health;
mod hints;
mod index;
mod parse;
mod problem;
mod secret;
mod source;
mod sources;
mod spec;
mod suggest;
mod types;

pub(crate) use compose::ComposeArgs;
pub(crate) use parse::Status;
pub(crate) use problem::{Problem, Problems};
pub(crate) use secret::SecretDocument;
pub(crate) use spec::Spec;
pub(crate) use types::{API_VERSION, Manifest};

use dray_model::validate::{schedule_violations, violations};
use index::Index;
use parse::Parsed;
use source::Source;
use std::collections::BTreeMap;
use std::sync::Arc;

/// One checked document, and where its fields are.
#[derive(Debug, Clone)]
pub(crate) struct Document {
    /// The manifest.
    pub(crate) manifest: Manifest,
    /// Which version it was made from, if it was read from the cluster.
    pub(crate) status: Status,
    source: Arc<Source>,
    index: Index,
}

impl Document {
    /// Describes a problem with a field. If the field isn't in the document, the problem is shown at its parent.
    pub(crate) fn problem(&self, field: &str, problem: &str) -> Problem {
        Problem::at(&self.source, self.index.place(field), field, problem)
    }
}

/// All documents of a command.
#[derive(Debug, Default)]
pub(crate) struct Manifests {
    /// The workloads, in the order of their documents.
    pub(crate) workloads: Vec<Document>,
    /// The secrets and configurations.
    pub(crate) secrets: Vec<SecretDocument>,
    /// The Compose project from which documents were made.
    pub(crate) project: Option<dray_compose::Project>,
}

/// Reads and checks all manifests and Compose files that `-f` names.
pub(crate) fn load(files: &[String], compose: &ComposeArgs) -> Result<Manifests, Problems> {
    let (sources, mut problems) = source::read(files);
    let mut all = Manifests::default();
    let (compose_files, sources): (Vec<_>, Vec<_>) =
        sources.into_iter().partition(|source| dray_compose::is_compose(&source.text));
    for source in sources {
        problems.extend(all.add(&Arc::new(source)));
    }
    problems.extend(all.add_project(compose_files, compose));
    problems.extend(duplicates(&all.workloads));
    if all.workloads.is_empty() && all.secrets.is_empty() && problems.is_empty() {
        let names: Vec<&str> = files.iter().map(|name| source::shown(name)).collect();
        problems.push(Problem::of(&names.join(", "), "holds no document; nothing to do"));
    }
    if problems.is_empty() { Ok(all) } else { Err(Problems(problems)) }
}

impl Manifests {
    /// Adds the documents of a file, and returns what is wrong with them.
    fn add(&mut self, source: &Arc<Source>) -> Vec<Problem> {
        let mut problems = Vec::new();
        for document in parse::documents(source).unwrap_or_else(|problem| vec![Err(vec![problem])]) {
            match document {
                Ok(Parsed::Workload(document)) => {
                    problems.extend(check(&document));
                    self.workloads.push(*document);
                }
                Ok(Parsed::Secret(secret)) if self.secrets.iter().any(|other| other.id == secret.id) => {
                    problems.push(Problem::of(&source.name, &format!("{} was described already", secret.id)));
                }
                Ok(Parsed::Secret(secret)) => self.secrets.push(secret),
                Err(found) => problems.extend(found),
            }
        }
        problems
    }
}

/// Checks the meaning of a document.
fn check(document: &Document) -> Vec<Problem> {
    let manifest = &document.manifest;
    let version = (manifest.api_version != API_VERSION)
        .then(|| document.problem("apiVersion", &format!("{:?}: write {API_VERSION}", manifest.api_version)));
    let mut found = violations(&manifest.metadata.name, &manifest.metadata.labels, &manifest.spec.0);
    found.extend(schedule_violations(&manifest.spec.0));
    let found = found.iter().map(|violation| document.problem(&violation.field, &violation.problem));
    version.into_iter().chain(found).collect()
}

/// Finds documents with the name of an earlier one.
fn duplicates(documents: &[Document]) -> Vec<Problem> {
    let mut seen = BTreeMap::new();
    let mut problems = Vec::new();
    for document in documents {
        let place = document.index.place("metadata.name");
        let at = format!("{}:{}", document.source.name, place.line);
        if let Some(first) = seen.get(&document.manifest.metadata.name) {
            let problem = format!("{:?} was described already at {first}", document.manifest.metadata.name);
            problems.push(document.problem("metadata.name", &problem));
        } else {
            seen.insert(document.manifest.metadata.name.clone(), at);
        }
    }
    problems
}

#[cfg(test)]
mod tests;

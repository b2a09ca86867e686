//! Reads manifests: YAML or JSON, from files, directories or standard input.
//!
//! All manifests are parsed and validated before anything is sent to the cluster. All problems are reported
//! together, each with its file, line, column and field.
//!
//! ```text
//! source (bytes, size limit) -> index (field positions) -> parse (types) -> validate (semantics)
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
pub(crate) use problem::{ManifestProblem, ManifestProblems};
pub(crate) use secret::SecretDocument;
pub(crate) use spec::ManifestSpec;
pub(crate) use types::{API_VERSION, Manifest, ManifestStatus};

use dray_model::validate::{schedule_violations, violations};
use index::FieldIndex;
use parse::ParsedDocument;
use source::ManifestFile;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A parsed workload manifest, with the source position of each field.
#[derive(Debug, Clone)]
pub(crate) struct WorkloadDocument {
    pub(crate) manifest: Manifest,
    source: Arc<ManifestFile>,
    index: FieldIndex,
}

impl WorkloadDocument {
    /// Builds a manifest error that points at `field`, or at its nearest parent if the document omits the
    /// field.
    pub(crate) fn problem(&self, field: &str, problem: &str) -> ManifestProblem {
        ManifestProblem::at(&self.source, self.index.position(field), field, problem)
    }
}

/// All manifests passed to one `clusterctl` command with `-f`.
#[derive(Debug, Default)]
pub(crate) struct Manifests {
    /// Workload manifests, in the order in which they were read.
    pub(crate) workloads: Vec<WorkloadDocument>,
    /// Secret and config manifests.
    pub(crate) secrets: Vec<SecretDocument>,
    /// The Docker Compose project that manifests were generated from, if any.
    pub(crate) project: Option<dray_compose::Project>,
}

/// Reads and validates all manifests and Compose files passed with `-f`.
pub(crate) fn load(files: &[String], compose: &ComposeArgs) -> Result<Manifests, ManifestProblems> {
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
        let names: Vec<&str> = files.iter().map(|name| source::display_name(name)).collect();
        problems.push(ManifestProblem::in_file(&names.join(", "), "no manifests found; nothing to do"));
    }
    if problems.is_empty() { Ok(all) } else { Err(ManifestProblems(problems)) }
}

impl Manifests {
    /// Parses and adds the YAML documents of a manifest file, and returns their errors.
    fn add(&mut self, source: &Arc<ManifestFile>) -> Vec<ManifestProblem> {
        let mut problems = Vec::new();
        for document in parse::documents(source).unwrap_or_else(|problem| vec![Err(vec![problem])]) {
            match document {
                Ok(ParsedDocument::Workload(document)) => {
                    problems.extend(validate(&document));
                    self.workloads.push(*document);
                }
                Ok(ParsedDocument::Secret(secret)) if self.secrets.iter().any(|one| one.id == secret.id) => {
                    let problem = format!("{} is already defined", secret.id);
                    problems.push(ManifestProblem::in_file(&source.name, &problem));
                }
                Ok(ParsedDocument::Secret(secret)) => self.secrets.push(secret),
                Err(found) => problems.extend(found),
            }
        }
        problems
    }
}

/// Validates the API version, metadata and spec of a parsed workload.
fn validate(document: &WorkloadDocument) -> Vec<ManifestProblem> {
    let manifest = &document.manifest;
    let version = (manifest.api_version != API_VERSION).then(|| {
        let problem = format!("unsupported version {:?}: must be {API_VERSION}", manifest.api_version);
        document.problem("apiVersion", &problem)
    });
    let mut found = violations(&manifest.metadata.name, &manifest.metadata.labels, &manifest.spec.0);
    found.extend(schedule_violations(&manifest.spec.0));
    let found = found.iter().map(|violation| document.problem(&violation.field, &violation.problem));
    version.into_iter().chain(found).collect()
}

/// Reports each workload that reuses the name of an earlier one.
fn duplicates(documents: &[WorkloadDocument]) -> Vec<ManifestProblem> {
    let mut seen = BTreeMap::new();
    let mut problems = Vec::new();
    for document in documents {
        let position = document.index.position("metadata.name");
        let at = format!("{}:{}", document.source.name, position.line);
        if let Some(first) = seen.get(&document.manifest.metadata.name) {
            let problem = format!("{:?} is already defined at {first}", document.manifest.metadata.name);
            problems.push(document.problem("metadata.name", &problem));
        } else {
            seen.insert(document.manifest.metadata.name.clone(), at);
        }
    }
    problems
}

#[cfg(test)]
mod tests;

//! Reads manifests from files, directories or standard input. [`dray_api::manifest`] parses and
//! validates them.
//!
//! All manifests are validated before anything is sent to the cluster. All problems are reported
//! together, each with its file, line, column and field.

mod compose;
mod file;
mod problem;
mod source;

use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) use compose::ComposeArgs;
use dray_api::manifest::{Definition, Document, identify, parse, qualify};
use dray_api::tree::Problem;
use dray_proto::v1::Workload;
use file::ManifestFile;
pub(crate) use problem::{ManifestProblem, ManifestProblems};

use crate::connection::Connection;

/// A valid manifest, and the file that it was read from.
pub(crate) struct Manifest {
    pub(crate) document: Document,
    source: Arc<ManifestFile>,
}

/// All manifests passed to one `clusterctl` command with `-f`.
#[derive(Default)]
pub(crate) struct Manifests {
    /// The secrets, configs and other objects, followed by the workloads. Both are in the order in
    /// which they were read.
    pub(crate) all: Vec<Manifest>,
    /// The Docker Compose project that manifests were generated from, if any.
    pub(crate) project: Option<dray_compose::Project>,
    /// The project's files, and what they need from this machine.
    pub(crate) bundle: dray_compose::Bundle,
}

/// Reads and validates all manifests and Compose files passed with `-f`, and gives the objects
/// their full names.
pub(crate) fn load(
    files: &[String],
    compose: &ComposeArgs,
    connection: &Connection,
) -> Result<Manifests, ManifestProblems> {
    let (sources, mut problems) = source::read(files);
    let (compose_files, manifest_files): (Vec<_>, Vec<_>) =
        sources.into_iter().partition(|source| dray_compose::is_compose(&source.text));

    // Each step keeps what is valid and returns its problems, so that all are reported together.
    let mut manifests = Manifests::default();
    for file in manifest_files {
        problems.extend(manifests.add(&Arc::new(file)));
    }
    problems.extend(manifests.add_project(compose_files, compose, connection.namespace.as_deref()));
    for manifest in &mut manifests.all {
        problems.extend(manifest.qualify(connection));
    }
    problems.extend(duplicates(&manifests.all));

    if manifests.all.is_empty() && problems.is_empty() {
        let names: Vec<&str> = files.iter().map(|name| source::display_name(name)).collect();
        problems
            .push(ManifestProblem::in_file(&names.join(", "), "no manifests found; nothing to do"));
    }

    // Workloads go last, after the objects that they may use. The sort is stable.
    manifests.all.sort_by_key(|manifest| manifest.workload().is_some());
    if problems.is_empty() { Ok(manifests) } else { Err(ManifestProblems(problems)) }
}

impl Manifest {
    pub(crate) fn name(&self) -> &str {
        &identify(&self.document.definition).1.name
    }

    /// Returns the object's kind in the singular, such as `workload`.
    pub(crate) fn kind(&self) -> String {
        identify(&self.document.definition).0
    }

    /// Whether the manifest was generated from a Compose file.
    pub(crate) fn is_generated(&self) -> bool {
        self.source.compose_origin.is_some()
    }

    pub(crate) fn workload(&self) -> Option<&Workload> {
        if let Definition::Workload(workload) = &self.document.definition {
            Some(workload)
        } else {
            None
        }
    }

    /// Gives the object its full name. Its own namespace overrides the context's, but must agree
    /// with `-n`.
    fn qualify(&mut self, connection: &Connection) -> Vec<ManifestProblem> {
        let metadata = identify(&self.document.definition).1;
        let has_own = !metadata.namespace.is_empty() || metadata.name.contains('.');
        let namespace =
            if has_own { connection.namespace.as_deref() } else { Some(connection.namespace()) };
        let violations =
            qualify(&mut self.document.definition, namespace).err().map(|error| error.violations);

        violations
            .iter()
            .flatten()
            .map(|violation| self.problem(&violation.field, &violation.problem))
            .collect()
    }

    /// Builds an error that points at `field`, or at its nearest parent if the manifest omits the
    /// field.
    pub(crate) fn problem(&self, field: &str, problem: &str) -> ManifestProblem {
        ManifestProblem::at(&self.source, self.document.position_of(field), field, problem)
    }
}

impl Manifests {
    pub(crate) fn workloads(&self) -> impl Iterator<Item = &Workload> {
        self.all.iter().filter_map(Manifest::workload)
    }

    pub(crate) fn workloads_mut(&mut self) -> impl Iterator<Item = &mut Workload> {
        self.all.iter_mut().filter_map(|manifest| match &mut manifest.document.definition {
            Definition::Workload(workload) => Some(workload),
            _ => None,
        })
    }

    /// Adds the valid documents of a file, and returns the errors of the others.
    fn add(&mut self, source: &Arc<ManifestFile>) -> Vec<ManifestProblem> {
        let locate = |Problem { position, field, text }| {
            ManifestProblem::at(source, position, &field, &text)
        };
        let mut problems = Vec::new();
        for parsed in parse(&source.text) {
            match parsed {
                Ok(document) => self.all.push(Manifest { document, source: Arc::clone(source) }),
                Err(found) => problems.extend(found.into_iter().map(locate)),
            }
        }
        problems
    }
}

/// Reports each manifest that has the kind and name of an earlier one.
fn duplicates(manifests: &[Manifest]) -> Vec<ManifestProblem> {
    let mut seen = BTreeMap::new();
    let mut problems = Vec::new();
    for manifest in manifests {
        let first: &Manifest = seen.entry((manifest.kind(), manifest.name())).or_insert(manifest);
        if !std::ptr::eq(first, manifest) {
            let line = first.document.position_of("metadata.name").line;
            let problem =
                format!("{:?} is already defined at {}:{line}", manifest.name(), first.source.name);
            problems.push(manifest.problem("metadata.name", &problem));
        }
    }

    problems
}

#[cfg(test)]
mod tests;

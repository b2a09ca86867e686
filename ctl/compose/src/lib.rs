//! Turns Compose files into manifests. `docs/compose.md` says what becomes of each key.
//!
//! This crate reads files. It changes nothing, and knows no cluster. Every value remembers where it was written, also in the
//! manifests. So a later complaint about a manifest's field can name the line of the Compose file.
//!
//! ```text
//! read:    YAML -> variables -> long forms -> extends, include, further files -> one tree
//! convert: keys -> services -> groups that share a task -> their order -> manifests
//! ```

#![forbid(unsafe_code)]

mod convert;
mod node;
mod read;
mod report;

pub use node::Remark;
pub use node::{File, Place};
pub use read::{files_in, is_compose};

use node::Node;
use report::Report;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The label that says to which project a workload belongs.
pub const PROJECT_LABEL: &str = "compose";

/// Variables and their values.
pub type Variables = BTreeMap<String, String>;

/// What a user says beside the files.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The project's name, if the files and their directory shall not decide it.
    pub name: Option<String>,
    /// The profiles whose services run, too. `*` means all profiles.
    pub profiles: Vec<String>,
    /// Files with variables, instead of `.env`.
    pub env_files: Vec<PathBuf>,
    /// The caller's variables. They win over those in files.
    pub environment: Variables,
}

/// What Compose files ask of a cluster.
#[derive(Debug)]
pub struct Project {
    /// The project's name. The names of all its objects begin with it.
    pub name: String,
    /// The Secrets that the workloads use.
    pub secrets: Vec<Manifest>,
    /// The Configs that the workloads use.
    pub configs: Vec<Manifest>,
    /// The workloads. Each comes after those that it needs.
    pub workloads: Vec<Workload>,
    /// The names of the workloads that only other profiles have.
    pub inactive: Vec<String>,
    /// The images that the project makes itself.
    pub builds: Vec<Build>,
    /// What works differently than under Docker, or is left out.
    pub notes: Vec<Remark>,
}

/// A workload, and what it waits for.
#[derive(Debug)]
pub struct Workload {
    /// The workload's manifest.
    pub manifest: Manifest,
    /// What must hold before the manifest is applied.
    pub needs: Vec<Need>,
}

/// One entry of `depends_on`.
#[derive(Debug, Clone)]
pub struct Need {
    /// The workload to wait for.
    pub workload: String,
    /// What to wait for.
    pub condition: Condition,
    /// Whether it is an error if the condition won't be met.
    pub required: bool,
}

/// How far another service must have come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// The other workload's containers were started.
    Started,
    /// The other workload's health check has succeeded.
    Healthy,
    /// The other workload has ended with exit code 0.
    Completed,
}

/// An image to build.
#[derive(Debug, Clone)]
pub struct Build {
    /// The name by which the manifests use the image.
    pub image: String,
    /// The directory with the files.
    pub context: PathBuf,
    /// The Dockerfile, if it isn't the usual one of the context.
    pub dockerfile: Option<PathBuf>,
    /// The text of the Dockerfile, if the Compose file contains it.
    pub inline: Option<String>,
    /// The values of `ARG`.
    pub args: Variables,
    /// The stage to build.
    pub target: Option<String>,
    /// Whether to build even if the cluster has the image.
    pub always: bool,
    /// Where `build` is written.
    pub place: Place,
}

/// One document, to be written by serde.
#[derive(Clone, serde::Serialize)]
#[serde(transparent)]
pub struct Manifest(Node);

impl Project {
    /// The workload with a name.
    pub fn workload(&self, name: &str) -> Option<&Workload> {
        self.workloads.iter().find(|workload| workload.manifest.name() == name)
    }

    /// All manifests but those of Secrets, in the order in which they are applied.
    pub fn public_manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.configs.iter().chain(self.workloads.iter().map(|workload| &workload.manifest))
    }
}

impl Manifest {
    /// The name of the object.
    pub fn name(&self) -> &str {
        self.0.find("metadata.name").and_then(|name| name.text().ok()).unwrap_or_default()
    }

    /// The place in a Compose file from which a field was made, such as `spec.template.containers[0].image`. A field that
    /// the manifest lacks has the place of its parent.
    pub fn origin(&self, field: &str) -> &Place {
        &self.0.nearest(field).place
    }
}

impl std::fmt::Debug for Manifest {
    /// Leaves the contents out, because they may be secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// Merges Compose files, given as path and text, and converts them. Later files change what earlier ones say.
///
/// # Errors
/// Everything that is wrong with the files, or that Dray refuses.
pub fn convert(files: &[(PathBuf, String)], options: &Options) -> Result<Project, Vec<Remark>> {
    let mut report = Report::default();
    let merged = read::project(files, options, &mut report);
    // A tree with holes would only cause further complaints about the same mistakes.
    let merged = report.keep(merged).filter(|_| report.is_fine());
    let project = merged.map(|merged| convert::project(&merged, &mut report));
    match (project, report.finish()) {
        (Some(project), (problems, notes)) if problems.is_empty() => Ok(Project { notes, ..project }),
        (_, (problems, _)) => Err(problems),
    }
}

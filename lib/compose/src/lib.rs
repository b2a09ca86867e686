//! Converts Compose files to manifests. `docs/compose.md` documents how each key is handled.
//!
//! [`convert()`] reads this machine's files, and also returns what it has used as a [`Bundle`].
//! [`Bundle::convert`] gives the same project without any I/O, which is how a scheduler converts a
//! request. Every value keeps its source location, even in the generated manifests, so a later
//! validation error can point to the line in the Compose file.
//!
//! ```text
//! read:    YAML -> interpolation -> long syntax -> extends, include, override files -> one tree
//! convert: keys -> services -> groups that share a task -> their order -> manifests
//! ```

#![forbid(unsafe_code)]

mod bundle;
mod convert;
mod inputs;
mod limits;
mod local;
mod node;
mod passwords;
mod read;
mod report;
pub mod short_syntax;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bundle::BundleSource;
pub use bundle::{Attachment, Bundle};
use inputs::Inputs;
use limits::{Budget, TOO_LARGE};
use local::LocalSource;
pub use local::files_in;
pub use node::Diagnostic;
use node::Node;
pub use node::{ComposeFile, SourceLocation};
pub use passwords::looks_secret;
pub use read::is_compose;
use report::Diagnostics;
pub use source::Permissions;
use source::Source;

/// The label that marks the workloads and the namespace that a Compose project created.
pub const PROJECT_LABEL: &str = "compose";

/// Environment variables, by name.
pub type Variables = BTreeMap<String, String>;

/// Options for converting Compose files to manifests, from the command line and the environment.
#[derive(Clone, Default)]
pub struct ComposeOptions {
    /// Overrides the Compose project name, which is otherwise derived from the Compose files and
    /// their directory.
    pub name: Option<String>,
    /// Compose profiles to enable. `*` enables all profiles.
    pub profiles: Vec<String>,
    /// Env files to read instead of `.env`.
    pub env_files: Vec<PathBuf>,
    /// The caller's environment variables. They take precedence over env files. `~` is `HOME`.
    pub environment: Variables,
}

/// A converted Compose project: the manifests to apply and the images to build.
#[derive(Debug)]
pub struct Project {
    /// The name of the Compose project and of its namespace. All other names are relative to it.
    pub name: String,
    /// The Namespace that holds all other objects.
    pub namespace: Manifest,
    /// The Secrets that the workloads use.
    pub secrets: Vec<Manifest>,
    /// The Configs that the workloads use.
    pub configs: Vec<Manifest>,
    /// The `external` Secrets and Configs, which must exist in the namespace.
    pub external: Vec<External>,
    /// The workloads, in dependency order.
    pub workloads: Vec<Workload>,
    /// Names of the workloads that belong only to inactive Compose profiles.
    pub inactive: Vec<String>,
    /// Names of the Secrets and Configs that the services of inactive profiles may generate.
    pub inactive_objects: BTreeSet<String>,
    /// The container images to build before the workloads are applied.
    pub builds: Vec<ImageBuild>,
    /// Warnings about Compose settings that are ignored or behave differently than in Docker.
    pub warnings: Vec<Diagnostic>,
}

/// A Secret or Config that the user creates outside of the project.
#[derive(Debug)]
pub struct External {
    /// Has only a kind and a name.
    pub manifest: Manifest,
    /// The key whose value the services mount.
    pub key: String,
}

/// A workload manifest and its dependencies.
#[derive(Debug)]
pub struct Workload {
    pub manifest: Manifest,
    /// The names of the containers that are Compose services. `x-dray` may add other containers.
    pub services: Vec<String>,
    /// Dependencies that must be satisfied before the manifest is applied.
    pub depends_on: Vec<WorkloadDependency>,
}

/// A dependency on another workload, converted from Compose's `depends_on`.
#[derive(Debug, Clone)]
pub struct WorkloadDependency {
    /// The workload to wait for.
    pub workload: String,
    pub condition: DependencyCondition,
    /// Whether it is an error if the dependency never reaches the awaited state (Compose's
    /// `depends_on.required`).
    pub required: bool,
}

/// The state that a dependency must reach, as in `depends_on.condition`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DependencyCondition {
    /// The dependency's containers have started.
    Started,
    /// The dependency's health check has passed.
    Healthy,
    /// The dependency has exited with code 0.
    Completed,
}

/// A container image to build, from a Compose service's `build` section.
#[derive(Debug, Clone)]
pub struct ImageBuild {
    /// The name to give the built container image, which the generated manifests reference.
    pub image: String,
    /// The build context directory.
    pub context: PathBuf,
    /// Path of the Dockerfile, if not the default one in the build context.
    pub dockerfile: Option<PathBuf>,
    /// Dockerfile contents from `dockerfile_inline`.
    pub inline: Option<String>,
    /// Build arguments (`ARG` values).
    pub args: Variables,
    /// The stage of a multi-stage Dockerfile to build.
    pub target: Option<String>,
    /// Whether to build the container image even if the cluster already has it.
    pub always: bool,
    /// Location of the `build` key in the Compose file.
    pub location: SourceLocation,
}

/// A Dray manifest generated from Compose files, serializable with serde.
#[derive(Clone, serde::Serialize)]
#[serde(transparent)]
pub struct Manifest(Node);

impl Project {
    /// Looks up a workload by name.
    pub fn workload(&self, name: &str) -> Option<&Workload> {
        self.workloads.iter().find(|workload| workload.manifest.name() == name)
    }

    /// Returns the Configs and workloads, in apply order.
    pub fn public_manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.configs.iter().chain(self.workloads.iter().map(|workload| &workload.manifest))
    }
}

impl Manifest {
    /// Returns the manifest's `metadata.name`.
    pub fn name(&self) -> &str {
        self.0.find("metadata.name").and_then(|name| name.text().ok()).unwrap_or_default()
    }

    /// Returns the manifest's `kind`.
    pub fn kind(&self) -> &str {
        self.0.text_at("kind").unwrap_or_default().unwrap_or_default()
    }

    /// Returns the Compose file location that a manifest field, such as
    /// `spec.template.containers[0].image`, was generated from. For a missing field, returns the
    /// location of its nearest parent.
    pub fn origin(&self, field: &str) -> &SourceLocation {
        &self.0.nearest(field).location
    }
}

impl std::fmt::Debug for Manifest {
    /// Prints only the manifest's name, because its contents may be secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// Merges Compose files, given as path and contents, and converts them to Dray manifests. Later
/// files override earlier ones. The bundle has only the files and variables that were used.
///
/// # Errors
/// Returns a diagnostic for every invalid or unsupported setting.
pub fn convert(
    files: &[(PathBuf, String)],
    options: &ComposeOptions,
) -> Result<(Project, Bundle), Vec<Diagnostic>> {
    let directory = std::env::current_dir().map_err(|cause| {
        let problem = format!("failed to resolve the working directory: {cause}");
        vec![SourceLocation::of(".".into()).diagnostic(problem)]
    })?;

    let source = LocalSource::new(&options.environment);
    let project = convert_from(&source, &directory, files, options, &Budget::default())?;

    let (environment, attachments) = source.finish();
    let options = ComposeOptions { environment, ..options.clone() };
    Ok((project, Bundle { files: files.to_vec(), options, directory, attachments }))
}

impl Bundle {
    /// Like [`convert()`], but reads no file or variable of this machine.
    ///
    /// # Errors
    /// Returns a diagnostic for every invalid or unsupported setting, and every missing attachment.
    pub fn convert(&self) -> Result<Project, Vec<Diagnostic>> {
        let budget = Budget::default();
        let source = BundleSource::new(self, &budget);
        convert_from(&source, &self.directory, &self.files, &self.options, &budget)
    }
}

/// Reads, merges and converts `files`. Returns the project with its warnings, or all errors.
fn convert_from(
    source: &dyn Source,
    directory: &Path,
    files: &[(PathBuf, String)],
    options: &ComposeOptions,
    budget: &Budget,
) -> Result<Project, Vec<Diagnostic>> {
    let inputs = Inputs { source, directory, budget };
    let mut report = Diagnostics::default();
    let merged = read::project(&inputs, files, options, &mut report);
    // Converting an incomplete tree would only produce follow-up errors for the same mistakes.
    let mut project = match report.ok_or_record(merged) {
        Some(merged) if report.is_ok() => Some(convert::project(&merged, &mut report)),
        _ => None,
    };
    for workload in project.iter_mut().flat_map(|project| &mut project.workloads) {
        passwords::keep_from_viewers(&mut workload.manifest, &mut report);
    }

    // Other errors may be mere consequences of the exhausted budget, so report only that.
    if inputs.budget.is_used_up() {
        let first = files.first().map_or(directory, |(path, _)| path);
        return Err(vec![inputs.location(first).diagnostic(TOO_LARGE)]);
    }

    let (errors, warnings) = report.finish();
    match project {
        Some(project) if errors.is_empty() => Ok(Project { warnings, ..project }),
        _ => Err(errors),
    }
}

//! Reads files and variables for one conversion, within its budget.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::Variables;
use crate::limits::{Budget, FILE_BYTES};
use crate::node::{Result, SourceLocation, normalize_path};
use crate::source::{FileKind, Source};

/// Maximum size of a Compose file or env file, and of a value with its variables expanded. The same
/// as for manifests.
pub(crate) const TEXT_BYTES_MAX: usize = 4 << 20;
/// The variable that has the project's name.
pub(crate) const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// All that a conversion knows besides the texts of its Compose files.
pub(crate) struct Inputs<'a> {
    pub(crate) source: &'a dyn Source,
    /// The working directory.
    pub(crate) directory: &'a Path,
    pub(crate) budget: &'a Budget,
}

/// The variables that a Compose file sees.
#[derive(Clone)]
pub(crate) struct Scope<'a> {
    inputs: &'a Inputs<'a>,
    /// The project's name, once it is known.
    pub(crate) project: Option<String>,
    /// The variables of env files. The environment overrides all, and each overrides the next.
    layers: Vec<Rc<Variables>>,
}

impl Inputs<'_> {
    pub(crate) fn absolute(&self, path: &Path) -> PathBuf {
        normalize_path(&self.directory.join(path))
    }

    /// Formats a path for messages, relative to the working directory if possible.
    pub(crate) fn display(&self, path: &Path) -> String {
        path.strip_prefix(self.directory).unwrap_or(path).display().to_string()
    }

    /// Returns a location that refers to a whole file.
    pub(crate) fn location(&self, path: &Path) -> SourceLocation {
        SourceLocation::of(self.display(path))
    }

    pub(crate) fn exists(&self, path: &Path) -> bool {
        self.source.kind(path).is_some()
    }

    pub(crate) fn is_file(&self, path: &Path) -> bool {
        self.source.kind(path) == Some(FileKind::File)
    }

    /// Reads a file of at most `max_bytes` bytes. Errors are reported at `named_at`, the place in
    /// the Compose file that references it.
    pub(crate) fn bytes(
        &self,
        path: &Path,
        max_bytes: usize,
        named_at: &SourceLocation,
    ) -> Result<Vec<u8>> {
        self.budget.spend(FILE_BYTES)?;
        let bytes = self.source.read(&self.absolute(path), max_bytes + 1).map_err(|cause| {
            named_at.diagnostic(format!("failed to read {}: {cause}", self.display(path)))
        })?;
        self.budget.spend(bytes.len())?;

        if bytes.len() > max_bytes {
            let problem = format!("{} exceeds {} KiB", self.display(path), max_bytes >> 10);
            return Err(named_at.diagnostic(problem));
        }
        Ok(bytes)
    }

    /// Reads a text file. Errors are reported at `named_at`, the place in the Compose file
    /// that references it.
    pub(crate) fn text(&self, path: &Path, named_at: &SourceLocation) -> Result<String> {
        dray_host::text::decode(&self.bytes(path, TEXT_BYTES_MAX, named_at)?)
            .map_err(|error| named_at.diagnostic(format!("{}: {error}", self.display(path))))
    }
}

impl<'a> Scope<'a> {
    /// Returns the scope that has only the environment.
    pub(crate) fn new(inputs: &'a Inputs<'a>) -> Scope<'a> {
        Scope { inputs, project: None, layers: Vec::new() }
    }

    /// Returns this scope with more variables, which override none that it has.
    pub(crate) fn with(&self, variables: Variables) -> Scope<'a> {
        let mut scope = self.clone();
        scope.layers.push(Rc::new(variables));
        scope
    }

    pub(crate) fn get(&self, name: &str) -> Option<String> {
        if name == NAME_VARIABLE && self.project.is_some() {
            return self.inputs.budget.spend_on_variable(|| self.project.clone());
        }

        let from_files = || self.layers.iter().find_map(|layer| layer.get(name)).cloned();
        self.inputs
            .budget
            .spend_on_variable(|| self.inputs.source.variable(name).or_else(from_files))
    }
}

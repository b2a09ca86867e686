//! The tree of Compose files and of the manifests generated from them. Its values are located by
//! file, line and field.

use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

/// Maximum length of a path, which is Linux's `PATH_MAX`.
pub(crate) const PATH_BYTES_MAX: usize = 4096;

/// A YAML value. One in a mapping is located at its key.
pub(crate) type Node = dray_yaml::Node<SourceLocation>;
pub(crate) type Value = dray_yaml::Value<SourceLocation>;

/// An error or warning about a location in a Compose file.
pub type Diagnostic = dray_yaml::Diagnostic<SourceLocation>;

/// The result of a step of the Compose conversion that stops at its first error.
pub(crate) type Result<T = ()> = std::result::Result<T, Diagnostic>;

/// The name and directory of a Compose file or env file, for error messages and for resolving
/// relative paths.
#[derive(Debug, Default)]
pub struct ComposeFile {
    /// The file's path as shown in error messages and warnings.
    pub name: String,
    /// The absolute directory against which the file's relative paths are resolved.
    pub(crate) dir: PathBuf,
    /// The directory that `~` stands for.
    pub(crate) home: Option<PathBuf>,
}

/// The location of a value in a Compose file or env file.
#[derive(Debug, Clone, Default)]
pub struct SourceLocation {
    pub file: Arc<ComposeFile>,
    /// 1-based line number. Zero refers to the whole file.
    pub line: usize,
    /// 1-based column number.
    pub column: usize,
    /// Path of the value within the YAML document, such as `services.web.ports[0]`.
    pub field: String,
    /// The name of a variable with a password that was substituted into the value.
    pub(crate) password: Option<Arc<str>>,
}

impl SourceLocation {
    /// Returns a location that refers to a whole file.
    pub(crate) fn of(name: String) -> SourceLocation {
        SourceLocation {
            file: Arc::new(ComposeFile { name, ..ComposeFile::default() }),
            ..SourceLocation::default()
        }
    }

    pub(crate) fn diagnostic(&self, text: impl Into<String>) -> Diagnostic {
        Diagnostic { location: self.clone(), text: text.into() }
    }
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.file.name)?;
        if self.line > 0 {
            write!(f, ":{}", self.line)?;
        }
        if self.field.is_empty() { Ok(()) } else { write!(f, ": {}", self.field.escape_debug()) }
    }
}

/// Parses a YAML scalar as an enum value by looking it up in `table`.
pub(crate) fn choice<T: Copy>(node: &Node, table: &[(&str, T)]) -> Result<T> {
    let word = node.text()?;
    if let Some((_, meaning)) = table.iter().find(|(known, _)| *known == word) {
        return Ok(*meaning);
    }

    let hint = suggestion(word, table.iter().map(|(known, _)| *known));
    Err(node.diagnostic(format!("unknown value {word:?}{hint}")))
}

/// Resolves a YAML scalar to an absolute path, relative to its Compose file's directory. `~`
/// expands to the user's home directory.
pub(crate) fn resolve_path(node: &Node) -> Result<PathBuf> {
    let path = Path::new(node.text()?);
    let ComposeFile { dir, home, .. } = &*node.location.file;
    let (start, rest) = match (path.strip_prefix("~"), home) {
        (Ok(rest), Some(home)) => (home, rest),
        _ => (dir, path),
    };

    if start.as_os_str().len() + rest.as_os_str().len() > PATH_BYTES_MAX {
        return Err(node.diagnostic(format!("the path exceeds {PATH_BYTES_MAX} bytes")));
    }
    Ok(normalize_path(&dir.join(start).join(rest)))
}

/// Normalizes an absolute path lexically, removing `.`, `..` and a trailing slash. Symlinks aren't
/// followed.
pub(crate) fn normalize_path(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(clean.pop()),
            other => clean.push(other),
        }
    }
    clean
}

/// Returns a suffix for an error about an unknown name. It suggests the closest known name, or
/// lists the known names if there are few.
pub(crate) fn suggestion<'k>(written: &str, known: impl IntoIterator<Item = &'k str>) -> String {
    /// The time to compare two names grows with the product of their lengths. This fits the keys of
    /// the Compose specification.
    const NAME_BYTES_MAX: usize = 48;
    /// How many names are compared for a suggestion: as many as a project can have services.
    const NAMES_MAX: usize = 256;

    if written.len() > NAME_BYTES_MAX {
        return String::new();
    }

    let known: Vec<&str> =
        known.into_iter().filter(|name| name.len() <= NAME_BYTES_MAX).take(NAMES_MAX).collect();
    let nearest = known.iter().map(|name| (strsim::osa_distance(written, name), name)).min();
    match nearest {
        Some((distance, name)) if distance <= 1 + written.len() / 4 => {
            format!("; did you mean {name:?}?")
        }
        Some(_) if known.len() <= 12 => format!("; expected one of: {}", known.join(", ")),
        Some(_) | None => String::new(),
    }
}

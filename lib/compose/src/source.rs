//! What a conversion can ask about the machine that has the Compose files.

use std::io;
use std::path::{Path, PathBuf};

/// Maximum number of files that are copied to the cluster in place of one bind mount. A container
/// can't have more `files` entries either.
pub(crate) const FILES_MAX: usize = 64;
/// Git metadata and placeholder files, which a listing omits.
pub(crate) const IGNORED_FILES: [&str; 4] = [".git", ".gitkeep", ".gitignore", ".keep"];

/// The files and environment variables that Compose files can refer to. All paths are absolute.
pub(crate) trait Source {
    fn variable(&self, name: &str) -> Option<String>;

    /// Returns `None` if nothing is at `path`.
    fn kind(&self, path: &Path) -> Option<FileKind>;

    /// Reads a file. The result may be cut off after `max_bytes`.
    fn read(&self, path: &Path, max_bytes: usize) -> io::Result<Vec<u8>>;

    /// Lists a file, or the files below a directory, sorted by path. Stops once it has found more
    /// than [`FILES_MAX`].
    fn list(&self, path: &Path) -> io::Result<Vec<ListedFile>>;

    /// Resolves the symlinks in a path. Returns `None` if that is impossible.
    fn real_path(&self, path: &Path) -> Option<PathBuf>;
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    File,
    Directory,
}

pub(crate) struct ListedFile {
    pub(crate) path: PathBuf,
    pub(crate) permissions: Permissions,
    pub(crate) size_bytes: u64,
}

/// The permissions of a file that matter when it is copied into a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Permissions {
    /// Whether the file isn't world-readable. It then becomes a Secret instead of a Config.
    pub is_private: bool,
    pub is_executable: bool,
}

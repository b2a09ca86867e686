//! Finds the directory that a Compose service's image is built from.

use crate::node::{Node, Result, resolve_path};

/// Returns the build context directory. Remote (Git or URL) contexts are rejected.
pub(super) fn build_context(build: &Node) -> Result<std::path::PathBuf> {
    match build.find("context") {
        Some(url) if url.text()?.contains("://") || url.text()?.starts_with("git@") => Err(url
            .diagnostic(
                "not supported: remote build context; clone the repository and specify its \
                 directory",
            )),
        Some(context) => resolve_path(context),
        None => Ok(build.location.file.dir.clone()),
    }
}

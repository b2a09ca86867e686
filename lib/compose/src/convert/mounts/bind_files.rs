//! Converts a Compose bind mount of files in the project directory into a Config, or into a Secret
//! if any file is `.env` or not world-readable.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::Mount;
use crate::convert::objects::{DataKind, OBJECT_BYTES_MAX, key_for};
use crate::convert::{Context, Service, sanitize_name};
use crate::node::{Node, Result, display_path, normalize_path};
use crate::read;

/// Maximum number of files copied into a Config or Secret to replace one Compose bind mount.
const FILES_MAX: usize = 64;
/// Git metadata and placeholder files, which are skipped when a bind mount's files are copied to
/// the cluster.
const IGNORED_FILES: [&str; 4] = [".git", ".gitkeep", ".gitignore", ".keep"];

struct SourceFile {
    path: PathBuf,
    mode: u32,
    size_bytes: u64,
}

/// Whether a path doesn't exist or is a directory without files.
pub(super) fn is_empty(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false)) || list(path).is_ok_and(|files| files.is_empty())
}

/// Copies the bind-mounted files at `source` into a Config or Secret, and returns the entries of
/// the container's `files` list that mount them.
pub(super) fn convert(
    cx: &mut Context<'_>,
    service: &Service<'_>,
    mount: &Mount<'_>,
    source: &Path,
) -> Result<Vec<Node>> {
    let node = mount.node;
    let found = small_files(source, node)?;
    cx.warn_if_outside_project(source, node);

    let is_private = |file: &SourceFile| file.mode & 0o004 == 0 || file.path.ends_with(".env");
    let kind = if found.iter().any(is_private) { DataKind::Secret } else { DataKind::Config };
    let name = sanitize_name(&format!("{}{}", service.name, mount.target));
    let inner: Vec<_> = service.mounts.iter().filter(|other| other.is_nested_in(mount)).collect();
    let entry = |path: &str, from: &str, file: &SourceFile| {
        node.with_keys(&[("path", path), (kind.field(), from), ("mode", file.mode())])
    };

    let mut entries = Vec::new();
    let mut is_flat = source.is_dir() && inner.is_empty();
    for file in &found {
        let below = file.path.strip_prefix(source).unwrap_or(&file.path).to_string_lossy();
        let target = normalize_path(&Path::new(mount.target).join(&*below));
        if inner.iter().any(|other| target.starts_with(other.target)) {
            continue;
        }

        let key = key_for(if below.is_empty() { "file" } else { &below });
        is_flat &= key == below && file.mode() == found[0].mode();
        let from = cx.store(
            (kind, &name),
            &key,
            read::bytes(&file.path, OBJECT_BYTES_MAX, &node.location)?,
            node,
        )?;
        entries.push(entry(&target.to_string_lossy(), &from, file));
    }

    if !mount.read_only {
        cx.report.warn(
            node,
            "mounted as a read-only copy, so writes are not persisted; add :ro to accept this, or \
             use a named volume",
        );
    }

    // Only a whole-directory mount hides the image's files at that path, as a bind mount does.
    Ok(found
        .first()
        .filter(|_| is_flat)
        .map_or(entries, |first| vec![entry(mount.target, &name, first)]))
}

impl SourceFile {
    /// Returns the permission bits that this file gets in the container. It is world-readable there
    /// because its owner on the host is meaningless in the container.
    fn mode(&self) -> &'static str {
        if self.mode & 0o100 == 0 { "0444" } else { "0555" }
    }
}

fn small_files(source: &Path, node: &Node) -> Result<Vec<SourceFile>> {
    let found = list(source).map_err(|cause| {
        node.diagnostic(format!("failed to copy {}: {cause}", display_path(source)))
    })?;
    if found.len() > FILES_MAX
        || found.iter().map(|file| file.size_bytes).sum::<u64>() > OBJECT_BYTES_MAX as u64
    {
        return Err(node.diagnostic(format!(
            "not supported: {} exceeds the limit of {FILES_MAX} files or {} KiB for copying to \
             the cluster; add it to the image, or use a named volume and populate it with \
             `clusterctl cp`",
            display_path(source),
            OBJECT_BYTES_MAX >> 10
        )));
    }

    Ok(found)
}

/// Lists the files under a path, sorted by name. Stops once more than `FILES_MAX` are found.
fn list(source: &Path) -> io::Result<Vec<SourceFile>> {
    let mut found = Vec::new();
    let mut left = vec![source.to_owned()];
    let real = source.canonicalize()?;
    while let Some(path) = left.pop().filter(|_| found.len() <= FILES_MAX) {
        let metadata = fs::metadata(&path)?;
        // In Docker, a symlink that points outside the mounted directory never exposes a host file.
        if !path.canonicalize()?.starts_with(&real) || !(metadata.is_file() || metadata.is_dir()) {
            return Err(io::Error::other(format!(
                "{} is a special file or a symlink that points outside the mount",
                display_path(&path)
            )));
        } else if metadata.is_file() {
            found.push(SourceFile {
                path,
                mode: metadata.permissions().mode(),
                size_bytes: metadata.len(),
            });
        } else {
            for entry in fs::read_dir(&path)? {
                left.extend(
                    Some(entry?.path())
                        .filter(|path| !IGNORED_FILES.iter().any(|name| path.ends_with(name))),
                );
            }
        }
    }

    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

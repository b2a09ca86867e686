//! Converts a Compose bind mount of files in the project directory into a Config, or into a Secret
//! if any file is `.env` or not world-readable.

use std::io;
use std::path::Path;

use super::Mount;
use crate::convert::objects::{DataKind, OBJECT_BYTES_MAX, key_for};
use crate::convert::{Context, Service};
use crate::inputs::Inputs;
use crate::limits::VALUE_BYTES;
use crate::node::{Node, Result, normalize_path};
use crate::source::{FILES_MAX, ListedFile};

/// Whether a path doesn't exist or is a directory without files.
pub(super) fn is_empty(inputs: &Inputs<'_>, path: &Path) -> bool {
    match inputs.source.list(path) {
        Ok(files) => files.is_empty(),
        Err(cause) => cause.kind() == io::ErrorKind::NotFound,
    }
}

/// Copies the bind-mounted files at `source` into a Config or Secret (the *object*), with one key
/// per file, and mounts the object in the `container` manifest.
pub(super) fn add_files(
    cx: &mut Context<'_>,
    service: &Service<'_>,
    mount: &Mount<'_>,
    source: &Path,
    container: &mut Node,
) -> Result {
    let node = mount.node;
    let files = small_files(cx.inputs, source, node)?;
    cx.warn_if_outside_project(source, node);

    let is_private = |file: &ListedFile| file.permissions.is_private || file.path.ends_with(".env");
    let kind = if files.iter().any(is_private) { DataKind::Secret } else { DataKind::Config };
    let name = mount.object_name(service);
    let nested_mounts: Vec<_> =
        service.mounts.iter().filter(|other| other.is_nested_in(mount)).collect();
    // Builds an item of the container's `files`. `reference` is `OBJECT/KEY` to mount one file, or
    // `OBJECT` to mount all keys as a directory.
    let entry = |path: &str, reference: &str, file: &ListedFile| {
        node.with_keys(&[("path", path), (kind.field(), reference), ("mode", mode(file))])
    };

    let mut entries = Vec::new();
    // The object can be mounted as one directory only if no other mount is inside it, every key is
    // its file's name, and all files have the same mode. Otherwise each file is mounted separately.
    let mut mounts_as_directory = !cx.inputs.is_file(source) && nested_mounts.is_empty();
    for file in &files {
        let relative = file.path.strip_prefix(source).unwrap_or(&file.path).to_string_lossy();
        let target = normalize_path(&Path::new(mount.target).join(&*relative));
        let target = target.to_string_lossy();
        // Each file's path repeats the mount's target, which may be long. Charge each path to the
        // conversion's memory budget before generating the next.
        cx.inputs.budget.spend(VALUE_BYTES + target.len())?;
        // A nested mount hides this file.
        if nested_mounts.iter().any(|other| other.covers(&target)) {
            continue;
        }

        // The relative path is empty if `source` is itself a file.
        let key = key_for(if relative.is_empty() { "file" } else { &relative });
        if key != relative || mode(file) != mode(&files[0]) {
            mounts_as_directory = false;
        }

        let bytes = cx.inputs.bytes(&file.path, OBJECT_BYTES_MAX, &node.location)?;
        let reference = cx.store_value(kind, &name, &key, bytes, node)?;
        entries.push(entry(&target, &reference, file));
    }

    if !mount.read_only {
        cx.report.warn(
            node,
            "mounted as a read-only copy, so writes are not persisted; add :ro to accept this, or \
             use a named volume",
        );
    }

    // If possible, replace the entries of the single files by one for the whole directory. Only
    // that hides the image's files at the path, as a bind mount does.
    if mounts_as_directory && let Some(first) = files.first() {
        entries = vec![entry(mount.target, &name, first)];
    }
    for mounted in entries {
        container.push("files", mounted);
    }

    Ok(())
}

/// Returns the permission bits that a file gets in the container. It is world-readable there
/// because its owner on the host is meaningless in the container.
fn mode(file: &ListedFile) -> &'static str {
    if file.permissions.is_executable { "0555" } else { "0444" }
}

fn small_files(inputs: &Inputs<'_>, source: &Path, node: &Node) -> Result<Vec<ListedFile>> {
    let found = inputs.source.list(source).map_err(|cause| {
        node.diagnostic(format!("failed to copy {}: {cause}", inputs.display(source)))
    })?;
    if found.len() > FILES_MAX
        || found.iter().map(|file| file.size_bytes).sum::<u64>() > OBJECT_BYTES_MAX as u64
    {
        return Err(node.diagnostic(format!(
            "not supported: {} exceeds the limit of {FILES_MAX} files or {} KiB for copying to \
             the cluster; add it to the image, or use a named volume and populate it with \
             `clusterctl cp`",
            inputs.display(source),
            OBJECT_BYTES_MAX >> 10
        )));
    }

    Ok(found)
}

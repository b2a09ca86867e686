//! Tracks which local cluster owns a set of network namespace and cgroup names, which are
//! host-wide.
//!
//! A local cluster creates network namespaces and cgroups outside its directory, with names derived
//! from the directory's path. In the unlikely case that two directories yield the same names,
//! neither cluster may touch the other's resources. So a cluster first claims its names by creating
//! a symlink in `/run/dray-local` that points to its directory. Creating a symlink is atomic, so
//! only one of two concurrent claims succeeds.
//!
//! `ls -l /run/dray-local` lists the local clusters of a machine.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, ensure};

use super::layout::Layout;
use crate::layout::record_file;

/// Reserves a local cluster's network namespace and cgroup names on this host. Fails if a cluster
/// in another directory owns them.
pub(crate) fn claim_host_names(layout: &Layout) -> Result<()> {
    let mark = layout.owner_mark();
    let marks_dir = mark.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(marks_dir)
        .with_context(|| format!("failed to create {}", marks_dir.display()))?;

    match symlink(&layout.dir, &mark) {
        Ok(()) => Ok(()),
        // That is fine if an earlier `up` of this cluster has claimed the names.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => check_no_other_owner(layout),
        Err(error) => Err(error).with_context(|| format!("failed to create {}", mark.display())),
    }
}

fn check_no_other_owner(layout: &Layout) -> Result<()> {
    let Some(owner) = find_owner(layout)? else { return Ok(()) };
    ensure!(
        owner == layout.dir,
        "the namespace names for {} conflict with those of the local cluster in {other}; use \
         another directory, or remove that cluster with `clusterctl local down --dir {other}`",
        layout.dir.display(),
        other = owner.display(),
    );

    Ok(())
}

/// Whether the local cluster in `dir` owns the namespaces and cgroups named by `layout`. `layout`
/// comes from the `cluster.json` in `dir`, and refers to another directory if `dir` was copied or
/// moved after that file was written.
pub(crate) fn is_owner(dir: &Path, layout: &Layout) -> Result<bool> {
    Ok(match find_owner(layout)? {
        Some(owner) if owner != layout.dir => false,
        Some(owner) if owner != dir => {
            let was_copied = record_file(&owner).exists();
            !was_copied
        }
        Some(_) => true,
        None => layout.dir == dir,
    })
}

/// Returns the directory of the local cluster that has reserved `layout`'s namespace and cgroup
/// names, or `None` if none has.
fn find_owner(layout: &Layout) -> Result<Option<PathBuf>> {
    let mark = layout.owner_mark();
    match fs::read_link(&mark) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some).with_context(|| format!("failed to read {}", mark.display())),
    }
}

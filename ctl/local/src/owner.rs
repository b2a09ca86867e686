//! Knows which cluster a name belongs to.
//!
//! A local cluster makes network namespaces and cgroups outside of its directory. Their names follow from the directory's
//! path. Two directories can get the same names, though this is very unlikely. Then neither cluster may touch what the
//! other one has made. Therefore a cluster first marks its name: it makes a symbolic link in `/run/dray-local` that leads
//! to its directory. Making a link is atomic, so if two clusters want a name at the same time, one of them gets it.
//!
//! `ls -l /run/dray-local` lists the local clusters of a machine.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, ensure};

use super::layout::Layout;
use crate::layout::record_file;

/// Marks the name of a cluster as its own. Fails if the name belongs to a cluster in another directory.
pub(crate) fn claim(layout: &Layout) -> Result<()> {
    let mark = layout.owner_mark();
    let marks = mark.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(marks).with_context(|| format!("make {}", marks.display()))?;
    match symlink(&layout.dir, &mark) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        made => return made.with_context(|| format!("make {}", mark.display())),
    }
    let owner = find_owner(layout)?.unwrap_or_else(|| layout.dir.clone());
    ensure!(
        owner == layout.dir,
        "the namespaces for {} have the same names as those of the local cluster in {other}: use another \
         directory, or remove that cluster with `clusterctl local down --dir {other}`",
        layout.dir.display(),
        other = owner.display(),
    );
    Ok(())
}

/// Whether the namespaces and cgroups with the names of `layout` belong to the cluster in `dir`. The layout comes from the
/// record in `dir`. It names another directory if `dir` was copied or moved after the record was written.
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

/// The directory of the cluster that a name belongs to; `None` if the name isn't marked.
fn find_owner(layout: &Layout) -> Result<Option<PathBuf>> {
    let mark = layout.owner_mark();
    match fs::read_link(&mark) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some).with_context(|| format!("read {}", mark.display())),
    }
}

//! Keeps the *copy*, the container that a pre-restore builds on this node, from seeing stale files.
//!
//! The task's files arrive in the upper directory, behind the back of overlayfs, which is then made
//! to forget what it has cached. Overlayfs can't forget the paths that the copy has mounted or
//! mapped, nor their parents. So those paths are *pinned*: they must not change, although the
//! entries of a pinned directory may.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Result, ensure};
use dray_prerestore::{Error, Unsupported};
use dray_runtime::Bundle;
use rustix::fs::{lgetxattr, llistxattr};

use crate::machine::Machine;

/// ext4 keeps a file's extended attributes in one block, and some in its inode.
const ATTRIBUTE_BYTES_MAX: usize = 8 << 10;

/// A process maps a few hundred files. So this fits dozens of different programs, and bounds what a
/// malicious source can make the target hold.
const PATHS_MAX: usize = 16 << 10;

pub(super) struct PinnedPaths<'a> {
    machine: &'a Machine,
    bundle: &'a Bundle,
    /// No files arrive for mounts that were handed over.
    receives_files: bool,
    /// `None` if the upper directory lacks the path.
    paths: BTreeMap<PathBuf, Option<UpperEntry>>,
}

/// What overlayfs caches of a file.
#[derive(PartialEq, Eq)]
struct UpperEntry {
    is_dir: bool,
    inode: u64,
    created: Option<SystemTime>,
    mode_and_owner: [u32; 3],
    attributes: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl<'a> PinnedPaths<'a> {
    pub(super) fn new(machine: &'a Machine, bundle: &'a Bundle, receives_files: bool) -> Self {
        Self { machine, bundle, receives_files, paths: BTreeMap::new() }
    }

    /// Records the current state of `paths` and their parents, which must not change from now on.
    /// Call this before the copy looks them up.
    pub(super) fn add<'p>(&mut self, paths: impl IntoIterator<Item = &'p Path>) -> Result<()> {
        if !self.receives_files {
            return Ok(());
        }

        let count_before = self.paths.len();
        for path in paths {
            // Collect the path and its ancestors, up to the root or the first that is already
            // recorded.
            let is_new = |path: &&Path| path.parent().is_some() && !self.paths.contains_key(*path);
            let new_paths: Vec<_> = path.ancestors().take_while(is_new).collect();
            ensure!(
                self.paths.len() + new_paths.len() <= PATHS_MAX,
                Error::from(Unsupported::Size)
            );

            // Parents go first, because `read` looks at the parent's entry.
            for path in new_paths.into_iter().rev() {
                self.paths.insert(path.to_owned(), self.read(path)?);
            }
        }

        // Drop overlayfs' caches, so that the copy finds the paths as they were just recorded.
        if self.paths.len() > count_before {
            self.machine.runtime.refresh_root(self.bundle)?;
        }
        Ok(())
    }

    pub(super) fn ensure_unchanged(&self) -> Result<()> {
        for (path, entry) in &self.paths {
            ensure!(
                self.read(path)? == *entry,
                Error::from(Unsupported::ChangedPath(path.clone()))
            );
        }
        Ok(())
    }

    fn read(&self, path: &Path) -> Result<Option<UpperEntry>> {
        // Nothing can appear without its parent, and a symlink must not lead the agent anywhere.
        let parent = path.parent().and_then(|parent| self.paths.get(parent));
        if matches!(parent, Some(None | Some(UpperEntry { is_dir: false, .. }))) {
            return Ok(None);
        }

        let path = self.bundle.upper_dir().join(path.strip_prefix("/")?);
        let file = match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        Ok(Some(UpperEntry {
            is_dir: file.is_dir(),
            inode: file.ino(),
            created: file.created().ok(),
            mode_and_owner: [file.mode(), file.uid(), file.gid()],
            attributes: attributes(&path)?,
        }))
    }
}

fn attributes(path: &Path) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut names = [0; ATTRIBUTE_BYTES_MAX];
    let length = llistxattr(path, &mut names)?;

    let mut attributes = BTreeMap::new();
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let mut value = [0; ATTRIBUTE_BYTES_MAX];
        let length = lgetxattr(path, name, &mut value)?;
        attributes.insert(name.to_vec(), value[..length].to_vec());
    }
    Ok(attributes)
}

//! Compares a directory tree with its copy, in every property that a transfer must preserve.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{SeekFrom, lgetxattr, llistxattr, seek};

/// The properties of one path that a transfer must preserve.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct EntrySnapshot {
    kind: String,
    mode: u32,
    owner: (u32, u32),
    modified: (i64, i64),
    device: u64,
    content: Content,
    /// The data (non-hole) extents, as start and end offsets.
    data: Vec<(u64, u64)>,
    attributes: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The file's first hard link in path order, which identifies its link group.
    same_as: PathBuf,
}

pub(crate) fn snapshot_tree(root: &Path) -> BTreeMap<PathBuf, EntrySnapshot> {
    let mut found = BTreeMap::new();
    let mut paths = vec![root.to_owned()];
    while let Some(path) = paths.pop() {
        if fs::symlink_metadata(&path).unwrap().is_dir() {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
        found.insert(path.strip_prefix(root).unwrap().to_owned(), snapshot_entry(&path));
    }

    let mut first = HashMap::new();
    for (path, fact) in &mut found {
        let inode = fs::symlink_metadata(root.join(path)).unwrap().ino();
        fact.same_as = first.entry(inode).or_insert(path.clone()).clone();
    }

    found
}

fn snapshot_entry(path: &Path) -> EntrySnapshot {
    let meta = fs::symlink_metadata(path).unwrap();
    let kind = meta.file_type();
    let content = if kind.is_file() {
        fs::read(path).unwrap()
    } else if kind.is_symlink() {
        fs::read_link(path).unwrap().as_os_str().as_bytes().to_vec()
    } else {
        Vec::new()
    };

    EntrySnapshot {
        kind: format!("{kind:?}"),
        mode: meta.mode(),
        owner: (meta.uid(), meta.gid()),
        modified: (meta.mtime(), meta.mtime_nsec()),
        device: if kind.is_char_device() || kind.is_block_device() { meta.rdev() } else { 0 },
        content: Content(content),
        data: if kind.is_file() { data(path) } else { Vec::new() },
        attributes: attributes(path),
        same_as: PathBuf::new(),
    }
}

fn attributes(path: &Path) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut list = vec![0; 4096];
    let length = llistxattr(path, &mut list).unwrap_or(0);
    let names = list[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    names
        .map(|name| {
            let mut value = vec![0; 4096];
            let length = lgetxattr(path, name, &mut value).unwrap();
            (name.to_vec(), value[..length].to_vec())
        })
        .collect()
}

/// File content, whose `Debug` output shows only its length and a checksum.
#[derive(PartialEq, Eq)]
pub(crate) struct Content(Vec<u8>);

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sum = self.0.iter().enumerate().fold(0_u64, |sum, (at, byte)| {
            sum.rotate_left(5) ^ (at as u64).wrapping_mul(u64::from(*byte) + 1)
        });
        write!(f, "{} bytes #{sum:x}", self.0.len())
    }
}

fn data(path: &Path) -> Vec<(u64, u64)> {
    let file = File::open(path).unwrap();
    let mut found = Vec::new();
    let mut at = 0;
    while let Ok(begin) = seek(&file, SeekFrom::Data(at)) {
        at = seek(&file, SeekFrom::Hole(begin)).unwrap();
        found.push((begin, at));
    }
    found
}

/// Asserts that `copy` is identical to `tree`, and names the first path that differs.
#[track_caller]
pub(crate) fn assert_same(copy: &Path, tree: &Path) {
    let mut copy = snapshot_tree(copy);
    let mut tree = snapshot_tree(tree);
    for path in tree.keys().chain(copy.keys()).cloned().collect::<std::collections::BTreeSet<_>>() {
        let copy = copy.remove(&path);
        let tree = tree.remove(&path);
        assert_eq!(copy, tree, "left: the copy, right: the original of {path:?}");
    }
}

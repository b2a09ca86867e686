//! Copies a tree on this node, and gives its files the inode numbers of an equal tree elsewhere.

use std::collections::BTreeMap;
use std::io::{self, BufReader, BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::{fs, thread};

use crate::{TreeReceiver, TreeSender, TreeState};

/// Lists the inode numbers in a read-only tree, in the order of their paths.
///
/// # Errors
/// Fails if any directory can't be listed or any file can't be inspected. Nothing is skipped.
pub fn list_inodes(tree: &Path) -> io::Result<Vec<u64>> {
    Ok(inodes_by_path(tree)?.into_values().collect())
}

/// Copies a read-only tree into the empty ext4 at `copy`, and gives its files the numbers in
/// `inodes`. Those are the result of [`list_inodes`] for an equal tree, so they are in the order of
/// the paths.
///
/// # Errors
/// Fails if `inodes` is for a tree with another number of files, or has a number that is taken.
pub fn copy_with_inodes(tree: &Path, copy: &Path, inodes: &[u64]) -> io::Result<()> {
    let paths = inodes_by_path(tree)?.into_keys();
    if paths.len() != inodes.len() {
        return Err(io::Error::other(format!(
            "got {} inode numbers for {} files",
            inodes.len(),
            paths.len()
        )));
    }

    let inode_of_path = paths.zip(inodes.iter().copied()).collect();
    let receiver =
        TreeReceiver::open(copy).and_then(|receiver| receiver.with_inodes(inode_of_path));
    let mut receiver = receiver.map_err(io::Error::other)?;

    // Copy as between two nodes, but through a pipe. If the receiver fails, its end of the pipe
    // closes, which ends the sender too.
    let (reader, writer) = io::pipe()?;
    thread::scope(|scope| {
        let sending = scope.spawn(|| send(tree, BufWriter::new(writer)));
        receiver.apply(BufReader::new(reader)).map_err(io::Error::other)?;
        sending.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

fn send(tree: &Path, mut out: impl Write) -> io::Result<()> {
    let mut sender = TreeSender::open(tree).map_err(io::Error::other)?;
    sender.send(&mut out, TreeState::Frozen, &[]).map_err(io::Error::other)?;
    out.flush()
}

fn inodes_by_path(tree: &Path) -> io::Result<BTreeMap<Vec<u8>, u64>> {
    let mut inodes = BTreeMap::new();
    let mut pending = vec![PathBuf::new()];

    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(tree.join(&directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            let file = entry.metadata()?;

            inodes.insert(path.as_os_str().as_bytes().to_vec(), file.ino());
            if file.is_dir() {
                pending.push(path);
            }
        }
    }

    Ok(inodes)
}

//! Writes a migrating task's file trees and volumes on the target, round by round.

use super::budget::most_bytes;
use crate::failpoint;
use crate::instance::{
    Home, Member, dump_dir, dump_room, fresh_dir, live, log_dir, members, previous_log_dir, remove_file,
    runtime_id, upper_dir, volumes,
};
use crate::machine::Machine;
use crate::transfer::{Archive, Note, Reader, TreeChecksums};
use anyhow::{Context as _, Result, bail, ensure};
use container_checkpoint::criu::image::use_ids;
use container_checkpoint::files::{Allowed, Purpose, Target as Tree};
use container_checkpoint::preflight::Needs;
use container_runtime::Backing;
use dray_model::assignment::VolumeAssignment;
use dray_model::ids::InstanceId;
use dray_model::spec::Verification;
use std::fs::{Metadata, Permissions, set_permissions};
use std::io::Read;
use std::net::Ipv4Addr;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown};
use std::path::{Path, PathBuf};
use tokio::runtime::Handle;

/// Number of UIDs, and of GIDs, in a container's ID range.
const IDS: u32 = 65_536;
/// Maximum size of the task metadata, in bytes. Each external connection takes about 130 bytes, and a task
/// can have 32,768 of them.
const NOTE_BYTES_MAX: u64 = 8 << 20;
/// Maximum size of the checksum list, in bytes. It takes about 100 bytes per file plus 30 per MiB of data.
const CHECKSUMS_BYTES_MAX: u64 = 256 << 20;

/// The result of unpacking one round of an archive.
pub(crate) enum Taken {
    Note(Note),
    Checksums(TreeChecksums),
    /// Files were written. The destination is kept for the next round.
    Files(Files),
}

/// The destination that successive rounds of an archive are written to.
#[derive(Debug)]
pub(crate) enum Files {
    /// A directory tree.
    Tree(Tree),
    /// A volume image, written block by block.
    Blocks(container_volume::Target),
}

/// Unpacks one round of an archive. `files` is `None` in the first round.
pub(crate) fn take(
    machine: &Machine,
    coming: &Coming,
    archive: &Archive,
    files: Option<Files>,
    reader: Reader,
) -> Result<Taken> {
    let (companion, archive) = archive.split();
    let id = members(machine, &coming.id)?.into_iter().find(|member| member.companion() == companion);
    let (id, who) = (&id.context("the archive refers to an unknown container")?, coming.who);
    if *archive == Archive::Note {
        let mut note = Vec::new();
        reader.take(NOTE_BYTES_MAX).read_to_end(&mut note)?;
        return Ok(Taken::Note(serde_json::from_slice(&note).context("failed to parse the task metadata from the source")?));
    }
    if *archive == Archive::Checksums {
        let is_wanted = coming.verify.is_none_or(|verify| verify == Verification::Contents);
        anyhow::ensure!(is_wanted, "the source sent checksums that were not requested");
        let list = serde_json::from_reader(std::io::BufReader::new(reader.take(CHECKSUMS_BYTES_MAX)));
        return Ok(Taken::Checksums(list.context("failed to parse the source's checksums")?));
    }
    Handle::current().block_on(failpoint::reach(&machine.config.name, "target-unpacking"))?;
    let mut files = match files {
        Some(files) => files,
        None => open(machine, coming, id, archive)?,
    };
    let mut reader = machine.bounds.reserve.guard(reader);
    match &mut files {
        Files::Tree(tree) => drop(tree.apply(&mut reader)?),
        Files::Blocks(volume) => drop(volume.apply(&mut reader)?),
    }
    match archive {
        Archive::Checkpoint => {
            let ids = machine.root_id(who.ip)?;
            // This must come first, because it checks that the directory contains only regular files.
            give(&dump_dir(machine, id), ids)?;
            use_ids(&dump_dir(machine, id), ids)?;
        }
        Archive::Tmpfs(_) => {
            let ids = machine.root_id(who.ip)?;
            if let Some(had) = who.had_ids.filter(|had| *had != ids) {
                shift(&root(machine, id, archive)?, had, ids)?;
            }
        }
        Archive::Log => ensure_plain(&log_dir(machine, id))?,
        Archive::PreviousLog => ensure_plain(&previous_log_dir(machine, id))?,
        Archive::Note | Archive::Checksums | Archive::Files | Archive::Blocks(_) | Archive::Of(..) => {}
    }
    Ok(Taken::Files(files))
}

/// Opens the destination for the first round of an archive.
fn open(machine: &Machine, coming: &Coming, id: &Member, archive: &Archive) -> Result<Files> {
    let Archive::Blocks(name) = archive else {
        let root = root(machine, id, archive)?;
        let tree = Tree::open(&root)?.only(allowed(machine, coming.who, id, archive)?);
        return Ok(Files::Tree(tree.limited(most(machine, &coming.needs, archive)?)));
    };
    let (home, size_bytes) = volume(machine, coming, name)?;
    remove_file(&home.arriving())?;
    Ok(Files::Blocks(container_volume::Target::open(&home.arriving(), size_bytes)?))
}

/// Returns the file types and owners that an archive may contain.
fn allowed(machine: &Machine, who: Who, id: &Member, archive: &Archive) -> Result<Allowed> {
    let on_source = (who.had_ids.map_or_else(|| machine.root_id(who.ip), Ok)?, IDS);
    let (purpose, owners) = match archive {
        Archive::Files => {
            let map = machine.runtime.id_map(&runtime_id(id)).context("the container is not prepared")?;
            let mapped = map.extents().into_iter().map(|[first, _, count]| (first, count));
            (Purpose::Layer, mapped.chain([(0, IDS)]).collect())
        }
        Archive::Tmpfs(_) => (Purpose::Data, vec![on_source]),
        // A volume outlives images and may hold files owned by any of their users. Its mount maps all IDs.
        Archive::Blocks(_) => (Purpose::Data, vec![(0, u32::MAX)]),
        Archive::Note
        | Archive::Checksums
        | Archive::Checkpoint
        | Archive::Log
        | Archive::PreviousLog
        | Archive::Of(..) => (Purpose::Records, vec![(0, 1)]),
    };
    let range = |(first, count): (u32, u32)| first..first.saturating_add(count);
    Ok(Allowed { purpose, owners: owners.into_iter().map(range).collect() })
}

/// Returns the location and size of an incoming volume. Fails if the task has no volume with this name.
fn volume(machine: &Machine, coming: &Coming, name: &str) -> Result<(Home, u64)> {
    let unknown = || format!("the task has no volume {name}");
    let assigned = coming.volumes.iter().find(|volume| volume.name == name).with_context(unknown)?;
    let home = volumes(machine, &coming.id)?.remove(name).with_context(unknown)?;
    Ok((home, assigned.size_bytes))
}

/// Returns the size limit for one file tree. The limit is generous, because the source's declared size is an
/// estimate and the task may grow, but it keeps a misbehaving source from filling this node's disk.
fn most(machine: &Machine, needs: &Needs, archive: &Archive) -> Result<u64> {
    Ok(match archive {
        Archive::Note => NOTE_BYTES_MAX,
        Archive::Checksums => CHECKSUMS_BYTES_MAX,
        Archive::Checkpoint => most_bytes(needs.memory_bytes).min(dump_room(machine)?),
        Archive::Tmpfs(_) => most_bytes(needs.memory_bytes),
        Archive::Files | Archive::Log | Archive::PreviousLog | Archive::Blocks(_) | Archive::Of(..) => {
            most_bytes(needs.disk_bytes)
        }
    })
}

/// A task that this node is receiving.
#[derive(Debug, Clone)]
pub(crate) struct Coming {
    /// The task's instance on this node.
    pub(crate) id: InstanceId,
    /// Determines the previous and new owners of the task's files.
    pub(crate) who: Who,
    /// The task's requirements, as declared by the source.
    pub(crate) needs: Needs,
    /// The task's volumes, as assigned on this node.
    pub(crate) volumes: Vec<VolumeAssignment>,
    /// Verification mode from the migration parameters. `None` for a checkpoint, where checksums are
    /// optional.
    pub(crate) verify: Option<Verification>,
}

/// The UID and GID ranges that own an incoming task's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Who {
    /// The task's address on this node, from which its ID range is derived.
    pub(crate) ip: Ipv4Addr,
    /// For a checkpoint: the start of the ID range that owned the files, which may be that of another task or
    /// cluster.
    pub(crate) had_ids: Option<u32>,
}

/// Changes the owners of all files from one ID range to another. Iterative, because a container can nest
/// directories deeply enough to overflow the stack.
fn shift(dir: &Path, from: u32, to: u32) -> Result<()> {
    let mut pending = vec![dir.to_owned()];
    while let Some(path) = pending.pop() {
        if shift_one(&path, from, to)?.is_dir() {
            for entry in std::fs::read_dir(&path).with_context(|| format!("failed to list {}", path.display()))? {
                pending.push(entry?.path());
            }
        }
    }
    Ok(())
}

fn shift_one(path: &Path, from: u32, to: u32) -> Result<Metadata> {
    let moved = |id: u32| id.checked_sub(from).filter(|id| *id < IDS).map(|id| to + id);
    let meta = path.symlink_metadata().with_context(|| path.display().to_string())?;
    let (user, group) = (moved(meta.uid()), moved(meta.gid()));
    if user.is_some() || group.is_some() {
        lchown(path, user, group).with_context(|| format!("failed to change the owner of {}", path.display()))?;
        // chown clears the setuid and setgid bits.
        if !meta.is_symlink() && meta.mode() & 0o6000 != 0 {
            set_permissions(path, meta.permissions())?;
        }
    }
    Ok(meta)
}

/// Returns the empty directory to unpack an archive into, which is where the restore expects the files.
fn root(machine: &Machine, id: &Member, archive: &Archive) -> Result<PathBuf> {
    let dir = match archive {
        Archive::Note | Archive::Checksums | Archive::Checkpoint => dump_dir(machine, id),
        Archive::Files => upper_dir(machine, id),
        // The shim opens its log only after the transfer completes.
        Archive::Log => log_dir(machine, id),
        Archive::PreviousLog => previous_log_dir(machine, id),
        Archive::Blocks(name) | Archive::Of(name, _) => bail!("archive {name} is not a directory"),
        Archive::Tmpfs(path) => {
            let (_, state) = live(machine, id)?;
            let external = state.externals.iter().find(|external| external.path == *path);
            let staged = external
                .filter(|external| external.backing == Backing::Tmpfs)
                .and_then(|external| external.staged.as_ref());
            let staged = staged.with_context(|| format!("the container has no tmpfs at {} on this node", path.display()))?;
            // The shim has mounted an empty tmpfs at the staging path.
            return Ok(below(&format!("/proc/{}/root", state.shim.pid), staged));
        }
    };
    fresh_dir(&dir)?;
    Ok(dir)
}

/// Resolves an absolute path relative to another process's root directory.
fn below(root: &str, path: &Path) -> PathBuf {
    Path::new(root).join(path.strip_prefix("/").unwrap_or(path))
}

/// Makes the CRIU images readable only by host root (without capabilities) and the container's root. CRIU's
/// child process runs first as the former and then as the latter.
fn give(dir: &Path, group: u32) -> Result<()> {
    ensure_plain(dir)?;
    for entry in std::fs::read_dir(dir)? {
        share(&entry?.path(), group, 0o640)?;
    }
    share(dir, group, 0o750)
}

/// Fails if a directory contains anything but regular files, because processes on the host would follow a
/// symlink.
fn ensure_plain(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        ensure!(entry.file_type()?.is_file(), "{name:?} is not a regular file");
    }
    Ok(())
}

fn share(path: &Path, group: u32, mode: u32) -> Result<()> {
    chown(path, Some(0), Some(group))?;
    Ok(set_permissions(path, Permissions::from_mode(mode))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_belongs_to_the_old_ids_belongs_to_the_new() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        for (was, is) in [(3 * IDS, 9 * IDS), (3 * IDS + 999, 9 * IDS + 999), (4 * IDS, 4 * IDS), (0, 0)] {
            std::fs::write(&path, "").unwrap();
            chown(&path, Some(was), Some(was)).unwrap();
            shift(dir.path(), 3 * IDS, 9 * IDS).unwrap();
            let meta = path.metadata().unwrap();
            assert_eq!((meta.uid(), meta.gid()), (is, is), "{was}");
        }
    }

    #[test]
    fn a_link_among_files_is_found() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("1.log"), "").unwrap();
        ensure_plain(dir.path()).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", dir.path().join("2.log")).unwrap();
        assert!(ensure_plain(dir.path()).unwrap_err().to_string().contains("2.log"));
    }
}

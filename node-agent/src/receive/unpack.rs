//! Writes the trees of files that a task takes along, round by round.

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

/// How many user ids a container has. It has as many group ids.
const IDS: u32 = 65_536;
/// The longest note that a source may send, in bytes. It has some 130 for each of a task's connections with the outside, of which there may be
/// 32,768.
const NOTE_BYTES_MAX: u64 = 8 << 20;
/// The longest list of checksums, in bytes. It takes about 100 for each file, and 30 for each MiB.
const CHECKSUMS_BYTES_MAX: u64 = 256 << 20;

/// What has come of one round of an archive.
pub(crate) enum Taken {
    /// The note was read.
    Note(Note),
    /// The source's checksums were read.
    Checksums(TreeChecksums),
    /// Files were written. They are kept for the next round.
    Files(Files),
}

/// What an archive is written to, round after round.
#[derive(Debug)]
pub(crate) enum Files {
    /// A directory.
    Tree(Tree),
    /// A volume, by its blocks.
    Blocks(container_volume::Target),
}

/// Writes one round of an archive. It is the first round if `tree` is empty.
pub(crate) fn take(
    machine: &Machine,
    coming: &Coming,
    archive: &Archive,
    files: Option<Files>,
    reader: Reader,
) -> Result<Taken> {
    let (companion, archive) = archive.split();
    let id = members(machine, &coming.id)?.into_iter().find(|member| member.companion() == companion);
    let (id, who) = (&id.context("the task has no such container")?, coming.who);
    if *archive == Archive::Note {
        let mut note = Vec::new();
        reader.take(NOTE_BYTES_MAX).read_to_end(&mut note)?;
        return Ok(Taken::Note(serde_json::from_slice(&note).context("understand the source's note")?));
    }
    if *archive == Archive::Checksums {
        let is_wanted = coming.verify.is_none_or(|verify| verify == Verification::Contents);
        anyhow::ensure!(is_wanted, "the source sends checksums that nobody has asked for");
        let list = serde_json::from_reader(std::io::BufReader::new(reader.take(CHECKSUMS_BYTES_MAX)));
        return Ok(Taken::Checksums(list.context("parse the source's checksums")?));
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
            // This must come first, because it makes sure that there are only regular files.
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

/// Begins to write an archive.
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

/// What an archive may have.
fn allowed(machine: &Machine, who: Who, id: &Member, archive: &Archive) -> Result<Allowed> {
    let on_source = (who.had_ids.map_or_else(|| machine.root_id(who.ip), Ok)?, IDS);
    let (purpose, owners) = match archive {
        Archive::Files => {
            let map = machine.runtime.id_map(&runtime_id(id)).context("the container isn't prepared")?;
            let mapped = map.extents().into_iter().map(|[first, _, count]| (first, count));
            (Purpose::Layer, mapped.chain([(0, IDS)]).collect())
        }
        Archive::Tmpfs(_) => (Purpose::Data, vec![on_source]),
        // A volume outlives images, and keeps the files of their users. Its mount translates all ids.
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

/// A volume that arrives here, and its size. An error if the task has none of that name.
fn volume(machine: &Machine, coming: &Coming, name: &str) -> Result<(Home, u64)> {
    let unknown = || format!("the task has no volume {name}");
    let assigned = coming.volumes.iter().find(|volume| volume.name == name).with_context(unknown)?;
    let home = volumes(machine, &coming.id)?.remove(name).with_context(unknown)?;
    Ok((home, assigned.size_bytes))
}

/// The most bytes that one tree may take. What the source has said about the task is a guess, and the task may grow.
/// But a source that sends without end must not fill this node's disk.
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

/// A task that is arriving.
#[derive(Debug, Clone)]
pub(crate) struct Coming {
    /// The instance that it becomes on this node.
    pub(crate) id: InstanceId,
    /// Whose its files are, and were.
    pub(crate) who: Who,
    /// What the source has said that the task needs.
    pub(crate) needs: Needs,
    /// Its volumes, as they are called on this node.
    pub(crate) volumes: Vec<VolumeAssignment>,
    /// The verification that the migration's parameters ask for. `None` for a checkpoint, which has checksums or not.
    pub(crate) verify: Option<Verification>,
}

/// The owner of the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Who {
    /// The address of the task on this node. The ids of its users follow from it.
    pub(crate) ip: Ipv4Addr,
    /// Set if the files come from a checkpoint: the first id that they had there. It may have been that of another
    /// task, or of another cluster.
    pub(crate) had_ids: Option<u32>,
}

/// Gives all files of one range of ids to another range. This isn't recursive, because a container can nest
/// directories deeper than the stack allows.
fn shift(dir: &Path, from: u32, to: u32) -> Result<()> {
    let mut pending = vec![dir.to_owned()];
    while let Some(path) = pending.pop() {
        if shift_one(&path, from, to)?.is_dir() {
            for entry in std::fs::read_dir(&path).with_context(|| format!("list {}", path.display()))? {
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
        lchown(path, user, group).with_context(|| format!("change the owner of {}", path.display()))?;
        // The change of the owner has taken the set-user-id and set-group-id bits away.
        if !meta.is_symlink() && meta.mode() & 0o6000 != 0 {
            set_permissions(path, meta.permissions())?;
        }
    }
    Ok(meta)
}

/// The empty directory into which an archive is written. The restore looks for it there.
fn root(machine: &Machine, id: &Member, archive: &Archive) -> Result<PathBuf> {
    let dir = match archive {
        Archive::Note | Archive::Checksums | Archive::Checkpoint => dump_dir(machine, id),
        Archive::Files => upper_dir(machine, id),
        // The shim opens its log only when everything has arrived.
        Archive::Log => log_dir(machine, id),
        Archive::PreviousLog => previous_log_dir(machine, id),
        Archive::Blocks(name) | Archive::Of(name, _) => bail!("the {name} is no directory"),
        Archive::Tmpfs(path) => {
            let (_, state) = live(machine, id)?;
            let external = state.externals.iter().find(|external| external.path == *path);
            let staged = external
                .filter(|external| external.backing == Backing::Tmpfs)
                .and_then(|external| external.staged.as_ref());
            let staged = staged.with_context(|| format!("there is no tmpfs at {} here", path.display()))?;
            // The shim has mounted an empty tmpfs there.
            return Ok(below(&format!("/proc/{}/root", state.shim.pid), staged));
        }
    };
    fresh_dir(&dir)?;
    Ok(dir)
}

/// An absolute path as another process sees it.
fn below(root: &str, path: &Path) -> PathBuf {
    Path::new(root).join(path.strip_prefix("/").unwrap_or(path))
}

/// Lets only those read CRIU's images who need to: the node's root without capabilities, and the container's root.
/// CRIU's child is first the one and then the other.
fn give(dir: &Path, group: u32) -> Result<()> {
    ensure_plain(dir)?;
    for entry in std::fs::read_dir(dir)? {
        share(&entry?.path(), group, 0o640)?;
    }
    share(dir, group, 0o750)
}

/// An error if there is anything but regular files. Whoever opens these files on the node would follow a link.
fn ensure_plain(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        ensure!(entry.file_type()?.is_file(), "there is {name:?}, which is not a regular file");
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

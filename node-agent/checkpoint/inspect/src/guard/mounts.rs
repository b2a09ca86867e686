//! Checks that the container gets only this node's mounts for it, each in its place and with its restrictions. The numbers of the
//! fields are those of CRIU's `mnt.proto`.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, fstatvfs, open};

use super::images::{Images, failed};
use super::paths::{Content, Mounted, Tree};
use super::{Grant, GuardError, KernelMount, Tightened, require};
use crate::manifest::mount_key;
use crate::spec::RestoreSpec;
use checkpoint_criu::wire::{Malformed, Message};

const KIND: u32 = 1;
const ID: u32 = 2;
const DEVICE: u32 = 3;
const PARENT: u32 = 4;
const FLAGS: u32 = 5;
const ROOT: u32 = 6;
const POINT: u32 = 7;
const SUPERBLOCK_FLAGS: u32 = 17;
const KEY: u32 = 18;
/// Fields that must be zero: propagation, plugins, an earlier form of the key, and a source that was deleted.
const UNUSED: [u32; 6] = [10, 11, 12, 13, 15, 16];

/// CRIU's numbers for the file systems that it may mount anew.
const KERNEL_KINDS: [(&str, u32); 4] = [("proc", 1), ("sysfs", 2), ("devpts", 6), ("mqueue", 14)];
/// CRIU's number for tmpfs.
const TMPFS: u32 = 5;
/// CRIU's numbers for binfmt_misc and autofs, for which it does more than to mount them.
const ACTIVE_KINDS: [u32; 2] = [4, 18];

/// Read-only, nosuid, nodev and noexec. These bits are the same in `MS_*`, `ST_*` and `MOUNT_ATTR_*`.
const RESTRICTIONS: u64 = 0xf;
/// CRIU passes flags on to mount(2), where others than these would make a bind or a move of the call.
const PLAIN_FLAGS: u64 = RESTRICTIONS
    | libc::MS_NOATIME
    | libc::MS_NODIRATIME
    | libc::MS_RELATIME
    | libc::MS_STRICTATIME
    | libc::MS_LAZYTIME
    | libc::MS_SYNCHRONOUS
    | libc::MS_DIRSYNC
    | libc::MS_MANDLOCK
    | libc::MS_NOSYMFOLLOW;

/// The mounts by their mount points. A mount comes before those below it.
type Table<'a> = BTreeMap<PathBuf, Message<'a>>;

/// Returns the file systems as the container will see them.
pub(super) fn admit(
    images: &mut Images<'_>,
    spec: &RestoreSpec,
    grant: &Grant,
    namespace: u32,
) -> Result<Tree, GuardError> {
    let image = images.read(&format!("mountpoints-{namespace}"))?;
    let mut table = Table::new();
    for entry in image.entries() {
        let entry = entry?;
        let point = entry.path(POINT)?.to_owned();
        let is_known = source(spec, &point).is_some()
            || grant.kernel_mounts.contains_key(&point)
            || grant.read_only_paths.contains(&point);
        require!(is_known, "this node gives the container no mount at {point:?}");
        require!(table.insert(point.clone(), entry).is_none(), "there are two mounts at {point:?}");
    }
    let covered = add_covers(&mut table, spec, grant)?;
    let mut tree = Tree::default();
    for (point, entry) in &table {
        let content = check_mount(&table, spec, grant, point)?;
        tree.mount(Mounted { id: entry.number(ID)?, point: point.clone(), content }, entry.number(PARENT)?)?;
    }
    if !covered.is_empty() {
        images.tighten(&image, &table.into_values().collect::<Vec<_>>(), covered)?;
    }
    Ok(tree)
}

/// Adds the mounts that hide a path or make it read-only, where they are missing.
fn add_covers(
    table: &mut Table<'_>,
    spec: &RestoreSpec,
    grant: &Grant,
) -> Result<Vec<Tightened>, GuardError> {
    let mut added = Vec::new();
    for point in grant.read_only_paths.union(&grant.masked_paths) {
        if table.contains_key(point) {
            continue;
        }
        let (parent, within) = parent(table, point)?;
        let mut cover = parent.clone();
        let mut flags = parent.long(FLAGS)? | libc::MS_RDONLY;
        cover.set_bytes(ROOT, [within.as_os_str().as_encoded_bytes()]);
        if let Some(source) = source(spec, point) {
            flags = open_source(source)?.1;
            cover.set_bytes(KEY, [mount_key(point)]);
            cover.set_bytes(ROOT, ["/"]);
            cover.set_numbers(KIND, [TMPFS]);
            cover.set_numbers(DEVICE, unused_number(table, DEVICE));
        }
        cover.set_numbers(FLAGS, u32::try_from(flags));
        cover.set_numbers(ID, unused_number(table, ID));
        cover.set_numbers(PARENT, [parent.number(ID)?]);
        cover.set_bytes(POINT, [point.as_os_str().as_encoded_bytes()]);
        table.insert(point.clone(), cover);
        added.push(Tightened::Covered(point.clone()));
    }
    Ok(added)
}

/// A number that no mount has in this field, nor as its parent.
fn unused_number(table: &Table<'_>, field: u32) -> Option<u32> {
    (1..u32::MAX).find(|number| {
        table.values().all(|entry| ![entry.number(field), entry.number(PARENT)].contains(&Ok(*number)))
    })
}

fn check_mount(
    table: &Table<'_>,
    spec: &RestoreSpec,
    grant: &Grant,
    point: &Path,
) -> Result<Content, GuardError> {
    let entry = &table[point];
    let flags = entry.long(FLAGS)? & !libc::MS_PRIVATE;
    let is_plain = (flags | entry.long(SUPERBLOCK_FLAGS)?) & !PLAIN_FLAGS == 0
        && entry.has(SUPERBLOCK_FLAGS)
        && UNUSED.iter().all(|field| entry.number(*field) == Ok(0))
        && !ACTIVE_KINDS.contains(&entry.number(KIND)?);
    require!(is_plain, "the mount at {point:?} has options that no container's mount has");
    let (is_ours, content, restrictions) = match (source(spec, point), grant.kernel_mounts.get(point)) {
        (Some(source), _) if point == "/" => {
            let (root, restrictions) = open_source(source)?;
            let read_only = if grant.read_only_root { libc::MS_RDONLY } else { 0 };
            (!entry.has(KEY), Content::Files(root), restrictions | read_only)
        }
        (Some(source), _) => {
            let (root, restrictions) = open_source(source)?;
            (entry.bytes(KEY) == Ok(mount_key(point).as_bytes()), Content::Files(root), restrictions)
        }
        (None, Some(wanted)) => (is_new(table, point, wanted)?, Content::Kernel, wanted.attributes),
        (None, None) => (is_bound_to_itself(table, point)?, Content::Kernel, libc::MS_RDONLY),
    };
    require!(is_ours, "the mount at {point:?} isn't the one that this node has for that place");
    require!(
        restrictions & RESTRICTIONS & !flags == 0,
        "the mount at {point:?} lacks ro, nosuid, nodev or noexec"
    );
    Ok(content)
}

/// Whether CRIU will mount the wanted file system anew. If a mount elsewhere has the same device, CRIU binds that one instead.
fn is_new(table: &Table<'_>, point: &Path, wanted: &KernelMount) -> Result<bool, Malformed> {
    let entry = &table[point];
    let device = entry.number(DEVICE)?;
    let mut same_device =
        table.iter().filter(|(_, other)| other.number(DEVICE).ok().is_none_or(|other| other == device));
    Ok(KERNEL_KINDS.contains(&(&wanted.kind, entry.number(KIND)?))
        && entry.bytes(ROOT)? == b"/"
        && same_device.all(|(at, other)| at.starts_with(point) && !other.has(KEY)))
}

/// Whether the mount shows what its parent has in that place.
fn is_bound_to_itself(table: &Table<'_>, point: &Path) -> Result<bool, Malformed> {
    let (entry, (parent, within)) = (&table[point], parent(table, point)?);
    let kind = parent.number(KIND)?;
    Ok(!entry.has(KEY)
        && !parent.has(KEY)
        && parent.path(POINT)? != "/"
        && (entry.number(KIND)?, entry.number(DEVICE)?) == (kind, parent.number(DEVICE)?)
        && entry.path(ROOT)? == within)
}

/// The nearest mount above a path, and the path within its file system.
fn parent<'t, 'a>(table: &'t Table<'a>, point: &Path) -> Result<(&'t Message<'a>, PathBuf), Malformed> {
    let found =
        point.ancestors().skip(1).find_map(|above| table.get(above).zip(point.strip_prefix(above).ok()));
    let (parent, rest) = found.ok_or(Malformed::Field(POINT))?;
    Ok((parent, parent.path(ROOT)?.join(rest)))
}

/// Where this node has the mount for a place in the container.
fn source<'s>(spec: &'s RestoreSpec, point: &Path) -> Option<&'s Path> {
    if point == "/" {
        return Some(&spec.root);
    }
    let is_there = |path: &Path| path.as_os_str() == point.as_os_str();
    spec.mounts.iter().find(|mount| is_there(&mount.path)).map(|mount| mount.source.as_path())
}

/// Opens a mount of this node, and returns its restrictions, too.
fn open_source(source: &Path) -> Result<(OwnedFd, u64), GuardError> {
    let root = open(source, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(failed(source))?;
    let flags = fstatvfs(&root).map_err(failed(source))?.f_flag.bits();
    Ok((root, flags & RESTRICTIONS))
}

//! Validates that the CRIU images contain only the mounts that this node gives the container, at
//! the right mount points and with the required flags.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use dray_criu::messages::Mount;
use dray_criu::wire::MalformedMessage;
use rustix::fs::{Mode, OFlags, fstatvfs, open};

use super::images::ImageDir;
use super::paths::{MountContent, MountEntry, MountTree};
use super::{
    AddedRestriction, ImageValidationError, KernelMount, RestoreSecurityContext, failed, require,
};
use crate::manifest::mount_key;
use crate::spec::RestoreSpec;

/// CRIU's type codes for the kernel filesystems of which it may mount a fresh instance.
const KERNEL_KINDS: [(&str, u32); 4] = [("proc", 1), ("sysfs", 2), ("devpts", 6), ("mqueue", 14)];
/// CRIU's type code for tmpfs.
const TMPFS: u32 = 5;
/// CRIU's type codes for binfmt_misc and autofs, whose restore does more than mount them.
const FORBIDDEN_KINDS: [u32; 2] = [4, 18];

/// The mount flags read-only, nosuid, nodev and noexec. These bits are the same in `MS_*`, `ST_*`
/// and `MOUNT_ATTR_*`.
const RESTRICTIONS: u64 = 0xf;
/// Allowed mount flags. CRIU passes the flags to mount(2), where others could turn the call into a
/// bind or move mount.
const ALLOWED_FLAGS: u64 = RESTRICTIONS
    | libc::MS_NOATIME
    | libc::MS_NODIRATIME
    | libc::MS_RELATIME
    | libc::MS_STRICTATIME
    | libc::MS_LAZYTIME
    | libc::MS_SYNCHRONOUS
    | libc::MS_DIRSYNC
    | libc::MS_MANDLOCK
    | libc::MS_NOSYMFOLLOW;

/// The mount entries of the CRIU images, keyed by mount point. Parents sort before their submounts.
type MountTable<'a> = BTreeMap<PathBuf, Mount<'a>>;

/// Validates the mounts in the CRIU images, adds missing masked and read-only paths, and returns
/// the container's mount tree. `namespace_id` is the mount namespace's ID in the images.
pub(super) fn validate(
    images: &mut ImageDir<'_>,
    spec: &RestoreSpec,
    security: &RestoreSecurityContext,
    namespace_id: u32,
) -> Result<MountTree, ImageValidationError> {
    let image = images.read(&format!("mountpoints-{namespace_id}"))?;
    let mut table = MountTable::new();
    for entry in image.entries() {
        let entry: Mount<'_> = entry?;
        let point = entry.point()?.to_owned();
        let is_known = host_source(spec, &point).is_some()
            || security.kernel_mounts.contains_key(&point)
            || security.read_only_paths.contains(&point);
        require!(
            is_known,
            "the mount at {point:?} is not configured for the container on this node"
        );
        require!(!table.contains_key(&point), "duplicate mount at {point:?}");
        table.insert(point, entry);
    }

    let added_restrictions = add_protective_mounts(&mut table, spec, security)?;
    let mut tree = MountTree::default();
    for (point, entry) in &table {
        let content = check_mount(&table, spec, security, point)?;
        let mount = MountEntry { id: entry.id()?, point: point.clone(), content };
        tree.mount(mount, entry.parent_id()?)?;
    }

    if !added_restrictions.is_empty() {
        images.rewrite(&image, &table.into_values().collect::<Vec<_>>(), added_restrictions)?;
    }

    Ok(tree)
}

/// Adds the mounts that this node requires for masked and read-only paths, if the CRIU images lack
/// them.
fn add_protective_mounts(
    table: &mut MountTable<'_>,
    spec: &RestoreSpec,
    security: &RestoreSecurityContext,
) -> Result<Vec<AddedRestriction>, ImageValidationError> {
    let mut added = Vec::new();
    for point in security.read_only_paths.union(&security.masked_paths) {
        if table.contains_key(point) {
            continue;
        }

        let (parent, path_in_parent) = parent_mount(table, point)?;
        // A read-only path is a read-only bind mount of itself, from the parent's file system.
        let mut new_mount = parent.clone();
        let mut flags = parent.flags()? | libc::MS_RDONLY;
        new_mount.set_root(&path_in_parent);

        // A masked path has a source on this node instead, which CRIU mounts as an external mount.
        if let Some(source) = host_source(spec, point) {
            let (_, source_flags) = open_source(source)?;
            flags = source_flags;
            new_mount.set_external_key(Some(mount_key(point).as_bytes()));
            new_mount.set_root(Path::new("/"));
            new_mount.set_kind(TMPFS);
            new_mount.set_device(unused_number(table, Mount::device)?);
        }

        new_mount.set_flags(flags);
        new_mount.set_id(unused_number(table, Mount::id)?);
        new_mount.set_parent_id(parent.id()?);
        new_mount.set_point(point);
        table.insert(point.clone(), new_mount);

        added.push(AddedRestriction::MaskedOrReadOnly(point.clone()));
    }

    Ok(added)
}

/// Returns a number that no mount uses in `field` or as its parent ID.
fn unused_number<'a>(
    table: &MountTable<'a>,
    field: fn(&Mount<'a>) -> Result<u32, MalformedMessage>,
) -> Result<u32, MalformedMessage> {
    let mut used = BTreeSet::new();
    for entry in table.values() {
        used.extend(field(entry));
        used.extend(entry.parent_id());
    }
    (1..u32::MAX).find(|number| !used.contains(number)).ok_or(MalformedMessage::Corrupt)
}

/// Validates that the mount at `point` is the one that this node configures there, and has the
/// required flags. Returns where its files are, for checking paths.
fn check_mount(
    table: &MountTable<'_>,
    spec: &RestoreSpec,
    security: &RestoreSecurityContext,
    point: &Path,
) -> Result<MountContent, ImageValidationError> {
    let entry = &table[point];
    require!(
        has_only_allowed_options(entry)?,
        "the mount at {point:?} has options that are not allowed in containers"
    );

    let external_key = entry.external_key()?;
    let matches_config;
    let mut required_flags;
    let content;
    if let Some(source) = host_source(spec, point) {
        let (root, source_flags) = open_source(source)?;
        content = MountContent::Files(root);
        required_flags = source_flags;
        if point == "/" {
            matches_config = external_key.is_none();
            if security.read_only_root {
                required_flags |= libc::MS_RDONLY;
            }
        } else {
            // CRIU finds a path that this node provides by its external key.
            matches_config = external_key == Some(mount_key(point).as_bytes());
        }
    } else if let Some(wanted) = security.kernel_mounts.get(point) {
        // A kernel file system such as `/proc`.
        content = MountContent::Kernel;
        required_flags = wanted.attributes;
        matches_config = is_fresh_instance(table, point, wanted)?;
    } else {
        // A read-only path within a kernel file system.
        content = MountContent::Kernel;
        required_flags = libc::MS_RDONLY;
        matches_config = is_bound_to_itself(table, point)?;
    }

    require!(
        matches_config,
        "the mount at {point:?} does not match the one configured on this node"
    );
    let missing_flags = required_flags & RESTRICTIONS & !entry.flags()?;
    require!(
        missing_flags == 0,
        "the mount at {point:?} lacks a required flag (ro, nosuid, nodev or noexec)"
    );

    Ok(content)
}

/// Returns whether a mount has only allowed flags, and CRIU does nothing for it but mount it.
fn has_only_allowed_options(entry: &Mount<'_>) -> Result<bool, MalformedMessage> {
    let flags = entry.flags()? & !libc::MS_PRIVATE;
    let Some(superblock_flags) = entry.superblock_flags()? else { return Ok(false) };
    let features = [
        entry.peer_group()?,
        entry.master_group()?,
        entry.uses_plugin()?,
        entry.legacy_is_external()?,
        entry.has_internal_sharing()?,
        entry.is_source_deleted()?,
    ];

    Ok((flags | superblock_flags) & !ALLOWED_FLAGS == 0
        && features == [0; 6]
        && !FORBIDDEN_KINDS.contains(&entry.kind()?))
}

/// Returns whether CRIU will mount a fresh instance of the `wanted` filesystem. If a mount
/// elsewhere has the same device, CRIU bind-mounts that instead.
fn is_fresh_instance(
    table: &MountTable<'_>,
    point: &Path,
    wanted: &KernelMount,
) -> Result<bool, MalformedMessage> {
    let entry = &table[point];
    let device = entry.device()?;
    let mut same_device =
        table.iter().filter(|(_, other)| other.device().ok().is_none_or(|other| other == device));
    Ok(KERNEL_KINDS.contains(&(&wanted.kind, entry.kind()?))
        && entry.root()?.as_os_str() == "/"
        && same_device.all(|(at, other)| at.starts_with(point) && other.external_key() == Ok(None)))
}

/// Returns whether the mount at `point` is a bind mount of that same path in its parent mount.
fn is_bound_to_itself(table: &MountTable<'_>, point: &Path) -> Result<bool, MalformedMessage> {
    let entry = &table[point];
    let (parent, within) = parent_mount(table, point)?;
    let kind = parent.kind()?;
    Ok(entry.external_key()?.is_none()
        && parent.external_key()?.is_none()
        && parent.point()? != "/"
        && (entry.kind()?, entry.device()?) == (kind, parent.device()?)
        && entry.root()? == within)
}

/// Returns the nearest ancestor mount of `point`, and the path of `point` within that mount's
/// filesystem.
fn parent_mount<'t, 'a>(
    table: &'t MountTable<'a>,
    point: &Path,
) -> Result<(&'t Mount<'a>, PathBuf), MalformedMessage> {
    let found = point
        .ancestors()
        .skip(1)
        .find_map(|above| table.get(above).zip(point.strip_prefix(above).ok()));
    let (parent, rest) = found.ok_or(MalformedMessage::Incomplete)?;
    Ok((parent, parent.root()?.join(rest)))
}

/// Returns the host source path for a mount point in the container.
fn host_source<'s>(spec: &'s RestoreSpec, point: &Path) -> Option<&'s Path> {
    if point == "/" {
        return Some(&spec.root);
    }
    let is_there = |path: &Path| path.as_os_str() == point.as_os_str();
    spec.mounts.iter().find(|mount| is_there(&mount.path)).map(|mount| mount.source.as_path())
}

/// Opens a mount source on the host and returns it with its ro, nosuid, nodev and noexec flags.
fn open_source(source: &Path) -> Result<(OwnedFd, u64), ImageValidationError> {
    let root =
        open(source, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(failed(source))?;
    let flags = fstatvfs(&root).map_err(failed(source))?.f_flag.bits();
    Ok((root, flags & RESTRICTIONS))
}

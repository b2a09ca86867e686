//! Volumes on this node's disk, and the symlinks that record which task instance uses them.
//!
//! ```text
//! DATA/volumes/db-0.data.17@3/image       the volume's filesystem image
//!                            /files       mount point, used while the task is on this node
//! RUN/volumes/db-0@3/data -> ...          the volumes of an instance, by name
//! ```
//!
//! Only [`discard`] removes a complete volume, and only when the Raft log orders it.

mod copy;
pub(crate) mod fill;
pub(crate) mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use dray_linux::error::OsContext as _;
use dray_migration::watches::watched_devices;
use dray_model::VolumeDir;
use dray_model::assignment::{TaskAssignment, VolumeAssignment};
use dray_model::ids::InstanceId;
use dray_model::sandbox::IoLimits;
use dray_model::spec::VolumeMount;
use dray_runtime::{Mount, bind_exclusive, remove_tree};
use dray_volume as volume;
use dray_volume::{AttachError, GrowError, LoopDevice, MountError, VolumeIoError};
use rustix::fs::{major, minor, stat};

use crate::machine::{Machine, any_loop_minor, private_dir};

/// A volume's directory on this node's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalVolume {
    dir: PathBuf,
}

impl LocalVolume {
    pub(crate) fn dir_name(&self) -> Option<VolumeDir> {
        volume_dir(&self.dir)
    }

    /// Path of the volume's filesystem image. The file exists only once the volume is complete.
    pub(crate) fn image(&self) -> PathBuf {
        self.dir.join("image")
    }

    /// Path of the volume's filesystem image while it is still being received from another node.
    pub(crate) fn incoming_image(&self) -> PathBuf {
        self.dir.join("arriving")
    }

    /// Path of the volume's filesystem image while it is being imported.
    pub(crate) fn import_image(&self) -> PathBuf {
        self.dir.join("importing")
    }

    pub(crate) fn mount_point(&self) -> PathBuf {
        self.dir.join("files")
    }

    /// Whether the volume is mounted, which means that its task is on this node.
    pub(crate) fn is_mounted(&self) -> bool {
        volume::usage(&self.image(), &self.mount_point()).is_ok()
    }

    /// The space in use on the volume, or zero if it isn't mounted.
    pub(crate) fn used_bytes(&self) -> u64 {
        volume::usage(&self.image(), &self.mount_point()).map_or(0, |usage| usage.used_bytes)
    }

    /// Mounts the volume unless it is mounted. Its loop device gets the number `minor`, if that is
    /// free.
    fn mount(&self, minor: u32) -> Result<(), MountError> {
        if self.is_mounted() {
            return Ok(());
        }
        self.mount_on(&attach_volume(&self.image(), minor)?)
    }

    /// Mounts the volume from the loop device that its image is attached to.
    pub(crate) fn mount_on(&self, device: &LoopDevice) -> Result<(), MountError> {
        volume::mount_device(device, &self.image(), &self.mount_point())
    }

    /// If the volume was a replica until now, completes or rolls back a replicated snapshot that
    /// was interrupted while being applied to it.
    pub(crate) fn finish_replication(&self) -> Result<()> {
        if self.image().try_exists()? && !self.is_mounted() {
            volume::recover_replica(&self.dir)?;
        }
        Ok(())
    }

    /// Prepares an empty directory for an incoming volume, removing leftovers of earlier attempts.
    pub(crate) fn clear(&self) -> Result<()> {
        self.remove()?;
        self.create_dirs()
    }

    fn create_dirs(&self) -> Result<()> {
        private_dir(&self.dir)?;
        Ok(std::fs::create_dir_all(self.mount_point())?)
    }

    /// Deletes the volume's directory. Allowed only for volumes that the cluster state (Raft log)
    /// doesn't list or has released for deletion.
    pub(crate) fn remove(&self) -> Result<()> {
        Ok(remove_tree(&self.dir).path_context("remove", &self.dir)?)
    }

    /// Whether the volume's complete filesystem image exists.
    pub(crate) fn exists(&self) -> bool {
        self.image().exists()
    }

    /// Creates an empty file system, unless the volume has one.
    pub(crate) fn ensure_image(&self, size_bytes: u64) -> Result<()> {
        private_dir(&self.dir)?;
        if self.exists() {
            return Ok(());
        }

        // A starting task and a canceled replication may both get here.
        let dir = std::fs::File::open(&self.dir).path_context("open", &self.dir)?;
        dir.lock().path_context("lock", &self.dir)?;
        if !self.exists() {
            volume::create(&self.image(), size_bytes)?;
        }

        Ok(dir.unlock().path_context("unlock", &self.dir)?)
    }
}

/// Attaches a volume's image to the loop device `minor`, or to another if that one is taken.
pub(crate) fn attach_volume(image: &Path, minor: u32) -> Result<LoopDevice, AttachError> {
    match LoopDevice::ensure_at(image, minor) {
        Err(AttachError::Taken { .. }) => LoopDevice::ensure_at(image, any_loop_minor()),
        attached => attached,
    }
}

/// Both reading the pages that the target's agent has cached and writing them back would bypass I/O
/// limits.
pub(crate) fn may_warm_up(task: &TaskAssignment) -> bool {
    task.template.containers.iter().all(|container| container.io_limits == IoLimits::default())
}

/// Whether processes may notice that files in a mounted volume are opened, by an inotify watch or a
/// lease.
pub(crate) fn notices_opens(pids: &[i32], mount_point: &Path) -> bool {
    let (Ok(root), Ok(locks)) = (stat(mount_point), std::fs::read_to_string("/proc/locks")) else {
        return true;
    };
    let device = format!(" {:02x}:{:02x}:", major(root.st_dev), minor(root.st_dev));

    watched_devices(pids).contains(&root.st_dev)
        || locks.lines().any(|lock| lock.contains("LEASE") && lock.contains(&device))
}

/// Parses the name of a volume's directory.
pub(crate) fn volume_dir(path: &Path) -> Option<VolumeDir> {
    path.file_name()?.to_str()?.parse().ok()
}

/// Locates a volume on this node's disk.
pub(crate) fn local_volume(machine: &Machine, dir: &VolumeDir) -> LocalVolume {
    LocalVolume { dir: machine.config.data_dir.join("volumes").join(dir.as_str()) }
}

/// File metadata of the disk image of every complete volume or volume replica on this node, by
/// volume directory.
pub(crate) fn stored_volumes(machine: &Machine) -> Result<BTreeMap<VolumeDir, std::fs::Metadata>> {
    let mut stored = BTreeMap::new();
    for (name, _) in entries(&machine.config.data_dir.join("volumes"))? {
        let Ok(dir) = name.parse::<VolumeDir>() else { continue };
        let image = local_volume(machine, &dir).image();
        match image.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => drop(stored.insert(dir, found.path_context("stat", &image)?)),
        }
    }
    Ok(stored)
}

/// The directory of symlinks to a task instance's volumes. A symlink entitles the instance to use
/// the volume.
fn links_dir(machine: &Machine, id: &InstanceId) -> PathBuf {
    machine.config.run_dir.join("volumes").join(id.to_string())
}

/// The volumes that a task instance uses, by name.
pub(crate) fn volumes(machine: &Machine, id: &InstanceId) -> Result<BTreeMap<String, LocalVolume>> {
    let volume = |(name, link): (String, PathBuf)| {
        Ok((name, LocalVolume { dir: link.read_link().path_context("read link", &link)? }))
    };
    entries(&links_dir(machine, id))?.into_iter().map(volume).collect()
}

/// Returns a message for the user if one of a task instance's mounted volumes has lost writes.
pub(crate) fn lost_writes(machine: &Machine, id: &InstanceId) -> Option<String> {
    // The check fails for a volume that isn't mounted, which nothing writes to.
    let (name, _) = volumes(machine, id)
        .ok()?
        .into_iter()
        .find(|(_, local)| volume::has_lost_writes(&local.mount_point()).unwrap_or(false))?;
    Some(format!(
        "unsynced writes to volume {name} were lost: the node's disk was full or has failed"
    ))
}

/// Lists the names and paths of a directory's entries. A missing directory counts as empty.
fn entries(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let named = |entry: std::io::Result<std::fs::DirEntry>| {
        entry.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
    };
    match std::fs::read_dir(dir).and_then(|entries| entries.map(named).collect()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => Ok(entries.path_context("list", dir)?),
    }
}

/// Creates the symlinks which record that a task instance uses `volumes`.
fn link_volumes(machine: &Machine, id: &InstanceId, volumes: &[VolumeAssignment]) -> Result<()> {
    let dir = links_dir(machine, id);
    replace_links(machine, &dir, volumes)
        .with_context(|| format!("failed to link the volumes of {id} in {}", dir.display()))
}

fn replace_links(
    machine: &Machine,
    dir: &Path,
    volumes: &[VolumeAssignment],
) -> std::io::Result<()> {
    remove_tree(dir)?;
    std::fs::create_dir_all(dir)?;

    for volume in volumes {
        symlink(local_volume(machine, &volume.dir).dir, dir.join(&volume.name))?;
    }
    Ok(())
}

/// The state of a task's volumes when its container is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumeContents {
    /// The volumes already exist on this node, or are new. [`mount_used_volumes`] must have run.
    Local,
    /// Other containers of the task are using the volumes, so they must be left untouched.
    InUse,
    /// The volumes will be received from another node, together with the container's memory.
    Incoming,
}

/// Links a starting task's volumes to its instance, and mounts those that have data and aren't
/// mounted, as after a reboot.
///
/// While a task is placed, only mounted volumes are replicated, which also keeps a file system
/// that is too damaged to mount from replacing its replica. The rest of a start may take long or
/// keep failing, and the last writes must not wait for it.
pub(crate) fn mount_used_volumes(
    machine: &Machine,
    id: &InstanceId,
    task: &TaskAssignment,
) -> Result<()> {
    if task.volumes.is_empty() {
        return Ok(());
    }
    // The links come first, because removing the instance unmounts only what they name.
    link_volumes(machine, id, &task.volumes)?;

    for (volume, index) in task.volumes.iter().zip(0..) {
        let local = local_volume(machine, &volume.dir);
        if !volume.used || local.is_mounted() {
            continue;
        }

        // `open_volumes` tries again, and decides whether a failure prevents the start.
        let minor = machine.loop_minor(task.devices, index);
        if let Err(error) = mount_and_grow(machine, &local, volume, minor) {
            tracing::debug!(instance = %id, "failed to mount volume {}: {error:#}", volume.name);
        }
    }

    Ok(())
}

/// Prepares a task's volumes and returns the container's bind mounts for them.
pub(crate) fn open_volumes(
    machine: &Machine,
    id: &InstanceId,
    task: &TaskAssignment,
    contents: VolumeContents,
) -> Result<Vec<Mount>> {
    let mounts = &task.template.container().volumes;
    if task.volumes.is_empty() && mounts.is_empty() {
        return Ok(Vec::new());
    }
    // For a task that starts on this node, `mount_used_volumes` has made the links.
    if contents == VolumeContents::Incoming {
        link_volumes(machine, id, &task.volumes)?;
    }

    for (volume, index) in task.volumes.iter().zip(0..) {
        let local = local_volume(machine, &volume.dir);
        let opened = match contents {
            VolumeContents::Local => {
                mount_and_grow(machine, &local, volume, machine.loop_minor(task.devices, index))
            }
            VolumeContents::InUse if local.is_mounted() => Ok(()),
            VolumeContents::InUse => Err(anyhow::anyhow!("volume is not mounted")),
            // The contents have yet to arrive from another node, so there is nothing to mount.
            VolumeContents::Incoming => local.create_dirs(),
        };

        if let Err(error) = opened {
            let error =
                error.context(format!("failed to open volume {}/{}", task.task, volume.name));
            if mounts.iter().any(|mount| mount.name == volume.name) {
                return Err(error);
            }
            // The container can run without this volume, but the task can't migrate.
            tracing::warn!(
                instance = %id,
                "ignoring a volume that the container does not mount: {error:#}"
            );
        }
    }

    mounts.iter().map(|mount| volume_mount(machine, task, mount)).collect()
}

fn volume_mount(machine: &Machine, task: &TaskAssignment, wanted: &VolumeMount) -> Result<Mount> {
    let volume = task.volumes.iter().find(|volume| volume.name == wanted.name);
    let volume = volume
        .with_context(|| format!("volume {} not found in the task's assignment", wanted.name))?;

    let source = local_volume(machine, &volume.dir).mount_point();
    Ok(bind_exclusive(&source, Path::new(&wanted.mount_path), wanted.read_only))
}

/// Mounts a volume, creating it if it is new, and grows it to its assigned size if possible. A
/// previously used volume that is missing is an error and is never recreated empty. `minor` is the
/// preferred number of its loop device.
fn mount_and_grow(
    machine: &Machine,
    local: &LocalVolume,
    volume: &VolumeAssignment,
    minor: u32,
) -> Result<()> {
    local.finish_replication()?;
    ensure!(
        local.image().exists() || !volume.used,
        "the volume's data is no longer on this node's disk ({} is missing). Restore the file; \
         or, if it has a replica, run `clusterctl volume failover`; or, if `clusterctl get \
         volumes` lists another copy, scale the workload to 0 and run `clusterctl volume attach`. \
         To discard the data, run `clusterctl delete volume` instead",
        local.image().display()
    );

    // A new mount replays the journal, which makes the volume writable again after a full disk.
    if volume::has_lost_writes(&local.mount_point()).unwrap_or(false) && local.is_mounted() {
        volume::unmount(&local.mount_point())?;
    }

    if volume::has_unfinished_resize(&local.image()) {
        volume::unmount(&local.mount_point())?;
        volume::repair_unfinished_resize(&local.image())?;
    }

    local.ensure_image(volume.size_bytes)?;
    if !local.is_mounted() {
        local.allocate_before_mount(machine, volume)?;
    }

    std::fs::create_dir_all(local.mount_point()).path_context("create", local.mount_point())?;
    local.mount(minor).map_err(explain_mount_failure)?;
    grow_before_start(machine, local, volume, minor)
}

/// Adds the ways out to the error for a damaged volume.
pub(crate) fn explain_mount_failure(error: MountError) -> anyhow::Error {
    let MountError::Corrupt { image } = error else { return error.into() };
    anyhow::anyhow!(
        "the volume is corrupt and doesn't mount, so it is neither replicated nor backed up; run \
         `clusterctl volume failover` to use its replica, restore a backup, or scale the workload \
         to 0 and run `e2fsck -f {}` on its node",
        image.display()
    )
}

/// Grows a mounted volume that no container uses yet. If the resize tool fails or the disk is full,
/// the task runs with the old size, and its next start tries again.
fn grow_before_start(
    machine: &Machine,
    local: &LocalVolume,
    volume: &VolumeAssignment,
    minor: u32,
) -> Result<()> {
    let grown = match grow(machine, local, volume) {
        // Some kernels don't support online resizing, so resize the volume unmounted instead.
        Err(GrowError::Refused { .. }) => grow_unmounted(machine, local, volume, minor),
        grown => grown,
    };

    match grown {
        Ok(()) => Ok(()),
        Err(GrowError::Tool { message, .. }) => {
            tracing::warn!(
                volume = volume.name,
                "failed to resize volume, keeping its old size: {message}"
            );
            Ok(())
        }
        Err(GrowError::Failed(VolumeIoError { cause, .. }))
            if cause.kind() == ErrorKind::StorageFull =>
        {
            tracing::warn!(
                volume = volume.name,
                "failed to resize volume, keeping its old size: {cause}"
            );
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

/// Grows a running task's volumes to their assigned size. Returns the reason if a resize must wait
/// for the task to restart.
pub(crate) fn grow_mounted_volumes(
    machine: &Machine,
    volumes: &[VolumeAssignment],
) -> Result<Option<String>> {
    let mut waits = None;
    for volume in volumes {
        match grow(machine, &local_volume(machine, &volume.dir), volume) {
            Err(error @ GrowError::Refused { .. }) => {
                waits = Some(format!(
                    "volume {} will be resized when the task restarts: {error}",
                    volume.name
                ));
            }
            grown => grown.with_context(|| format!("failed to resize volume {}", volume.name))?,
        }
    }

    Ok(waits)
}

/// Grows a mounted volume to its assigned size if it is smaller.
fn grow(
    machine: &Machine,
    local: &LocalVolume,
    volume: &VolumeAssignment,
) -> Result<(), GrowError> {
    let image = local.image();
    if !volume::needs_to_grow(&image, volume.size_bytes)? {
        return Ok(());
    }

    local.allocate(machine, volume.size_bytes, volume.reserved_bytes)?;
    volume::grow(&image, volume.size_bytes)
}

/// Resizes a volume offline and remounts it. The volume's task must not be running.
fn grow_unmounted(
    machine: &Machine,
    local: &LocalVolume,
    volume: &VolumeAssignment,
    minor: u32,
) -> Result<(), GrowError> {
    volume::unmount(&local.mount_point())?;
    // The refused online resize has given the new space back.
    let allocate = || local.allocate(machine, volume.size_bytes, volume.reserved_bytes);
    let grown = allocate()
        .map_err(GrowError::from)
        .and_then(|()| volume::grow_unmounted(&local.image(), volume.size_bytes));

    if !volume::has_unfinished_resize(&local.image()) {
        // The tools may have made holes. If they can't be filled now, they are later.
        let _ = allocate();
        local.mount(minor)?;
    }
    grown
}

/// Completes the imports of which a previous agent process has renamed only some images. An import
/// syncs and checks all its images before it renames the first.
pub(crate) fn complete_imports(machine: &Machine) -> Result<()> {
    complete_imports_in(&machine.config.data_dir.join("volumes"))
}

fn complete_imports_in(volumes_dir: &Path) -> Result<()> {
    let mut attempts = BTreeMap::<String, Vec<LocalVolume>>::new();
    for (_, dir) in entries(volumes_dir)? {
        let Some(name) = volume_dir(&dir) else { continue };
        let Some(attempt) = name.import_attempt() else { continue };
        let local = LocalVolume { dir };
        attempts.entry(attempt.to_owned()).or_default().push(local);
    }

    for locals in attempts.values().filter(|locals| locals.iter().any(LocalVolume::exists)) {
        for local in locals.iter().filter(|local| local.import_image().exists()) {
            let image = local.import_image();
            std::fs::rename(&image, local.image()).path_context("rename", &image)?;
            volume::sync_parent(&image)?;
        }
    }
    Ok(())
}

/// Removes volume imports that a previous agent process left unfinished. They were never recorded
/// in the cluster state.
pub(crate) fn sweep_imports(machine: &Machine) -> Result<()> {
    for (name, dir) in entries(&machine.config.data_dir.join("volumes"))? {
        if name.parse().is_ok_and(|dir: VolumeDir| dir.is_imported())
            && !dir.join("image").try_exists()?
        {
            tracing::info!(volume = name, "removing interrupted volume import");
            remove_tree(&dir)?;
        }
    }
    Ok(())
}

/// Unmounts and releases a task instance's volumes when the instance is removed. Partially received
/// volumes are deleted, unless the cluster keeps them for another attempt.
pub(crate) fn close_volumes(
    machine: &Machine,
    id: &InstanceId,
    is_kept: impl Fn(&VolumeDir) -> bool,
) -> Result<()> {
    for local in volumes(machine, id)?.into_values() {
        local.unmount(machine)?;
        if !local.image().try_exists()? && !local.dir_name().as_ref().is_some_and(&is_kept) {
            local.remove()?;
        }
        LoopDevice::remove_unused();
    }

    let dir = links_dir(machine, id);
    Ok(remove_tree(&dir).path_context("remove", &dir)?)
}

/// Deletes a volume whose deletion the cluster has committed to the Raft log. Fails if a task
/// instance still uses the volume.
pub(crate) fn discard(machine: &Machine, dir: &VolumeDir) -> Result<()> {
    let local = local_volume(machine, dir);
    if let Some(user) = user(machine, &local)? {
        bail!("volume is still in use by {user}");
    }
    volume::unmount(&local.mount_point())?;

    let open = |(_, path)| std::fs::File::options().write(true).open(path).ok();
    let images: Vec<_> = entries(&local.dir)?.into_iter().filter_map(open).collect();
    local.remove()?;
    for image in images {
        volume::reclaim_gradually(image);
    }
    Ok(())
}

/// The task instance that uses a volume, if any.
pub(super) fn user(machine: &Machine, local: &LocalVolume) -> Result<Option<InstanceId>> {
    for id in linked_instances(machine)? {
        if volumes(machine, &id)?.values().any(|other| other == local) {
            return Ok(Some(id));
        }
    }
    Ok(None)
}

/// Parses the file names in `dir` as IDs of task instances (`redis-0@3`), skipping other names.
fn instances(dir: &Path) -> Result<Vec<InstanceId>> {
    Ok(entries(dir)?.into_iter().filter_map(|(name, _)| name.parse().ok()).collect())
}

/// Lists the instances that have a [`links_dir`].
fn linked_instances(machine: &Machine) -> Result<Vec<InstanceId>> {
    instances(&machine.config.run_dir.join("volumes"))
}

/// Releases the volumes of all other instances. A previous agent may have died after deleting their
/// containers.
pub(crate) fn close_volumes_except(
    machine: &Machine,
    existing: &BTreeSet<InstanceId>,
    kept: &BTreeSet<VolumeDir>,
) -> Result<()> {
    for id in &linked_instances(machine)? {
        if !existing.contains(id) {
            close_volumes(machine, id, |dir| kept.contains(dir))?;
        }
    }
    Ok(())
}

/// Thaws any volume filesystems that a previous agent process left frozen, and corrects the loop
/// devices that an earlier release has attached.
pub(crate) fn thaw_all(machine: &Machine) -> Result<()> {
    for id in linked_instances(machine)? {
        for local in volumes(machine, &id)?.values().filter(|local| local.is_mounted()) {
            volume::thaw(&local.mount_point())?;
            if let Err(error) = LoopDevice::stop_unsafe_direct_io(&local.image()) {
                tracing::warn!("{:#}", anyhow::Error::from(error));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completes_only_imports_that_have_renamed_an_image() {
        let cases = [
            ("db-0.data.17@i-5", "image", true),
            ("db-0.wal.17@i-5", "importing", true),
            // The volume has become a replica, which is being sent again.
            ("db-0.logs.17@i-5", "arriving", false),
            // Another attempt of the same request, and another request.
            ("db-0.wal.18@i-5", "importing", false),
            ("db-0.wal.17@i-6", "importing", false),
        ];
        let volumes_dir = tempfile::tempdir().unwrap();
        for (name, file, _) in cases {
            let dir = volumes_dir.path().join(name);
            std::fs::create_dir(&dir).unwrap();
            std::fs::write(dir.join(file), "").unwrap();
        }

        complete_imports_in(volumes_dir.path()).unwrap();

        for (name, _, is_complete) in cases {
            assert_eq!(volumes_dir.path().join(name).join("image").exists(), is_complete, "{name}");
        }
    }
}

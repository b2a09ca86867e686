//! Creates an incoming task's file systems before its data arrives, with the device numbers that
//! they have on the source, and completes them for the restore.
//!
//! The task's *identity* is the source's description of those device and inode numbers. If the task
//! can't keep its numbers on this node, a [`Renumbering`] gives the reason.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use dray_agent_core::identity::{
    ContainerIdentity, FileIdentity, IdentityRefusal, Renumbering, SourceMounts,
};
use dray_linux::inodes::{create_unnamed, skip_reserved_inodes};
use dray_migration::locks::HeldLock;
use dray_migration::manifest::DumpManifest;
use dray_migration::pages::{MEMFDS_MAX, MemfdKind, SealedStore};
use dray_model::assignment::VolumeAssignment;
use dray_model::ids::InstanceId;
use dray_runtime::{Bundle, Handover};
use dray_volume::{CHOSEN_MINORS, LOOP_MAJOR, LocalReplica, LoopDevice};
use parking_lot::Mutex;
use rustix::fs::{minor, stat};

use super::MigrationTarget;
use super::layers::match_layers;
use super::unpack::{ArchiveDestination, IncomingTask, open_tree};
use super::volumes::IncomingVolume;
use crate::instance::{InstanceContainer, archive_of, dump_dir, list_containers, volumes};
use crate::machine::{ANONYMOUS_MINORS, Machine, any_loop_minor, kernel_id};
use crate::transfer::Archive;

/// Number of [`SpareFiles`] on each file system. A task may replace its deleted files during
/// pre-copy.
const SPARE_FILES: usize = 2 * MEMFDS_MAX;
/// The major number of the anonymous devices, on which roots and tmpfs mounts are.
const ANONYMOUS_MAJOR: u32 = 0;

/// An incoming task's mounted roots and tmpfs mounts, and the loop devices of its volumes.
#[derive(Debug, Default)]
pub(super) struct IncomingFilesystems {
    /// Where each archive is written, kept from one pre-copy round to the next.
    pub(super) destinations: BTreeMap<Archive, ArchiveDestination>,
    pub(super) spare_files: SpareFiles,
    /// Why the device numbers differ from the source's, if they do.
    pub(super) renumbering: Option<Renumbering>,
    containers: Vec<(InstanceContainer, Bundle)>,
    volumes: BTreeMap<String, IncomingVolume>,
    /// The containers' permits, if these are the source's own mounts.
    pub(super) permits: Vec<PathBuf>,
}

/// Unnamed files for the task's large deleted files, by container and mount point. They are created
/// first, so that they take no inode number that a named file needs.
#[derive(Debug, Clone, Default)]
pub(super) struct SpareFiles(Arc<Mutex<BTreeMap<MountKey, SpareSource>>>);

type MountKey = (u32, PathBuf);

#[derive(Debug)]
enum SpareSource {
    Ready(Vec<OwnedFd>),
    /// On mounts that were taken over, any number will do.
    CreatedIn(PathBuf),
}

/// Returns a migrating task's mounts if this node takes them over, instead of copying its files.
pub(crate) fn mounts_to_take_over<'a>(
    machine: &Machine,
    identity: &'a FileIdentity,
) -> Result<Option<&'a SourceMounts>> {
    let can_take = machine.config.hand_over_mounts && identity.kernel == kernel_id()?;
    Ok(if can_take { identity.mounts.as_ref() } else { None })
}

/// Returns why a migrating task can't have its device numbers on this node, if it can't.
pub(crate) fn why_devices_change(
    machine: &Machine,
    identity: &FileIdentity,
) -> Result<Option<Renumbering>> {
    if identity.kernel == kernel_id()? {
        return Ok(Some(Renumbering::SharedKernel));
    }
    find_taken_device(machine, identity)
}

/// Finds a device number that an incoming task has on its source but can't have on this node:
/// either it is in use here, or it is beyond what this node can give to a task. Both cases are
/// reported as [`Renumbering::Taken`].
pub(super) fn find_taken_device(
    machine: &Machine,
    identity: &FileIdentity,
) -> Result<Option<Renumbering>> {
    // Volumes are on loop devices.
    for &minor in identity.volumes.values() {
        if !CHOSEN_MINORS.contains(&minor) || LoopDevice::is_taken(minor) {
            return Ok(Some(Renumbering::Taken { major: LOOP_MAJOR, minor }));
        }
    }

    // Roots and tmpfs mounts are on anonymous devices.
    let minors: Vec<u32> =
        identity.containers.values().flat_map(ContainerIdentity::minors).collect();
    if let Some(&minor) = minors.iter().find(|minor| *minor > ANONYMOUS_MINORS.end()) {
        return Ok(Some(Renumbering::Taken { major: ANONYMOUS_MAJOR, minor }));
    }

    let device_numbers = machine.runtime.device_numbers();
    let taken = device_numbers.find_taken(&minors).context("failed to probe device numbers")?;
    Ok(taken.map(|minor| Renumbering::Taken { major: ANONYMOUS_MAJOR, minor }))
}

/// Keeps the source from taking back the mounts that it has handed over, while `work` changes them.
pub(super) fn with_permits(permits: &[PathBuf], work: impl FnOnce() -> Result<()>) -> Result<()> {
    let locks: io::Result<Vec<_>> = permits.iter().map(|permit| Handover::lock(permit)).collect();
    let locks = locks.context("the source has taken its files back")?;

    work()?;

    // Closing isn't enough while a child process, between fork and exec, has the descriptors too.
    for lock in &locks {
        lock.unlock()?;
    }
    Ok(())
}

impl IncomingFilesystems {
    /// Creates the task's empty file systems, and attaches its volumes.
    ///
    /// If `renumbering` already gives a reason why the device numbers can't be kept, they get those
    /// of a new task. Otherwise they get the source's, and a number that turns out to be taken
    /// shows in [`Self::renumbering`].
    pub(super) fn create(
        target: &MigrationTarget,
        task: &IncomingTask,
        renumbering: Option<Renumbering>,
    ) -> Result<Self> {
        let machine = &target.machine;
        let mut incoming = IncomingFilesystems { renumbering, ..IncomingFilesystems::default() };

        for member in list_containers(machine, &task.id)? {
            // The source lists only the containers that are running.
            if task.identity.containers.contains_key(&member.number) {
                let bundle = incoming
                    .mount(machine, &member, &task.identity)
                    .map_err(|error| member.error_context(error))?;
                incoming.open_trees(machine, task, &member, &bundle)?;
                incoming.containers.push((member, bundle));
            }
        }

        for volume in &task.volumes {
            incoming
                .add_volume(target, task, volume)
                .with_context(|| format!("failed to prepare volume {}", volume.name))?;
        }
        Ok(incoming)
    }

    /// Takes over the mounts and volume images of a source on this kernel, so that no files need to
    /// be copied.
    pub(super) fn take_over(
        machine: &Machine,
        id: &InstanceId,
        mounts: &SourceMounts,
    ) -> Result<Self> {
        let mut incoming = IncomingFilesystems::default();

        for member in list_containers(machine, id)? {
            // The source lists only the containers that are running.
            let Some(dir) = mounts.containers.get(&member.number) else { continue };
            let bundle = machine.bundle(&member)?;
            machine.runtime.take_over_filesystems(&bundle, mounts.owner, dir)?;
            // The permit is the file that this node locks to keep the source from taking the mounts
            // back.
            incoming.permits.push(Handover::permit(dir));

            for filesystem in bundle.filesystems() {
                let spare_source = SpareSource::CreatedIn(filesystem.files);
                incoming.spare_files.add(member.number, filesystem.destination, spare_source);
            }
            incoming.containers.push((member, bundle));
        }

        for (name, local) in volumes(machine, id)? {
            let image = mounts
                .volumes
                .get(&name)
                .with_context(|| format!("the source has no volume {name}"))?;
            let volume = IncomingVolume::take_over(local, image)
                .with_context(|| format!("failed to link volume {name}"))?;
            incoming.volumes.insert(name, volume);
        }
        Ok(incoming)
    }

    /// Returns whether these are the source's own mounts, rather than copies.
    fn is_taken_over(&self) -> bool {
        !self.permits.is_empty()
    }

    /// Ends the transfer of the trees. Their checksums can be compared afterwards.
    pub(super) fn finish_trees(&mut self) -> Result<()> {
        for destination in self.destinations.values_mut() {
            if let ArchiveDestination::Tree(tree) = destination {
                tree.finish()?;
            }
        }
        Ok(())
    }

    /// Fails if the task holds a file lock that wouldn't work on a copy of the file. The task may
    /// have taken the lock after its source inspected it, so the earlier checks aren't enough.
    ///
    /// `pre_restore_locks` has the locks of each container that a pre-restore builds, by container
    /// number. The locks of a container that CRIU restores are read from its dump.
    pub(super) fn check_late_locks(
        &self,
        machine: &Machine,
        identity: &FileIdentity,
        mut pre_restore_locks: BTreeMap<u32, Vec<HeldLock>>,
    ) -> Result<()> {
        // Mounts that were taken over have the original files, not copies.
        if self.is_taken_over() {
            return Ok(());
        }

        for (member, _) in &self.containers {
            let locks = match pre_restore_locks.remove(&member.number) {
                Some(locks) => locks,
                None => DumpManifest::read(&dump_dir(machine, member))?.locks,
            };

            // Lucene checks the birth time of its lock file. No system call sets that time, so a
            // copy always fails the check. The user may accept that by allowing renumbering.
            if let Some(lock) = locks.iter().find(|lock| lock.needs_birth_time)
                && !identity.allows_renumbering
            {
                bail!(IdentityRefusal::BirthTime(format!("on descriptor {}", lock.fd)));
            }

            // A task that locks a file may rely on the file's device and inode numbers, so refuse
            // the task if those change without the user's consent. The error calls the locked file
            // just "a file".
            if !locks.is_empty() {
                let sensitive_file = Some("a file");
                identity.admit_for_sensitive_file(sensitive_file, self.renumbering)?;
            }
        }

        Ok(())
    }

    /// Readies the containers' roots, and gives the received deleted files the temporary names by
    /// which the restore finds them.
    pub(super) fn complete_roots(
        &self,
        machine: &Machine,
        memory: &BTreeMap<u32, SealedStore>,
    ) -> Result<()> {
        with_permits(&self.permits, || self.complete_locked_roots(machine, memory))
    }

    /// Does the work of [`Self::complete_roots`] while the permits are locked.
    fn complete_locked_roots(
        &self,
        machine: &Machine,
        memory: &BTreeMap<u32, SealedStore>,
    ) -> Result<()> {
        for (member, bundle) in &self.containers {
            if let Some(store) = memory.get(&member.number) {
                link_deleted_files(bundle, store)?;
            }
            reserve_disk_space(machine, bundle)?;
            machine.runtime.complete_filesystems(bundle)?;
        }

        Ok(())
    }

    /// Syncs the received volumes to disk and mounts them. Data that the task fsynced on the source
    /// must not exist only in this node's page cache.
    pub(super) fn complete_volumes(&mut self, machine: &Machine) -> Result<()> {
        let volumes = std::mem::take(&mut self.volumes);
        let mut replicas = Vec::new();
        if !self.is_taken_over() {
            for name in volumes.keys() {
                replicas.push(self.take_replica(name)?);
            }
        }
        LocalReplica::commit(&mut replicas)?;

        for (index, (name, volume)) in volumes.into_iter().enumerate() {
            volume
                .mount(machine, replicas.get(index))
                .with_context(|| format!("failed to mount volume {name}"))?;
        }
        Ok(())
    }

    pub(super) fn take_replica(&mut self, name: &str) -> Result<LocalReplica> {
        match self.destinations.remove(&Archive::Blocks(name.to_owned())) {
            Some(ArchiveDestination::Blocks(replica)) => Ok(replica),
            Some(ArchiveDestination::Tree(_)) | None => bail!("the task has no volume {name}"),
        }
    }

    pub(super) fn put_replica(&mut self, name: &str, replica: LocalReplica) {
        self.destinations
            .insert(Archive::Blocks(name.to_owned()), ArchiveDestination::Blocks(replica));
    }

    /// Mounts a container's root and tmpfs mounts, with the source's device numbers if possible,
    /// and sets [`Self::renumbering`] if one of those numbers turns out to be taken. Returns the
    /// container's bundle.
    fn mount(
        &mut self,
        machine: &Machine,
        member: &InstanceContainer,
        task_identity: &FileIdentity,
    ) -> Result<Bundle> {
        let identity = &task_identity.containers[&member.number];
        let mut bundle = machine.bundle(member)?;
        let filesystems = bundle.filesystems();
        ensure!(
            filesystems.len() == identity.filesystems.len(),
            "the container has other tmpfs mounts on the source"
        );
        // The image's files must keep their inode numbers too. If a layer has other numbers on this
        // node, the bundle gets a private copy of it with the source's numbers.
        match_layers(machine, &mut bundle, identity, &task_identity.layer_inodes)?;

        // If the source's device numbers can't be kept, use those that a new task would get.
        let minors = if self.renumbering.is_some() {
            bundle.device_minors.clone()
        } else {
            identity.minors().collect()
        };
        machine.runtime.mount_for_restore(&bundle, &minors)?;

        // Another mount on this machine may have taken a number at the last moment.
        for (filesystem, wanted) in filesystems.iter().zip(identity.minors()) {
            let actual = minor(stat(&filesystem.mount)?.st_dev);
            if actual != wanted && self.renumbering.is_none() {
                self.renumbering =
                    Some(Renumbering::Taken { major: ANONYMOUS_MAJOR, minor: wanted });
            }
        }
        Ok(bundle)
    }

    /// Opens each of a container's file systems as the destination of the archive in which the
    /// source sends its files. Also creates the file system's [`SpareFiles`], which will hold the
    /// large deleted files that the task still has open.
    fn open_trees(
        &mut self,
        machine: &Machine,
        task: &IncomingTask,
        member: &InstanceContainer,
        bundle: &Bundle,
    ) -> Result<()> {
        let identities = &task.identity.containers[&member.number].filesystems;

        for (filesystem, identity) in bundle.filesystems().into_iter().zip(identities) {
            // The spare files are created before any file arrives, so that they take no inode
            // number that a received file needs.
            let dir = File::open(&filesystem.files)?;
            let spare_files =
                (0..SPARE_FILES).map(|_| create_unnamed(&dir)).collect::<Result<_, _>>()?;
            let spare_source = SpareSource::Ready(spare_files);
            self.spare_files.add(member.number, filesystem.destination.clone(), spare_source);

            let archive = archive_of(member, &filesystem);
            let (_sidecar, kind) = archive.split();
            let mut tree = open_tree(machine, task, member, kind, &filesystem.files)?;
            // The root file system always keeps its inode numbers. Only a tmpfs may be unable to.
            if identity.keeps_inodes || filesystem.is_root() {
                tree = tree.keeping_inodes()?;
            } else {
                // The source's inode numbers are too high for a new tmpfs to count up to, so these
                // files get new ones. Skip the lowest numbers, which a later migration needs for
                // its own files.
                skip_reserved_inodes(&filesystem.files)?;
            }
            self.destinations.insert(archive, ArchiveDestination::Tree(tree));
        }

        Ok(())
    }

    fn add_volume(
        &mut self,
        target: &MigrationTarget,
        task: &IncomingTask,
        assigned: &VolumeAssignment,
    ) -> Result<()> {
        let wanted =
            *task.identity.volumes.get(&assigned.name).context("the source does not have it")?;
        let minor = if self.renumbering.is_some() { any_loop_minor() } else { wanted };
        let (volume, replica) = IncomingVolume::open(target, task, assigned, minor)?;
        if volume.device.minor() != wanted {
            self.renumbering.get_or_insert(Renumbering::Taken { major: LOOP_MAJOR, minor: wanted });
        }

        self.volumes.insert(assigned.name.clone(), volume);
        self.put_replica(&assigned.name, replica);
        Ok(())
    }
}

/// Gives a container's large deleted files temporary names. They arrive with its memory, as if they
/// were memfds.
fn link_deleted_files(bundle: &Bundle, memory: &SealedStore) -> Result<()> {
    for memfd in &memory.memfds {
        let MemfdKind::Deleted { mount } = &memfd.origin.kind else { continue };
        let filesystem = bundle
            .filesystems()
            .into_iter()
            .find(|filesystem| filesystem.destination == *mount)
            .context("a deleted file is on no mount")?;
        memfd.link(&filesystem.files).context("failed to link a deleted file")?;
    }
    Ok(())
}

/// Fails unless the disk has space for a container's received files. Its writable layer is a sparse
/// image, so files that are still in the page cache have no disk space yet.
fn reserve_disk_space(machine: &Machine, bundle: &Bundle) -> Result<()> {
    const DISK_FULL: &str = "the task's files don't fit on the target's disk";

    let layer = bundle.writable_layer();
    ensure!(!layer.has_failed()?, DISK_FULL);
    let preallocated = layer.preallocate();
    ensure!(preallocated.is_ok(), DISK_FULL);
    ensure!(layer.unwritten_bytes()? <= machine.limits.reserve.free_bytes()?, DISK_FULL);
    Ok(())
}

impl SpareFiles {
    fn add(&self, container: u32, mount: PathBuf, spare_source: SpareSource) {
        self.0.lock().insert((container, mount), spare_source);
    }

    /// Takes a file on the file system that a container has at `mount`.
    pub(super) fn take(&self, container: u32, mount: &Path) -> io::Result<OwnedFd> {
        let spare = match self.0.lock().get_mut(&(container, mount.to_owned())) {
            Some(SpareSource::Ready(files)) => files.pop(),
            Some(SpareSource::CreatedIn(dir)) => Some(create_unnamed(File::open(dir)?)?),
            None => None,
        };

        spare.ok_or_else(|| {
            io::Error::other(format!(
                "the task has had too many large deleted files in {mount:?}; try again"
            ))
        })
    }
}

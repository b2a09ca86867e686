//! Finds the device and inode numbers that a task's files must keep.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use dray_agent_core::identity::{ContainerIdentity, FileIdentity, FilesystemIdentity, Renumbering};
use dray_image::inode_checksum;
use dray_migration::files::{TMPFS_INODE_MAX, TreeSender, list_inodes};
use dray_migration::preflight::{find_lucene_lock, find_sensitive_file};
use dray_model::ids::InstanceId;
use dray_runtime::Filesystem;
use rustix::fs::{minor, stat};

use crate::instance::{InstanceContainer, volumes};
use crate::machine::{Machine, kernel_id};

/// A task's own file systems on this node.
#[derive(Debug, Clone, Default)]
pub(super) struct TaskFiles {
    pub(super) identity: FileIdentity,
    pub(super) trees: Vec<TaskTree>,
    /// The `st_dev` of the file systems whose files keep their inode numbers.
    pub(super) stable_devices: Vec<u64>,
    /// The memory that the files in tmpfs mounts take.
    pub(super) tmpfs_bytes: u64,
    /// The usage of the largest writable layer.
    pub(super) written_bytes: u64,
    /// The layers of the task's images, by the checksum of their inode numbers.
    layers: BTreeMap<u64, PathBuf>,
    /// Whether `identity` has the results of a search of the task's open files.
    has_searched_open_files: bool,
}

/// A root or tmpfs, which is copied file by file.
#[derive(Debug, Clone)]
pub(super) struct TaskTree {
    pub(super) member: InstanceContainer,
    pub(super) filesystem: Filesystem,
    pub(super) keeps_inodes: bool,
}

impl TaskFiles {
    /// Inspects the volumes of a task, and the file systems of its running containers.
    pub(super) fn inspect(
        machine: &Machine,
        id: &InstanceId,
        members: &[&InstanceContainer],
    ) -> Result<Self> {
        let mut files = TaskFiles::default();
        files.identity.kernel = kernel_id()?;

        for (name, device) in volume_devices(machine, id)? {
            files.identity.volumes.insert(name, minor(device));
            files.stable_devices.push(device);
        }

        for member in members {
            files.add_container(machine, member).map_err(|error| member.error_context(error))?;
        }

        // Look for files in use that would notice a change of their numbers or their birth time,
        // such as locked files and databases.
        let open = OpenFiles::of(machine, members)?;
        files.identity.lucene_lock = open.lucene_lock()?;
        files.identity.sensitive_file = open.sensitive_file(files.stable_devices.clone())?;
        files.has_searched_open_files = true;
        Ok(files)
    }

    /// Fails if the task depends on numbers that no target can keep. Searches the open files,
    /// unless the more expensive [`TaskFiles::inspect`] already has.
    pub(super) fn check_renumbering(
        &self,
        machine: &Machine,
        id: &InstanceId,
        members: &[&InstanceContainer],
    ) -> Result<()> {
        if self.identity.mounts.is_some() {
            return Ok(());
        }

        let device_change = machine.config.shares_kernel().then_some(Renumbering::SharedKernel);
        let mut identity = self.identity.clone();
        if !self.has_searched_open_files {
            let open = OpenFiles::of(machine, members)?;
            identity.lucene_lock = open.lucene_lock()?;

            // The search for databases reads from the task's files, so it runs only if it matters.
            if device_change.is_some() {
                let volumes = volume_devices(machine, id)?.into_values().collect();
                identity.sensitive_file = open.sensitive_file(volumes)?;
            }
        }

        identity.admit(device_change)?;
        Ok(())
    }

    /// Lists the inode numbers in the layers with these checksums.
    pub(super) fn layer_inodes(&self, checksums: &[u64]) -> Result<BTreeMap<u64, Vec<u64>>> {
        let mut lists = BTreeMap::new();
        for (checksum, layer) in
            self.layers.iter().filter(|(checksum, _)| checksums.contains(checksum))
        {
            lists.insert(
                *checksum,
                list_inodes(layer).context("failed to read the image's layers")?,
            );
        }
        Ok(lists)
    }

    /// Records a checksum of the inode numbers in each of a container's image layers. For its root
    /// and its tmpfs mounts, records the device number, the space in use, and whether the files can
    /// keep their inode numbers on the target. Fails if the container has lost writes to its root.
    fn add_container(&mut self, machine: &Machine, member: &InstanceContainer) -> Result<()> {
        let bundle = machine.bundle(member)?;
        let writable = bundle.writable_layer();
        ensure!(
            !writable.has_failed()?,
            "writes outside the task's volumes were lost: the node's disk was full or has failed"
        );
        self.written_bytes = self.written_bytes.max(writable.used_bytes()?);

        let mut identity = ContainerIdentity::default();
        for layer in &bundle.layers {
            let checksum = inode_checksum(layer).context("failed to read the image's layers")?;
            identity.layers.push(checksum);
            self.layers.insert(checksum, layer.clone());
        }

        for filesystem in bundle.filesystems() {
            let device = stat(&filesystem.mount)?.st_dev;
            let keeps_inodes = if filesystem.is_root() {
                true
            } else {
                let usage = measure_tmpfs(&filesystem)?;
                self.tmpfs_bytes = self.tmpfs_bytes.saturating_add(usage.bytes);
                usage.can_keep_inodes
            };
            if keeps_inodes {
                self.stable_devices.push(device);
            }

            identity.filesystems.push(FilesystemIdentity { minor: minor(device), keeps_inodes });
            self.trees.push(TaskTree { member: member.clone(), filesystem, keeps_inodes });
        }

        self.identity.containers.insert(member.number, identity);
        Ok(())
    }
}

/// Where to search for a task's open files that depend on what a copy changes.
struct OpenFiles {
    pids: Vec<i32>,
    /// The `st_dev` of the roots and tmpfs mounts.
    tree_devices: Vec<u64>,
}

impl OpenFiles {
    fn of(machine: &Machine, members: &[&InstanceContainer]) -> Result<Self> {
        let mut open = OpenFiles { pids: Vec::new(), tree_devices: Vec::new() };
        for member in members {
            open.pids.extend(machine.freezer(*member)?.pids()?);
            for filesystem in machine.bundle(*member)?.filesystems() {
                open.tree_devices.push(stat(&filesystem.mount)?.st_dev);
            }
        }
        Ok(open)
    }

    /// Finds a lock of Lucene, which depends on its file's birth time. That changes only in trees,
    /// which are copied file by file, so volumes aren't searched.
    fn lucene_lock(&self) -> Result<Option<String>> {
        let lock = find_lucene_lock(&self.pids, &self.tree_devices)
            .context("failed to inspect the task's open files")?;
        Ok(lock.map(|path| format!("{path:?}")))
    }

    /// Finds a locked file or a database, in the trees or on `devices`. Such a file may depend on
    /// its device and inode numbers, in a volume too.
    fn sensitive_file(&self, mut devices: Vec<u64>) -> Result<Option<String>> {
        devices.extend(&self.tree_devices);
        let file = find_sensitive_file(&self.pids, &devices)
            .context("failed to inspect the task's open files")?;
        Ok(file.map(|path| format!("{path:?}")))
    }
}

/// Returns the `st_dev` of each of a task's mounted volumes.
fn volume_devices(machine: &Machine, id: &InstanceId) -> Result<BTreeMap<String, u64>> {
    let mut devices = BTreeMap::new();
    for (name, local) in volumes(machine, id)? {
        if local.is_mounted() {
            devices.insert(name, stat(local.mount_point())?.st_dev);
        }
    }
    Ok(devices)
}

struct TmpfsUsage {
    bytes: u64,
    /// Whether a target can count up to the inode numbers of the tmpfs.
    can_keep_inodes: bool,
}

fn measure_tmpfs(tmpfs: &Filesystem) -> Result<TmpfsUsage> {
    let pending = TreeSender::open(&tmpfs.files)?.keeping_inodes().pending();
    let pending =
        pending.with_context(|| format!("failed to scan {}", tmpfs.destination.display()))?;

    // The task goes on creating files during the migration.
    let can_keep_inodes = pending.new_inodes <= TMPFS_INODE_MAX / 2;
    Ok(TmpfsUsage { bytes: pending.send_bytes, can_keep_inodes })
}

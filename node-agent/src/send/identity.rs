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
}

/// A root or tmpfs, which is copied file by file.
#[derive(Debug, Clone)]
pub(super) struct TaskTree {
    pub(super) member: InstanceContainer,
    pub(super) filesystem: Filesystem,
    pub(super) keeps_inodes: bool,
    device: u64,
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

        for (name, local) in volumes(machine, id)? {
            if !local.is_mounted() {
                continue;
            }
            let device = stat(local.mount_point())?.st_dev;
            files.identity.volumes.insert(name, minor(device));
            files.stable_devices.push(device);
        }

        let mut pids = Vec::new();
        for member in members {
            files.add_container(machine, member).map_err(|error| member.error_context(error))?;
            pids.extend(machine.freezer(*member)?.pids()?);
        }

        // Look for files in use that would notice a change of their numbers or their birth time,
        // such as locked files and databases.
        files.record_dependent_files(&pids)?;
        Ok(files)
    }

    /// Records files that the processes have open, and that may depend on what a copy changes.
    fn record_dependent_files(&mut self, pids: &[i32]) -> Result<()> {
        // Lucene's lock depends on its file's birth time. That changes only in trees, which are
        // copied file by file, so volumes aren't searched.
        let mut devices: Vec<_> = self.trees.iter().map(|tree| tree.device).collect();
        let lock =
            find_lucene_lock(pids, &devices).context("failed to inspect the task's open files")?;
        self.identity.lucene_lock = lock.map(|path| format!("{path:?}"));

        // A locked file or a database may depend on its device and inode numbers, in a volume too.
        devices.extend(&self.stable_devices);
        let sensitive = find_sensitive_file(pids, &devices)
            .context("failed to inspect the task's open files")?;
        self.identity.sensitive_file = sensitive.map(|path| format!("{path:?}"));
        Ok(())
    }

    /// Fails if the task depends on numbers that no target can keep.
    pub(super) fn check_renumbering(&self, machine: &Machine) -> Result<()> {
        if self.identity.mounts.is_none() {
            self.identity
                .admit(machine.config.shares_kernel().then_some(Renumbering::SharedKernel))?;
        }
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
            self.trees.push(TaskTree { member: member.clone(), filesystem, keeps_inodes, device });
        }

        self.identity.containers.insert(member.number, identity);
        Ok(())
    }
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

//! Volumes on this node's disk, and which of them an instance uses.
//!
//! ```text
//! DATA/volumes/db-0.data.17@3/image       a volume: a file system in a file
//!                            /files       where it is mounted while its task is here
//! RUN/volumes/db-0@3/data -> ...          the volumes of an instance, by name
//! ```
//!
//! Only [`discard`] removes a volume that is complete, and only the log asks for that.

pub(crate) mod fill;

use crate::handle::NodeHandle;
use crate::machine::{Machine, private_dir};
use anyhow::{Context as _, Result, bail, ensure};
use container_runtime::{Mount, bind_own, remove_tree};
use container_volume as volume;
use container_volume::{Failure, GrowError, Provisioning};
use dray_model::VolumeDir;
use dray_model::assignment::{TaskAssignment, VolumeAssignment};
use dray_model::ids::InstanceId;
use dray_model::spec::VolumeMount;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// Where a volume is on this node's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Home {
    dir: PathBuf,
    provisioning: Provisioning,
}

impl Home {
    fn at(machine: &Machine, dir: PathBuf) -> Self {
        let thick = Provisioning::Thick { reserve_bytes: machine.bounds.reserve.bytes };
        Self {
            dir,
            provisioning: if machine.config.limits.thick_volumes { thick } else { Provisioning::Thin },
        }
    }

    /// The volume's file system. It is there only if it is complete.
    pub(crate) fn image(&self) -> PathBuf {
        self.dir.join("image")
    }

    /// The file system of a volume that is still arriving.
    pub(crate) fn arriving(&self) -> PathBuf {
        self.dir.join("arriving")
    }

    /// Where the file system is mounted.
    pub(crate) fn files(&self) -> PathBuf {
        self.dir.join("files")
    }

    /// An empty file, which exists from when the file system begins to be enlarged until that is done.
    fn growing(&self) -> PathBuf {
        self.dir.join("growing")
    }

    /// Whether the file system is mounted: then its task is here.
    pub(crate) fn is_mounted(&self) -> bool {
        volume::usage(&self.image(), &self.files()).is_ok()
    }

    /// Starts tracking the writes to the mounted volume, in order to copy it. A gap in the tracking becomes an event of the node.
    pub(crate) fn track(&self, node: &NodeHandle) -> Result<volume::Source> {
        let (node, name) = (node.clone(), self.dir.file_name().unwrap_or_default().display().to_string());
        Ok(volume::Source::open(&self.image(), &self.files())?.on_gap(move |gap| {
            let message = format!("volume {name} is compared by checksums, which is slow: {gap}");
            node.warn("VolumeTrackingGap", message);
        }))
    }

    /// Mounts the file system.
    pub(crate) fn mount(&self) -> Result<()> {
        std::fs::create_dir_all(self.files())
            .with_context(|| format!("create {}", self.files().display()))?;
        Ok(volume::mount_as(self.provisioning, &self.image(), &self.files())?)
    }

    /// Completes or undoes an interrupted commit, in case the volume has been a replica until now.
    pub(crate) fn finish_replication(&self) -> Result<()> {
        if self.image().exists() && !self.is_mounted() {
            // No snapshot is received, so none may have any size.
            drop(volume::SecondCopy::open(&self.dir, 0)?);
        }
        Ok(())
    }

    /// Makes room for contents that arrive. What an earlier attempt has left is removed.
    pub(crate) fn clear(&self) -> Result<()> {
        self.remove()?;
        private_dir(&self.dir)?;
        Ok(std::fs::create_dir_all(self.files())?)
    }

    /// Removes all that there is. Only what the log doesn't know, or gives up, may be removed.
    pub(crate) fn remove(&self) -> Result<()> {
        remove_tree(&self.dir).with_context(|| format!("remove {}", self.dir.display()))
    }

    /// Whether a complete volume is there.
    pub(crate) fn is_there(&self) -> bool {
        self.image().exists()
    }

    /// Makes an empty file system and mounts it, unless there is one already.
    pub(crate) fn make(&self, size_bytes: u64) -> Result<()> {
        private_dir(&self.dir)?;
        if !self.image().exists() {
            volume::create(&self.image(), size_bytes)?;
        }
        self.mount()
    }
}

/// The directory of a second copy, which is made if need be.
pub(crate) fn copy_dir(machine: &Machine, dir: &VolumeDir) -> Result<PathBuf> {
    let home = home(machine, dir);
    private_dir(&home.dir)?;
    Ok(home.dir)
}

/// Where a volume is on this node's disk.
pub(crate) fn home(machine: &Machine, dir: &VolumeDir) -> Home {
    Home::at(machine, machine.config.data_dir.join("volumes").join(dir.as_str()))
}

/// The metadata of the image of each complete volume or replica on this node's disk, by directory.
pub(crate) fn stored_volumes(machine: &Machine) -> Result<BTreeMap<VolumeDir, std::fs::Metadata>> {
    let mut stored = BTreeMap::new();
    for (name, _) in entries(&machine.config.data_dir.join("volumes"))? {
        let Ok(dir) = name.parse::<VolumeDir>() else { continue };
        let image = home(machine, &dir).image();
        match image.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => {
                stored.insert(dir, found.with_context(|| format!("inspect {}", image.display()))?);
            }
        }
    }
    Ok(stored)
}

/// Where the volumes of an instance are noted. That an instance is noted here means that it may use them.
fn links_dir(machine: &Machine, id: &InstanceId) -> PathBuf {
    machine.config.run_dir.join("volumes").join(id.to_string())
}

/// The volumes that an instance uses, by name.
pub(crate) fn volumes(machine: &Machine, id: &InstanceId) -> Result<BTreeMap<String, Home>> {
    let volume = |(name, link): (String, PathBuf)| {
        let home = std::fs::read_link(&link).with_context(|| format!("read {}", link.display()))?;
        Ok((name, Home::at(machine, home)))
    };
    entries(&links_dir(machine, id))?.into_iter().map(volume).collect()
}

/// What is in a directory, by name. Nothing if there is no such directory.
fn entries(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let named = |entry: std::io::Result<std::fs::DirEntry>| {
        entry.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
    };
    match std::fs::read_dir(dir).and_then(|entries| entries.map(named).collect()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.with_context(|| format!("list {}", dir.display())),
    }
}

/// Notes that an instance uses a task's volumes.
fn link(machine: &Machine, id: &InstanceId, volumes: &[VolumeAssignment]) -> Result<()> {
    let dir = links_dir(machine, id);
    let link = || {
        remove_tree(&dir)?;
        std::fs::create_dir_all(&dir)?;
        volumes.iter().try_for_each(|volume| symlink(home(machine, &volume.dir).dir, dir.join(&volume.name)))
    };
    link().with_context(|| format!("note the volumes of {id} in {}", dir.display()))
}

/// What becomes of a task's volumes when its container is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    /// The volumes are on this node, or are new.
    Here,
    /// Other containers of the task are using the volumes, so nothing may be done to them.
    InUse,
    /// The volumes arrive from another node, together with the container's memory.
    Arriving,
}

/// Makes a task's volumes ready. Returns the mounts that bring them into the container.
pub(crate) fn open_volumes(
    machine: &Machine,
    id: &InstanceId,
    task: &TaskAssignment,
    contents: Contents,
) -> Result<Vec<Mount>> {
    let wanted = &task.template.container().volumes;
    if task.volumes.is_empty() && wanted.is_empty() {
        return Ok(Vec::new());
    }
    if contents != Contents::InUse {
        link(machine, id, &task.volumes)?;
    }
    for volume in &task.volumes {
        let home = home(machine, &volume.dir);
        let opened = match contents {
            Contents::Here => open(&home, volume),
            Contents::InUse if home.is_mounted() => Ok(()),
            Contents::InUse => Err(anyhow::anyhow!("it isn't mounted")),
            Contents::Arriving => home.clear(),
        };
        match opened.with_context(|| format!("volume {}/{}", task.task, volume.name)) {
            // The container doesn't need it; but it can't move without it.
            Err(error) if !wanted.iter().any(|wanted| wanted.name == volume.name) => {
                tracing::warn!(instance = %id, "a volume that isn't mounted: {error:#}");
            }
            opened => opened?,
        }
    }
    let mount = |wanted: &VolumeMount| {
        let volume = task.volumes.iter().find(|volume| volume.name == wanted.name);
        let volume = volume.with_context(|| format!("the cluster knows no volume {}", wanted.name))?;
        Ok(bind_own(&home(machine, &volume.dir).files(), Path::new(&wanted.mount_path), wanted.read_only))
    };
    wanted.iter().map(mount).collect()
}

/// Mounts a volume. A new one is made; but one that must be here and isn't is lost, and nothing is made in its place.
fn open(home: &Home, volume: &VolumeAssignment) -> Result<()> {
    home.finish_replication()?;
    ensure!(
        home.image().exists() || !volume.used,
        "its contents aren't on this node's disk any more ({} is missing). Bring the file back; or, if `clusterctl get volumes` \
         lists another copy, scale the workload to 0 and use `clusterctl volume attach`. To give the contents up, use \
         `clusterctl delete volume` instead",
        home.image().display()
    );
    home.make(volume.size_bytes)?;
    match grow(home, volume.size_bytes) {
        // Some kernels can't do that while it is mounted.
        Err(GrowError::Refused { .. }) => match grow_unmounted(home, volume.size_bytes) {
            Ok(()) => Ok(std::fs::remove_file(home.growing())?),
            // The task can work with what it has, and the next start tries again.
            Err(GrowError::Program { message, .. }) => {
                tracing::warn!(
                    volume = volume.name,
                    "the volume can't be enlarged, and keeps its old size: {message}"
                );
                Ok(())
            }
            Err(error) => Err(error.into()),
        },
        Err(GrowError::Failed(Failure { cause, .. })) if cause.kind() == ErrorKind::StorageFull => {
            tracing::warn!(volume = volume.name, "the volume keeps its old size: {cause}");
            Ok(())
        }
        grown => Ok(grown?),
    }
}

/// Makes the volumes of a running task as large as they should be. Returns why one has to wait until its task is started anew.
pub(crate) fn grow_in_use(machine: &Machine, volumes: &[VolumeAssignment]) -> Result<Option<String>> {
    let mut waits = None;
    for volume in volumes {
        match grow(&home(machine, &volume.dir), volume.size_bytes) {
            Err(error @ GrowError::Refused { .. }) => {
                waits = Some(format!(
                    "volume {} becomes larger when the task is started anew: {error}",
                    volume.name
                ));
            }
            grown => grown.with_context(|| format!("make volume {} larger", volume.name))?,
        }
    }
    Ok(waits)
}

/// Makes a mounted volume larger, if it is smaller than that.
fn grow(home: &Home, size_bytes: u64) -> Result<(), GrowError> {
    let (image, growing) = (home.image(), home.growing());
    let failed = |cause| GrowError::Failed(Failure { what: "enlarge", path: image.clone(), cause });
    // The file becomes longer before its file system does: if that was interrupted, its length says nothing.
    if !growing.exists() && std::fs::metadata(&image).map_err(failed)?.len() >= size_bytes {
        return Ok(());
    }
    home.provisioning.allocate(&image, size_bytes)?;
    std::fs::write(&growing, "").map_err(failed)?;
    volume::grow(&image, size_bytes)?;
    std::fs::remove_file(&growing).map_err(failed)
}

/// Enlarges a volume whose task doesn't run yet.
fn grow_unmounted(home: &Home, size_bytes: u64) -> Result<(), GrowError> {
    volume::unmount(&home.files())?;
    let grown = volume::grow_unmounted(&home.image(), size_bytes);
    volume::mount_as(home.provisioning, &home.image(), &home.files())?;
    grown
}

/// Removes what is left of imports that an earlier agent hadn't finished: the log doesn't know them.
pub(crate) fn sweep_imports(machine: &Machine) -> Result<()> {
    for (name, dir) in entries(&machine.config.data_dir.join("volumes"))? {
        if name.parse().is_ok_and(|dir: VolumeDir| dir.is_imported()) && !dir.join("image").exists() {
            tracing::info!(volume = name, "remove an import that was interrupted");
            remove_tree(&dir)?;
        }
    }
    Ok(())
}

/// Lets go of an instance's volumes when the instance is removed. What was still arriving is removed.
pub(crate) fn close_volumes(machine: &Machine, id: &InstanceId) -> Result<()> {
    for home in volumes(machine, id)?.into_values() {
        volume::unmount(&home.files())?;
        if !home.is_there() {
            home.remove()?;
        }
    }
    let dir = links_dir(machine, id);
    remove_tree(&dir).with_context(|| format!("remove {}", dir.display()))
}

/// Removes a volume, because the log says so. An error if an instance still uses it.
pub(crate) fn discard(machine: &Machine, dir: &VolumeDir) -> Result<()> {
    let home = home(machine, dir);
    if let Some(user) = user(machine, &home)? {
        bail!("{user} still uses it");
    }
    volume::unmount(&home.files())?;
    home.remove()
}

/// The instance that uses a volume.
pub(super) fn user(machine: &Machine, home: &Home) -> Result<Option<InstanceId>> {
    for id in instances(&machine.config.run_dir.join("volumes"))? {
        if volumes(machine, &id)?.values().any(|other| other == home) {
            return Ok(Some(id));
        }
    }
    Ok(None)
}

/// The instances after which directories in `dir` are named.
fn instances(dir: &Path) -> Result<Vec<InstanceId>> {
    Ok(entries(dir)?.into_iter().filter_map(|(name, _)| name.parse().ok()).collect())
}

/// Lets everybody write again to the volumes that an earlier agent had frozen.
pub(crate) fn thaw_all(machine: &Machine) -> Result<()> {
    for id in instances(&machine.config.run_dir.join("volumes"))? {
        for home in volumes(machine, &id)?.values().filter(|home| home.image().exists()) {
            volume::thaw(&home.files())?;
        }
    }
    Ok(())
}

/// Removes a file, if it is there.
pub(crate) fn remove_file(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

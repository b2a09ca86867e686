//! Volumes that an earlier version has made as directories, and those of clusters whose level doesn't know volumes yet. Such a
//! directory belongs to an instance, and is removed with it.

use super::{Home, entries, home, instances, link, remove_file};
use crate::machine::{Machine, private_dir};
use anyhow::{Context as _, Result};
use container_checkpoint::files::{Source, State, Target};
use container_runtime::{Mount, bind_own, remove_tree};
use container_volume as volume;
use dray_model::assignment::Assignment;
use dray_model::ids::InstanceId;
use dray_model::spec::VolumeMount;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The permissions of a new directory. Everybody in the container may write to it, because which user the program runs as is
/// known only inside of the container.
const VOLUME_MODE: u32 = 0o777;
/// A file system needs some room for itself, and what it takes over should leave some free.
const SPARE_BYTES: u64 = 256 << 20;

fn dir(machine: &Machine, id: &InstanceId) -> PathBuf {
    machine.config.data_dir.join("volumes").join(id.to_string())
}

/// Makes the directories that don't exist yet.
pub(super) fn ensure(machine: &Machine, id: &InstanceId, volumes: &[VolumeMount]) -> Result<Vec<Mount>> {
    let dir = dir(machine, id);
    let ensure = |volume: &VolumeMount| {
        let path = dir.join(&volume.name);
        if !path.is_dir() {
            std::fs::create_dir_all(&path)?;
            std::fs::set_permissions(&dir, Permissions::from_mode(0o700))?;
            std::fs::set_permissions(&path, Permissions::from_mode(VOLUME_MODE))?;
        }
        Ok(bind_own(&path, Path::new(&volume.mount_path)))
    };
    let all: std::io::Result<_> = volumes.iter().map(ensure).collect();
    all.with_context(|| format!("make the volumes in {}", dir.display()))
}

/// The directories of an instance, by name.
pub(super) fn directories(machine: &Machine, id: &InstanceId) -> Result<Vec<(String, PathBuf)>> {
    entries(&dir(machine, id))
}

/// Removes what belongs to the instance alone.
pub(super) fn remove(machine: &Machine, id: &InstanceId) -> Result<()> {
    let dir = dir(machine, id);
    remove_tree(&dir).with_context(|| format!("remove {}", dir.display()))
}

/// Gives the directories of instances to the volumes that the log has made of them, before anything else is done by an
/// assignment. Containers that run go on with the same directories.
pub(crate) fn hand_over(machine: &Machine, assignment: &Assignment) -> Result<()> {
    for id in instances(&machine.config.data_dir.join("volumes"))? {
        let task = assignment.tasks.get(&id.task).filter(|task| task.epoch == id.epoch);
        let volumes = task.map(|task| task.volumes.as_slice()).unwrap_or_default();
        if volumes.is_empty() {
            continue;
        }
        for volume in volumes {
            let (from, home) = (dir(machine, &id).join(&volume.name), home(machine, &volume.dir));
            if from.is_dir() {
                private_dir(&home.dir)?;
                let to = home.dir.join("directory");
                std::fs::rename(&from, &to)
                    .with_context(|| format!("move {} to {}", from.display(), to.display()))?;
            }
        }
        link(machine, &id, volumes)?;
        remove(machine, &id)?;
    }
    Ok(())
}

/// Copies a directory into a new image. The directory is removed when the image has everything.
pub(super) fn take_over(home: &Home, directory: &Path, size_bytes: u64) -> Result<()> {
    if !home.image().exists() {
        let (new, files) = (home.arriving(), home.files());
        volume::unmount(&files)?;
        remove_file(&new)?;
        let needed = Source::open(directory)?.pending()?.send_bytes;
        volume::create(&new, size_bytes.max(needed + needed / 4 + SPARE_BYTES))?;
        std::fs::create_dir_all(&files)?;
        volume::mount(&new, &files)?;
        let copied = copy(directory, &files);
        volume::unmount(&files)?;
        copied.with_context(|| format!("copy {} into a file system", directory.display()))?;
        std::fs::rename(&new, home.image())?;
    }
    remove_tree(directory).with_context(|| format!("remove {}", directory.display()))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let (reader, writer) = std::io::pipe()?;
    std::thread::scope(|scope| {
        let reading = scope.spawn(move || Target::open(to)?.apply(std::io::BufReader::new(reader)));
        let sent = Source::open(from).and_then(|mut source| source.send(writer, State::Frozen, &[]));
        reading.join().map_err(|_| anyhow::anyhow!("a worker panicked"))??;
        sent?;
        Ok(volume::sync(to)?)
    })
}

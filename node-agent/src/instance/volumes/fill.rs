//! Populates empty volumes with the container image's files at their mount paths (`fromImage`).

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context as _, Result};
use dray_image::ImageFiles;
use dray_model::ids::InstanceId;
use dray_model::spec::{Container, VolumeMount};
use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr, syncfs};
use rustix::io::Errno;

use super::{LocalVolume, volumes};
use crate::machine::Machine;

/// Populates a container's empty volumes with the files that its container image has at their mount
/// paths. No container of the task may be running.
pub(crate) fn fill_volumes(
    machine: &Machine,
    id: &InstanceId,
    container: &Container,
    image: ImageFiles<'_>,
) -> Result<()> {
    let locals = volumes(machine, id)?;
    for wanted in &container.volumes {
        let Some(local) = locals.get(&wanted.name) else { continue };
        fill(local, &container.name, wanted, image)
            .with_context(|| format!("failed to populate volume {} from the image", wanted.name))?;
    }
    Ok(())
}

/// Copies the image's files into one volume, if the mount asks for that and the volume is empty or
/// an earlier copy was interrupted.
fn fill(
    local: &LocalVolume,
    container: &str,
    wanted: &VolumeMount,
    image: ImageFiles<'_>,
) -> Result<()> {
    // This extended attribute is on disk for as long as the copy is incomplete, and is replicated
    // with the volume. No container can see or set it. It must be removed before the container
    // writes to the volume, or the next start would copy over that data.
    let marker = format!("trusted.dray.filling.{container}");
    let root = File::open(local.mount_point())?;
    let was_interrupted = has_attribute(&root, &marker)?;

    let must_copy = wanted.from_image && (was_interrupted || is_empty(&local.mount_point())?);
    if must_copy {
        fsetxattr(&root, &marker, &[], XattrFlags::empty())?;
        root.sync_all()?;
        image.copy_directory(wanted.mount_path.as_ref(), &local.mount_point())?;
        syncfs(&root)?;
    }

    if must_copy || was_interrupted {
        fremovexattr(&root, &marker)?;
        root.sync_all()?;
    }
    Ok(())
}

fn has_attribute(file: &File, name: &str) -> Result<bool> {
    match fgetxattr(file, name, &mut [0_u8; 0]) {
        Ok(_) => Ok(true),
        Err(Errno::NODATA) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn is_empty(dir: &Path) -> Result<bool> {
    Ok(fs::read_dir(dir)?.next().is_none())
}

//! Populates empty volumes with the container image's files at their mount paths (`fromImage`).

use super::{LocalVolume, volumes};
use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_image::ImageFiles;
use container_volume::sync_parent;
use dray_linux::file::replace_file_durably;
use dray_model::ids::InstanceId;
use dray_model::spec::{Container, VolumeMount};
use std::fs::{self, File};

/// Populates a container's empty volumes with the files that its container image has at their mount paths. No
/// container of the task may be running.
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

fn fill(local: &LocalVolume, container: &str, wanted: &VolumeMount, image: ImageFiles<'_>) -> Result<()> {
    // This marker reveals an interrupted copy. It must be removed before the container writes to the volume.
    let unfinished = local.dir.join(format!("filling-{container}"));
    if wanted.from_image && (unfinished.exists() || fs::read_dir(local.mount_point())?.next().is_none()) {
        replace_file_durably(&unfinished, &[])?;
        image.copy_directory(wanted.mount_path.as_ref(), &local.mount_point())?;
        rustix::fs::syncfs(File::open(local.mount_point())?)?;
    }
    if unfinished.exists() {
        fs::remove_file(&unfinished)?;
        sync_parent(&unfinished)?;
    }
    Ok(())
}

//! What a container may do and take, where its mounts are, and which user ids it has.
//!
//! All of this follows from the manifest and the image alone, so every node comes to the same result.

use anyhow::{Context as _, Result};
use container_image::Files;
use container_runtime::{IdMap, Overrides, SeedFile, open_files, scratch_tmpfs, shared_memory};
use dray_model::spec::Container;
use std::path::{Path, PathBuf};

/// Where every container has mounts of the runtime instead of its image's files.
pub(super) const RUNTIME_MOUNTS: [&str; 3] = ["/proc", "/sys", "/dev"];
/// How much of an image's list of users or groups is read.
const ACCOUNTS_BYTES_MAX: u64 = 4 << 20;

/// Adds a container's `ulimits`, `shmSize`, `tmpfs` and `securityContext`, and gives all mounts their real paths.
pub(super) fn confine(mut own: Overrides, container: &Container, files: Files<'_>) -> Overrides {
    let Container { ulimits, shm_size, tmpfs, security_context, .. } = container;
    own.mounts.extend(shm_size.map(|size| shared_memory(size.0)));
    own.mounts
        .extend(tmpfs.iter().map(|one| scratch_tmpfs(one.mount_path.as_ref(), one.size.map(|size| size.0))));
    // A move finds a mount by the path that the kernel shows. In most images `/var/run/app` is `/run/app`.
    let wanted: Vec<_> = own.mounts.iter().map(|mount| mount.destination().clone()).collect();
    for mount in &mut own.mounts {
        mount.set_destination(real_mount_point(files, mount.destination(), &wanted));
    }
    Overrides {
        rlimits: ulimits.nofile.map(open_files).into_iter().collect(),
        allow_new_privileges: !security_context.no_new_privileges,
        read_only_root: security_context.read_only_root_filesystem,
        add_capabilities: security_context.capabilities.add.clone(),
        drop_capabilities: security_context.capabilities.drop.clone(),
        ..own
    }
}

/// Follows the image's links, except those that other mounts hide.
pub(super) fn real_mount_point(files: Files<'_>, path: &Path, all: &[PathBuf]) -> PathBuf {
    let above = all.iter().filter(|other| path.starts_with(other) && path != *other);
    let covered: Vec<_> =
        above.map(|other| files.resolve(other, &[])).chain(RUNTIME_MOUNTS.map(PathBuf::from)).collect();
    files.resolve(path, &covered)
}

/// Writes each file where the image's links lead. In images of whole systems, `/etc/resolv.conf` is a link to a missing file.
pub(super) fn behind_links(seeds: Vec<SeedFile>, files: Files<'_>) -> Vec<SeedFile> {
    seeds.into_iter().map(|seed| SeedFile { path: files.resolve(&seed.path, &[]), ..seed }).collect()
}

/// The container's ids on the node, from `base` on.
pub(super) fn id_map(base: u32, user: Option<&str>, files: Files<'_>) -> Result<IdMap> {
    Ok(IdMap::at(base).with_high(used_ids(user, files)?))
}

/// The ids that a container is known to need, the most important first. Low ones may be missing.
pub(super) fn used_ids(user: Option<&str>, files: Files<'_>) -> Result<Vec<u32>> {
    let lists = accounts(files)?;
    // In both lists the ids follow the name and the password.
    let listed = lists.iter().flat_map(|list| list.lines()).flat_map(|line| line.split(':').skip(2).take(2));
    let named = user.unwrap_or_default().split(':').chain(listed).filter_map(|id| id.parse().ok());
    Ok(named.chain(files.high_owners().context("look who owns the image's files")?).collect())
}

/// The image's `/etc/passwd` and `/etc/group`.
pub(super) fn accounts(files: Files<'_>) -> Result<[String; 2]> {
    let read = |path: &str| {
        let list = files
            .head(path.as_ref(), ACCOUNTS_BYTES_MAX)
            .with_context(|| format!("read the image's {path}"))?;
        anyhow::Ok(String::from_utf8_lossy(&list).into_owned())
    };
    Ok([read("/etc/passwd")?, read("/etc/group")?])
}

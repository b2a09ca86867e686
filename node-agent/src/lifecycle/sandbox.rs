//! A container's sandbox: privileges, limits, mount points and user ID mapping.
//!
//! The sandbox depends only on the manifest and the image, so it is identical on every node.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use dray_image::ImageFiles;
use dray_model::spec::Container;
use dray_runtime::{IdMap, SeedFile, SpecOverrides, open_files, scratch_tmpfs, shared_memory};

/// Paths at which the runtime mounts over the image's files in every container.
pub(super) const RUNTIME_MOUNTS: [&str; 3] = ["/proc", "/sys", "/dev"];
/// Maximum number of bytes read from an image's `/etc/passwd` or `/etc/group`. The same as the
/// runtime's `USERS_BYTES_MAX`, so that both see the same accounts.
const ACCOUNTS_BYTES_MAX: u64 = 4 << 20;

/// Applies a container's limits, `tmpfs` mounts and security context, and resolves symlinks in all
/// mount destinations.
pub(super) fn add_sandbox(
    mut overrides: SpecOverrides,
    container: &Container,
    files: ImageFiles<'_>,
) -> SpecOverrides {
    let Container { ulimits, shm_size, tmpfs, security_context, .. } = container;
    if let Some(size) = shm_size {
        overrides.mounts.push(shared_memory(size.0));
    }
    for mount in tmpfs {
        let size_bytes = mount.size.map(|size| size.0);
        overrides.mounts.push(scratch_tmpfs(mount.mount_path.as_ref(), size_bytes));
    }
    if container.systemd {
        overrides.add_systemd();
    }

    // A migration identifies a mount by the path that the kernel reports. In most images,
    // `/var/run/app` resolves to `/run/app`.
    let destinations: Vec<_> =
        overrides.mounts.iter().map(|mount| mount.destination().clone()).collect();
    for mount in &mut overrides.mounts {
        mount.set_destination(real_mount_point(files, mount.destination(), &destinations));
    }

    SpecOverrides {
        rlimits: ulimits.nofile.map(open_files).into_iter().collect(),
        allow_new_privileges: !security_context.no_new_privileges,
        allow_rseq: security_context.allow_rseq,
        read_only_root: security_context.read_only_root_filesystem,
        add_capabilities: security_context.capabilities.add.clone(),
        drop_capabilities: security_context.capabilities.drop.clone(),
        ..overrides
    }
}

/// Resolves a mount destination through the container image's symlinks, except those hidden by
/// other mounts.
pub(super) fn real_mount_point(files: ImageFiles<'_>, path: &Path, all: &[PathBuf]) -> PathBuf {
    let above = all.iter().filter(|other| path.starts_with(other) && path != *other);
    let covered: Vec<_> = above
        .map(|other| files.resolve(other, &[]))
        .chain(RUNTIME_MOUNTS.map(PathBuf::from))
        .collect();
    files.resolve(path, &covered)
}

/// Resolves the paths of the files generated for a container (such as `/etc/hosts`) through its
/// image's symlinks. In full-system images, `/etc/resolv.conf` is a dangling symlink.
pub(super) fn resolve_seed_paths(seeds: Vec<SeedFile>, files: ImageFiles<'_>) -> Vec<SeedFile> {
    seeds
        .into_iter()
        .map(|seed| SeedFile { path: files.resolve(&seed.path, &[]), ..seed })
        .collect()
}

/// The container's user and group ID mapping, starting at host ID `base`.
pub(super) fn id_map(base: u32, user: Option<&str>, files: ImageFiles<'_>) -> Result<IdMap> {
    Ok(IdMap::at(base).with_high(used_ids(user, files)?))
}

/// The user and group IDs that a container is known to need, most important first. Low IDs may be
/// omitted.
pub(super) fn used_ids(user: Option<&str>, files: ImageFiles<'_>) -> Result<Vec<u32>> {
    let lists = accounts(files)?;
    // In both passwd and group, the IDs follow the name and password fields.
    let listed =
        lists.iter().flat_map(|list| list.lines()).flat_map(|line| line.split(':').skip(2).take(2));
    let named = user.unwrap_or_default().split(':').chain(listed).filter_map(|id| id.parse().ok());
    Ok(named
        .chain(files.high_owners().context("failed to scan the owners of the image's files")?)
        .collect())
}

/// The contents of the container image's `/etc/passwd` and `/etc/group`.
pub(super) fn accounts(files: ImageFiles<'_>) -> Result<[String; 2]> {
    Ok([read_accounts(files, "/etc/passwd")?, read_accounts(files, "/etc/group")?])
}

fn read_accounts(files: ImageFiles<'_>, path: &str) -> Result<String> {
    let list = files
        .head(path.as_ref(), ACCOUNTS_BYTES_MAX)
        .with_context(|| format!("failed to read {path} from the image"))?;
    Ok(String::from_utf8_lossy(&list).into_owned())
}

//! Stages a container's mounts for a restore: attaches them at paths in the shim's mount namespace,
//! from which CRIU bind-mounts them into the container.

use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_linux::error::{OsContext, OsError};
use rustix::fs::CWD;
use rustix::mount::{
    MountPropagationFlags, MoveMountFlags, OpenTreeFlags, mount_bind, mount_change, move_mount,
    open_tree,
};

use crate::rootfs::{MountAction, MountSteps};
use crate::state::{ExternalMount, MountBacking};

/// The operation that fails if a mount can't be attached at the path from which CRIU bind-mounts
/// it.
const STAGE: &str = "stage a mount for CRIU at";

/// Checks that `run_dir` and its ancestors are world-searchable. CRIU's child enters the
/// container's user namespace before it opens the mounts staged there.
pub(super) fn check_searchable(run_dir: &Path) -> Result<(), OsError> {
    for dir in run_dir.ancestors() {
        if fs::metadata(dir).path_context(STAGE, dir)?.permissions().mode() & 0o001 == 0 {
            let text = "directory must be searchable by container users (chmod 711)";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
                .path_context(STAGE, dir);
        }
    }
    Ok(())
}

/// Attaches the container's mounts under `run_dir`, from where CRIU bind-mounts them during the
/// restore. Returns them together with the `masked` paths, which are covered by `/dev/null` or by
/// the directory `empty`.
pub(super) fn stage_mounts(
    run_dir: &Path,
    steps: MountSteps,
    empty: OwnedFd,
    masked: &[String],
) -> Result<Vec<ExternalMount>, OsError> {
    let dir = run_dir.join("mounts");
    let mut externals = Vec::new();
    let mut staged_null = None;
    // `steps.mounts` has one detached mount for each `Attach` step, in the same order.
    let mut mounts = steps.mounts.into_iter();
    for step in steps.steps {
        // CRIU mounts kernel file systems such as `/proc` itself.
        let MountAction::Attach(backing) = step.action else { continue };
        let Some(mount) = mounts.next() else { continue };

        let number = externals.len();
        let staged = dir.join(number.to_string());
        attach(&mount, &staged)?;
        if backing == MountBacking::Devices {
            // This mount is the container's `/dev`. Its `null` covers the masked files below.
            staged_null = Some(stage_null(&staged, &dir.join("null"))?);
        }
        externals.push(ExternalMount { path: step.destination, backing, staged: Some(staged) });
    }

    let staged_empty = dir.join("empty");
    attach(&empty, &staged_empty)?;
    for path in masked.iter().map(PathBuf::from) {
        // Whether a masked path exists, and its type, depend on the kernel of the restoring node.
        let (backing, staged) = match fs::metadata(&path) {
            Ok(found) if found.is_dir() => (MountBacking::EmptyDir, Some(staged_empty.clone())),
            Ok(_file) => (MountBacking::NullFile, staged_null.clone()),
            Err(_missing) => continue,
        };
        externals.push(ExternalMount { path, backing, staged });
    }

    Ok(externals)
}

/// Attaches the container's `/dev/null` at `at` as a mount of its own, because CRIU accepts only
/// mount points as sources of external mounts.
fn stage_null(dev: &Path, at: &Path) -> Result<PathBuf, OsError> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let null = open_tree(CWD, dev.join("null"), flags).path_context(STAGE, at)?;
    attach(&null, at)?;
    Ok(at.to_owned())
}

/// Attaches a detached mount at `target` with private propagation, creating the mount point if
/// needed.
pub(super) fn attach(mount: &OwnedFd, target: &Path) -> Result<(), OsError> {
    try_attach(mount, target).path_context(STAGE, target)
}

fn try_attach(mount: &OwnedFd, target: &Path) -> io::Result<()> {
    let stat = rustix::fs::fstat(mount)?;
    if rustix::fs::FileType::from_raw_mode(stat.st_mode) == rustix::fs::FileType::Directory {
        fs::create_dir_all(target)?;
    } else {
        fs::write(target, "")?;
    }

    move_mount(mount, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    mount_change(target, MountPropagationFlags::PRIVATE)?;
    Ok(())
}

/// Creates the staging directories for mounts that don't exist yet when CRIU starts.
pub(super) fn create_staging_dirs(
    root: &Path,
    backing: MountBacking,
    destinations: Vec<PathBuf>,
) -> Result<Vec<ExternalMount>, OsError> {
    let mut externals = Vec::new();
    for (number, path) in destinations.into_iter().enumerate() {
        let staged = staging_path(root, backing, number);
        fs::create_dir_all(&staged).path_context(STAGE, &staged)?;
        externals.push(ExternalMount { path, backing, staged: Some(staged) });
    }
    Ok(externals)
}

/// Attaches mounts at the directories that [`create_staging_dirs`] has created.
pub(super) fn attach_to_staging_dirs(
    root: &Path,
    backing: MountBacking,
    mounts: &[OwnedFd],
) -> Result<(), OsError> {
    for (number, mount) in mounts.iter().enumerate() {
        attach(mount, &staging_path(root, backing, number))?;
    }
    Ok(())
}

/// Returns a sibling of the container's `root`, under the same shared mount.
fn staging_path(root: &Path, backing: MountBacking, number: usize) -> PathBuf {
    root.with_file_name(format!("{backing:?}-{number}").to_lowercase())
}

/// Creates the mount point for the container's root filesystem under a shared mount. CRIU may run
/// in a copy of the shim's mount namespace, and shared propagation makes later mounts visible
/// there.
pub(super) fn create_shared_root(run_dir: &Path) -> Result<PathBuf, OsError> {
    let shared = run_dir.join("rootfs");
    let root = shared.join("root");
    fs::create_dir_all(&root).path_context(STAGE, &root)?;
    mount_bind(&shared, &shared).path_context(STAGE, &shared)?;
    mount_change(&shared, MountPropagationFlags::SHARED).path_context(STAGE, &shared)?;
    Ok(root)
}

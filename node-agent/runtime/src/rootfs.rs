//! Creates a container's mounts from the host as detached mounts: overlayfs root, tmpfs, bind and
//! cgroup mounts.
//!
//! Runs as host root and returns file descriptors. The container's init process attaches them in
//! its mount namespace, and a restore attaches them where CRIU expects them.

use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_linux::error::{OsContext, OsError};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, mkdirat, openat2};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, OpenTreeFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen, open_tree,
};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::bundle::Bundle;
use crate::cgroup::{Cgroup, CgroupError, Controller, Hierarchy};
use crate::devices::{DeviceError, populate_dev};
use crate::mounts::{BindOptions, KernelFs, MountKind, MountPlan, MountPlanError, plan_mounts};
use crate::overlay::{Layer, Overlay, OverlayError};
use crate::state::MountBacking;
use crate::sys::{MountAttr, MountDepth, mount_setattr};

/// An error from preparing a container's mounts.
#[derive(Debug, Error)]
pub(crate) enum RootfsError {
    #[error(transparent)]
    Plan(#[from] MountPlanError),
    #[error(transparent)]
    Os(#[from] OsError),
    #[error("failed to populate /dev")]
    Devices(#[from] DeviceError),
    #[error(transparent)]
    Overlay(#[from] OverlayError),
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
}

/// Mount attributes for filesystems that contain no executables or devices.
const NOSUID_NODEV_NOEXEC: u64 =
    libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC;

/// One mount to set up under the container's root.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MountStep {
    /// The mount point inside the container.
    pub destination: PathBuf,
    pub action: MountAction,
}

/// How the container's init process sets up a mount.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum MountAction {
    /// Attach a detached mount that the shim (the container's parent process) has prepared.
    Attach(MountBacking),
    /// Create a kernel filesystem, such as procfs. The container's init process must do this
    /// itself, because the filesystem is tied to one of its namespaces.
    Create {
        fs: KernelFs,
        /// `MOUNT_ATTR_*` flags.
        attributes: u64,
        data: Vec<(String, Option<String>)>,
    },
}

/// The ordered steps that set up the mounts under a container's root, with one detached mount for
/// each [`MountAction::Attach`] step.
#[derive(Debug, Default)]
pub(crate) struct MountSteps {
    pub steps: Vec<MountStep>,
    pub mounts: Vec<OwnedFd>,
}

impl MountSteps {
    fn attach(&mut self, destination: PathBuf, backing: MountBacking, mount: OwnedFd) {
        self.steps.push(MountStep { destination, action: MountAction::Attach(backing) });
        self.mounts.push(mount);
    }
}

/// The detached mounts that make up a container's filesystem.
#[derive(Debug)]
pub(crate) struct Rootfs {
    /// The overlayfs root.
    pub root: OwnedFd,
    /// The mounts under the container's root directory.
    pub submounts: MountSteps,
    /// An empty read-only directory, which is mounted over directories that the container must not
    /// see.
    pub empty: OwnedFd,
}

/// Prepares the mounts of the container that `bundle` describes, idmapped to the user namespace
/// `userns`.
pub(crate) fn prepare(
    bundle: &Bundle,
    userns: Option<BorrowedFd<'_>>,
    which: impl Fn(&MountPlan) -> bool,
) -> Result<Rootfs, RootfsError> {
    Ok(Rootfs {
        root: clone_mount(&bundle.root_dir())?,
        submounts: prepare_steps(bundle, userns, which)?,
        empty: empty_dir(bundle)?,
    })
}

/// Prepares the volumes of a restored container, which must have been received completely.
pub(crate) fn prepare_volumes(
    bundle: &Bundle,
    userns: Option<BorrowedFd<'_>>,
) -> Result<MountSteps, RootfsError> {
    prepare_steps(bundle, userns, MountPlan::is_volume)
}

/// Prepares the mounts of a restored container whose contents don't migrate, and the empty
/// directory that is mounted over masked paths.
pub(crate) fn prepare_early(
    bundle: &Bundle,
    userns: Option<BorrowedFd<'_>>,
) -> Result<(MountSteps, OwnedFd), RootfsError> {
    let steps =
        prepare_steps(bundle, userns, |plan| !plan.is_volume() && plan.kind != MountKind::Tmpfs)?;
    Ok((steps, empty_dir(bundle)?))
}

/// Returns the mount points of the container's volumes, in the order of [`prepare_volumes`].
pub(crate) fn volumes(bundle: &Bundle) -> Result<Vec<PathBuf>, RootfsError> {
    let plans = plan_mounts(bundle.spec.mounts().as_deref().unwrap_or_default())?;
    Ok(plans.into_iter().filter(MountPlan::is_volume).map(|plan| plan.destination).collect())
}

fn prepare_steps(
    bundle: &Bundle,
    userns: Option<BorrowedFd<'_>>,
    which: impl Fn(&MountPlan) -> bool,
) -> Result<MountSteps, RootfsError> {
    let plans = plan_mounts(bundle.spec.mounts().as_deref().unwrap_or_default())?;
    let mut steps = MountSteps::default();
    for plan in plans.into_iter().filter(which) {
        prepare_mount(bundle, plan, userns, &mut steps)?;
    }
    Ok(steps)
}

fn empty_dir(bundle: &Bundle) -> Result<OwnedFd, RootfsError> {
    let data =
        [("mode".to_owned(), Some("555".to_owned())), ("size".to_owned(), Some("4k".to_owned()))];
    tmpfs(
        Path::new("(masked)"),
        &data,
        libc::MOUNT_ATTR_RDONLY | NOSUID_NODEV_NOEXEC,
        bundle.root_id(),
    )
}

/// Appends the steps for one of the container's mounts, with a detached mount for each step that
/// attaches one.
fn prepare_mount(
    bundle: &Bundle,
    plan: MountPlan,
    userns: Option<BorrowedFd<'_>>,
    steps: &mut MountSteps,
) -> Result<(), RootfsError> {
    match &plan.kind {
        // These belong to the container's namespaces, so init has to create them.
        MountKind::Kernel(fs) => {
            let action =
                MountAction::Create { fs: *fs, attributes: plan.attributes, data: plan.data };
            steps.steps.push(MountStep { destination: plan.destination, action });
        }
        MountKind::Cgroup if bundle.delegates_cgroup() => {
            let writable = MountAttr::set(NOSUID_NODEV_NOEXEC);
            let mount = bind(bundle.cgroup.v2_dir()?, BindOptions::default(), writable)?;
            steps.attach(plan.destination, MountBacking::Bind, mount);
        }
        MountKind::Cgroup => add_cgroup_mounts(&bundle.cgroup, &plan, bundle.root_id(), steps)?,
        MountKind::Tmpfs => {
            let mount = clone_tmpfs(bundle, &plan)?;
            steps.attach(plan.destination, MountBacking::Tmpfs, mount);
        }
        MountKind::Devices => {
            let mount = devices(bundle, &plan)?;
            steps.attach(plan.destination, MountBacking::Devices, mount);
        }
        MountKind::Bind { source, options } => {
            let userns = if options.idmapped { userns } else { None };
            let mount = bind(source, *options, idmapped(plan.attributes, userns))?;
            steps.attach(plan.destination, MountBacking::Bind, mount);
        }
    }

    Ok(())
}

/// Clones the tmpfs that the agent has already mounted on the node, where a migration reads it.
fn clone_tmpfs(bundle: &Bundle, plan: &MountPlan) -> Result<OwnedFd, OsError> {
    let filesystem = bundle
        .filesystems()
        .into_iter()
        .find(|filesystem| filesystem.tmpfs.as_ref() == Some(plan))
        .ok_or(Errno::NOENT)
        .path_context("find the tmpfs for", &plan.destination)?;
    clone_mount(&filesystem.mount)
}

/// Mounts the overlayfs of the container image's layers and the writable layer, idmapped to
/// `userns`.
pub(crate) fn overlay(
    bundle: &Bundle,
    userns: Option<BorrowedFd<'_>>,
) -> Result<OwnedFd, RootfsError> {
    create_dir(&bundle.upper_dir(), 0o755)?;
    create_dir(&bundle.work_dir(), 0o700)?;
    let layer = |path: &PathBuf, attr| {
        Ok(Layer { path: path.clone(), mount: bind(path, BindOptions::default(), attr)? })
    };
    let lower = |path: &PathBuf| layer(path, idmapped(libc::MOUNT_ATTR_RDONLY, userns));
    let layers = bundle.layers.iter().map(lower).collect::<Result<Vec<_>, RootfsError>>()?;
    let writable = layer(&bundle.writable_layer().files(), idmapped(0, userns))?;
    Ok(Overlay { layers, writable, owner: bundle.root_id() }.mount()?)
}

/// Opens the overlay's upper directory through a read-only, `nodev` mount.
pub(crate) fn open_upper(bundle: &Bundle) -> Result<OwnedFd, OsError> {
    let attr = MountAttr::set(libc::MOUNT_ATTR_RDONLY | NOSUID_NODEV_NOEXEC);
    bind(&bundle.upper_dir(), BindOptions::default(), attr)
}

/// Creates a detached copy of the mount at `path`, with the same flags.
pub(crate) fn clone_mount(path: &Path) -> Result<OwnedFd, OsError> {
    bind(path, BindOptions::default(), MountAttr::set(0))
}

/// Creates a detached bind mount of `path`.
pub(crate) fn bind(path: &Path, options: BindOptions, attr: MountAttr) -> Result<OwnedFd, OsError> {
    let depth =
        if options.recursive { OpenTreeFlags::AT_RECURSIVE } else { OpenTreeFlags::empty() };
    let resolve =
        if options.no_symlinks { ResolveFlags::NO_SYMLINKS } else { ResolveFlags::empty() };
    let source = openat2(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve);
    let source = source.path_context("open", path)?;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH
        | depth;
    let mount = open_tree(source, "", flags).path_context("open", path)?;

    mount_setattr(
        mount.as_fd(),
        MountAttr { propagation: libc::MS_PRIVATE, ..attr },
        MountDepth::Tree,
    )
    .path_context("set mount attributes on", path)?;

    Ok(mount)
}

pub(crate) fn set_read_only(mount: BorrowedFd<'_>, depth: MountDepth) -> io::Result<()> {
    mount_setattr(mount, MountAttr::set(libc::MOUNT_ATTR_RDONLY), depth)
}

/// Sets the `MOUNT_ATTR_*` flags `set`, and the ID mapping of `userns` if there is one.
pub(crate) fn idmapped(set: u64, userns: Option<BorrowedFd<'_>>) -> MountAttr {
    let Some(userns) = userns else { return MountAttr::set(set) };
    let userns_fd = userns.as_raw_fd().unsigned_abs().into();
    MountAttr { userns_fd, ..MountAttr::set(set | libc::MOUNT_ATTR_IDMAP) }
}

/// Creates a detached tmpfs, owned by `owner` unless `data` sets another owner.
pub(crate) fn tmpfs(
    destination: &Path,
    data: &[(String, Option<String>)],
    attributes: u64,
    owner: u32,
) -> Result<OwnedFd, RootfsError> {
    Ok(mount_tmpfs(data, attributes, owner).path_context("create a tmpfs for", destination)?)
}

fn mount_tmpfs(
    data: &[(String, Option<String>)],
    attributes: u64,
    owner: u32,
) -> Result<OwnedFd, Errno> {
    let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    for key in ["uid", "gid"] {
        fsconfig_set_string(&context, key, owner.to_string())?;
    }
    set_data(&context, data, owner)?;

    fsconfig_create(&context)?;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attribute_flags(attributes))
}

/// Sets filesystem-specific mount options. `uid` and `gid` are container IDs, so they are shifted
/// by `base` into the host range.
pub(crate) fn set_data(
    context: &OwnedFd,
    data: &[(String, Option<String>)],
    base: u32,
) -> Result<(), Errno> {
    for (key, value) in data {
        match (key.as_str(), value) {
            ("uid" | "gid", Some(id)) => {
                let id: u32 = id.parse().map_err(|_| Errno::INVAL)?;
                fsconfig_set_string(context, key, id.saturating_add(base).to_string())?;
            }
            (_, Some(value)) => fsconfig_set_string(context, key, value)?,
            (_, None) => fsconfig_set_flag(context, key)?,
        }
    }
    Ok(())
}

/// Converts raw `MOUNT_ATTR_*` flags to the rustix type.
pub(crate) fn attribute_flags(attributes: u64) -> MountAttrFlags {
    MountAttrFlags::from_bits_retain(u32::try_from(attributes).unwrap_or(u32::MAX))
}

fn devices(bundle: &Bundle, plan: &MountPlan) -> Result<OwnedFd, RootfsError> {
    let mount = tmpfs(&plan.destination, &plan.data, plan.attributes, bundle.root_id())?;
    let extra = bundle
        .spec
        .linux()
        .as_ref()
        .and_then(|linux| linux.devices().as_deref())
        .unwrap_or_default();
    populate_dev(mount.as_fd(), extra, bundle.root_id())?;
    Ok(mount)
}

/// Prepares read-only mounts of the container's cgroup: the v2 directory itself, or a tmpfs with
/// one directory per v1 hierarchy.
fn add_cgroup_mounts(
    cgroup: &Cgroup,
    plan: &MountPlan,
    owner: u32,
    steps: &mut MountSteps,
) -> Result<(), RootfsError> {
    let attr = MountAttr::set(plan.attributes | libc::MOUNT_ATTR_RDONLY | NOSUID_NODEV_NOEXEC);
    if let Some(unified) = cgroup.unified() {
        let mount = bind(&unified.dir, BindOptions::default(), attr)?;
        steps.attach(plan.destination.clone(), MountBacking::Bind, mount);
        return Ok(());
    }

    // Hide `devices` and `blkio`: their use varies by node, and a container must have the same
    // mounts on every node.
    let visible = cgroup.hierarchies.iter().filter(|hierarchy| {
        !matches!(hierarchy.controllers[..], [Controller::Devices | Controller::Io])
    });
    let named: Vec<(&Hierarchy, &OsStr)> = visible
        .filter_map(|hierarchy| Some((hierarchy, hierarchy.mount_point.file_name()?)))
        .collect();

    let parent = tmpfs_with_mount_points(&plan.destination, &named, owner)?;
    steps.attach(plan.destination.clone(), MountBacking::Bind, parent);
    for (hierarchy, name) in named {
        let mount = bind(&hierarchy.dir, BindOptions::default(), attr)?;
        steps.attach(plan.destination.join(name), MountBacking::Bind, mount);
    }

    Ok(())
}

/// Creates a read-only tmpfs with an empty directory for each named cgroup hierarchy.
fn tmpfs_with_mount_points(
    destination: &Path,
    hierarchies: &[(&Hierarchy, &OsStr)],
    owner: u32,
) -> Result<OwnedFd, RootfsError> {
    let data =
        [("mode".to_owned(), Some("755".to_owned())), ("size".to_owned(), Some("64k".to_owned()))];
    let mount = tmpfs(destination, &data, NOSUID_NODEV_NOEXEC, owner)?;
    for (_, name) in hierarchies {
        let made = mkdirat(&mount, *name, Mode::from_raw_mode(0o555));
        made.path_context("create", destination.join(name))?;
    }

    set_read_only(mount.as_fd(), MountDepth::One)
        .path_context("set the read-only flag on", destination)?;
    Ok(mount)
}

/// Creates a directory and its missing parents with the permissions `mode`.
pub(crate) fn create_dir(path: &Path, mode: u32) -> Result<(), OsError> {
    fs::DirBuilder::new().recursive(true).mode(mode).create(path).path_context("create", path)
}

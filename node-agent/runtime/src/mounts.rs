//! Parses and validates the mounts in a container's OCI spec. This module performs no mounts.

use std::path::{Component, Path, PathBuf};

use oci_spec::runtime::Mount;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A validated mount of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MountPlan {
    /// Absolute path inside the container, without `..`.
    pub destination: PathBuf,
    pub kind: MountKind,
    /// `MOUNT_ATTR_*` flags.
    pub attributes: u64,
    /// Filesystem-specific mount options.
    pub data: Vec<(String, Option<String>)>,
}

/// The type of a container mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MountKind {
    /// A kernel filesystem such as procfs, mounted by the container's init process inside its
    /// namespaces.
    Kernel(KernelFs),
    /// A tmpfs of the container's own. Its contents are transferred in a migration.
    Tmpfs,
    /// `/dev`: a tmpfs with device nodes, created by the container's shim.
    Devices,
    /// The container's own cgroup, which is read-only unless it is delegated.
    Cgroup,
    /// A bind mount of a host file or directory.
    Bind { source: PathBuf, options: BindOptions },
}

/// Options of a bind mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BindOptions {
    /// Whether the bind mount includes submounts.
    pub(crate) recursive: bool,
    /// Whether the mount is idmapped to the container's user namespace.
    pub(crate) idmapped: bool,
    /// Whether to reject a source path that traverses a symlink, which a container may have
    /// created.
    pub(crate) no_symlinks: bool,
}

/// A filesystem tied to a namespace, which must be mounted from inside it. CRIU remounts these
/// itself on restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KernelFs {
    Proc,
    Sysfs,
    Devpts,
    Mqueue,
}

impl KernelFs {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Proc => "proc",
            Self::Sysfs => "sysfs",
            Self::Devpts => "devpts",
            Self::Mqueue => "mqueue",
        }
    }
}

/// An invalid or unsupported mount in the OCI spec.
#[derive(Debug, Error, PartialEq, Eq)]
pub(crate) enum MountPlanError {
    #[error("invalid mount destination {0:?}: must be an absolute path below / without `..`")]
    Destination(PathBuf),
    #[error("mount {destination:?}: unknown option {option:?}")]
    Option { destination: PathBuf, option: String },
    #[error("mount {destination:?}: unknown type {kind:?}")]
    Type { destination: PathBuf, kind: String },
    #[error("mount {0:?}: bind mount source must be an absolute path")]
    Source(PathBuf),
}

/// Whether workloads are forbidden to mount at `path`. Applications trust the contents of these
/// paths, as does the runtime when masking files.
#[must_use]
pub fn is_reserved(path: &Path) -> bool {
    let is_of_runtime = ["/proc", "/sys", "/dev"].iter().any(|dir| path.starts_with(dir));
    path == Path::new("/") || is_of_runtime && !path.starts_with("/dev/shm")
}

/// Parses and validates all mounts, preserving their order.
pub(crate) fn plan_mounts(mounts: &[Mount]) -> Result<Vec<MountPlan>, MountPlanError> {
    mounts.iter().map(plan_mount).collect()
}

impl MountPlan {
    /// Whether the mount is a volume that belongs to this container alone
    /// ([`crate::bind_exclusive`]).
    pub(crate) fn is_volume(&self) -> bool {
        matches!(&self.kind, MountKind::Bind { options, .. } if options.idmapped)
    }
}

fn plan_mount(mount: &Mount) -> Result<MountPlan, MountPlanError> {
    let destination = check_destination(mount.destination())?;
    let options = Options::parse(mount.options().as_deref().unwrap_or_default());
    let kind = kind_of(mount, &destination, &options)?;
    let takes_data =
        matches!(kind, MountKind::Tmpfs | MountKind::Devices | MountKind::Kernel(KernelFs::Devpts));
    if let (false, Some((option, _))) = (takes_data, options.data.first()) {
        return Err(MountPlanError::Option { destination, option: option.clone() });
    }
    Ok(MountPlan { destination, kind, attributes: options.attributes, data: options.data })
}

fn check_destination(path: &Path) -> Result<PathBuf, MountPlanError> {
    let valid = path.is_absolute()
        && path.components().all(|part| matches!(part, Component::RootDir | Component::Normal(_)))
        && path.components().count() > 1;
    // Collecting the components drops double and trailing slashes.
    if valid {
        Ok(path.components().collect())
    } else {
        Err(MountPlanError::Destination(path.to_owned()))
    }
}

fn kind_of(
    mount: &Mount,
    destination: &Path,
    options: &Options,
) -> Result<MountKind, MountPlanError> {
    let kind = mount.typ().as_deref().unwrap_or_default();
    if options.is_bind || kind == "bind" {
        let source = mount.source().clone().filter(|source| source.is_absolute());
        let source = source.ok_or_else(|| MountPlanError::Source(destination.to_owned()))?;
        return Ok(MountKind::Bind { source, options: options.bind });
    }

    match kind {
        "proc" => Ok(MountKind::Kernel(KernelFs::Proc)),
        "sysfs" => Ok(MountKind::Kernel(KernelFs::Sysfs)),
        "devpts" => Ok(MountKind::Kernel(KernelFs::Devpts)),
        "mqueue" => Ok(MountKind::Kernel(KernelFs::Mqueue)),
        "cgroup" | "cgroup2" => Ok(MountKind::Cgroup),
        "tmpfs" if destination == Path::new("/dev") => Ok(MountKind::Devices),
        "tmpfs" => Ok(MountKind::Tmpfs),
        other => Err(MountPlanError::Type {
            destination: destination.to_owned(),
            kind: other.to_owned(),
        }),
    }
}

/// Dray-specific bind mount option that rejects a source path containing symlinks.
pub(crate) const NO_SYMLINKS: &str = "no-symlinks";

#[derive(Debug, Default)]
struct Options {
    attributes: u64,
    is_bind: bool,
    bind: BindOptions,
    data: Vec<(String, Option<String>)>,
}

impl Options {
    /// Parses mount options. Propagation options are ignored because all mounts are private.
    /// Unrecognized options are passed to the filesystem.
    fn parse(raw_options: &[String]) -> Self {
        let mut options = Self::default();
        for option in raw_options {
            match option.as_str() {
                "ro" => options.attributes |= libc::MOUNT_ATTR_RDONLY,
                "nosuid" => options.attributes |= libc::MOUNT_ATTR_NOSUID,
                "nodev" => options.attributes |= libc::MOUNT_ATTR_NODEV,
                "noexec" => options.attributes |= libc::MOUNT_ATTR_NOEXEC,
                "noatime" => options.attributes |= libc::MOUNT_ATTR_NOATIME,
                "nodiratime" => options.attributes |= libc::MOUNT_ATTR_NODIRATIME,
                "strictatime" => options.attributes |= libc::MOUNT_ATTR_STRICTATIME,
                "bind" => options.is_bind = true,
                "rbind" => (options.is_bind, options.bind.recursive) = (true, true),
                "idmap" | "ridmap" => options.bind.idmapped = true,
                // Dray-specific option.
                NO_SYMLINKS => options.bind.no_symlinks = true,
                // These are the defaults.
                "rw" | "suid" | "dev" | "exec" | "relatime" | "defaults" | "newinstance" => {}
                "private" | "rprivate" | "slave" | "rslave" => {}
                other => options.data.push(split_data(other)),
            }
        }

        options
    }
}

fn split_data(option: &str) -> (String, Option<String>) {
    match option.split_once('=') {
        Some((key, value)) => (key.to_owned(), Some(value.to_owned())),
        None => (option.to_owned(), None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(destination: &str, kind: &str, source: &str, options: &[&str]) -> Mount {
        let json = serde_json::json!({
            "destination": destination, "type": kind, "source": source, "options": options,
        });
        serde_json::from_value(json).expect("a mount")
    }

    #[test]
    fn plans_default_mounts() {
        let plans = plan_mounts(&oci_spec::runtime::get_default_mounts()).expect("plan");
        let kinds: Vec<_> =
            plans.iter().map(|p| format!("{} {:?}", p.destination.display(), p.kind)).collect();
        assert_eq!(
            kinds,
            [
                "/proc Kernel(Proc)",
                "/dev Devices",
                "/dev/pts Kernel(Devpts)",
                "/dev/shm Tmpfs",
                "/dev/mqueue Kernel(Mqueue)",
                "/sys Kernel(Sysfs)",
                "/sys/fs/cgroup Cgroup",
            ]
        );

        assert_eq!(
            plans[3].data,
            [("mode".into(), Some("1777".into())), ("size".into(), Some("65536k".into()))]
        );
    }

    #[test]
    fn bind_mount_keeps_source_and_attributes() {
        let plan = plan_mount(&mount(
            "//data/",
            "none",
            "/srv/x",
            &["rbind", "ro", "nosuid", "idmap", "rprivate"],
        ));

        assert_eq!(
            plan,
            Ok(MountPlan {
                destination: "/data".into(),
                kind: MountKind::Bind {
                    source: "/srv/x".into(),
                    options: BindOptions { recursive: true, idmapped: true, no_symlinks: false },
                },
                attributes: libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID,
                data: vec![],
            })
        );
    }

    #[test]
    fn rejects_invalid_mounts() {
        let refusals = [
            (
                mount("data", "tmpfs", "", &[]),
                "invalid mount destination \"data\": must be an absolute path below / without `..`",
            ),
            (
                mount("/", "tmpfs", "", &[]),
                "invalid mount destination \"/\": must be an absolute path below / without `..`",
            ),
            (
                mount("/a/../b", "tmpfs", "", &[]),
                "invalid mount destination \"/a/../b\": must be an absolute path below / without \
                 `..`",
            ),
            (mount("/a", "ext4", "/dev/vda", &[]), "mount \"/a\": unknown type \"ext4\""),
            (
                mount("/a", "bind", "x", &[]),
                "mount \"/a\": bind mount source must be an absolute path",
            ),
            (mount("/a", "bind", "/x", &["size=1"]), "mount \"/a\": unknown option \"size\""),
        ];
        for (mount, expected) in refusals {
            assert_eq!(plan_mount(&mount).expect_err("refused").to_string(), expected);
        }
    }
}

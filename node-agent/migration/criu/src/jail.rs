//! Confines CRIU to a minimal root filesystem during a restore.
//!
//! CRIU operates on the container's files before it pivots into them, so a path that escapes the
//! container resolves in CRIU's own root. That root is a small tmpfs writable only by the node's
//! root user. It holds binaries and libraries (read-only), three devices, the container's mounts,
//! and `/proc` and `/sys`, which the kernel lets a user namespace mount only if they are already
//! mounted.
//!
//! The jail contains path traversal. It does not contain code execution inside CRIU, which still
//! runs as root.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, mkdir, mknodat, rmdir};
use rustix::mount::{
    MountFlags, OpenTreeFlags, UnmountFlags, mount, mount_bind, mount_bind_recursive,
    mount_remount, open_tree, unmount,
};
use rustix::process::{chdir, pivot_root, umask};

/// Host paths needed to execute CRIU or its wrapper script.
const EXECUTABLE_PATHS: [&str; 6] = ["/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache"];

/// Kernel filesystems and devices that CRIU needs in its jail (minimal root filesystem). Their
/// submounts, such as the node's cgroups, are left out.
const KERNEL_PATHS: [&str; 5] = ["/proc", "/sys", "/dev/null", "/dev/zero", "/dev/urandom"];

/// Temporary mount point of the node's root filesystem while CRIU's jail (minimal root filesystem)
/// is populated.
const OLD_ROOT: &CStr = c".node";

/// How a host path is bind-mounted into the CRIU jail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BindMode {
    ReadOnly,
    /// Non-recursive bind mount that keeps the source's mount flags.
    NonRecursive,
    /// Recursive bind mount. If the source is a shared mount, later submounts propagate too.
    Recursive,
}

/// The layout of the minimal root filesystem that confines CRIU during a restore. Computed before
/// CRIU is forked.
#[derive(Debug)]
pub struct Jail {
    /// The mount points in CRIU's jail and their ancestors, each with an is-directory flag. Parents
    /// sort first.
    mount_points: BTreeSet<(CString, bool)>,
    /// Bind mount sources, keyed by target path in CRIU's jail. Parents sort first.
    binds: BTreeMap<CString, (CString, BindMode)>,
}

/// Returns the bind mounts that give CRIU access to a container's mounts. The rootfs and its
/// sibling mounts may be mounted after CRIU starts.
pub fn container_binds<'a>(
    root: &'a Path,
    mounts: impl Iterator<Item = &'a Path>,
) -> Vec<(&'a Path, BindMode)> {
    let above = root.parent().unwrap_or(root);
    let elsewhere = mounts.filter(|mount| !mount.starts_with(above));
    elsewhere.chain([above]).map(|path| (path, BindMode::Recursive)).collect()
}

/// Opens a directory for CRIU as a detached mount. With an ordinary descriptor, `..` would reach
/// the node's whole filesystem.
///
/// # Errors
/// Fails with `ENOENT` if `dir` doesn't exist, and with `EPERM` without `CAP_SYS_ADMIN`.
pub fn open_detached(dir: &Path) -> io::Result<OwnedFd> {
    Ok(open_tree(CWD, dir, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?)
}

impl Jail {
    /// Plans a jail (minimal root filesystem) with the binaries, libraries and devices that
    /// `program` needs to run.
    pub(crate) fn for_program(program: &Path) -> io::Result<Self> {
        // CRIU assembles the container's mount tree under `/tmp`.
        let mut jail =
            Self { mount_points: [(c"/tmp".to_owned(), true)].into(), binds: BTreeMap::new() };
        let real = program.canonicalize()?;
        let program_dirs = [program, &real].into_iter().filter_map(Path::parent);
        for path in
            EXECUTABLE_PATHS.iter().map(Path::new).chain(program_dirs).filter(|path| path.exists())
        {
            jail.bind(path, path, BindMode::ReadOnly)?;
        }

        for path in KERNEL_PATHS.iter().map(Path::new) {
            jail.bind(path, path, BindMode::NonRecursive)?;
        }

        Ok(jail)
    }

    /// Adds a bind mount of the host path `source` at `at` in CRIU's jail.
    pub(crate) fn bind(&mut self, source: &Path, at: &Path, mode: BindMode) -> io::Result<()> {
        let text = |path: &Path| CString::new(path.as_os_str().as_encoded_bytes());
        let at: PathBuf = Path::new("/").join(at).components().collect();
        for point in at.ancestors().filter(|point| point.parent().is_some()) {
            self.mount_points.insert((text(point)?, point != at || source.is_dir()));
        }

        let source =
            [OLD_ROOT.to_bytes(), source.canonicalize()?.as_os_str().as_encoded_bytes()].concat();
        self.binds.insert(text(&at)?, (CString::new(source)?, mode));

        Ok(())
    }

    /// Builds CRIU's jail (minimal root filesystem) and enters it with pivot_root(2). Runs between
    /// fork and exec in the child's private mount namespace, so it must not allocate.
    ///
    /// # Errors
    /// Fails if a mount point can't be created, or a mount or pivot_root(2) fails. The node's root
    /// filesystem may still be reachable then, so the child must not exec.
    pub fn enter(&self) -> io::Result<()> {
        let no_suid_or_devices = MountFlags::NOSUID | MountFlags::NODEV;
        // Any directory works as the mount point. Its original contents are visible again after
        // pivot_root(2).
        mount(c"tmpfs", c"/tmp", c"tmpfs", no_suid_or_devices, c"mode=755,size=1m")?;
        chdir(c"/tmp")?;
        mkdir(OLD_ROOT, Mode::RWXU)?;
        pivot_root(c".", OLD_ROOT)?;
        self.create_mount_points()?;

        for (target, (source, mode)) in &self.binds {
            let source = source.as_c_str();
            let target = target.as_c_str();
            match mode {
                BindMode::ReadOnly => {
                    mount_bind(source, target)?;
                    // A new bind mount ignores these flags, so they take a remount (mount(2)).
                    mount_remount(
                        target,
                        MountFlags::BIND | MountFlags::RDONLY | no_suid_or_devices,
                        c"",
                    )?;
                }
                BindMode::NonRecursive => mount_bind(source, target)?,
                BindMode::Recursive => mount_bind_recursive(source, target)?,
            }
        }

        unmount(OLD_ROOT, UnmountFlags::DETACH)?;
        Ok(rmdir(OLD_ROOT)?)
    }

    /// Creates the mount points in CRIU's jail. Must run before any bind mount, so that nothing is
    /// created in a host directory.
    fn create_mount_points(&self) -> io::Result<()> {
        let before = umask(Mode::empty());
        for (point, is_directory) in &self.mount_points {
            if *is_directory {
                mkdir(point.as_c_str(), Mode::from_raw_mode(0o755))?;
            } else {
                mknodat(CWD, point.as_c_str(), FileType::RegularFile, Mode::empty(), 0)?;
            }
        }

        umask(before);
        Ok(())
    }
}

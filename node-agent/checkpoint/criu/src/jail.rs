//! Gives the CRIU of a restore a root directory that has little of the node.
//!
//! CRIU works on the container's files before it has made them the root. A path that leaves them then ends up in CRIU's own root.
//! That is a small tmpfs, to which only the node's root can write. It has programs and libraries (read-only), three devices, the
//! container's mounts, and `/proc` and `/sys`: the kernel lets a user namespace mount these two only where they are mounted already.
//!
//! This stops stray paths. It wouldn't stop code that runs as CRIU, which is still root.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, mkdir, mknodat, rmdir};
use rustix::mount::{
    MountFlags, OpenTreeFlags, UnmountFlags, mount, mount_bind, mount_bind_recursive, mount_remount,
    open_tree, unmount,
};
use rustix::process::{chdir, pivot_root, umask};

/// What it takes to start CRIU, or the script that starts it.
const PROGRAMS: [&str; 6] = ["/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache"];

/// What CRIU needs of the kernel. What is mounted below these paths stays outside, such as the node's cgroups.
const KERNEL: [&str; 5] = ["/proc", "/sys", "/dev/null", "/dev/zero", "/dev/urandom"];

/// Where the node's root is while the new root is filled.
const OLD_ROOT: &CStr = c".node";

/// How CRIU sees something of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shown {
    /// CRIU can't change it.
    ReadOnly,
    /// With the flags that it has.
    Alone,
    /// With the mounts below it. If it is a shared mount, also with those that come later.
    WithMounts,
}

/// A new root, planned before the fork.
#[derive(Debug)]
pub struct Jail {
    /// The mount points and the directories above them, each with whether it is a directory. Parents come first.
    places: BTreeSet<(CString, bool)>,
    /// What is mounted, by its path in the new root. Parents come first.
    binds: BTreeMap<CString, (CString, Shown)>,
}

/// What CRIU must see of a container's mounts. The root, and the mounts beside it, may be mounted after CRIU has started.
pub fn of_container<'a>(root: &'a Path, mounts: impl Iterator<Item = &'a Path>) -> Vec<(&'a Path, Shown)> {
    let above = root.parent().unwrap_or(root);
    let elsewhere = mounts.filter(|mount| !mount.starts_with(above));
    elsewhere.chain([above]).map(|path| (path, Shown::WithMounts)).collect()
}

/// Opens a directory for CRIU, as a mount of its own. From an ordinary descriptor `..` would lead to all of the node.
pub fn open_alone(dir: &Path) -> io::Result<OwnedFd> {
    Ok(open_tree(CWD, dir, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?)
}

impl Jail {
    /// Plans a root in which `program` can run.
    pub(crate) fn around(program: &Path) -> io::Result<Self> {
        // CRIU puts the container's mounts together below `/tmp`.
        let mut jail = Self { places: [(c"/tmp".to_owned(), true)].into(), binds: BTreeMap::new() };
        let real = program.canonicalize()?;
        let homes = [program, &real].into_iter().filter_map(Path::parent);
        for path in PROGRAMS.iter().map(Path::new).chain(homes).filter(|path| path.exists()) {
            jail.show(path, path, Shown::ReadOnly)?;
        }
        KERNEL.iter().map(Path::new).try_for_each(|path| jail.show(path, path, Shown::Alone))?;
        Ok(jail)
    }

    /// Lets CRIU find the node's `source` at the path `at`.
    pub(crate) fn show(&mut self, source: &Path, at: &Path, shown: Shown) -> io::Result<()> {
        let text = |path: &Path| CString::new(path.as_os_str().as_encoded_bytes());
        let at: PathBuf = Path::new("/").join(at).components().collect();
        for place in at.ancestors().filter(|place| place.parent().is_some()) {
            self.places.insert((text(place)?, place != at || source.is_dir()));
        }
        let source = [OLD_ROOT.to_bytes(), source.canonicalize()?.as_os_str().as_encoded_bytes()].concat();
        self.binds.insert(text(&at)?, (CString::new(source)?, shown));
        Ok(())
    }

    /// Makes the root and enters it. This runs between fork and exec, in a mount namespace of the child's own, and allocates nothing.
    pub fn enter(&self) -> io::Result<()> {
        let inert = MountFlags::NOSUID | MountFlags::NODEV;
        // Any directory will do. After pivot_root(2) its own content can be seen again.
        mount(c"tmpfs", c"/tmp", c"tmpfs", inert, c"mode=755,size=1m")?;
        chdir(c"/tmp")?;
        mkdir(OLD_ROOT, Mode::RWXU)?;
        pivot_root(c".", OLD_ROOT)?;
        self.make_places()?;
        for (at, (source, shown)) in &self.binds {
            let (source, at) = (source.as_c_str(), at.as_c_str());
            match shown {
                Shown::ReadOnly => {
                    mount_bind(source, at)?;
                    mount_remount(at, MountFlags::BIND | MountFlags::RDONLY | inert, c"")?;
                }
                Shown::Alone => mount_bind(source, at)?,
                Shown::WithMounts => mount_bind_recursive(source, at)?,
            }
        }
        unmount(OLD_ROOT, UnmountFlags::DETACH)?;
        Ok(rmdir(OLD_ROOT)?)
    }

    /// This comes before all binds, so that nothing is made on the node.
    fn make_places(&self) -> io::Result<()> {
        let before = umask(Mode::empty());
        for (place, is_directory) in &self.places {
            if *is_directory {
                mkdir(place.as_c_str(), Mode::from_raw_mode(0o755))?;
            } else {
                mknodat(CWD, place.as_c_str(), FileType::RegularFile, Mode::empty(), 0)?;
            }
        }
        umask(before);
        Ok(())
    }
}

//! Finds where a container's mount really is.
//!
//! A mount that was asked for at `/var/run/app` is at `/run/app` if the image has a symbolic link on the way. Both nodes of a
//! move call the mount by the first path, but the kernel and CRIU know only the second.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

/// Follows the symbolic links of a path, within the root of the container's `init`. A path that leads nowhere stays as it is.
#[must_use]
pub fn resolve(init: i32, path: &Path) -> PathBuf {
    let follow = || {
        let root = File::open(format!("/proc/{init}/root")).ok()?;
        let within = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let open = || openat2(&root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), within);
        // Any rename on the machine makes the kernel give up on a link with `..` in it (openat2(2)).
        let found = std::iter::repeat_with(open)
            .take(100)
            .find(|found| !matches!(found, Err(rustix::io::Errno::AGAIN)))?
            .ok()?;
        let name = |fd: i32| fs::read_link(format!("/proc/self/fd/{fd}")).ok();
        Some(Path::new("/").join(name(found.as_raw_fd())?.strip_prefix(name(root.as_raw_fd())?).ok()?))
    };
    // The container chooses where its links lead, and a bracket would end the path in CRIU's option.
    follow().filter(|real| !real.to_string_lossy().contains(']')).unwrap_or_else(|| path.to_owned())
}

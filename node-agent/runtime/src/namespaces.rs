//! Namespace setup: a container's clone flags, its UID and GID maps, and user namespaces for
//! idmapped mounts.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;

use dray_linux::error::{OsContext, OsError};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::wait::waitpid;
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};

use crate::bundle::IdMap;
use crate::sys::exit_in_new_user_namespace;

/// The `CLONE_NEW*` flags of a container's init.
///
/// The cgroup namespace is omitted: it is rooted at the creator's cgroup, so init unshares it after
/// joining its cgroup. The time namespace keeps clocks consistent across a migration.
pub(crate) fn container_flags(idmap: Option<IdMap>) -> u64 {
    let always = libc::CLONE_NEWPID
        | libc::CLONE_NEWNS
        | libc::CLONE_NEWUTS
        | libc::CLONE_NEWIPC
        | libc::CLONE_NEWNET;
    let user = if idmap.is_some() { libc::CLONE_NEWUSER } else { 0 };
    u64::from((always | user | libc::CLONE_NEWTIME).cast_unsigned())
}

/// Moves this thread into its own mount namespace. Its mounts are invisible to others and vanish
/// when it exits. The host's unmounts still propagate in, so it keeps no host mount busy.
pub(crate) fn unshare_mounts() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
    Ok(())
}

/// Writes the UID and GID maps of `pid`'s new user namespace and opens that namespace. Requires
/// root in the parent namespace.
pub(crate) fn map_ids(pid: i32, idmap: IdMap) -> Result<OwnedFd, OsError> {
    let line = |[inside, outside, count]: [u32; 3]| format!("{inside} {outside} {count}\n");
    let lines: String = idmap.extents().into_iter().map(line).collect();
    for file in ["uid_map", "gid_map"] {
        let path = format!("/proc/{pid}/{file}");
        fs::write(&path, &lines).path_context("write", &path)?;
    }
    open_user_namespace(pid)
}

/// Switches to the root user of the caller's user namespace. This clears the parent-death signal.
pub(crate) fn become_root() -> nix::Result<()> {
    setgroups(&[])?;
    setresgid(Gid::from_raw(0), Gid::from_raw(0), Gid::from_raw(0))?;
    setresuid(Uid::from_raw(0), Uid::from_raw(0), Uid::from_raw(0))
}

/// Opens the user namespace of a process.
pub(crate) fn open_user_namespace(pid: i32) -> Result<OwnedFd, OsError> {
    let path = format!("/proc/{pid}/ns/user");
    fs::File::open(&path).map(OwnedFd::from).path_context("open", &path)
}

/// Creates a user namespace with a given UID and GID map, for the idmapped mounts
/// (`MOUNT_ATTR_IDMAP`) of a container.
///
/// The container's own user namespace cannot be used, because it is created after the mounts. An
/// idmapped mount keeps only the map, so any namespace with the same map works.
pub(crate) fn idmap_namespace(idmap: IdMap) -> Result<OwnedFd, OsError> {
    let zombie = exit_in_new_user_namespace().context("create a user namespace")?;
    let namespace = map_ids(zombie.as_raw(), idmap);

    // Cannot fail: the process is our child and has not been reaped.
    let _reaped = waitpid(zombie, None);
    namespace
}

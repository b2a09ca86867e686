//! Prepares CRIU's process between fork and exec.
#![expect(unsafe_code, reason = "`pre_exec` has no safe wrapper")]

use std::ffi::CString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::write;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use crate::jail::Jail;

/// The setup that a child process performs between fork and exec. Everything is opened and
/// allocated before the fork.
#[derive(Debug, Default)]
pub(crate) struct ChildSetup {
    /// Descriptors that stay open across exec and keep their numbers.
    pub(crate) inherit: Vec<OwnedFd>,
    /// The network namespace that the child process enters before exec.
    pub(crate) network: Option<OwnedFd>,
    /// The cgroup namespace that the child process creates before exec.
    pub(crate) cgroups: Option<CgroupNamespaceSetup>,
    /// Mounts that the child process creates in a new mount namespace. With no mounts, no
    /// `kernel_cache` and no `jail`, it stays in its parent's mount namespace.
    pub(crate) mounts: Vec<ChildMount>,
    /// The bind mount of CRIU's kernel feature cache. It is skipped if either of its files is gone.
    pub(crate) kernel_cache: Option<ChildMount>,
    /// The minimal root filesystem that the child process pivots into, in a new mount namespace.
    pub(crate) jail: Option<Jail>,
}

/// Describes a new cgroup namespace. The child temporarily joins other cgroups so that they become
/// the namespace's roots.
#[derive(Debug)]
pub(crate) struct CgroupNamespaceSetup {
    /// The `cgroup.procs` files of the cgroups that become the new cgroup namespace's roots.
    pub(crate) root_procs: Vec<OwnedFd>,
    /// The `cgroup.procs` files of the cgroups that the child process returns to after creating its
    /// cgroup namespace. They are opened in advance, because inside that namespace they may be
    /// invisible or, with `nsdelegate`, inaccessible.
    pub(crate) original_procs: Vec<OwnedFd>,
}

/// A mount that a child process creates between fork and exec.
#[derive(Debug)]
pub struct ChildMount {
    /// The path to bind-mount, or the source name of a new file system.
    pub(crate) source: CString,
    /// The mount point.
    pub(crate) target: CString,
    /// The file system type, or `None` for a bind mount.
    pub(crate) kind: Option<CString>,
}

impl ChildSetup {
    /// Performs the setup in the forked child. Must only make system calls, because locks held by
    /// the parent's other threads are never released in the child.
    fn perform(&self) -> io::Result<()> {
        for fd in &self.inherit {
            fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty()))?;
        }

        if let Some(network) = &self.network {
            setns(network, CloneFlags::CLONE_NEWNET)?;
        }

        if let Some(cgroups) = &self.cgroups {
            // A new cgroup namespace is rooted at the current cgroups, so join the wanted roots
            // briefly. Return to the original cgroups even if `unshare` fails.
            join_cgroups(&cgroups.root_procs)?;
            let unshared = unshare(CloneFlags::CLONE_NEWCGROUP);
            join_cgroups(&cgroups.original_procs)?;
            unshared?;
        }

        if !self.mounts.is_empty() || self.kernel_cache.is_some() || self.jail.is_some() {
            // With `MS_SLAVE`, the node's later mounts still appear here, but ours don't leak out.
            unshare(CloneFlags::CLONE_NEWNS)?;
            mount(
                None::<&str>,
                "/",
                None::<&str>,
                MsFlags::MS_REC | MsFlags::MS_SLAVE,
                None::<&str>,
            )?;
            for child_mount in &self.mounts {
                child_mount.create()?;
            }
            // Another CRIU may remove the mount point at any time. Without the cache, this one only
            // starts more slowly.
            if let Some(cache) = &self.kernel_cache
                && let Err(error) = cache.create()
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(error);
            }
            if let Some(jail) = &self.jail {
                jail.enter()?;
            }
        }

        Ok(())
    }
}

impl ChildMount {
    fn create(&self) -> io::Result<()> {
        let source = self.source.as_c_str();
        let target = self.target.as_c_str();
        if let Some(kind) = self.kind.as_deref() {
            return Ok(mount(Some(source), target, Some(kind), MsFlags::empty(), None::<&str>)?);
        }

        // Unlike mount(2), these calls can put one symlink over another.
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
        Ok(move_mount(
            open_tree(CWD, source, flags)?,
            c"",
            CWD,
            target,
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
        )?)
    }
}

/// Moves the calling process into the cgroups with these `cgroup.procs` files. The kernel
/// interprets "0" as the writing process.
fn join_cgroups(procs_files: &[OwnedFd]) -> io::Result<()> {
    for procs_file in procs_files {
        write(procs_file, b"0")?;
    }
    Ok(())
}

/// Makes the child process of `command` perform `setup` before exec.
pub(crate) fn set_up_before_exec(command: &mut Command, setup: ChildSetup) {
    // SAFETY: the closure runs in the forked child and calls only `perform`, which makes system
    // calls on data that was allocated before the fork: it allocates nothing, takes no lock and
    // reads no environment.
    unsafe {
        command.pre_exec(move || setup.perform());
    }
}

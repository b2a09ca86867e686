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

use crate::jail::Jail;

/// What a child does between fork and exec. Everything is opened and allocated before the fork.
#[derive(Debug, Default)]
pub(crate) struct ChildSetup {
    /// The descriptors that stay open across exec, under their own numbers.
    pub(crate) inherit: Vec<OwnedFd>,
    /// The network namespace that the child enters.
    pub(crate) network: Option<OwnedFd>,
    /// The cgroup namespace that the child makes.
    pub(crate) cgroups: Option<CgroupVisit>,
    /// The mounts that the child makes in a mount namespace of its own. If there are none, it stays in its parent's.
    pub(crate) mounts: Vec<ChildMount>,
    /// The root that the child gets, in a mount namespace of its own.
    pub(crate) jail: Option<Jail>,
}

/// A visit to other cgroups. The child makes a cgroup namespace there, whose roots are these cgroups.
#[derive(Debug)]
pub(crate) struct CgroupVisit {
    /// The files `cgroup.procs` of the cgroups to visit.
    pub(crate) visit: Vec<OwnedFd>,
    /// The files `cgroup.procs` of the cgroups to come back to. They are opened beforehand: inside the new namespace they
    /// may be invisible, or (with `nsdelegate`) forbidden.
    pub(crate) back: Vec<OwnedFd>,
}

/// A mount that the child makes.
#[derive(Debug)]
pub struct ChildMount {
    /// The path to bind, or the name of a new file system.
    pub(crate) source: CString,
    /// The mount point.
    pub(crate) target: CString,
    /// The type of the file system. None for a bind.
    pub(crate) kind: Option<CString>,
}

impl ChildSetup {
    /// Runs in the child. It may only make system calls, because the parent may have had other threads, whose locks are
    /// held for ever here.
    fn perform(&self) -> io::Result<()> {
        for fd in &self.inherit {
            fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty()))?;
        }
        if let Some(network) = &self.network {
            setns(network, CloneFlags::CLONE_NEWNET)?;
        }
        if let Some(cgroups) = &self.cgroups {
            enter(&cgroups.visit)?;
            let made = unshare(CloneFlags::CLONE_NEWCGROUP);
            enter(&cgroups.back)?;
            made?;
        }
        if !self.mounts.is_empty() || self.jail.is_some() {
            unshare(CloneFlags::CLONE_NEWNS)?;
            mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
            self.mounts.iter().try_for_each(ChildMount::perform)?;
            self.jail.iter().try_for_each(Jail::enter)?;
        }
        Ok(())
    }
}

impl ChildMount {
    fn perform(&self) -> io::Result<()> {
        let flags = if self.kind.is_some() { MsFlags::empty() } else { MsFlags::MS_BIND };
        let (source, target) = (self.source.as_c_str(), self.target.as_c_str());
        mount(Some(source), target, self.kind.as_deref(), flags, None::<&str>)?;
        Ok(())
    }
}

/// Moves the calling process to the cgroups of these files. The kernel takes "0" for the process that writes.
fn enter(doors: &[OwnedFd]) -> io::Result<()> {
    for door in doors {
        write(door, b"0")?;
    }
    Ok(())
}

/// Has the child of `command` perform `setup` before it becomes the program.
pub(crate) fn prepare(command: &mut Command, setup: ChildSetup) {
    // SAFETY: the closure runs in the forked child and calls only `perform`, which makes system calls on data that was
    // allocated before the fork: it allocates nothing, takes no lock and reads no environment.
    unsafe {
        command.pre_exec(move || setup.perform());
    }
}

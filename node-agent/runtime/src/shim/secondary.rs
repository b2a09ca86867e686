//! Forks the init of a secondary container (sidecar or init container) into the namespaces of its
//! task's main container.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;

use dray_linux::fork::{CloneOptions, Forked, clone3, exit_now};
use dray_migration::SharedNamespaces;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl::{set_child_subreaper, set_dumpable};
use rustix::process::{Pid, PidfdFlags, WaitId, WaitIdOptions, pidfd_open, waitid};

use super::Shim;
use crate::bundle::ContainerRole;
use crate::client::Container;
use crate::pidfd::ProcessHandle;
use crate::protocol::SETUP_FAILED;
use crate::state::read_state;

/// The main container whose namespaces a secondary container joins.
#[derive(Debug)]
pub(super) struct MainContainer {
    pub init: ProcessHandle,
    shares: SharedNamespaces,
}

impl Shim {
    /// Finds the task's main container. Returns `None` unless this is a secondary container.
    pub(super) fn find_main(&self) -> io::Result<Option<MainContainer>> {
        let ContainerRole::Secondary { main, shares } = &self.bundle.role else { return Ok(None) };
        let [dir, run_dir] =
            [&self.dir, &self.run_dir].map(|own| own.with_file_name(main.as_str()));
        // Try the persisted state first, since a shim does not respond while its CRIU runs. An init
        // that has not been started is not persisted yet.
        let init = match read_state(&dir, &run_dir)
            .map_err(io::Error::other)?
            .and_then(|state| state.init)
        {
            Some(init) => ProcessHandle::open(init)?,
            None => {
                Container::new(main.clone(), &dir, &run_dir).init().map_err(io::Error::other)?
            }
        };
        let init = init.ok_or_else(|| io::Error::other("the task's main container has exited"))?;
        Ok(Some(MainContainer { init, shares: *shares }))
    }
}

impl MainContainer {
    /// Like [`clone3`], but forks into the namespaces shared with the task's main container.
    /// Joining a user namespace is irreversible, so an intermediate process joins them, forks a
    /// sibling, reports its PID or a negated errno, and exits.
    pub(super) fn fork(&self, options: &CloneOptions<'_>) -> io::Result<Forked> {
        let (mut reader, mut writer) = io::pipe()?;
        let Forked::Parent(_, intermediate) = clone3(&CloneOptions::default())? else {
            // This is the intermediate process. Only the new init returns from here.
            let pid_or_errno = match self.fork_sibling(options) {
                Ok(Forked::Child) => return Ok(Forked::Child),
                Ok(Forked::Parent(pid, _)) => pid,
                Err(cause) => -cause.raw_os_error().unwrap_or(libc::EINVAL),
            };
            let reported = writer.write_all(&pid_or_errno.to_ne_bytes());
            exit_now(if reported.is_ok() { 0 } else { 1 })
        };

        drop(writer);
        waitid(WaitId::PidFd(intermediate.as_fd()), WaitIdOptions::EXITED)?;
        let mut bytes = [0; 4];
        reader.read_exact(&mut bytes)?;
        let pid_or_errno = i32::from_ne_bytes(bytes);

        // Only a positive number is a PID.
        let Some(pid) = Pid::from_raw(pid_or_errno.max(0)) else {
            return Err(io::Error::from_raw_os_error(-pid_or_errno));
        };
        Ok(Forked::Parent(pid_or_errno, pidfd_open(pid, PidfdFlags::empty())?))
    }

    /// Runs in the intermediate process: joins the shared namespaces, and forks init as a child of
    /// the shim.
    fn fork_sibling(&self, options: &CloneOptions<'_>) -> io::Result<Forked> {
        // The other containers must not be able to inspect a process that still has the shim's
        // memory and descriptors.
        set_dumpable(false)?;
        let shared = self.shares.namespaces();
        setns(&self.init, CloneFlags::from_bits_retain(shared))?;

        let new_namespaces = options.flags & !u64::from(shared.cast_unsigned());
        let forked = clone3(&CloneOptions {
            flags: new_namespaces | u64::from(libc::CLONE_PARENT.cast_unsigned()),
            ..*options
        })?;

        // Orphans must be reparented within their container, because CRIU dumps a container as one
        // process tree.
        let is_init = matches!(forked, Forked::Child);
        let must_adopt_orphans = is_init && self.shares == SharedNamespaces::Processes;
        if must_adopt_orphans && set_child_subreaper(true).is_err() {
            exit_now(SETUP_FAILED);
        }

        Ok(forked)
    }
}

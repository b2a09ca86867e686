//! Restores a container from a checkpoint. CRIU runs as the shim's child, and the restored init is
//! the shim's child once CRIU exits.
//!
//! The cgroup, the mounts and a waiting CRIU are prepared in advance to minimize freeze time. The
//! volumes are mounted last, because their data is still arriving until then.
//!
//! CRIU waits at certain points of a restore, its *hooks*. No container code runs until the agent
//! has approved the [`RestoreHook::PostRestore`] hook.
//!
//! A *pre-restore* builds the processes without CRIU, while the original container still runs on
//! the migration's source. If the source is on the same kernel, the container may be restored on
//! the original's own mounts (a [`Handover`]). The two then have *shared files*.

mod blank;
mod staging;

use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Instant;

use dray_host::clock::unix_ms;
use dray_linux::process::{has_exited, pidfd};
use dray_migration::criu::{CriuEvent, CriuNotification, HookRefusal, HookResult};
use dray_migration::locks::{HeldLock, reacquire_frozen};
use dray_migration::manifest::DumpManifest;
use dray_migration::pages::{MemfdOrigin, ReceivedMemfd};
use dray_migration::restore::{PreparedRestore, prepare, set_parent_death_signal};
use dray_migration::verify::has_content_checksums;
use dray_migration::{Criu, Freezer, MountSource, RestoreSpec, chain};
use staging::{
    attach, attach_to_staging_dirs, check_searchable, create_shared_root, create_staging_dirs,
    stage_mounts,
};

use super::create::prepare_cgroup;
use super::output::ContainerEnds;
use super::{RestoreVerdict, Shim, UNKNOWN_EXIT_CODE, log_error, log_failure};
use crate::bundle::{Bundle, ContainerRole};
use crate::handover::Handover;
use crate::namespaces::{idmap_namespace, unshare_mounts};
use crate::pidfd::ProcessHandle;
use crate::protocol::{Refusal, RestoreParams, ShimEvent, refused};
use crate::rootfs;
use crate::state::{ContainerPhase, ExternalMount, MountBacking, ProcessId, RestoreHook};
use crate::sys::trim_heap;

/// A prepared restore that is waiting for its checkpoint data.
#[derive(Debug)]
pub(super) struct PendingRestore {
    params: RestoreParams,
    /// A pre-restore needs none.
    criu: Option<PreparedRestore>,
    root: PathBuf,
    /// The user namespace that the remaining mounts are idmapped to.
    userns: Option<OwnedFd>,
    ends: ContainerEnds,
}

/// The target's side of a [`Handover`].
#[derive(Debug)]
pub(super) struct SharedFiles {
    permit: PathBuf,
    /// The locked permit, while CRIU may change files.
    locked: Option<fs::File>,
    locks: Vec<HeldLock>,
}

impl Shim {
    /// Prepares a restore: creates the cgroup and stdio, and *stages* the mounts, which means
    /// attaching them at paths from which CRIU bind-mounts them into the container.
    pub(super) fn prepare_restore(&mut self, params: &RestoreParams) -> Result<(), Refusal> {
        self.require_phase("prepare a restore", ContainerPhase::Empty)?;
        self.state.created_at_ms = Some(unix_ms());

        // CRIU opens the staged mounts from inside the container's user namespace, so any user must
        // be able to reach them.
        check_searchable(&self.run_dir)?;
        // A private mount namespace hides the staged mounts from the host, and removes them when
        // the shim exits.
        unshare_mounts().map_err(refused)?;
        prepare_cgroup(&self.bundle).map_err(refused)?;
        self.start_oom_counters();

        let userns = self.bundle.idmap.map(idmap_namespace).transpose().map_err(refused)?;
        let mut externals = self.stage_early_mounts(userns.as_ref())?;
        let ends = self.open_output().map_err(refused)?;

        // The root, the volumes and the tmpfs mounts hold migrated data, and are attached later.
        // For now they only get their mount points.
        let root = create_shared_root(&self.run_dir)?;
        let volumes = rootfs::volumes(&self.bundle).map_err(refused)?;
        externals.extend(create_staging_dirs(&root, MountBacking::Bind, volumes)?);
        let tmpfs = tmpfs_destinations(&self.bundle);
        externals.extend(create_staging_dirs(&root, MountBacking::Tmpfs, tmpfs)?);

        self.pending_restore =
            Some(PendingRestore { params: params.clone(), criu: None, root, userns, ends });
        self.state.externals = externals;
        self.state.phase = ContainerPhase::Prepared;
        self.persist_state();

        Ok(())
    }

    /// Creates and stages the mounts whose contents don't migrate, such as `/dev` and host paths.
    fn stage_early_mounts(&self, userns: Option<&OwnedFd>) -> Result<Vec<ExternalMount>, Refusal> {
        let (steps, empty_dir) =
            rootfs::prepare_early(&self.bundle, userns.map(AsFd::as_fd)).map_err(refused)?;
        let linux = self.bundle.spec.linux().as_ref();
        let masked = linux.and_then(|linux| linux.masked_paths().as_deref()).unwrap_or_default();
        Ok(stage_mounts(&self.run_dir, steps, empty_dir, masked)?)
    }

    pub(super) fn ensure_criu(&mut self) -> Result<&mut PreparedRestore, Refusal> {
        let Some(PendingRestore { params, criu, root, ends, .. }) = &mut self.pending_restore
        else {
            return Err(Refusal::phase("start CRIU", "no restore is prepared"));
        };

        match criu {
            Some(waiting) => Ok(waiting),
            None => Ok(criu.insert(start_criu(
                params,
                root,
                &self.state.externals,
                &self.bundle,
                ends,
            )?)),
        }
    }

    /// Attaches the container's root and tmpfs mounts where CRIU expects them.
    pub(super) fn stage_filesystems(
        &mut self,
        mounts: &[OwnedFd],
        permit: Option<PathBuf>,
    ) -> Result<(), Refusal> {
        let Some((restore, (root, tmpfs))) =
            self.pending_restore.as_mut().zip(mounts.split_first())
        else {
            return Err(Refusal::phase("stage mounts", "no restore is prepared"));
        };

        if let Some(permit) = permit {
            self.shared = Some(SharedFiles { permit, locked: None, locks: Vec::new() });
        }

        attach(root, &restore.root)?;
        Ok(attach_to_staging_dirs(&restore.root, MountBacking::Tmpfs, tmpfs)?)
    }

    pub(super) fn take_locks(&mut self) -> Result<(), Refusal> {
        let (Some(shared), Some(RestoreHook::PostRestore)) = (&self.shared, self.state.held) else {
            return Err(Refusal::phase("take file locks", "the container is not waiting for any"));
        };

        let freezer = Freezer::at(self.bundle.cgroup.freezer_dir().unwrap_or(Path::new("")))
            .map_err(refused)?;
        reacquire_frozen(&shared.locks, &freezer).map_err(refused)?;
        self.state.locks_after = None;
        Ok(())
    }

    /// Keeps the source from rolling back a handover until [`Self::unlock_shared_files`].
    fn lock_shared_files(&mut self, images: &Path) -> HookResult {
        let Some(shared) = &mut self.shared else { return Ok(()) };
        let locked = Handover::lock(&shared.permit)
            .map_err(|_| HookRefusal::because("the source has taken its files back"))?;

        shared.locked = Some(locked);
        self.defer_locks(
            DumpManifest::read(images).map_err(|error| HookRefusal::because(chain(&error)))?.locks,
        );
        Ok(())
    }

    /// Keeps the container from resuming until [`Self::take_locks`] has given it these.
    fn defer_locks(&mut self, locks: Vec<HeldLock>) {
        if let Some(shared) = &mut self.shared
            && !locks.is_empty()
        {
            self.state.locks_after = Some(shared.permit.clone());
            shared.locks = locks;
        }
    }

    fn unlock_shared_files(&mut self) {
        if let Some(shared) = &mut self.shared {
            shared.locked = None;
        }
    }

    /// Enters [`ContainerPhase::Restoring`]. The shim's event loop runs the CRIU restore after
    /// replying to this request. `fds` are the descriptors of the page store, if there is one,
    /// followed by one for each of `memfds`.
    pub(super) fn start_restore(
        &mut self,
        mut fds: Vec<OwnedFd>,
        memfds: Vec<MemfdOrigin>,
    ) -> Result<(), Refusal> {
        self.require_phase("restore", ContainerPhase::Prepared)?;
        if self.init.is_some() {
            return Err(Refusal::phase("restore", "a pre-restore is in progress"));
        }

        // The original's log may have arrived since the restore was prepared. Reopen the log, so
        // that the container's output continues it.
        self.resume_output().map_err(refused)?;
        // A sidecar is restored into the namespaces of its task's main container. For any other
        // container, this is `None`.
        let main = self.find_main().map_err(refused)?;
        let shares_files = self.shared.is_some();

        let criu = self.ensure_criu()?;
        if let Some(main) = main {
            criu.set_main_init(main.init.pid());
        }
        if shares_files {
            criu.set_shares_files();
        }

        let page_store_fd_count = fds.len().saturating_sub(memfds.len());
        let memfd_files = fds.split_off(page_store_fd_count);
        let memfds = memfds.into_iter().zip(memfd_files);
        criu.set_memfds(memfds.map(|(origin, file)| ReceivedMemfd { origin, file }).collect());
        self.paging.set_store(fds).map_err(refused)?;

        self.restore_verdict = RestoreVerdict::Pending;
        self.state.phase = ContainerPhase::Restoring;
        self.persist_state();
        Ok(())
    }

    /// Handles the agent's answer (proceed or abort) to the restore hook at which CRIU is waiting.
    pub(super) fn on_hook_reply(
        &mut self,
        hook: RestoreHook,
        proceed: bool,
    ) -> Result<(), Refusal> {
        if self.state.held != Some(hook) {
            let reason =
                format!("CRIU is not waiting at {hook:?} (current hook: {:?})", self.state.held);
            return Err(Refusal::phase("reply to the restore hook", reason));
        }

        // Without a lease, the task may already have been restarted on another node.
        if proceed && self.state.fenced {
            return Err(Refusal::phase("continue the restore", "the lease has expired"));
        }

        // A container on shared files must not run until `take_locks` has given it the file locks
        // that the original held.
        if proceed && self.state.locks_after.is_some() {
            return Err(Refusal::phase(
                "continue the restore",
                "the container lacks its file locks",
            ));
        }

        // A pager failure overrides the agent's approval.
        self.restore_verdict = if proceed && !self.paging.has_failed() {
            RestoreVerdict::Proceed
        } else {
            RestoreVerdict::Abort
        };
        Ok(())
    }

    /// Runs the restore to completion. Afterwards the container is either running or has no
    /// processes.
    pub(super) fn run_restore(&mut self, restore: PendingRestore) {
        let PendingRestore { params, criu, root, userns, ends: stdio_pipes } = restore;
        // CRIU or the pre-restored init has its own copies.
        drop(stdio_pipes);

        // If init exists already, a pre-restore has built the container and CRIU isn't needed. Only
        // the agent's approval is left to wait for.
        let (Some(criu), None) = (criu, &self.init) else { return self.hold_pre_restored() };

        // `await_hook_reply` watches this pidfd, so that it stops waiting if CRIU dies.
        self.restorer_pidfd = pidfd(criu.pid().cast_signed()).ok();
        let restored = match self.stage_volumes(&root, userns.as_ref()) {
            Ok(()) => {
                let mut pre_resume_at = Instant::now();
                let mut on_hook = |notification: CriuNotification| {
                    self.on_hook(notification, &params.images_dir, &mut pre_resume_at)
                };
                criu.run(&mut on_hook).map_err(|error| chain(&error))
            }
            Err(message) => {
                // This ends the waiting CRIU, before the cleanup below.
                drop(criu);
                Err(message)
            }
        };

        self.restorer_pidfd = None;
        // A CRIU that has failed between two hooks leaves the shared files locked, which would keep
        // the source from rolling back.
        self.unlock_shared_files();
        match restored {
            Ok(restored) => {
                self.on_restored(restored.init);
                for restriction in &restored.added_restrictions {
                    log_error("added a restriction to the restored container", restriction);
                }
            }
            Err(message) => self.restore_failed(message),
        }
    }

    /// Mounts the container's volumes where CRIU expects them, beside the staged `root`.
    fn stage_volumes(&self, root: &Path, userns: Option<&OwnedFd>) -> Result<(), String> {
        let volumes = rootfs::prepare_volumes(&self.bundle, userns.map(AsFd::as_fd))
            .map_err(|error| chain(&error))?;
        attach_to_staging_dirs(root, MountBacking::Bind, &volumes.mounts)
            .map_err(|error| chain(&error))
    }

    /// Handles a CRIU notification. CRIU waits until this returns, and aborts on an error.
    /// `pre_resume_at` keeps the time of `pre-resume`, from which verification is timed.
    fn on_hook(
        &mut self,
        notification: CriuNotification,
        images: &Path,
        pre_resume_at: &mut Instant,
    ) -> HookResult {
        match &notification.event {
            CriuEvent::SetupNamespaces => {
                self.await_network_setup(notification.pid)?;
                // From here until `PostRestore`, CRIU may change files that are shared with the
                // source. The lock makes a rollback on the source wait for that.
                self.lock_shared_files(images)
            }
            // CRIU has recreated a terminal whose master was outside the container.
            CriuEvent::OrphanPtsMaster => {
                self.keep_terminal(notification.fd);
                Ok(())
            }
            CriuEvent::PostRestore => {
                self.unlock_shared_files();
                self.start_pager(self.needs_all_pages_before_resume(images))
            }
            CriuEvent::PreResume => {
                *pre_resume_at = Instant::now();
                Ok(())
            }
            // The container is now complete, verified and still frozen. The agent calls this point
            // `PostRestore`, although CRIU uses that name for an earlier one.
            CriuEvent::PostResume => {
                self.state.verified_us =
                    u64::try_from(pre_resume_at.elapsed().as_micros()).unwrap_or(u64::MAX);
                self.record_init(notification.pid);
                self.await_hook_reply(RestoreHook::PostRestore)
            }
            _ => Ok(()),
        }
    }

    /// Records the restored init, and waits until the agent has set up its network.
    fn await_network_setup(&mut self, init_pid: Option<i32>) -> HookResult {
        // A secondary container uses the main container's network, so there is nothing to wait for.
        if self.bundle.role.shared_namespaces().is_some() {
            self.state.init = init_pid.and_then(ProcessId::of);
            return Ok(());
        }

        self.record_init(init_pid);
        self.await_hook_reply(RestoreHook::SetupNamespaces)
    }

    /// Records the restored init, if CRIU has reported one that exists.
    fn record_init(&mut self, pid: Option<i32>) {
        if let Some(init) = pid.and_then(ProcessId::of) {
            self.state.init = Some(init);
        }
    }

    /// Keeps the first PTY master that CRIU sends, if the container should have a terminal.
    fn keep_terminal(&mut self, master: Option<OwnedFd>) {
        if self.bundle.has_terminal()
            && let Some(output) = &mut self.output
            && output.terminal.is_none()
        {
            output.terminal = master;
        }
    }

    /// Whether the container's memory must be complete before it runs, instead of being loaded on
    /// demand.
    fn needs_all_pages_before_resume(&self, images: &Path) -> bool {
        let verifies_contents = has_content_checksums(images);

        // On shared files, the copy gets its file locks only once the original is gone, and so
        // can't fetch pages from it afterwards. Another container of the task may hold such locks
        // too.
        let waits_for_locks = self.state.locks_after.is_some();
        let others_may_wait_for_locks =
            self.shared.is_some() && self.bundle.role != ContainerRole::Standalone;

        verifies_contents || waits_for_locks || others_may_wait_for_locks
    }

    /// Tells the agent that the restore has reached `hook`, and serves requests until
    /// `on_hook_reply` has set the verdict. Fails if the verdict is to abort, or if CRIU (in a
    /// pre-restore, init) exits first.
    fn await_hook_reply(&mut self, hook: RestoreHook) -> HookResult {
        let pid = self.state.init.map(|init| init.pid);
        let pid = pid.ok_or_else(|| {
            HookRefusal::because("CRIU did not report the PID of the restored init")
        })?;
        self.state.held = Some(hook);
        self.persist_state();
        self.broadcast(&ShimEvent::Held { hook, pid });

        while self.restore_verdict == RestoreVerdict::Pending {
            if self.restorer_pidfd.as_ref().is_some_and(has_exited) {
                return Err(HookRefusal::because(
                    "the restore ended while waiting for the agent's reply",
                ));
            }
            self.poll_once().map_err(|error| HookRefusal::because(chain(&error)))?;
        }

        self.state.held = None;
        self.persist_state();
        if self.restore_verdict == RestoreVerdict::Abort {
            // The verdict isn't reset, so that no later hook can override it.
            return Err(self.paging.take_hook_error().unwrap_or_else(aborted_by_agent));
        }

        self.restore_verdict = RestoreVerdict::Pending;
        Ok(())
    }

    /// Takes over the init process that CRIU has restored, and reports the container as running.
    fn on_restored(&mut self, pid: i32) {
        // Init is the shim's child, so its PID cannot be reused before it is reaped.
        let Ok(pidfd) = pidfd(pid) else {
            return self.restore_failed(
                "CRIU did not report a valid PID for the restored init".to_owned(),
            );
        };

        // Have the kernel kill init if the shim dies. A failure is only logged: either init has
        // exited already, or it may outlive the shim, in which case the agent finds no shim and
        // kills the cgroup.
        log_failure(
            "failed to set the container's parent-death signal",
            set_parent_death_signal(pid),
        );
        // If the container has a terminal, read its output from the restored PTY from now on.
        if let Some(output) = &mut self.output {
            log_failure("failed to read the container's terminal", output.read_terminal());
        }

        self.state.init = ProcessId::of(pid).or(self.state.init);
        self.init = Some(pidfd);
        self.on_resumed(pid);
    }

    fn on_resumed(&mut self, pid: i32) {
        self.state.phase = ContainerPhase::Running;
        self.state.started_at_ms = Some(unix_ms());
        self.persist_state();
        self.broadcast(&ShimEvent::Restored { pid });

        // Return the memory used during the restore to the kernel.
        trim_heap();
        if self.state.fenced {
            // The lease expired after the last hook.
            self.on_lease_expired();
        }
    }

    /// Cleans up after a failed restore. CRIU has killed the restored processes, but the shim must
    /// reap init.
    fn restore_failed(&mut self, message: String) {
        log_failure(
            "failed to kill the remaining processes of a failed restore",
            self.bundle.cgroup.kill_all(),
        );

        if let Some(Ok(Some(init))) = self.state.init.map(ProcessHandle::open) {
            let reaped = init.kill().and_then(|()| init.wait(std::time::Duration::from_secs(10)));
            log_failure("failed to reap the restored init", reaped);
        }

        self.broadcast(&ShimEvent::RestoreFailed { message: message.clone() });
        self.record_exit((UNKNOWN_EXIT_CODE, None), Some(message));
    }
}

fn tmpfs_destinations(bundle: &Bundle) -> Vec<PathBuf> {
    let tmpfs_mounts = bundle.filesystems().into_iter().filter(|filesystem| !filesystem.is_root());
    tmpfs_mounts.map(|tmpfs| tmpfs.destination).collect()
}

fn aborted_by_agent() -> HookRefusal {
    HookRefusal::because("the agent aborted the restore")
}

/// Starts a CRIU that waits for the images. `root` and `externals` are the staged mounts, and
/// `ends` are the container's ends of its stdio pipes.
fn start_criu(
    params: &RestoreParams,
    root: &Path,
    externals: &[ExternalMount],
    bundle: &Bundle,
    ends: &ContainerEnds,
) -> Result<PreparedRestore, Refusal> {
    let mut criu = Criu::at(params.criu.clone());
    log_failure("failed to cache CRIU's kernel feature checks", criu.warm_cache());
    let staged_source = |external: &ExternalMount| {
        Some(MountSource { path: external.path.clone(), source: external.staged.clone()? })
    };

    let spec = RestoreSpec {
        images: params.images_dir.clone(),
        logs: params.log_dir.clone(),
        root: root.to_owned(),
        mounts: externals.iter().filter_map(staged_source).collect(),
        shares: bundle.role.shared_namespaces(),
        cgroups: bundle.cgroup.dirs().map(Path::to_owned).collect(),
        security_context: Some(crate::context::security_context(bundle)?),
        log_level: params.log_level,
        connections: params.connections,
        verify: params.verify,
        // `start_restore` sets this once it is known.
        shares_files: false,
        max_downtime: params.max_downtime,
    };
    let stdio = [ends.stdin.as_ref(), Some(&ends.stdout), Some(&ends.stderr)];
    prepare(&criu, spec, stdio.map(|pipe| pipe.map(AsFd::as_fd))).map_err(refused)
}

//! Restores a container from a checkpoint. CRIU runs as the shim's child, and the restored init is
//! the shim's child once CRIU exits.
//!
//! The cgroup, the mounts and a waiting CRIU are prepared in advance to minimize freeze time. The
//! volumes are mounted last, because their data is still arriving until then.
//!
//! No container code runs until the agent has approved the [`RestoreHook::PostRestore`] hook.

mod blank;

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use dray_host::clock::unix_ms;
use dray_linux::error::{OsContext, OsError};
use dray_linux::process::{has_exited, pidfd};
use dray_migration::criu::{CriuEvent, CriuNotification, HookRefusal, HookResult};
use dray_migration::locks::{HeldLock, reacquire_frozen};
use dray_migration::manifest::DumpManifest;
use dray_migration::pages::{MemfdOrigin, ReceivedMemfd};
use dray_migration::restore::{PreparedRestore, prepare, set_parent_death_signal};
use dray_migration::verify::has_contents;
use dray_migration::{Criu, Freezer, MountSource, RestoreSpec, chain};
use rustix::fs::CWD;
use rustix::mount::{
    MountPropagationFlags, MoveMountFlags, OpenTreeFlags, mount_bind, mount_change, move_mount,
    open_tree,
};

use super::create::prepare_cgroup;
use super::output::{ContainerEnds, ContainerIo};
use super::{Shim, log_error, log_failure};
use crate::bundle::ContainerRole;
use crate::handover::Handover;
use crate::namespaces::{idmap_namespace, unshare_mounts};
use crate::pidfd::ProcessHandle;
use crate::protocol::{Refusal, RestoreParams, ShimEvent, refused};
use crate::rootfs::{self, MountAction, MountSteps};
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

/// The operation that fails if a mount can't be attached at the path from which CRIU bind-mounts
/// it.
const STAGE: &str = "stage a mount for CRIU at";

impl Shim {
    /// Prepares a restore: creates the cgroup and stdio, and *stages* the mounts, which means
    /// attaching them at paths from which CRIU bind-mounts them into the container.
    pub(super) fn prepare(&mut self, params: &RestoreParams) -> Result<(), Refusal> {
        self.require_phase("prepare a restore", ContainerPhase::Empty)?;
        self.state.created_at_ms = Some(unix_ms());
        check_searchable(&self.run_dir)?;
        unshare_mounts().map_err(refused)?;
        prepare_cgroup(&self.bundle).map_err(refused)?;

        let userns = self.bundle.idmap.map(idmap_namespace).transpose().map_err(refused)?;
        let (steps, empty) = rootfs::prepare_early(&self.bundle, userns.as_ref().map(AsFd::as_fd))
            .map_err(refused)?;
        let masked =
            self.bundle.spec.linux().as_ref().and_then(|linux| linux.masked_paths().clone());
        let mut externals = stage(&self.run_dir, steps, empty, &masked.unwrap_or_default())?;
        let stdio_ends = self.open_output().map_err(refused)?;

        // The root, the volumes and the tmpfs mounts hold migrated data, and are attached later.
        // For now they only get their mount points.
        let root = create_shared_root(&self.run_dir)?;
        let volumes = rootfs::volumes(&self.bundle).map_err(refused)?;
        externals.extend(stage_later(&root, MountBacking::Bind, volumes)?);

        // The first file system is the root.
        let tmpfs = self
            .bundle
            .filesystems()
            .into_iter()
            .skip(1)
            .map(|filesystem| filesystem.destination)
            .collect();
        externals.extend(stage_later(&root, MountBacking::Tmpfs, tmpfs)?);
        self.prepared = Some(PendingRestore {
            params: params.clone(),
            criu: None,
            root,
            userns,
            ends: stdio_ends,
        });
        self.state.externals = externals;
        self.state.phase = ContainerPhase::Prepared;
        self.persist_state();

        Ok(())
    }

    pub(super) fn ensure_criu(&mut self) -> Result<&mut PreparedRestore, Refusal> {
        let Some(PendingRestore { params, criu, root, ends, .. }) = &mut self.prepared else {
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
        let Some((restore, (root, tmpfs))) = self.prepared.as_mut().zip(mounts.split_first())
        else {
            return Err(Refusal::phase("stage mounts", "no restore is prepared"));
        };

        if let Some(permit) = permit {
            self.shared = Some(SharedFiles { permit, locked: None, locks: Vec::new() });
        }

        attach(root, &restore.root)?;
        Ok(attach_later(&restore.root, MountBacking::Tmpfs, tmpfs)?)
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
        self.resume_output().map_err(refused)?;
        let main = self.find_main().map_err(refused)?;
        let shares_files = self.shared.is_some();

        let criu = self.ensure_criu()?;
        if let Some(main) = main {
            criu.set_main_init(main.init.pid());
        }
        if shares_files {
            criu.set_shares_files();
        }
        let memfd_files = fds.split_off(fds.len().saturating_sub(memfds.len()));
        criu.set_memfds(
            memfds
                .into_iter()
                .zip(memfd_files)
                .map(|(origin, file)| ReceivedMemfd { origin, file })
                .collect(),
        );

        self.paging.set_store(fds).map_err(refused)?;
        self.restore_verdict = None;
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

        if proceed && self.state.fenced {
            return Err(Refusal::phase("continue the restore", "the lease has expired"));
        }

        if proceed && self.state.locks_after.is_some() {
            return Err(Refusal::phase(
                "continue the restore",
                "the container lacks its file locks",
            ));
        }

        // A pager failure overrides the agent's approval.
        self.restore_verdict = Some(proceed && !self.paging.has_failed());
        Ok(())
    }

    /// Runs the restore to completion. Afterwards the container is either running or has no
    /// processes.
    pub(super) fn run_restore(&mut self, restore: PendingRestore) {
        let PendingRestore { params, criu, root, userns, ends } = restore;
        // CRIU or the pre-restored init has its own copies of the container's stdio pipes.
        drop(ends);
        // If init exists already, a pre-restore has built the container, and CRIU isn't needed.
        let (Some(criu), None) = (criu, &self.init) else { return self.hold_pre_restored() };

        self.restoring = pidfd(criu.pid().cast_signed()).ok();
        let mounted = rootfs::prepare_volumes(&self.bundle, userns.as_ref().map(AsFd::as_fd))
            .map_err(|error| chain(&error))
            .and_then(|volumes| {
                attach_later(&root, MountBacking::Bind, &volumes.mounts)
                    .map_err(|error| chain(&error))
            });

        let mut pre_resume_at = Instant::now();
        let restored = mounted.and_then(|()| {
            criu.run(&mut |notification| {
                self.on_hook(notification, &params.images_dir, &mut pre_resume_at)
            })
            .map_err(|error| chain(&error))
        });

        self.restoring = None;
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

    /// Handles a CRIU notification. At two of them, the restore waits for the agent's reply.
    /// `pre_resume_at` keeps the time of `pre-resume`, from which verification is timed.
    fn on_hook(
        &mut self,
        notification: CriuNotification,
        images: &Path,
        pre_resume_at: &mut Instant,
    ) -> HookResult {
        let agent_hook = match &notification.event {
            // The agent sets up networking only for the main container.
            CriuEvent::SetupNamespaces if self.bundle.role.shares().is_some() => {
                self.state.init = notification.pid.and_then(ProcessId::of);
                return self.lock_shared_files(images);
            }
            CriuEvent::SetupNamespaces => RestoreHook::SetupNamespaces,
            CriuEvent::PostRestore => {
                self.unlock_shared_files();
                // On shared files, the copy gets its file locks only once the original is gone, and
                // so can't fetch pages from it afterwards. All pages must then be loaded first, as
                // they must for verifying contents. Another container of the task may hold such
                // locks too.
                let is_only_container = self.bundle.role == ContainerRole::Standalone;
                let may_lack_locks =
                    self.state.locks_after.is_some() || self.shared.is_some() && !is_only_container;
                return self.start_pager(has_contents(images) || may_lack_locks);
            }
            CriuEvent::PreResume => {
                *pre_resume_at = Instant::now();
                return Ok(());
            }
            CriuEvent::PostResume => {
                self.state.verified_us =
                    u64::try_from(pre_resume_at.elapsed().as_micros()).unwrap_or(u64::MAX);
                // The agent's `PostRestore` hook is CRIU's `post-resume`, at which the container is
                // complete, verified and still frozen.
                RestoreHook::PostRestore
            }
            // CRIU has recreated a terminal whose master was outside the container.
            CriuEvent::OrphanPtsMaster => {
                if self.bundle.has_terminal()
                    && let Some(output) = &mut self.output
                {
                    output.terminal = output.terminal.take().or(notification.fd);
                }
                return Ok(());
            }
            _ => return Ok(()),
        };

        if let Some(init) = notification.pid.and_then(ProcessId::of) {
            self.state.init = Some(init);
        }

        self.await_hook_reply(agent_hook)?;
        if agent_hook == RestoreHook::SetupNamespaces {
            self.lock_shared_files(images)
        } else {
            Ok(())
        }
    }

    /// Waits for the agent's reply to `hook`, while continuing to serve requests.
    fn await_hook_reply(&mut self, hook: RestoreHook) -> HookResult {
        let pid = self.state.init.map(|init| init.pid);
        let pid = pid.ok_or_else(|| {
            HookRefusal::because("CRIU did not report the PID of the restored init")
        })?;
        self.state.held = Some(hook);
        self.persist_state();
        self.broadcast(&ShimEvent::Held { hook, pid });

        while self.restore_verdict.is_none() {
            if self.restoring.as_ref().is_some_and(has_exited) {
                return Err(HookRefusal::because(
                    "the restore ended while waiting for the agent's reply",
                ));
            }
            self.poll_once().map_err(|error| HookRefusal::because(chain(&error)))?;
        }

        self.state.held = None;
        self.persist_state();
        match self.restore_verdict {
            Some(true) => {
                self.restore_verdict = None;
                Ok(())
            }
            // Keep the rejection, so that no later hook can override it.
            Some(false) | None => {
                Err(self.paging.take_hook_error().unwrap_or_else(aborted_by_agent))
            }
        }
    }

    /// Takes over the init process that CRIU has restored, and reports the container as running.
    fn on_restored(&mut self, pid: i32) {
        // Init is the shim's child, so its PID cannot be reused before it is reaped.
        let Ok(pidfd) = pidfd(pid) else {
            return self.restore_failed(
                "CRIU did not report a valid PID for the restored init".to_owned(),
            );
        };

        // If this fails, init has exited already, or it may outlive the shim. In that case the
        // agent finds no shim and kills the cgroup.
        log_failure(
            "failed to set the container's parent-death signal",
            set_parent_death_signal(pid),
        );
        if let Some(Err(cause)) = self.output.as_mut().map(ContainerIo::read_terminal) {
            log_error("failed to read the container's terminal", &cause);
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
        self.finish((255, None), Some(message));
    }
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
    bundle: &crate::bundle::Bundle,
    ends: &ContainerEnds,
) -> Result<PreparedRestore, Refusal> {
    let mut criu = Criu::at(params.criu.clone());
    log_failure("failed to cache CRIU's kernel feature checks", criu.warm_cache());
    let mount = |external: &ExternalMount| {
        Some(MountSource { path: external.path.clone(), source: external.staged.clone()? })
    };

    let spec = RestoreSpec {
        images: params.images_dir.clone(),
        logs: params.log_dir.clone(),
        root: root.to_owned(),
        mounts: externals.iter().filter_map(mount).collect(),
        shares: bundle.role.shares(),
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

/// Checks that `run_dir` and its ancestors are world-searchable. CRIU's child enters the
/// container's user namespace before it opens the mounts staged there.
fn check_searchable(run_dir: &Path) -> Result<(), OsError> {
    for dir in run_dir.ancestors() {
        if fs::metadata(dir).path_context(STAGE, dir)?.permissions().mode() & 0o001 == 0 {
            let text = "directory must be searchable by container users (chmod 711)";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
                .path_context(STAGE, dir);
        }
    }
    Ok(())
}

/// Attaches the container's mounts under `run_dir`, from where CRIU bind-mounts them during the
/// restore. Returns them together with the `masked` paths, which are covered by `/dev/null` or by
/// the directory `empty`.
fn stage(
    run_dir: &Path,
    steps: MountSteps,
    empty: OwnedFd,
    masked: &[String],
) -> Result<Vec<ExternalMount>, OsError> {
    let dir = run_dir.join("mounts");
    let mut externals = Vec::new();
    let mut staged_null = None;
    let mut mounts = steps.mounts.into_iter();
    for step in steps.steps {
        // CRIU mounts kernel file systems such as `/proc` itself.
        let MountAction::Attach(backing) = step.action else { continue };
        let Some(mount) = mounts.next() else { continue };
        let staged = dir.join(externals.len().to_string());
        attach(&mount, &staged)?;
        if backing == MountBacking::Devices {
            staged_null = Some(stage_null(&staged, &dir.join("null"))?);
        }
        externals.push(ExternalMount { path: step.destination, backing, staged: Some(staged) });
    }

    let staged_empty = dir.join("empty");
    attach(&empty, &staged_empty)?;
    for path in masked.iter().map(PathBuf::from) {
        // Whether a masked path exists, and its type, depend on the kernel of the restoring node.
        let (backing, staged) = match fs::metadata(&path) {
            Ok(found) if found.is_dir() => (MountBacking::EmptyDir, Some(staged_empty.clone())),
            Ok(_file) => (MountBacking::NullFile, staged_null.clone()),
            Err(_missing) => continue,
        };
        externals.push(ExternalMount { path, backing, staged });
    }

    Ok(externals)
}

/// Attaches the container's `/dev/null` at `at` as a mount of its own, because CRIU accepts only
/// mount points as sources of external mounts.
fn stage_null(dev: &Path, at: &Path) -> Result<PathBuf, OsError> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let null = open_tree(CWD, dev.join("null"), flags).path_context(STAGE, at)?;
    attach(&null, at)?;
    Ok(at.to_owned())
}

/// Attaches a detached mount at `target` with private propagation, creating the mount point if
/// needed.
fn attach(mount: &OwnedFd, target: &Path) -> Result<(), OsError> {
    try_attach(mount, target).path_context(STAGE, target)
}

fn try_attach(mount: &OwnedFd, target: &Path) -> io::Result<()> {
    let stat = rustix::fs::fstat(mount)?;
    if rustix::fs::FileType::from_raw_mode(stat.st_mode) == rustix::fs::FileType::Directory {
        fs::create_dir_all(target)?;
    } else {
        fs::write(target, "")?;
    }

    move_mount(mount, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    mount_change(target, MountPropagationFlags::PRIVATE)?;
    Ok(())
}

/// Creates the staging directories for mounts that don't exist yet when CRIU starts.
fn stage_later(
    root: &Path,
    backing: MountBacking,
    destinations: Vec<PathBuf>,
) -> Result<Vec<ExternalMount>, OsError> {
    let mut externals = Vec::new();
    for (number, path) in destinations.into_iter().enumerate() {
        let staged = staging_path(root, backing, number);
        fs::create_dir_all(&staged).path_context(STAGE, &staged)?;
        externals.push(ExternalMount { path, backing, staged: Some(staged) });
    }
    Ok(externals)
}

/// Attaches mounts at the directories that [`stage_later`] has created.
fn attach_later(root: &Path, backing: MountBacking, mounts: &[OwnedFd]) -> Result<(), OsError> {
    for (number, mount) in mounts.iter().enumerate() {
        attach(mount, &staging_path(root, backing, number))?;
    }
    Ok(())
}

/// Returns a sibling of the container's `root`, under the same shared mount.
fn staging_path(root: &Path, backing: MountBacking, number: usize) -> PathBuf {
    root.with_file_name(format!("{backing:?}-{number}").to_lowercase())
}

/// Creates the mount point for the container's root filesystem under a shared mount. CRIU may run
/// in a copy of the shim's mount namespace, and shared propagation makes later mounts visible
/// there.
fn create_shared_root(run_dir: &Path) -> Result<PathBuf, OsError> {
    let shared = run_dir.join("rootfs");
    let root = shared.join("root");
    fs::create_dir_all(&root).path_context(STAGE, &root)?;
    mount_bind(&shared, &shared).path_context(STAGE, &shared)?;
    mount_change(&shared, MountPropagationFlags::SHARED).path_context(STAGE, &shared)?;
    Ok(root)
}

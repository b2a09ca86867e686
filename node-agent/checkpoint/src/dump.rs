//! Dumps a running container into a directory of CRIU images.
//!
//! ```text
//! CRIU starts ─► freeze ─► frozen() ─► CRIU dumps ─► freeze again ─► held() ─┬─ Kill: all killed, then thawed
//!    running      stopped from here on                                      └─ Keep: CRIU detaches, stays frozen
//! ```
//!
//! The cgroup freezer, not CRIU, keeps the container stopped. Once the `frozen` hook is called, the container
//! resumes only through [`Freezer::thaw`]. This module thaws a container only after killing all its
//! processes. That holds even if CRIU fails or is killed, if a hook refuses, or if the calling process dies
//! while CRIU waits for it. (In the last case, CRIU sees its socket close, detaches, and leaves the cgroup
//! frozen as it found it.) Thawing is left to the caller, which knows whether the container may run.

pub use checkpoint_inspect::spec::{CriuLogLevel, DumpSpec};

use crate::escaped;
use checkpoint_criu::{Criu, CriuSession, FastBreakpoints, SharedNamespaces, refusal};
use checkpoint_fixups::sockets::{self, SocketError};
use checkpoint_fixups::vdso::{self, HandlerReturns};
use checkpoint_fixups::{chroot, terminals, vfork, waits, watches};
use checkpoint_memory::exclude::{self, ExcludedMemory};
use checkpoint_process::freezer::{FREEZE_TIMEOUT, Freezer, FreezerError};
use checkpoint_process::threads::{BackgroundJob, raise_priority};
use checkpoint_process::vmas;
use dray_linux::mount_view::MountView;
use std::fs::{self, File};
use std::io;
use std::mem;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::fcntl::Flock;
use thiserror::Error;

use checkpoint_criu::image::mark_own_network_namespace;
use checkpoint_criu::rpc::{CriuOptions, CriuRequest, Kind};
use checkpoint_criu::session::{
    CriuEnvironment, CriuEvent, CriuNotification, CriuSessionError, HookRefusal, HookResult,
};
use checkpoint_fixups::cgroups::{self, CgroupTree};
use checkpoint_fixups::locks::{HeldLock, held_locks};
use checkpoint_fixups::loopback::LoopbackBlock;
use checkpoint_inspect::manifest::{DumpManifest, SHARED_PIDS_KEY, mount_key};
use checkpoint_inspect::preflight::inspect_seized;
use checkpoint_inspect::verify::{EarlyInspection, PendingSnapshot};
use dray_linux::error::{OsContext, OsError};

/// The name of CRIU's log within the log directory.
const DUMP_LOG_FILE: &str = "dump.log";

/// Name and contents of the CRIU config file for options that RPC cannot set. By default, CRIU looks for a
/// build ID in the first page of each open file, which needs a disk read if the page is not cached
/// (`O_DIRECT`): that added 30 ms of freeze time for a database with 50 files. Validating the size is enough,
/// because the target node has the same container image and receives all other files with the task.
///
/// The preflight check limits the size of deleted files. Without `FIEMAP`, CRIU looks for their data with lseek(2), where
/// those that were pre-copied are hidden from it.
const CRIU_CONFIG: (&str, &str) =
    ("criu.conf", "file-validation filesize\nghost-limit 65536G\nno-ghost-fiemap\n");

/// What to do with a container once its dump is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PostDumpAction {
    /// Kill the container because it now runs elsewhere. No thread executes another instruction, and network
    /// peers notice nothing.
    Kill,
    /// Leave the container intact and frozen.
    Keep,
}

/// Callbacks that run at fixed points of a CRIU dump while CRIU waits.
pub struct DumpHooks<'a> {
    /// Called when CRIU is ready to dump and the container is still running. An error aborts the dump with no
    /// side effects.
    pub ready: &'a mut dyn FnMut() -> Result<(), HookRefusal>,
    /// Called right after the container is frozen, before CRIU touches it. The hook blocks the container's
    /// ingress traffic, copies the memory to exclude from the dump, and returns the address ranges of that
    /// memory. An error aborts the dump.
    pub frozen: &'a mut dyn FnMut() -> Result<ExcludedMemory, HookRefusal>,
    /// Called when the CRIU images are complete and the container is still frozen. Decides whether to kill or
    /// keep the container, and may block indefinitely.
    pub held: &'a mut dyn FnMut(&DumpPhases) -> PostDumpAction,
}

/// The duration of each completed phase of a CRIU dump.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DumpPhases {
    /// Time from starting CRIU until the `ready` hook returned. The container was still running.
    pub start: Duration,
    /// Time to freeze the container and run the `frozen` hook.
    pub freeze: Duration,
    /// Time that CRIU took to dump the frozen container.
    pub dump: Duration,
    /// The part of `dump` that CRIU spent waiting for Dray to record the process state against which the
    /// restored container is compared.
    pub snapshot: Duration,
    /// Whether the memory that the caller transfers itself was excluded from the dump. If not, the CRIU
    /// images contain it too.
    pub memory_excluded: bool,
    /// Time spent in the `held` hook, deciding whether to kill or keep the container.
    pub held: Duration,
    /// Time to kill the container, or for CRIU to detach from it, after the dump.
    pub finish: Duration,
}

/// The state in which a successful dump left the container.
#[derive(Debug)]
pub enum DumpOutcome {
    /// The container was killed. Its parent still has to reap the init process.
    Killed {
        phases: DumpPhases,
        /// An error that CRIU reported after the container was killed.
        late_error: Option<CriuSessionError>,
    },
    /// The container is unchanged by the dump, but frozen.
    Kept { phases: DumpPhases },
}

/// An error dumping a container. If the dump had already frozen the container, it stays frozen; it is
/// otherwise unchanged.
#[derive(Debug, Error)]
pub enum DumpError {
    /// The directory for CRIU's images or log, or another path that the dump needs, is inaccessible.
    #[error(transparent)]
    Os(#[from] OsError),
    /// CRIU failed, or one of the caller's hooks aborted the dump.
    #[error("failed to dump the container with init PID {init}")]
    Criu {
        init: i32,
        #[source]
        cause: CriuSessionError,
    },
    /// CRIU was killed, and the container could not be frozen again. The container may be running.
    #[error("failed to refreeze the container after CRIU was killed")]
    Freeze(#[source] FreezerError),
    /// CRIU was killed and left the container's TCP connections in repair mode. Thawing the container would
    /// reset them.
    #[error("failed to take the container's TCP connections out of repair mode after CRIU was killed")]
    TcpRepair(#[source] SocketError),
}

/// Dumps a container with CRIU. Blocks until the container is killed or CRIU detaches, so call it on a
/// dedicated thread.
///
/// # Errors
/// [`DumpError`] describes the state in which a failed dump leaves the container.
pub fn dump<'a>(criu: &Criu, spec: &'a DumpSpec, hooks: DumpHooks<'a>) -> Result<DumpOutcome, DumpError> {
    let images = File::open(&spec.images).path_context("open", &spec.images)?;
    let logs = File::open(&spec.logs).path_context("open", &spec.logs)?;
    let failed = |cause: CriuSessionError| DumpError::Criu { init: spec.init, cause };
    // One-time, per-process initialization. Do it while the container is still running.
    vmas::prepare();
    escaped::prepare();
    let mut run = DumpRun::new(spec, hooks);
    let mut environment = CriuEnvironment {
        network: Some(format!("/proc/{}/ns/net", spec.init).into()),
        ..CriuEnvironment::default()
    };
    let links = spec.logs.join("namespaces");
    environment
        .expose_namespaces(spec.init, &links)
        .path_context("link the container's namespaces in", &links)?;
    let view = MountView::of(spec.init).context("find the container's mounts")?;
    if view.is_chrooted() {
        environment.hide_chroot(spec.init, &view).context("hide the init process's root directory")?;
    }
    let mut session: CriuSession = criu.start(environment).map_err(failed)?;
    let _breakpoints = FastBreakpoints::enable();
    let criu = session.pid().cast_signed();
    raise_priority(criu);
    let watched = watches::paths(&view.root(), &spec.freezer);
    let (settings, content) = (spec.logs.join(CRIU_CONFIG.0), CRIU_CONFIG.1);
    fs::write(&settings, content).path_context("write", &settings)?;
    let mut request = request(spec, watched, images.as_raw_fd(), logs.as_raw_fd());
    request.options.get_or_insert_default().external.extend(shared_pids(spec)?);
    request.options.get_or_insert_default().external.extend(terminals::external(&view.root()));
    let result = session.run(&request, &spec.logs.join(DUMP_LOG_FILE), &mut |notification| {
        run.handle_notification(criu, &notification)
    });
    drop(session);
    run.phases.finish = run.lap();
    let phases = run.phases;
    match (result, run.applied_action) {
        (result, Some(PostDumpAction::Kill)) => Ok(DumpOutcome::Killed { phases, late_error: result.err() }),
        (Err(CriuSessionError::Refused { .. }), Some(PostDumpAction::Keep)) => {
            Ok(DumpOutcome::Kept { phases })
        }
        (Err(cause @ CriuSessionError::Exited { .. }), _) => {
            recover(&spec.freezer)?;
            Err(failed(cause))
        }
        (Err(cause), _) => Err(failed(cause)),
        // CRIU reports success only if the `post-dump` hook did not refuse, and it then kills the container
        // itself.
        (Ok(_), _) => Ok(DumpOutcome::Killed { phases, late_error: None }),
    }
}

/// Returns CRIU's `--external` argument for a PID namespace that belongs to another container, if the dumped
/// container shares one.
fn shared_pids(spec: &DumpSpec) -> Result<Option<String>, DumpError> {
    if spec.shares != Some(SharedNamespaces::Processes) {
        return Ok(None);
    }
    let path = format!("/proc/{}/ns/pid", spec.init);
    let inode = fs::metadata(&path).path_context("inspect", &path)?.ino();
    Ok(Some(format!("pid[{inode}]:{SHARED_PIDS_KEY}")))
}

/// Recovers a container after CRIU was killed: refreezes it and takes its TCP connections out of repair mode.
fn recover(freezer: &Freezer) -> Result<(), DumpError> {
    freezer.freeze(FREEZE_TIMEOUT).map_err(DumpError::Freeze)?;
    sockets::leave_repair(freezer).map(drop).map_err(DumpError::TcpRepair)
}

/// Builds the CRIU dump request. `watched` lists the paths that the container watches with inotify. Pure.
fn request(spec: &DumpSpec, watched: Vec<String>, images: i32, logs: i32) -> CriuRequest {
    let external = |path: &PathBuf| format!("mnt[{}]:{}", path.display(), mount_key(path));
    let options = CriuOptions {
        pid: Some(spec.init),
        external: spec.mounts.iter().map(external).collect(),
        freeze_cgroup: Some(spec.freezer.dir().display().to_string()),
        tcp_established: Some(true),
        irmap_scan_paths: watched,
        config_file: Some(spec.logs.join(CRIU_CONFIG.0).display().to_string()),
        ..CriuOptions::common(images, logs, DUMP_LOG_FILE, spec.log_level.number())
    };
    CriuRequest { options: Some(options), ..CriuRequest::of(Kind::Dump) }
}

const CREATE_STUB: &str = "create /proc in the init process's root directory";

/// The state that CRIU doesn't preserve, and that is recorded while it dumps.
#[derive(Default)]
struct FixupInputs {
    locks: Vec<HeldLock>,
    cgroups: CgroupTree,
}

impl FixupInputs {
    fn record(freezer: &Freezer) -> io::Result<Self> {
        Ok(Self {
            locks: held_locks(freezer).map_err(io::Error::other)?,
            cgroups: CgroupTree::record(freezer)
                .context("read the container's cgroups")
                .map_err(io::Error::other)?,
        })
    }
}

/// The state of a CRIU dump in progress.
struct DumpRun<'a> {
    spec: &'a DumpSpec,
    hooks: DumpHooks<'a>,
    since: Instant,
    phases: DumpPhases,
    excluded: ExcludedMemory,
    exec_lock: Option<Flock<File>>,
    fixups: Option<BackgroundJob<FixupInputs>>,
    handler_search: Option<BackgroundJob<HandlerReturns>>,
    handler_returns: HandlerReturns,
    early_inspection: Option<EarlyInspection>,
    snapshot: Option<PendingSnapshot>,
    loopback: Option<LoopbackBlock>,
    exclusion_started: Option<Arc<AtomicBool>>,
    /// The decision of the `held` hook, once it has been carried out.
    applied_action: Option<PostDumpAction>,
}

impl<'a> DumpRun<'a> {
    fn new(spec: &'a DumpSpec, hooks: DumpHooks<'a>) -> Self {
        Self {
            spec,
            hooks,
            since: Instant::now(),
            phases: DumpPhases::default(),
            excluded: ExcludedMemory::new(),
            exec_lock: None,
            fixups: None,
            handler_search: None,
            handler_returns: HandlerReturns::new(),
            early_inspection: None,
            snapshot: None,
            loopback: None,
            exclusion_started: None,
            applied_action: None,
        }
    }

    fn handle_notification(&mut self, criu: i32, notification: &CriuNotification) -> HookResult {
        match notification.event {
            CriuEvent::PreDump => self.freeze(),
            CriuEvent::QueryExtFiles => {
                self.recheck()?;
                self.finish_handler_search()?;
                waits::repeat_interrupted(criu, &self.spec.freezer)
                    .context("preserve interrupted system calls")
                    .map_err(|error| refusal(&error))?;
                self.start_snapshot()?;
                self.exclude_memory(criu)
            }
            CriuEvent::PostDump => self.finish_snapshot().and_then(|()| self.hold()),
            _ => Ok(()),
        }
    }

    /// Handles CRIU's `pre-dump` notification: freezes the container, which stays stopped from here on.
    fn freeze(&mut self) -> HookResult {
        (self.hooks.ready)()?;
        self.phases.start = self.lap();
        vfork::freeze(&self.spec.freezer)?;
        // Call the `frozen` hook before any refusal: it makes the caller responsible for thawing.
        let exec_lock = self.spec.freezer.block_exec();
        // The hook starts to send the last files, and freezes the volumes.
        let stub = chroot::ensure_proc_stub(self.spec.init);
        self.excluded = (self.hooks.frozen)()?;
        stub.context(CREATE_STUB).map_err(|error| refusal(&error))?;
        let is_starting = |_| HookRefusal::because("an exec command is starting in the container; try again");
        self.exec_lock = Some(exec_lock.map_err(is_starting)?);
        escaped::check(&self.spec.freezer)?;
        self.early_inspection = Some(EarlyInspection::start(self.spec));
        self.loopback =
            self.spec.shares.is_none().then(|| LoopbackBlock::new(self.spec.init, "dump")).transpose()?;
        let freezer = self.spec.freezer.clone();
        self.fixups = Some(BackgroundJob::spawn(move || FixupInputs::record(&freezer)));
        let pids = self.spec.freezer.pids().map_err(|error| refusal(&error))?;
        self.handler_search = Some(BackgroundJob::spawn(move || vdso::handler_returns(&pids)));
        self.phases.freeze = self.lap();
        Ok(())
    }

    /// Repeats the checks that the container could have undone since the freeze, now that CRIU has seized all threads.
    fn recheck(&self) -> HookResult {
        let DumpSpec { init, freezer, .. } = self.spec;
        if let Some(blocker) = inspect_seized(*init, freezer).map_err(|error| refusal(&error))? {
            return Err(HookRefusal::because(blocker.to_string()));
        }
        if cgroups::is_delegated(freezer) {
            escaped::check(freezer)?;
        }
        chroot::ensure_proc_stub(*init).context(CREATE_STUB).map_err(|error| refusal(&error))
    }

    /// Must be called before CRIU runs its parasite, on another stack.
    fn finish_handler_search(&mut self) -> HookResult {
        if let Some(search) = self.handler_search.take() {
            self.handler_returns =
                search.join().context("search for signal handlers").map_err(|error| refusal(&error))?;
        }
        Ok(())
    }

    /// Starts recording the process state that the restored container will be compared with, once CRIU has
    /// seized all threads but not yet modified them.
    fn start_snapshot(&mut self) -> HookResult {
        let started = Instant::now();
        let capture = self.early_inspection.take().map(|early| early.finish(self.spec));
        self.snapshot = capture.transpose().map_err(|error| refusal(&error))?;
        self.phases.snapshot += started.elapsed();
        Ok(())
    }

    fn finish_snapshot(&mut self) -> HookResult {
        let started = Instant::now();
        let capture = self
            .snapshot
            .take()
            .ok_or_else(|| HookRefusal::because("the installed CRIU is too old: run deploy/setup-host.sh"))?;
        capture.finish(&self.spec.images).map_err(|error| refusal(&error))?;
        self.phases.snapshot += started.elapsed();
        Ok(())
    }

    /// Excludes the memory that the caller transfers itself from the dump, once CRIU has seized all threads
    /// and is about to read their memory.
    fn exclude_memory(&mut self, criu: i32) -> HookResult {
        if self.excluded.is_empty() {
            return Ok(());
        }
        let excluded = mem::take(&mut self.excluded);
        self.exclusion_started = Some(
            exclude::exclude_memory(criu, &self.spec.images, excluded).map_err(|error| refusal(&error))?,
        );
        Ok(())
    }

    /// Handles CRIU's `post-dump` notification: finalizes the CRIU images, then kills or keeps the container.
    /// CRIU thawed the cgroup after seizing the threads, so it is refrozen here to keep them stopped even if
    /// CRIU is killed.
    fn hold(&mut self) -> HookResult {
        self.loopback.iter_mut().for_each(LoopbackBlock::unblock);
        self.phases.dump = self.lap();
        self.phases.memory_excluded =
            self.exclusion_started.as_ref().is_some_and(|started| started.load(Ordering::Relaxed));
        self.spec.freezer.freeze(FREEZE_TIMEOUT).map_err(|error| refusal(&error))?;
        if self.spec.shares.is_none() {
            mark_own_network_namespace(&self.spec.images).map_err(|error| refusal(&error))?;
        }
        let fixups =
            self.fixups.take().map(BackgroundJob::join).transpose().map_err(|error| refusal(&error))?;
        let FixupInputs { locks, cgroups } = fixups.unwrap_or_default();
        let mut manifest = DumpManifest::new(self.spec.stdio, self.spec.mounts.iter().cloned(), locks);
        manifest.cgroups = cgroups;
        manifest.handler_returns = mem::take(&mut self.handler_returns);
        manifest.terminals =
            terminals::record(&self.spec.freezer, &self.spec.images).map_err(|error| refusal(&error))?;
        manifest.write(&self.spec.images).map_err(|error| refusal(&error))?;
        let action = (self.hooks.held)(&self.phases);
        self.phases.held = self.lap();
        if action == PostDumpAction::Kill {
            self.spec.freezer.kill_all().map_err(|error| refusal(&error))?;
        }
        self.applied_action = Some(action);
        match action {
            PostDumpAction::Kill => Ok(()),
            PostDumpAction::Keep => Err(HookRefusal::because("the container is kept after the dump")),
        }
    }

    fn lap(&mut self) -> Duration {
        let now = Instant::now();
        now.duration_since(mem::replace(&mut self.since, now))
    }
}

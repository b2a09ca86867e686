//! Takes one CRIU through the hooks of one container's dump, and records what CRIU would lose.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dray_criu::image::mark_own_network_namespace;
use dray_criu::session::{CriuEvent, CriuProgress};
use dray_criu::timers::repeat_lost_expiries;
use dray_criu::{Criu, CriuSession, CriuSessionError, HookRefusal, refusal};
use dray_fixups::cgroups::{self, CgroupTree};
use dray_fixups::locks::held_locks;
use dray_fixups::signals::{ExpectedSignals, InterruptibleCall, make_interruptible};
use dray_fixups::{chroot, sockets, terminals, vdso, vfork, waits};
use dray_inspect::manifest::DumpManifest;
use dray_inspect::preflight::inspect_cgroups_and_zombies;
use dray_inspect::spec::DumpSpec;
use dray_inspect::verify::EarlyInspection;
use dray_linux::error::OsContext;
use dray_memory::exclude::{ExcludedMemory, exclude_memory};
use dray_process::error::chain;
use dray_process::freezer::FREEZE_TIMEOUT;
use dray_process::threads::BackgroundJob;
use nix::fcntl::Flock;

use super::DumpError;
use super::launch::{Directories, launch};
use crate::escaped;

#[derive(Debug)]
pub(super) struct ContainerDump {
    spec: DumpSpec,
    // Dropped before the lock, which must last until CRIU has exited.
    session: CriuSession,
    exec_lock: Option<Flock<File>>,
    is_frozen: bool,
    /// The calls that a completed dump has rewound, and that a signal may yet interrupt.
    rewound_calls: BTreeSet<InterruptibleCall>,
    _directories: Directories,
}

/// One container's part of [`super::DumpPhases`].
pub(super) struct DumpReport {
    pub(super) snapshot_time: Duration,
    pub(super) memory_excluded: bool,
}

impl ContainerDump {
    pub(super) fn start(criu: &Criu, spec: &DumpSpec) -> Result<Self, DumpError> {
        let directories = Directories::open(spec)?;
        let session = launch(criu, spec, &directories)
            .map_err(|cause| DumpError::Criu { init: spec.init, cause })?;

        Ok(Self {
            spec: spec.clone(),
            session,
            exec_lock: None,
            is_frozen: false,
            rewound_calls: BTreeSet::new(),
            _directories: directories,
        })
    }

    pub(super) fn init(&self) -> i32 {
        self.spec.init
    }

    pub(super) fn wait_until_ready(&mut self) -> Result<(), DumpError> {
        self.run_until(&CriuEvent::PreDump)
    }

    pub(super) fn freeze(&mut self) -> Result<(), DumpError> {
        vfork::freeze(&self.spec.freezer)?;
        self.is_frozen = true;
        self.exec_lock = self.spec.freezer.block_exec().ok();

        Ok(())
    }

    /// Lets CRIU dump the frozen container, and adds what CRIU would lose to its images. `excluded`
    /// is the memory that CRIU must leave out. Returns with the container frozen and CRIU waiting
    /// at its `post-dump` hook, so that the caller can still kill or release the container.
    pub(super) fn dump(&mut self, excluded: &ExcludedMemory) -> Result<DumpReport, DumpError> {
        // `freeze` tries to take the lock that keeps `exec` from adding processes to the container.
        // If it has failed, a process may appear during the dump, so don't start one.
        if self.exec_lock.is_none() {
            return Err(HookRefusal::because(
                "an exec command is starting in the container; try again",
            )
            .into());
        }
        // Refuse threads that could run their own code while CRIU suspends their seccomp filters.
        escaped::check(&self.spec.freezer)?;

        // Three jobs run in the background while CRIU seizes the threads: the inspection for the
        // snapshot below, the recording of file locks and cgroups, and the search for signal
        // handlers that will return into the vDSO, which a target with another vDSO must reject.
        let inspection = EarlyInspection::start(&self.spec);
        let spec = self.spec.clone();
        let manifest_job = BackgroundJob::spawn(move || begin_manifest(&spec));
        let pids = self.spec.freezer.pids().map_err(refused)?;
        let handler_search = BackgroundJob::spawn(move || vdso::handler_returns(&pids));
        self.run_until(&CriuEvent::QueryExtFiles)?;

        // At this hook the threads are stopped, and CRIU hasn't changed their registers yet. So
        // this is the last chance to read the registers, and to mark interrupted system calls to be
        // repeated instead of failing with `EINTR`.
        self.recheck_seized_container()?;
        let handler_returns = handler_search.join().context("search for signal handlers")?;
        waits::repeat_interrupted(self.criu_pid(), &self.spec.freezer)
            .context("preserve interrupted system calls")?;
        let signals = ExpectedSignals::read(&self.spec.freezer).context("read the armed timers")?;

        // The snapshot is the state that the target verifies its restore against. Part of it is
        // captured in the background while CRIU dumps, and it is written once CRIU is done.
        let started = Instant::now();
        let pending_snapshot = inspection.finish(&self.spec).map_err(refused)?;
        let mut snapshot_time = started.elapsed();

        // The exclusion takes effect, or fails, while CRIU runs, so its flag is read at the end.
        let is_memory_excluded = self.hide_from_criu(excluded)?;
        self.run_until(&CriuEvent::PostDump)?;
        self.rewound_calls = signals.calls.clone();

        let started = Instant::now();
        pending_snapshot.finish(&self.spec.images).map_err(refused)?;
        snapshot_time += started.elapsed();

        // CRIU has thawed the cgroup, and holds the threads by ptrace alone. Freeze the cgroup
        // again, so that they stay stopped even if CRIU is killed.
        self.spec.freezer.freeze(FREEZE_TIMEOUT).map_err(refused)?;
        let mut manifest = manifest_job.join().map_err(refused)?;
        manifest.handler_returns = handler_returns;
        self.complete_images(manifest, signals)?;

        Ok(DumpReport {
            snapshot_time,
            memory_excluded: is_memory_excluded.load(Ordering::Relaxed),
        })
    }

    pub(super) fn kill(&mut self) -> Result<(), DumpError> {
        self.spec.freezer.kill_all().map_err(refused)?;
        self.is_frozen = false;
        self.rewound_calls.clear();

        while let CriuProgress::AtHook(_) = self.proceed()? {}
        Ok(())
    }

    /// Makes CRIU detach, unless it has ended already.
    pub(super) fn release(&mut self) -> Result<(), DumpError> {
        let calls = std::mem::take(&mut self.rewound_calls);
        if let Err(error) = make_interruptible(self.criu_pid(), &self.spec.freezer, &calls) {
            tracing::warn!("a signal from the freeze may not end a system call: {error}");
        }

        self.session.abort().or_else(|cause| self.recover(cause))
    }

    /// Releases the container for a caller that has an error already.
    pub(super) fn abandon(&mut self) {
        if let Err(error) = self.release() {
            tracing::warn!(init = self.init(), "failed to end a CRIU dump: {}", chain(&error));
        }
    }

    /// Repeats the checks that the container could have undone since the freeze.
    fn recheck_seized_container(&self) -> Result<(), DumpError> {
        let DumpSpec { init, freezer, .. } = &self.spec;
        if let Some(blocker) = inspect_cgroups_and_zombies(*init, freezer).map_err(refused)? {
            return Err(HookRefusal::because(blocker.to_string()).into());
        }
        if cgroups::is_delegated(freezer) {
            escaped::check(freezer)?;
        }

        self.ensure_proc_stub()
    }

    pub(super) fn ensure_proc_stub(&self) -> Result<(), DumpError> {
        Ok(chroot::ensure_proc_stub(self.spec.init)
            .context("create /proc in the init process's root directory")?)
    }

    /// Returns a flag that is set once the memory is hidden from CRIU.
    fn hide_from_criu(&self, excluded: &ExcludedMemory) -> Result<Arc<AtomicBool>, DumpError> {
        if excluded.is_empty() {
            return Ok(Arc::default());
        }
        exclude_memory(self.criu_pid(), &self.spec.images, excluded.clone()).map_err(refused)
    }

    fn complete_images(
        &self,
        mut manifest: DumpManifest,
        signals: ExpectedSignals,
    ) -> Result<(), DumpError> {
        let DumpSpec { images, freezer, shares, .. } = &self.spec;
        if shares.is_none() {
            mark_own_network_namespace(images).map_err(refused)?;
        }

        for (process, armed) in &signals.timers {
            repeat_lost_expiries(images, *process, armed).map_err(refused)?;
        }

        manifest.interruptible_calls = signals.calls;
        manifest.terminals = terminals::record(freezer, images).map_err(refused)?;
        manifest.write(images).map_err(refused)
    }

    fn run_until(&mut self, wanted: &CriuEvent) -> Result<(), DumpError> {
        while let CriuProgress::AtHook(notification) = self.proceed()? {
            if notification.event == *wanted {
                return Ok(());
            }
            // Past this hook, CRIU would kill the container.
            if notification.event == CriuEvent::PostDump {
                break;
            }
        }
        Err(DumpError::MissingHook)
    }

    fn proceed(&mut self) -> Result<CriuProgress, DumpError> {
        self.session.proceed().or_else(|cause| self.recover(cause))
    }

    /// Returns CRIU's error, after the rollback that a killed CRIU couldn't do itself.
    fn recover<T>(&self, cause: CriuSessionError) -> Result<T, DumpError> {
        if self.is_frozen && matches!(cause, CriuSessionError::Exited { .. }) {
            self.spec.freezer.freeze(FREEZE_TIMEOUT).map_err(DumpError::Freeze)?;
            sockets::leave_repair(&self.spec.freezer).map_err(DumpError::TcpRepair)?;
        }
        Err(DumpError::Criu { init: self.spec.init, cause })
    }

    fn criu_pid(&self) -> i32 {
        self.session.pid().cast_signed()
    }
}

impl Drop for ContainerDump {
    fn drop(&mut self) {
        self.abandon();
    }
}

fn begin_manifest(spec: &DumpSpec) -> io::Result<DumpManifest> {
    let locks = held_locks(&spec.freezer).map_err(io::Error::other)?;
    let mut manifest = DumpManifest::new(spec.stdio, spec.mounts.iter().cloned(), locks);
    manifest.cgroups = CgroupTree::record(&spec.freezer)
        .context("read the container's cgroups")
        .map_err(io::Error::other)?;

    Ok(manifest)
}

fn refused(error: impl Error) -> DumpError {
    refusal(&error).into()
}

//! Dumps the containers of a task into CRIU images, in one freeze.
//!
//! ```text
//! start ─► PreparedDump ─ freeze ─► FrozenDump ─ dump ─► HeldDump ─ finish ─┬─ Kill
//!          running                  stopped from here on                    └─ Keep: stays frozen
//! ```
//!
//! Every step blocks. So does dropping a value, which makes CRIU roll back.
//!
//! The cgroup freezer, not CRIU, keeps a container stopped, and this module thaws one only after
//! killing its processes. That holds even if CRIU fails or is killed, or if the caller dies: CRIU
//! then sees its socket close, detaches, and leaves the cgroup frozen as it found it. Thawing is
//! left to the caller, which knows whether the task may run.

mod container;
mod launch;

use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use container::ContainerDump;
use dray_criu::{Criu, CriuSessionError, HookRefusal};
use dray_fixups::loopback::LoopbackBlock;
use dray_fixups::sockets::SocketError;
pub use dray_inspect::spec::{CriuLogLevel, DumpSpec};
use dray_linux::error::OsError;
use dray_memory::exclude::ExcludedMemory;
use dray_process::freezer::FreezerError;
use dray_process::kernel::KernelStruct;
use dray_process::vmas;
use thiserror::Error;

use crate::escaped;

/// A running task, with one CRIU per container waiting to dump it.
#[derive(Debug)]
pub struct PreparedDump {
    /// The main container comes first.
    containers: Vec<ContainerDump>,
}

/// A frozen task that CRIU hasn't touched yet.
#[derive(Debug)]
pub struct FrozenDump {
    task: PreparedDump,
    since: Instant,
    /// Reported by the next step, after which the caller removes the stubs as it thaws the task.
    proc_stubs: Result<(), DumpError>,
}

/// A frozen task whose images are complete. CRIU holds it for as long as this value lives.
#[derive(Debug)]
pub struct HeldDump {
    task: PreparedDump,
    phases: DumpPhases,
    /// Already lifted, and kept because it is slow to drop.
    _loopback: LoopbackBlock,
}

/// What to do with a container once its dump is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PostDumpAction {
    /// Kill the container because it now runs elsewhere. No thread executes another instruction,
    /// and network peers notice nothing.
    Kill,
    /// Leave the container intact and frozen.
    Keep,
}

/// Where the time of a dump went.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DumpPhases {
    /// From the start of the freeze until CRIU began to dump.
    pub freeze: Duration,
    /// From then until all images were complete.
    pub dump: Duration,
    /// The part of `dump` that CRIU spent waiting for the verification snapshot.
    pub snapshot: Duration,
    /// Whether the memory that the caller transfers itself is missing from the images, as it should
    /// be.
    pub memory_excluded: bool,
}

/// An error dumping a container. If the dump had already frozen the container, it stays frozen; it
/// is otherwise unchanged.
#[derive(Debug, Error)]
pub enum DumpError {
    /// The directory for CRIU's images or log, or another path that the dump needs, is
    /// inaccessible.
    #[error(transparent)]
    Os(#[from] OsError),
    /// The container is in a state that must not be dumped, or can't be inspected.
    #[error(transparent)]
    Refused(#[from] HookRefusal),
    /// CRIU skipped a hook that the dump relies on.
    #[error("the installed CRIU is too old: run deploy/setup-host.sh")]
    MissingHook,
    /// CRIU failed, or was killed.
    #[error("failed to dump the container with init PID {init}")]
    Criu {
        init: i32,
        #[source]
        cause: CriuSessionError,
    },
    /// CRIU was killed, and the container could not be frozen again. The container may be running.
    #[error("failed to refreeze the container after CRIU was killed")]
    Freeze(#[source] FreezerError),
    /// CRIU was killed and left the container's TCP connections in repair mode. Thawing the
    /// container would reset them.
    #[error(
        "failed to take the container's TCP connections out of repair mode after CRIU was killed"
    )]
    TcpRepair(#[source] SocketError),
}

impl PreparedDump {
    /// Does everything that can be done while the task runs.
    ///
    /// # Errors
    /// Fails if CRIU doesn't start. The task is unaffected.
    pub fn start(criu: &Criu, main: &DumpSpec, sidecars: &[&DumpSpec]) -> Result<Self, DumpError> {
        vmas::prepare();
        KernelStruct::prepare();
        escaped::prepare()?;

        let mut containers = Vec::new();
        for spec in [main].iter().chain(sidecars) {
            containers.push(ContainerDump::start(criu, spec)?);
        }
        for container in &mut containers {
            container.wait_until_ready()?;
        }

        Ok(Self { containers })
    }

    /// Freezes all containers. Each has its own freezer, because CRIU thaws the cgroup that it
    /// dumps.
    ///
    /// # Errors
    /// Fails if a container doesn't freeze in time. Any of them may be left frozen.
    pub fn freeze(mut self) -> Result<FrozenDump, DumpError> {
        let since = Instant::now();
        for container in &mut self.containers {
            container.freeze()?;
        }

        // The caller is about to send the last files, and the stubs must be among them.
        let proc_stubs = self.ensure_proc_stubs();
        Ok(FrozenDump { task: self, since, proc_stubs })
    }

    fn ensure_proc_stubs(&self) -> Result<(), DumpError> {
        for container in &self.containers {
            container.ensure_proc_stub()?;
        }
        Ok(())
    }

    /// Gives each container a thread, since those in one PID namespace wait for each other.
    fn for_each_container<T: Send>(
        &mut self,
        step: impl Fn(&mut ContainerDump) -> Result<T, DumpError> + Sync,
    ) -> Result<Vec<T>, DumpError> {
        let step =
            |container: &mut ContainerDump| step(container).inspect_err(|_| container.abandon());
        let (main, sidecars) = self.containers.split_at_mut(1);
        thread::scope(|scope| {
            let threads: Vec<_> =
                sidecars.iter_mut().map(|sidecar| scope.spawn(|| step(sidecar))).collect();

            let mut results = vec![step(&mut main[0])];
            for thread in threads {
                results.push(thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
            }
            results.into_iter().collect()
        })
    }
}

impl FrozenDump {
    /// Writes the images, without the memory that the caller transfers itself. The caller must have
    /// blocked the task's incoming traffic.
    ///
    /// # Errors
    /// Fails if any container can't be dumped. All stay frozen.
    pub fn dump(self, excluded: &ExcludedMemory) -> Result<HeldDump, DumpError> {
        let Self { mut task, since, proc_stubs } = self;
        proc_stubs?;
        let mut loopback = LoopbackBlock::new(task.containers[0].init())?;
        let freeze = since.elapsed();

        let dumped = task.for_each_container(|container| container.dump(excluded))?;
        loopback.unblock();

        let phases = DumpPhases {
            freeze,
            dump: since.elapsed().saturating_sub(freeze),
            snapshot: dumped[0].snapshot_time,
            memory_excluded: dumped.iter().all(|container| container.memory_excluded),
        };
        Ok(HeldDump { task, phases, _loopback: loopback })
    }
}

impl HeldDump {
    /// Returns how long the dump took.
    #[must_use]
    pub fn phases(&self) -> DumpPhases {
        self.phases
    }

    /// Kills or keeps the task, and waits for CRIU to exit. A killed init still has to be reaped.
    ///
    /// # Errors
    /// Fails if CRIU was killed meanwhile, or if a process can't be killed.
    pub fn finish(mut self, action: PostDumpAction) -> Result<(), DumpError> {
        let step = match action {
            PostDumpAction::Kill => ContainerDump::kill,
            PostDumpAction::Keep => ContainerDump::release,
        };
        self.task.for_each_container(step).map(drop)
    }
}

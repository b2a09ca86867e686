//! CRIU's part in the steps of a freeze.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use dray_migration::{FrozenDump, PreparedDump};
use dray_model::spec::MigrationEngine;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::steps::{DumpedProcesses, Freeze, FreezeEngine};
use crate::machine::spawn_blocking;
use crate::send::engine::{CriuEngine, Engine};
use crate::send::frozen::HeldProcesses;
use crate::send::memory::{MemorySender, Scans};

impl FreezeEngine for CriuEngine {
    type Prepared = PreparedDump;
    type Stopped = FrozenDump;
    type Scanned = Scans;
    type Checked = Scans;

    /// CRIU links the deleted files.
    const WRITES_TO_VOLUMES: bool = true;

    fn prepare(Freeze { source, candidate, .. }: &Freeze) -> Result<PreparedDump> {
        let criu = source
            .machine
            .criu
            .as_ref()
            .context("no working CRIU on this node; run deploy/setup-host.sh")?;
        let sidecars: Vec<_> = candidate.sidecars.iter().map(|one| &one.spec).collect();
        Ok(PreparedDump::start(criu, &candidate.spec, &sidecars)?)
    }

    fn stop(&self, prepared: PreparedDump) -> Result<FrozenDump> {
        Ok(prepared.freeze()?)
    }

    fn scan(&mut self, freeze: &Freeze) -> Result<Scans> {
        freeze.candidate.wait_for_aio()?;
        self.memory.as_mut().map_or(Ok(Scans::new()), MemorySender::final_scan)
    }

    fn check(&self, freeze: &Freeze, _: &FrozenDump, scans: Scans) -> Result<Scans> {
        freeze.candidate.check_frozen().map(|()| scans)
    }

    /// Has CRIU dump the frozen containers, while another thread sends their remaining memory.
    fn dump(
        mut self,
        freeze: &Freeze,
        frozen: FrozenDump,
        scans: Scans,
    ) -> Result<(DumpedProcesses, HeldProcesses)> {
        // The kernel charges CRIU's work to the containers' cgroups, so raise their CPU and memory
        // limits for the dump.
        for container in freeze.candidate.with_sidecars() {
            container.member.raise_limits(&freeze.source.machine)?;
        }

        // Fault injection for tests.
        if let Some(memory_sender) = &mut self.memory {
            memory_sender.loses_page = freeze.should_lose_page();
        }

        // The agent sends the tracked memory itself while CRIU dumps, so CRIU must skip it.
        let excluded_memory =
            self.memory.as_ref().map(|sender| sender.excluded(&scans)).unwrap_or_default();
        let memory_sender = Arc::new(Mutex::new(self.memory));
        let memory_transfer = spawn_final_memory_transfer(
            freeze,
            memory_sender.clone(),
            scans,
            self.postcopy_threshold_bytes,
        );

        // Dropping the memory sender lifts the write protection from the task's pages, which is
        // slow and would lengthen the freeze. `held` therefore keeps the sender until the frozen
        // task is killed or thawed. It also keeps CRIU running, because CRIU holds the processes.
        let mut held = HeldProcesses::new(memory_sender);
        let criu = frozen.dump(&excluded_memory)?;
        let phases = criu.phases();
        held.criu = Some(criu);

        if !excluded_memory.is_empty() && !phases.memory_excluded {
            tracing::warn!(
                "CRIU dumped all memory again, which lengthens the freeze; check that the kernel \
                 has CONFIG_FANOTIFY_ACCESS_PERMISSIONS"
            );
        }

        let dumped = DumpedProcesses {
            engine: MigrationEngine::Criu,
            engine_reason: self.reason,
            steps: vec![
                ("freeze", phases.freeze),
                ("snapshot", phases.snapshot),
                ("dump", phases.dump.saturating_sub(phases.snapshot)),
            ],
            image_bytes: criu_image_bytes(freeze),
            memory: memory_transfer,
        };
        Ok((dumped, held))
    }
}

impl From<CriuEngine> for Engine {
    fn from(engine: CriuEngine) -> Self {
        Engine::Criu(engine)
    }
}

/// Sends the remaining memory on another thread, while CRIU dumps. The thread returns the size of
/// the memory that isn't in CRIU's images.
fn spawn_final_memory_transfer(
    freeze: &Freeze,
    memory: Arc<Mutex<Option<MemorySender>>>,
    scans: Scans,
    postcopy_threshold_bytes: Option<u64>,
) -> JoinHandle<Result<u64>> {
    let candidate = freeze.candidate.clone();
    spawn_blocking(move || {
        candidate.check_mapped_files()?;

        let Some(memory) = &mut *memory.lock() else { return Ok(0) };
        memory.finish(scans, postcopy_threshold_bytes)?;
        Ok(memory.bytes())
    })
}

/// Returns the total size of the images that CRIU has written for the task's containers.
fn criu_image_bytes(freeze: &Freeze) -> u64 {
    freeze.candidate.with_sidecars().map(|container| total_file_bytes(&container.spec.images)).sum()
}

/// Returns the total size of the files in a directory.
fn total_file_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|meta| meta.len()).sum()
}

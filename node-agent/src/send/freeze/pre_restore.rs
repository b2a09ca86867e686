//! Pre-restore's part in the steps of a freeze.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use dray_migration::verify;
use dray_model::spec::MigrationEngine;
use dray_prerestore::{Error, FrozenScan, StoppedThreads, Unsupported, Update};
use parking_lot::Mutex;

use super::steps::{DumpedProcesses, Freeze, FreezeEngine};
use crate::machine::spawn_blocking;
use crate::send::engine::{Engine, PreRestoreEngine};
use crate::send::frozen::HeldProcesses;

/// How many locks fit into a request to the target's shim, which takes them once the original is
/// dead. This allows 256 bytes of the protocol's `MESSAGE_BYTES_MAX` for each.
const HANDED_OVER_LOCKS_MAX: usize = 256;

pub(super) struct Stopped {
    threads: Vec<StoppedThreads>,
    stop_started: Instant,
}

pub(super) struct Described {
    /// An encoded [`Update::Frozen`].
    state: Vec<u8>,
    describe_started: Instant,
}

impl FreezeEngine for Box<PreRestoreEngine> {
    type Prepared = ();
    type Stopped = Stopped;
    /// An error waits for `check`, after which the migration can go on.
    type Scanned = Result<FrozenScan, Error>;
    type Checked = Described;

    const WRITES_TO_VOLUMES: bool = false;

    fn prepare(_: &Freeze) -> Result<()> {
        Ok(())
    }

    fn stop(&self, (): ()) -> Result<Stopped> {
        let stop_started = Instant::now();
        let threads = self.sender.source.freeze().context("failed to stop the task's threads")?;
        Ok(Stopped { threads, stop_started })
    }

    fn scan(&mut self, _: &Freeze) -> Result<Self::Scanned> {
        Ok(self.sender.source.scan_frozen())
    }

    fn check(
        &self,
        freeze: &Freeze,
        stopped: &Stopped,
        scanned: Self::Scanned,
    ) -> Result<Described> {
        let describe_started = Instant::now();

        let state = self.sender.source.describe(&scanned?, &stopped.threads)?;
        let has_few_locks =
            || state.locks().values().all(|locks| locks.len() <= HANDED_OVER_LOCKS_MAX);
        ensure!(!freeze.stream.takes_mounts || has_few_locks(), Error::from(Unsupported::Lock));
        Ok(Described { state: Update::Frozen(state).encode()?, describe_started })
    }

    /// Starts sending the frozen task's description and its last dirty pages. Unlike CRIU,
    /// pre-restore has nothing else to dump.
    fn dump(
        self,
        freeze: &Freeze,
        stopped: Stopped,
        described: Described,
    ) -> Result<(DumpedProcesses, HeldProcesses)> {
        let steps = vec![
            ("freeze", described.describe_started - stopped.stop_started),
            ("describe", described.describe_started.elapsed()),
        ];

        let sender = Arc::new(Mutex::new(self.sender));
        // Dropping the sender lifts the write protection that tracks dirty pages, which is slow.
        // `held` keeps the sender alive as long as the frozen task, so that this doesn't delay the
        // migration.
        let held = HeldProcesses::new(sender.clone());

        // Fault injection for tests.
        let loses_page = freeze.should_lose_page();
        let memory = spawn_blocking(move || {
            let mut sender = sender.lock();
            sender.finish(&described.state, loses_page)?;
            Ok(sender.source.memory_bytes())
        });

        // For `verify: contents`, record the same snapshot as with CRIU. It reads other interfaces
        // of the kernel than pre-restore does, so it is an independent check.
        for container in
            freeze.candidate.with_sidecars().filter(|container| container.spec.checksums)
        {
            verify::record(&container.spec)?;
        }

        let dumped = DumpedProcesses {
            engine: MigrationEngine::PreRestore,
            // Only a fallback to CRIU has a reason.
            engine_reason: String::new(),
            steps,
            // A pre-restore writes no CRIU images.
            image_bytes: 0,
            memory,
        };
        Ok((dumped, held))
    }
}

impl From<Box<PreRestoreEngine>> for Engine {
    fn from(engine: Box<PreRestoreEngine>) -> Self {
        Engine::PreRestore(engine)
    }
}

//! Chooses what recreates a task's processes on the target, and falls back from pre-restore to
//! CRIU.

use std::time::Duration;

use anyhow::{Result, anyhow};
use dray_migration::preflight::Blocker;
use dray_model::migration::{DirtyTracking, MigrationParams};
use dray_model::spec::MigrationEngine;
use dray_prerestore::{Error, Source, Unsupported};

use super::memory::MemorySender;
use super::parallel::StreamScaler;
use super::pre_restore::{PreRestoreSender, open_source};
use super::task::DumpCandidate;
use crate::machine::Machine;

/// The advice for a task that pre-restore alone can't migrate.
pub(crate) const USE_AUTO: &str = "use `--engine auto`";

/// The engine that a migration starts with.
pub(crate) enum EngineChoice {
    Criu,
    PreRestore(Box<Source>),
    /// Pre-restore is wanted, but can't migrate the task.
    Unsupported(anyhow::Error),
}

/// The source's side of an engine, with what it has sent so far.
pub(super) enum Engine {
    Criu(CriuEngine),
    PreRestore(Box<PreRestoreEngine>),
}

#[derive(Default)]
pub(super) struct CriuEngine {
    /// `None` if CRIU's images contain all memory.
    pub(super) memory: Option<MemorySender>,
    /// If more than this remains at the freeze, the target fetches it by post-copy.
    pub(super) postcopy_threshold_bytes: Option<u64>,
    /// Why pre-restore isn't used, if it was wanted.
    pub(super) reason: String,
}

pub(super) struct PreRestoreEngine {
    pub(super) sender: PreRestoreSender,
    fallback: Fallback,
}

/// What happens if pre-restore can't migrate the task.
pub(super) enum Fallback {
    Criu(CriuEngine),
    /// The user has asked for pre-restore alone.
    Forbidden,
    Blocked(Blocker),
}

impl EngineChoice {
    pub(crate) fn new(
        machine: &Machine,
        candidate: &DumpCandidate,
        wanted: MigrationEngine,
        is_plain_precopy: bool,
    ) -> Self {
        if wanted == MigrationEngine::Criu {
            return Self::Criu;
        }
        if !is_plain_precopy {
            return Self::Unsupported(Error::from(Unsupported::Mode).into());
        }

        match open_source(machine, candidate) {
            Ok(source) => Self::PreRestore(Box::new(source)),
            Err(cause) => Self::Unsupported(cause),
        }
    }
}

impl Engine {
    pub(super) fn pre_restore(sender: PreRestoreSender, fallback: Fallback) -> Engine {
        Engine::PreRestore(Box::new(PreRestoreEngine { sender, fallback }))
    }

    /// Gives up a pre-restore. CRIU's pre-copy starts from nothing.
    pub(super) fn fall_back(&mut self, cause: &anyhow::Error) -> Result<()> {
        if let Engine::PreRestore(engine) = self {
            let criu = engine.fallback.switch_to_criu(cause)?;
            engine.sender.abandon()?;
            *self = criu;
        }
        Ok(())
    }

    pub(super) fn kind(&self) -> MigrationEngine {
        match self {
            Engine::Criu(_) => MigrationEngine::Criu,
            Engine::PreRestore(_) => MigrationEngine::PreRestore,
        }
    }

    pub(super) fn is_pre_restore(&self) -> bool {
        matches!(self, Engine::PreRestore(_))
    }

    /// Returns whether a pre-restore has yet to send its first round, without which it can't
    /// freeze.
    pub(super) fn needs_round(&self) -> bool {
        matches!(self, Engine::PreRestore(engine) if !engine.sender.source.has_begun())
    }

    /// Returns whether pages could overtake the announcement of their memfd, unless the caller
    /// waits.
    pub(super) fn take_new_memfds(&mut self) -> bool {
        match self {
            Engine::Criu(CriuEngine { memory: Some(memory), .. }) => {
                std::mem::take(&mut memory.has_new_memfds)
            }
            _ => false,
        }
    }

    /// Returns how many bytes of memory remain to be sent.
    pub(super) fn scan(&mut self) -> Result<u64> {
        match self {
            Engine::Criu(engine) => engine.memory.as_mut().map_or(Ok(0), MemorySender::scan),
            Engine::PreRestore(engine) => Ok(engine.sender.source.scan()?),
        }
    }

    /// Sends what the last scan has found, calling `should_continue` before every `part_bytes`.
    pub(super) fn send_while(
        &mut self,
        part_bytes: u64,
        should_continue: &dyn Fn() -> bool,
        scaler: Option<StreamScaler<'_>>,
    ) -> Result<()> {
        match self {
            Engine::Criu(CriuEngine { memory: None, .. }) => Ok(()),
            Engine::Criu(CriuEngine { memory: Some(memory), .. }) => {
                memory.send_while(part_bytes, should_continue, scaler)
            }
            // A pre-restore's pages must stay in order with its updates, so it uses one stream.
            Engine::PreRestore(engine) => engine.sender.send_while(part_bytes, should_continue),
        }
    }

    /// Returns how long the freeze will take to find the changes in shared memory.
    pub(super) fn shared_memory_cost(&self) -> Duration {
        match self {
            Engine::Criu(engine) => {
                engine.memory.as_ref().map_or(Duration::ZERO, MemorySender::shared_memory_cost)
            }
            Engine::PreRestore(engine) => engine.sender.source.compare_time(),
        }
    }
}

impl Fallback {
    /// Returns CRIU's engine, or an error if CRIU is forbidden or blocked. `cause` is why
    /// pre-restore can't migrate the task.
    pub(super) fn switch_to_criu(&mut self, cause: &anyhow::Error) -> Result<Engine> {
        match self {
            Fallback::Criu(engine) => Ok(Engine::Criu(CriuEngine {
                reason: format!("{cause:#}"),
                ..std::mem::take(engine)
            })),
            Fallback::Forbidden => Err(anyhow!("{cause:#}: {USE_AUTO}")),
            Fallback::Blocked(blocker) => {
                Err(anyhow!("task cannot be migrated: {blocker} ({cause:#})"))
            }
        }
    }
}

/// Returns whether all memory is sent as pages, and before the task resumes.
pub(crate) fn is_plain_precopy(params: MigrationParams) -> bool {
    !params.is_postcopy() && params.dirty_tracking != DirtyTracking::None
}

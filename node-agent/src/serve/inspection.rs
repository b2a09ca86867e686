//! Inspects a task for a migration preflight: its blockers, its engine, and what it needs on the
//! target.

use anyhow::Result;
use dray_migration::preflight::{Blocker, PreflightReport};
use dray_model::assignment::Assignment;
use dray_model::ids::InstanceId;
use dray_model::migration::MigrationParams;
use dray_model::spec::MigrationEngine;

use crate::instance::TaskDemand;
use crate::machine::Machine;
use crate::send::{DumpCandidate, EngineChoice, is_plain_precopy};

/// The result of inspecting a task for migration.
pub(super) struct Inspection {
    pub(super) report: PreflightReport,
    pub(super) blockers: Vec<Blocker>,
    pub(super) engine: MigrationEngine,
    /// Why the engine isn't pre-restore, if that is wanted.
    pub(super) pre_restore_blocker: Option<String>,
    pub(super) demand: TaskDemand,
}

pub(super) fn inspect(
    machine: &Machine,
    assignment: &Assignment,
    id: &InstanceId,
    params: MigrationParams,
) -> Result<Inspection> {
    let mut candidate = DumpCandidate::inspect(machine, id)?.for_migration(machine, assignment)?;
    candidate.count_skipped_bytes(params)?;
    let blockers = candidate.blockers(machine, params)?;
    let demand = candidate.requirements(machine, id, params)?;
    let (engine, unsupported) =
        match EngineChoice::new(machine, &candidate, params.engine, is_plain_precopy(params)) {
            EngineChoice::Criu => (MigrationEngine::Criu, None),
            EngineChoice::PreRestore(_) => (MigrationEngine::PreRestore, None),
            EngineChoice::Unsupported(cause) => (MigrationEngine::Criu, Some(format!("{cause:#}"))),
        };
    Ok(Inspection {
        report: candidate.report,
        blockers,
        engine,
        pre_restore_blocker: unsupported,
        demand,
    })
}

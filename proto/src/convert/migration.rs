//! Conversions for migrations: the record, parameters, statistics and agent reports.

use super::{ValidationError, each, enumerated, enumeration, if_set, parsed, required, same_fields};
use crate::v1 as wire;
use dray_model::assignment::{MigrationAssignment, MigrationReport};
use dray_model::ids::MigrationId;
use dray_model::migration::{
    FreezeTrigger, Migration, MigrationParams, MigrationPhase, MigrationStats, MigrationStep, Milestone,
    PhaseTime, PreCopyRound, Side, TrackingEngine, TransferBytes, TransferStatus,
};

enumeration!(Side, required "side", { Source, Target });
enumeration!(TrackingEngine, required "engine", { None, SoftDirty, WriteProtect });
enumeration!(FreezeTrigger, required "freeze", { WhenReady, Wait, Now });
enumeration!(MigrationPhase, required "phase", {
    Requested, Reserved, Prepared, PreCopy, Converged, Frozen, Restored, Committed, Resumed, Filled, Cleaned,
    Aborted
});

impl From<MigrationParams> for wire::MigrationParams {
    fn from(params: MigrationParams) -> Self {
        wire::MigrationParams {
            mode: wire::MigrationMode::from(params.mode).into(),
            engine: wire::TrackingEngine::from(params.engine).into(),
            downtime_budget_ms: params.downtime_budget_ms,
            timeout_ms: params.timeout_ms,
            on_timeout: wire::OnTimeout::from(params.on_timeout).into(),
            bandwidth_bytes_per_s: params.bandwidth_bytes_per_s.unwrap_or_default(),
            verify: wire::Verification::from(params.verify).into(),
        }
    }
}

impl TryFrom<wire::MigrationParams> for MigrationParams {
    type Error = ValidationError;
    fn try_from(params: wire::MigrationParams) -> Result<Self, ValidationError> {
        // Unlike a user's policy, the parameters of a migration have no defaults.
        let mode = required(if_set(params.mode), "params.mode")?;
        let on_timeout = required(if_set(params.on_timeout), "params.on_timeout")?;
        let verify = required(if_set(params.verify), "params.verify")?;
        Ok(MigrationParams {
            mode: enumerated::<wire::MigrationMode, _>(mode, "params.mode")?,
            engine: enumerated::<wire::TrackingEngine, _>(params.engine, "params.engine")?,
            downtime_budget_ms: params.downtime_budget_ms,
            timeout_ms: params.timeout_ms,
            on_timeout: enumerated::<wire::OnTimeout, _>(on_timeout, "params.on_timeout")?,
            bandwidth_bytes_per_s: if_set(params.bandwidth_bytes_per_s),
            verify: enumerated::<wire::Verification, _>(verify, "params.verify")?,
        })
    }
}

impl From<MigrationAssignment> for wire::MigrationAssignment {
    fn from(m: MigrationAssignment) -> Self {
        wire::MigrationAssignment {
            migration: m.migration.into(),
            side: wire::Side::from(m.side).into(),
            phase: wire::MigrationPhase::from(m.phase).into(),
            task: Some(m.task.into()),
            peer: m.peer.into(),
            peer_address: m.peer_address.to_string(),
            params: Some(m.params.into()),
            freeze: wire::FreezeTrigger::from(m.freeze).into(),
            peer_lost: m.peer_lost,
            deadline_ms: m.deadline_ms.unwrap_or_default(),
        }
    }
}

impl TryFrom<wire::MigrationAssignment> for MigrationAssignment {
    type Error = ValidationError;
    fn try_from(m: wire::MigrationAssignment) -> Result<Self, ValidationError> {
        Ok(MigrationAssignment {
            migration: parsed(&m.migration, "migration")?,
            side: enumerated::<wire::Side, _>(m.side, "side")?,
            phase: enumerated::<wire::MigrationPhase, _>(m.phase, "phase")?,
            task: required(m.task, "task")?.try_into()?,
            peer: parsed(&m.peer, "peer")?,
            peer_address: parsed(&m.peer_address, "peer_address")?,
            params: required(m.params, "params")?.try_into()?,
            freeze: enumerated::<wire::FreezeTrigger, _>(m.freeze, "freeze")?,
            peer_lost: m.peer_lost,
            deadline_ms: if_set(m.deadline_ms),
        })
    }
}

same_fields!(TransferBytes { memory, files, checkpoint });

same_fields!(PreCopyRound { number, sent_bytes, dirty_bytes, took_us });

impl From<TransferStatus> for wire::TransferStatus {
    fn from(p: TransferStatus) -> Self {
        wire::TransferStatus {
            round: p.round,
            sent: Some(p.sent.into()),
            remaining_bytes: p.remaining_bytes,
            dirty_bytes_per_s: p.dirty_bytes_per_s,
            bandwidth_bytes_per_s: p.bandwidth_bytes_per_s,
            estimated_freeze_us: p.estimated_freeze_us,
            estimated_memory_us: p.estimated_memory_us,
            estimated_files_us: p.estimated_files_us,
            throttle_percent: p.throttle_percent,
        }
    }
}

impl From<wire::TransferStatus> for TransferStatus {
    fn from(p: wire::TransferStatus) -> Self {
        TransferStatus {
            round: p.round,
            sent: p.sent.unwrap_or_default().into(),
            remaining_bytes: p.remaining_bytes,
            dirty_bytes_per_s: p.dirty_bytes_per_s,
            bandwidth_bytes_per_s: p.bandwidth_bytes_per_s,
            estimated_freeze_us: p.estimated_freeze_us,
            estimated_memory_us: p.estimated_memory_us,
            estimated_files_us: p.estimated_files_us,
            throttle_percent: p.throttle_percent,
        }
    }
}

impl From<(MigrationId, TransferStatus)> for wire::MigrationProgress {
    fn from((migration, progress): (MigrationId, TransferStatus)) -> Self {
        wire::MigrationProgress { migration: migration.into(), progress: Some(progress.into()) }
    }
}

impl TryFrom<wire::MigrationProgress> for (MigrationId, TransferStatus) {
    type Error = ValidationError;
    fn try_from(p: wire::MigrationProgress) -> Result<Self, ValidationError> {
        Ok((parsed(&p.migration, "migration")?, required(p.progress, "progress")?.into()))
    }
}

impl From<MigrationStep> for wire::MigrationStep {
    fn from(MigrationStep { side, name, started_us, took_us }: MigrationStep) -> Self {
        wire::MigrationStep { side: wire::Side::from(side).into(), name, started_us, took_us }
    }
}

impl TryFrom<wire::MigrationStep> for MigrationStep {
    type Error = ValidationError;
    fn try_from(step: wire::MigrationStep) -> Result<Self, ValidationError> {
        let wire::MigrationStep { side, name, started_us, took_us } = step;
        Ok(MigrationStep { side: enumerated::<wire::Side, _>(side, "side")?, name, started_us, took_us })
    }
}

impl From<PhaseTime> for wire::PhaseTime {
    fn from(time: PhaseTime) -> Self {
        wire::PhaseTime { phase: wire::MigrationPhase::from(time.phase).into(), at_ms: time.at_ms }
    }
}

/// Converts a migration record to protobuf. Leaves `progress` unset, because the record does not contain it.
/// The caller fills it in.
impl From<Migration> for wire::Migration {
    fn from(m: Migration) -> Self {
        wire::Migration {
            name: m.id.into(),
            task: m.task.into(),
            source: m.source.into(),
            target: m.target.into(),
            epoch: m.epoch.0,
            phase: wire::MigrationPhase::from(m.phase).into(),
            reason: m.reason,
            failure: m.failure.unwrap_or_default(),
            history: m.history.into_iter().map(Into::into).collect(),
            steps: m.stats.steps.into_iter().map(Into::into).collect(),
            bytes: m.stats.bytes.total(),
            memory_bytes: m.stats.memory_bytes,
            freeze_us: m.stats.freeze_us,
            deadline_ms: m.deadline_ms.unwrap_or_default(),
            group: m.group.map(String::from).unwrap_or_default(),
            params: Some(m.params.into()),
            forced: m.forced,
            rounds: m.stats.rounds.into_iter().map(Into::into).collect(),
            sent: Some(m.stats.bytes.into()),
            frozen_bytes: m.stats.frozen_bytes,
            throttle_percent: m.stats.throttle_percent,
            progress: None,
        }
    }
}

fn milestone_to_wire(milestone: Milestone) -> (wire::Milestone, String) {
    match milestone {
        Milestone::Prepared => (wire::Milestone::Prepared, String::new()),
        Milestone::PreCopy => (wire::Milestone::PreCopy, String::new()),
        Milestone::Converged => (wire::Milestone::Converged, String::new()),
        Milestone::Frozen => (wire::Milestone::Frozen, String::new()),
        Milestone::Restored => (wire::Milestone::Restored, String::new()),
        Milestone::Resumed => (wire::Milestone::Resumed, String::new()),
        Milestone::Filled => (wire::Milestone::Filled, String::new()),
        Milestone::Cleaned => (wire::Milestone::Cleaned, String::new()),
        Milestone::Failed { failure } => (wire::Milestone::Failed, failure),
    }
}

fn milestone_from_wire(number: i32, failure: String) -> Result<Milestone, ValidationError> {
    let unknown = |_| ValidationError::field("milestone", format!("unsupported value {number}"));
    match wire::Milestone::try_from(number).map_err(unknown)? {
        wire::Milestone::Unspecified => Err(ValidationError::field("milestone", "is required")),
        wire::Milestone::Prepared => Ok(Milestone::Prepared),
        wire::Milestone::PreCopy => Ok(Milestone::PreCopy),
        wire::Milestone::Converged => Ok(Milestone::Converged),
        wire::Milestone::Frozen => Ok(Milestone::Frozen),
        wire::Milestone::Restored => Ok(Milestone::Restored),
        wire::Milestone::Resumed => Ok(Milestone::Resumed),
        wire::Milestone::Filled => Ok(Milestone::Filled),
        wire::Milestone::Cleaned => Ok(Milestone::Cleaned),
        wire::Milestone::Failed => Ok(Milestone::Failed { failure }),
    }
}

impl From<MigrationReport> for wire::MigrationReport {
    fn from(r: MigrationReport) -> Self {
        let (milestone, failure) = milestone_to_wire(r.milestone);
        wire::MigrationReport {
            migration: r.migration.into(),
            side: wire::Side::from(r.side).into(),
            milestone: milestone.into(),
            failure,
            steps: r.stats.steps.into_iter().map(Into::into).collect(),
            memory_bytes: r.stats.memory_bytes,
            freeze_us: r.stats.freeze_us,
            rounds: r.stats.rounds.into_iter().map(Into::into).collect(),
            sent: Some(r.stats.bytes.into()),
            frozen_bytes: r.stats.frozen_bytes,
            throttle_percent: r.stats.throttle_percent,
        }
    }
}

impl TryFrom<wire::MigrationReport> for MigrationReport {
    type Error = ValidationError;
    fn try_from(r: wire::MigrationReport) -> Result<Self, ValidationError> {
        Ok(MigrationReport {
            migration: parsed(&r.migration, "migration")?,
            side: enumerated::<wire::Side, _>(r.side, "side")?,
            milestone: milestone_from_wire(r.milestone, r.failure)?,
            stats: MigrationStats {
                steps: each(r.steps)?,
                rounds: r.rounds.into_iter().map(Into::into).collect(),
                bytes: r.sent.unwrap_or_default().into(),
                frozen_bytes: r.frozen_bytes,
                memory_bytes: r.memory_bytes,
                freeze_us: r.freeze_us,
                throttle_percent: r.throttle_percent,
            },
        })
    }
}

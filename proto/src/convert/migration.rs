//! Conversions for migrations: parameters, statistics and agent reports.

use dray_model::assignment::{MigrationAssignment, MigrationReport};
use dray_model::ids::MigrationId;
use dray_model::migration::{
    MigrationParams, MigrationStats, MigrationStep, Milestone, PreCopyRound, TransferBytes,
    TransferStatus,
};

use super::{ValidationError, each, enumerated, if_set, parsed, required, same_fields};
use crate::time::{WireTime, from_ms, from_us};
use crate::{internal, v1 as wire};

impl From<MigrationParams> for wire::MigrationParams {
    fn from(params: MigrationParams) -> Self {
        wire::MigrationParams {
            mode: wire::MigrationMode::from(params.mode).into(),
            engine: wire::MigrationEngine::from(params.engine).into(),
            dirty_tracking: wire::DirtyTracking::from(params.dirty_tracking).into(),
            downtime_budget: from_ms(params.downtime_budget_ms),
            max_downtime: params.max_downtime_ms.and_then(from_ms),
            timeout: from_ms(params.timeout_ms),
            stall_timeout: params.is_stall_timeout,
            on_timeout: wire::OnTimeout::from(params.on_timeout).into(),
            bandwidth_bytes_per_second: params.bandwidth_bytes_per_s.unwrap_or_default(),
            verify: wire::Verification::from(params.verify).into(),
            allow_file_renumbering: params.allow_file_renumbering,
        }
    }
}

impl TryFrom<wire::MigrationParams> for MigrationParams {
    type Error = ValidationError;
    fn try_from(params: wire::MigrationParams) -> Result<Self, ValidationError> {
        Ok(MigrationParams {
            mode: enumerated::<wire::MigrationMode, _>(params.mode, "params.mode")?,
            engine: enumerated::<wire::MigrationEngine, _>(params.engine, "params.engine")?,
            dirty_tracking: enumerated::<wire::DirtyTracking, _>(
                params.dirty_tracking,
                "params.dirty_tracking",
            )?,
            downtime_budget_ms: params.downtime_budget.ms(),
            max_downtime_ms: if_set(params.max_downtime.ms()),
            timeout_ms: params.timeout.ms(),
            is_stall_timeout: params.stall_timeout,
            on_timeout: enumerated::<wire::OnTimeout, _>(params.on_timeout, "params.on_timeout")?,
            bandwidth_bytes_per_s: if_set(params.bandwidth_bytes_per_second),
            verify: enumerated::<wire::Verification, _>(params.verify, "params.verify")?,
            allow_file_renumbering: params.allow_file_renumbering,
        })
    }
}

impl From<MigrationAssignment> for internal::MigrationAssignment {
    fn from(m: MigrationAssignment) -> Self {
        internal::MigrationAssignment {
            migration: m.migration.into(),
            side: wire::Side::from(m.side).into(),
            phase: wire::MigrationPhase::from(m.phase).into(),
            task: Some(m.task.into()),
            peer: m.peer.into(),
            peer_address: m.peer_address.to_string(),
            params: Some(m.params.into()),
            freeze: internal::FreezeTrigger::from(m.freeze).into(),
            peer_lost: m.peer_lost,
            deadline_ms: m.deadline_ms.unwrap_or_default(),
            is_optional: m.is_optional,
        }
    }
}

impl TryFrom<internal::MigrationAssignment> for MigrationAssignment {
    type Error = ValidationError;
    fn try_from(m: internal::MigrationAssignment) -> Result<Self, ValidationError> {
        Ok(MigrationAssignment {
            migration: parsed(&m.migration, "migration")?,
            side: enumerated::<wire::Side, _>(m.side, "side")?,
            phase: enumerated::<wire::MigrationPhase, _>(m.phase, "phase")?,
            task: required(m.task, "task")?.try_into()?,
            peer: parsed(&m.peer, "peer")?,
            peer_address: parsed(&m.peer_address, "peer_address")?,
            params: required(m.params, "params")?.try_into()?,
            freeze: enumerated::<internal::FreezeTrigger, _>(m.freeze, "freeze")?,
            peer_lost: m.peer_lost,
            deadline_ms: if_set(m.deadline_ms),
            is_optional: m.is_optional,
        })
    }
}

same_fields!(TransferBytes { memory, files, checkpoint });

impl From<PreCopyRound> for wire::PreCopyRound {
    fn from(PreCopyRound { number, sent_bytes, dirty_bytes, took_us }: PreCopyRound) -> Self {
        wire::PreCopyRound { number, sent_bytes, dirty_bytes, duration: from_us(took_us) }
    }
}

impl From<wire::PreCopyRound> for PreCopyRound {
    fn from(
        wire::PreCopyRound { number, sent_bytes, dirty_bytes, duration }: wire::PreCopyRound,
    ) -> Self {
        PreCopyRound { number, sent_bytes, dirty_bytes, took_us: duration.us() }
    }
}

impl From<TransferStatus> for wire::TransferStatus {
    fn from(p: TransferStatus) -> Self {
        wire::TransferStatus {
            round: p.round,
            sent: Some(p.sent.into()),
            remaining_bytes: p.remaining_bytes,
            compared_bytes: p.compared_bytes,
            dirty_bytes_per_second: p.dirty_bytes_per_s,
            bandwidth_bytes_per_second: p.bandwidth_bytes_per_s,
            estimated_freeze: from_us(p.estimated_freeze_us),
            estimated_memory: from_us(p.estimated_memory_us),
            estimated_files: from_us(p.estimated_files_us),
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
            compared_bytes: p.compared_bytes,
            dirty_bytes_per_s: p.dirty_bytes_per_second,
            bandwidth_bytes_per_s: p.bandwidth_bytes_per_second,
            estimated_freeze_us: p.estimated_freeze.us(),
            estimated_memory_us: p.estimated_memory.us(),
            estimated_files_us: p.estimated_files.us(),
            throttle_percent: p.throttle_percent,
        }
    }
}

impl From<(MigrationId, TransferStatus)> for internal::MigrationProgress {
    fn from((migration, progress): (MigrationId, TransferStatus)) -> Self {
        internal::MigrationProgress { migration: migration.into(), progress: Some(progress.into()) }
    }
}

impl TryFrom<internal::MigrationProgress> for (MigrationId, TransferStatus) {
    type Error = ValidationError;
    fn try_from(p: internal::MigrationProgress) -> Result<Self, ValidationError> {
        Ok((parsed(&p.migration, "migration")?, required(p.progress, "progress")?.into()))
    }
}

impl From<MigrationStep> for wire::MigrationStep {
    fn from(MigrationStep { side, name, started_us, took_us }: MigrationStep) -> Self {
        wire::MigrationStep {
            side: wire::Side::from(side).into(),
            name,
            started_at: from_us(started_us),
            duration: from_us(took_us),
        }
    }
}

impl TryFrom<wire::MigrationStep> for MigrationStep {
    type Error = ValidationError;
    fn try_from(step: wire::MigrationStep) -> Result<Self, ValidationError> {
        let wire::MigrationStep { side, name, started_at, duration } = step;
        let started_us = started_at.us();
        let took_us = duration.us();
        Ok(MigrationStep {
            side: enumerated::<wire::Side, _>(side, "side")?,
            name,
            started_us,
            took_us,
        })
    }
}

fn milestone_to_wire(milestone: Milestone) -> (internal::Milestone, String) {
    match milestone {
        Milestone::Prepared => (internal::Milestone::Prepared, String::new()),
        Milestone::PreCopy => (internal::Milestone::PreCopy, String::new()),
        Milestone::Converged => (internal::Milestone::Converged, String::new()),
        Milestone::Frozen => (internal::Milestone::Frozen, String::new()),
        Milestone::Restored => (internal::Milestone::Restored, String::new()),
        Milestone::Resumed => (internal::Milestone::Resumed, String::new()),
        Milestone::Filled => (internal::Milestone::Filled, String::new()),
        Milestone::Cleaned => (internal::Milestone::Cleaned, String::new()),
        Milestone::Failed { failure } => (internal::Milestone::Failed, failure),
    }
}

fn milestone_from_wire(number: i32, failure: String) -> Result<Milestone, ValidationError> {
    let unknown = |_| ValidationError::field("milestone", format!("unsupported value {number}"));
    match internal::Milestone::try_from(number).map_err(unknown)? {
        internal::Milestone::Unspecified => Err(ValidationError::field("milestone", "is required")),
        internal::Milestone::Prepared => Ok(Milestone::Prepared),
        internal::Milestone::PreCopy => Ok(Milestone::PreCopy),
        internal::Milestone::Converged => Ok(Milestone::Converged),
        internal::Milestone::Frozen => Ok(Milestone::Frozen),
        internal::Milestone::Restored => Ok(Milestone::Restored),
        internal::Milestone::Resumed => Ok(Milestone::Resumed),
        internal::Milestone::Filled => Ok(Milestone::Filled),
        internal::Milestone::Cleaned => Ok(Milestone::Cleaned),
        internal::Milestone::Failed => Ok(Milestone::Failed { failure }),
    }
}

impl From<MigrationReport> for internal::MigrationReport {
    fn from(r: MigrationReport) -> Self {
        let (milestone, failure) = milestone_to_wire(r.milestone);
        internal::MigrationReport {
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
            files_renumbered: r.stats.files_renumbered,
            engine: r.stats.engine.map(wire::MigrationEngine::from).unwrap_or_default().into(),
            engine_reason: r.stats.engine_reason,
            throttle_percent: r.stats.throttle_percent,
        }
    }
}

impl TryFrom<internal::MigrationReport> for MigrationReport {
    type Error = ValidationError;
    fn try_from(r: internal::MigrationReport) -> Result<Self, ValidationError> {
        Ok(MigrationReport {
            migration: parsed(&r.migration, "migration")?,
            side: enumerated::<wire::Side, _>(r.side, "side")?,
            milestone: milestone_from_wire(r.milestone, r.failure)?,
            stats: MigrationStats {
                steps: each(r.steps)?,
                rounds: r.rounds.into_iter().map(Into::into).collect(),
                bytes: r.sent.unwrap_or_default().into(),
                frozen_bytes: r.frozen_bytes,
                files_renumbered: r.files_renumbered,
                engine: enumerated::<wire::MigrationEngine, _>(r.engine, "engine").ok(),
                engine_reason: r.engine_reason,
                memory_bytes: r.memory_bytes,
                freeze_us: r.freeze_us,
                throttle_percent: r.throttle_percent,
            },
        })
    }
}

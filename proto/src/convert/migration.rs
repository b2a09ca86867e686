//! Converts a migration's parameters and statistics for the public API.

use dray_model::migration::{
    MigrationParams, MigrationStep, PreCopyRound, TransferBytes, TransferStatus,
};

use super::same_fields;
use crate::time::{from_ms, from_us};
use crate::v1 as wire;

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

same_fields!(TransferBytes { memory, files, checkpoint });

impl From<PreCopyRound> for wire::PreCopyRound {
    fn from(PreCopyRound { number, sent_bytes, dirty_bytes, took_us }: PreCopyRound) -> Self {
        wire::PreCopyRound { number, sent_bytes, dirty_bytes, duration: from_us(took_us) }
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
            waiting_for: p.waiting_for,
        }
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

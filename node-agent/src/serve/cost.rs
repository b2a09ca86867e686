//! Estimates a migration's pre-copy time and freeze time in advance.
//!
//! ```text
//!                  while running              while frozen
//! pre-copy         memory, files              fixed overhead, shared memory comparison,
//!                                             last dirty pages
//! no tracking      files                      fixed overhead, memory
//! stop-and-copy    nothing                    fixed overhead, memory, files
//! ```
//!
//! The size of the final pre-copy round is unknown in advance, so a pre-copy migration's freeze can
//! take longer than estimated.

use dray_agent_core::converge::ASSUMED_BANDWIDTH;
use dray_agent_core::rate::transfer_time;
use dray_migration::preflight::PreflightReport;
use dray_model::migration::{DirtyTracking, MigrationParams};
use dray_model::spec::MigrationEngine;
use dray_proto::time::from_us;
use dray_proto::v1::{self, MigrationEstimate};

use crate::send::PastCosts;
use crate::transfer::clock::micros;

/// Assumed rate at which a task's shared memory is processed while the task is frozen, in bytes per
/// second. The migration's source compares it to find changes.
const SHARED_MEMORY_BYTES_PER_S: u64 = 5_000_000_000;

/// The inputs for estimating a migration's duration and freeze time: migration parameters,
/// measurements from earlier migrations, and the node's bandwidth limit.
pub(super) struct EstimateInputs {
    pub(super) params: MigrationParams,
    pub(super) engine: MigrationEngine,
    pub(super) past_costs: PastCosts,
    /// Combined bandwidth limit of this node's outgoing migrations, in bytes per second.
    pub(super) node_limit: Option<u64>,
}

/// How a migration's work divides between pre-copy and the freeze.
struct TransferWork {
    /// Sent before the freeze.
    precopy_bytes: u64,
    /// Sent during the freeze.
    frozen_bytes: u64,
    /// Checked for changes during the freeze.
    compared_bytes: u64,
}

/// Estimates the cost of a migration, using the bandwidth measured in earlier migrations to the
/// target or else a default. Bandwidth limits don't apply during the freeze.
pub(super) fn estimate(
    report: &PreflightReport,
    files_bytes: u64,
    inputs: &EstimateInputs,
) -> MigrationEstimate {
    let EstimateInputs { params, engine, past_costs, node_limit } = inputs;
    let full_bandwidth = past_costs.bandwidth.unwrap_or(ASSUMED_BANDWIDTH).max(1);
    let limits = [params.bandwidth_bytes_per_s, *node_limit];
    let bandwidth = limits.into_iter().flatten().fold(full_bandwidth, u64::min).max(1);
    let work = divide_work(report, files_bytes, params);

    let time_us = |bytes, rate| micros(transfer_time(bytes, rate));
    let freeze_us = micros(past_costs.fixed)
        .saturating_add(time_us(work.frozen_bytes, full_bandwidth))
        .saturating_add(time_us(work.compared_bytes, SHARED_MEMORY_BYTES_PER_S));

    MigrationEstimate {
        memory_bytes: report.resident_bytes,
        files_bytes,
        // Unknown: the rate is measured only during a migration.
        dirty_bytes_per_second: 0,
        bandwidth_bytes_per_second: bandwidth,
        precopy: from_us(time_us(work.precopy_bytes, bandwidth)),
        freeze: from_us(freeze_us),
        processes: u32::try_from(report.counts.processes).unwrap_or(u32::MAX),
        engine: v1::MigrationEngine::from(*engine).into(),
        // The caller fills this in.
        engine_reason: String::new(),
    }
}

/// Applies the table in the module's documentation.
fn divide_work(
    report: &PreflightReport,
    files_bytes: u64,
    params: &MigrationParams,
) -> TransferWork {
    let memory_bytes = report.resident_bytes;
    let all_bytes = memory_bytes.saturating_add(files_bytes);
    if !params.mode.has_precopy() {
        return TransferWork { precopy_bytes: 0, frozen_bytes: all_bytes, compared_bytes: 0 };
    }

    match params.dirty_tracking {
        DirtyTracking::SoftDirty | DirtyTracking::WriteProtect => TransferWork {
            precopy_bytes: all_bytes,
            frozen_bytes: 0,
            compared_bytes: report.shared_bytes.min(memory_bytes),
        },
        DirtyTracking::None => TransferWork {
            precopy_bytes: files_bytes,
            frozen_bytes: memory_bytes,
            compared_bytes: 0,
        },
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dray_model::spec::{MigrationMode, OnTimeout};
    use dray_proto::time::WireTime;

    use super::*;

    const MB: u64 = 1_000_000;

    /// Checks the estimate for a task with 90 MB of private memory, 10 MB of shared memory and 20
    /// MB of files, on a 100 MB/s link.
    #[track_caller]
    fn check(mode: MigrationMode, dirty_tracking: DirtyTracking, precopy_ms: u64, freeze_ms: u64) {
        let report = PreflightReport {
            blockers: Vec::new(),
            resident_bytes: 100 * MB,
            shared_bytes: 10 * MB,
            huge_bytes: 0,
            ghost_bytes: 0,
            bits32: None,
            ..PreflightReport::default()
        };

        let params = MigrationParams {
            mode,
            dirty_tracking,
            downtime_budget_ms: 100,
            max_downtime_ms: None,
            allow_file_renumbering: false,
            timeout_ms: 1000,
            is_stall_timeout: false,
            on_timeout: OnTimeout::Cancel,
            bandwidth_bytes_per_s: Some(50 * MB),
            engine: MigrationEngine::Criu,
            verify: dray_model::spec::Verification::State,
        };

        let past_costs = PastCosts { bandwidth: Some(100 * MB), fixed: Duration::from_millis(40) };
        let way =
            EstimateInputs { params, engine: params.engine, past_costs, node_limit: Some(25 * MB) };
        let found = estimate(&report, 20 * MB, &way);
        let found = (found.precopy.ms(), found.freeze.ms(), found.bandwidth_bytes_per_second);
        assert_eq!(found, (precopy_ms, freeze_ms, 25 * MB), "{mode:?} {dirty_tracking:?}");
    }

    #[test]
    fn precopy_freeze_covers_shared_memory_comparison() {
        check(MigrationMode::Auto, DirtyTracking::WriteProtect, 4800, 42);
        check(MigrationMode::PostCopy, DirtyTracking::SoftDirty, 4800, 42);
    }

    #[test]
    fn without_tracking_memory_is_sent_while_frozen() {
        check(MigrationMode::Auto, DirtyTracking::None, 800, 1040);
    }

    #[test]
    fn stop_and_copy_sends_nothing_before_freeze() {
        check(MigrationMode::StopCopy, DirtyTracking::None, 0, 1240);
    }
}

//! Estimates a migration's pre-copy time and freeze time in advance.
//!
//! ```text
//!                  while running              while frozen
//! pre-copy         memory, files              fixed overhead, shared memory comparison, last dirty pages
//! no tracking      files                      fixed overhead, memory
//! stop-and-copy    nothing                    fixed overhead, memory, files
//! ```
//!
//! The size of the final pre-copy round is unknown in advance, so a pre-copy migration's freeze can take
//! longer than estimated.

use crate::send::Known;
use agent_core::converge::BANDWIDTH_ASSUMED;
use agent_core::rate::time;
use container_checkpoint::preflight::Report;
use dray_model::migration::{Engine, Terms};
use dray_proto::v1::Estimate;

/// Assumed throughput for shared memory during the freeze, in bytes per second. The source compares it and
/// the target restores it.
const SHARING: u64 = 1_000_000_000;

/// The inputs of a cost estimate: migration parameters, measurements from earlier migrations, and the node's
/// bandwidth limit.
pub(super) struct Way {
    pub(super) terms: Terms,
    pub(super) known: Known,
    /// Combined bandwidth limit of this node's outgoing migrations, in bytes per second.
    pub(super) node_limit: Option<u64>,
}

/// Bytes sent before the freeze, bytes sent during it, and bytes of shared memory compared during it.
struct Bytes {
    running: u64,
    frozen: u64,
    compared: u64,
}

/// Estimates the cost of a migration, using the bandwidth measured in earlier migrations to the target or
/// else a default. Bandwidth limits don't apply during the freeze.
pub(super) fn estimate(report: &Report, files_bytes: u64, way: &Way) -> Estimate {
    let Way { terms, known, node_limit } = way;
    let free = known.bandwidth.unwrap_or(BANDWIDTH_ASSUMED).max(1);
    let limits = terms.bandwidth_bytes_per_s.into_iter().chain(*node_limit);
    let bandwidth = limits.fold(free, u64::min).max(1);
    let Bytes { running, frozen, compared } = bytes(report, files_bytes, way);
    let fixed_us = u64::try_from(known.fixed.as_micros()).unwrap_or(u64::MAX);
    Estimate {
        memory_bytes: report.resident_bytes,
        files_bytes,
        dirty_bytes_per_s: 0,
        bandwidth_bytes_per_s: bandwidth,
        precopy_us: time_us(running, bandwidth),
        freeze_us: fixed_us.saturating_add(time_us(frozen, free)).saturating_add(time_us(compared, SHARING)),
        processes: u32::try_from(report.processes).unwrap_or(u32::MAX),
    }
}

fn bytes(report: &Report, files_bytes: u64, way: &Way) -> Bytes {
    let memory = report.resident_bytes;
    match (way.terms.mode.has_rounds(), way.terms.engine) {
        (true, Engine::SoftDirty | Engine::WriteProtect) => {
            // If the fixed overhead was measured on this same task, it already includes the time for shared
            // memory.
            let compared = if way.known.is_own { 0 } else { report.shared_bytes.min(memory) };
            Bytes { running: memory.saturating_add(files_bytes), frozen: 0, compared }
        }
        (true, Engine::None) => Bytes { running: files_bytes, frozen: memory, compared: 0 },
        (false, Engine::None | Engine::SoftDirty | Engine::WriteProtect) => {
            Bytes { running: 0, frozen: memory.saturating_add(files_bytes), compared: 0 }
        }
    }
}

fn time_us(bytes: u64, rate: u64) -> u64 {
    u64::try_from(time(bytes, rate).as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::spec::{MigrationMode, OnTimeout};
    use std::time::Duration;

    const MB: u64 = 1_000_000;

    /// Checks the estimate for a task with 90 MB of private memory, 10 MB of shared memory and 20 MB of
    /// files, on a 100 MB/s link.
    #[track_caller]
    fn check(mode: MigrationMode, engine: Engine, is_own: bool, precopy_ms: u64, freeze_ms: u64) {
        let report = Report {
            blockers: Vec::new(),
            processes: 2,
            resident_bytes: 100 * MB,
            shared_bytes: 10 * MB,
            huge_bytes: 0,
            ghost_bytes: 0,
            bits32: None,
            ..Report::default()
        };
        let terms = Terms {
            mode,
            engine,
            downtime_budget_ms: 100,
            timeout_ms: 1000,
            on_timeout: OnTimeout::Cancel,
            bandwidth_bytes_per_s: Some(50 * MB),
            verify: dray_model::spec::Verification::State,
        };
        let known = Known { bandwidth: Some(100 * MB), fixed: Duration::from_millis(40), is_own };
        let way = Way { terms, known, node_limit: Some(25 * MB) };
        let found = estimate(&report, 20 * MB, &way);
        let found = (found.precopy_us / 1000, found.freeze_us / 1000, found.bandwidth_bytes_per_s);
        assert_eq!(found, (precopy_ms, freeze_ms, 25 * MB), "{mode:?} {engine:?}");
    }

    #[test]
    fn with_rounds_the_freeze_is_for_looking_at_shared_memory() {
        check(MigrationMode::Auto, Engine::WriteProtect, false, 4800, 50);
        check(MigrationMode::PostCopy, Engine::SoftDirty, false, 4800, 50);
    }

    #[test]
    fn what_a_task_of_before_took_has_its_shared_memory_in_it() {
        check(MigrationMode::PreCopy, Engine::WriteProtect, true, 4800, 40);
    }

    #[test]
    fn without_an_engine_memory_goes_over_frozen() {
        check(MigrationMode::Auto, Engine::None, false, 800, 1040);
    }

    #[test]
    fn stop_and_copy_carries_nothing_before() {
        check(MigrationMode::StopCopy, Engine::None, false, 0, 1240);
    }
}

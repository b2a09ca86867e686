//! Dirty page tracking uses the best engine that the kernel offers, so that freeze time doesn't
//! depend on memory size. `make test-vm` also runs this test on a kernel that has only soft-dirty
//! bits.

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{ClusterSize, with_cluster};
use dray_e2e::short_or_full;
use dray_e2e::view::Migration;
use dray_migration::DirtyTracking;

use crate::precopy::{LoadFixture, expect_phase};

/// The smallest cluster that suffices, because this test also runs on emulated machines.
const SIZE: ClusterSize = ClusterSize { schedulers: 1, nodes: 3 };
/// Load arguments: dirty 2 MB/s within a 4 MiB working set, regardless of the total memory size.
const WORKING_SET_ARGS: [&str; 2] = ["--hot-mib=4", "--rate=2"];
/// The downtime budget is generous: a 60 ms freeze on real hardware takes half a second under
/// emulation.
const MIGRATION_POLICY: &str = "{ mode: precopy, timeout: 5m, downtimeBudget: 1s }";

#[test]
fn best_available_engine_tracks_dirty_pages() -> Result<()> {
    for mib in [16, short_or_full(64, 256)] {
        with_cluster(&format!("engine-{mib}"), SIZE, |cluster| {
            let size = format!("--mib={mib}");
            let mut scene = LoadFixture::start(
                cluster,
                &[size.as_str(), WORKING_SET_ARGS[0], WORKING_SET_ARGS[1]],
                MIGRATION_POLICY,
            )?;
            let name = scene.start_migration(cluster)?;
            let migration = scene.check_outcome(cluster, &name)?;
            expect_phase(&migration, "cleaned")?;
            check_precopy(&migration, mib << 20).with_context(|| format!("{mib} MiB"))?;

            let stall_us = scene.counting.stats().max_latency_us(0, u64::MAX);
            println!(
                "engine {}: {mib} MiB: {} rounds, frozen {} ms, stall {} ms, {} KiB while frozen",
                migration.params.dirty_tracking,
                migration.rounds.len(),
                migration.freeze_us / 1000,
                stall_us / 1000,
                migration.frozen_bytes >> 10
            );

            scene.finish()
        })?;
    }

    Ok(())
}

/// Checks that the migration used the expected engine, ran several pre-copy rounds, and sent little
/// during the freeze.
fn check_precopy(migration: &Migration, memory_bytes: u64) -> Result<()> {
    let engine = match DirtyTracking::detect() {
        DirtyTracking::WriteProtect => "writeProtect",
        DirtyTracking::SoftDirty => "softDirty",
        DirtyTracking::None => "none",
    };

    ensure!(
        migration.params.dirty_tracking == engine,
        "used engine {} instead of {engine}",
        migration.params.dirty_tracking
    );

    ensure!(migration.rounds.len() > 1, "{:?}", migration.rounds);
    let first = migration.rounds[0].sent_bytes;
    ensure!(first >= memory_bytes, "{first} bytes in the first round");
    ensure!(
        migration.frozen_bytes < 8 << 20,
        "{} bytes sent during the freeze",
        migration.frozen_bytes
    );

    Ok(())
}

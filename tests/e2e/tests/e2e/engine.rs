//! Dirty page tracking uses the best engine that the kernel offers, so that freeze time doesn't depend on
//! memory size. `make test-vm` also runs this test on a kernel that has only soft-dirty bits.

use crate::precopy::{Scene, expect};
use anyhow::{Context, Result, ensure};
use container_checkpoint::Engine;
use dray_e2e::cluster::{Size, with};
use dray_e2e::view::Migration;

/// The smallest cluster that suffices, because this test also runs on emulated machines.
const SIZE: Size = Size { schedulers: 1, nodes: 3 };
/// Load arguments: dirty 2 MB/s within a 4 MiB working set, regardless of the total memory size.
const HOT: [&str; 2] = ["--hot-mib=4", "--rate=2"];
/// The downtime budget is generous: a 60 ms freeze on real hardware takes half a second under emulation.
const POLICY: &str = "{ mode: precopy, timeout: 5m, downtimeBudget: 1s }";

#[test]
fn what_the_kernel_offers_finds_changed_memory() -> Result<()> {
    for mib in [16, 256] {
        with(&format!("engine-{mib}"), SIZE, |cluster| {
            let size = format!("--mib={mib}");
            let mut scene = Scene::set(cluster, &[size.as_str(), HOT[0], HOT[1]], POLICY)?;
            let name = scene.begin(cluster)?;
            let migration = scene.outcome(cluster, &name)?;
            expect(&migration, "cleaned")?;
            was_copied(&migration, mib << 20).with_context(|| format!("{mib} MiB"))?;
            let stall_us = scene.counting.tally().longest_stall_us(0, u64::MAX);
            println!(
                "engine {}: {mib} MiB: {} rounds, frozen {} ms, stall {} ms, {} KiB while frozen",
                migration.terms.engine,
                migration.rounds.len(),
                migration.freeze_us / 1000,
                stall_us / 1000,
                migration.frozen_bytes >> 10
            );
            scene.end()
        })?;
    }
    Ok(())
}

/// Checks that the migration used the expected engine, ran several pre-copy rounds, and sent little during
/// the freeze.
fn was_copied(migration: &Migration, memory_bytes: u64) -> Result<()> {
    let engine = match Engine::detect() {
        Engine::WriteProtect => "writeProtect",
        Engine::SoftDirty => "softDirty",
        Engine::None => "none",
    };
    ensure!(migration.terms.engine == engine, "used engine {} instead of {engine}", migration.terms.engine);
    ensure!(migration.rounds.len() > 1, "{:?}", migration.rounds);
    let first = migration.rounds[0].sent_bytes;
    ensure!(first >= memory_bytes, "{first} bytes in the first round");
    ensure!(migration.frozen_bytes < 8 << 20, "{} bytes sent during the freeze", migration.frozen_bytes);
    Ok(())
}

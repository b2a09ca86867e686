//! Measures volume usage and disk pressure on this node.
//!
//! A migration writes a little on the source: the CRIU log, and the journal of each volume that it
//! freezes. The agent therefore keeps a ballast file, which it truncates when a task has to migrate
//! off a full disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dray_agent_core::disk::{ballast_bytes, is_under_pressure};
use dray_model::assignment::Assignment;
use dray_model::migration::Side;
use dray_proto::internal::MeasureVolumesResponse;
use dray_proto::v1::VolumeUsage;
use dray_volume::{usage, usage_at_rest};
use rustix::fs::{FallocateFlags, fallocate};

use super::VolumeService;
use crate::instance::local_volume;
use crate::machine::Machine;

/// Interval between checks of the disk's free space. A check is cheap, and a fast disk fills by a
/// gigabyte meanwhile.
const PRESSURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Measures the usage of the volumes in the given directories, skipping any that can't be read.
pub(crate) fn measure(machine: &Machine, dirs: Vec<String>) -> MeasureVolumesResponse {
    let measured =
        dirs.into_iter().filter_map(|dir| measure_one(machine, &dir).map(|usage| (dir, usage)));
    MeasureVolumesResponse { usage: measured.collect() }
}

fn measure_one(machine: &Machine, dir: &str) -> Option<VolumeUsage> {
    let local = local_volume(machine, &dir.parse().ok()?);
    let found = usage(&local.image(), &local.mount_point())
        .or_else(|_| usage_at_rest(&local.image()))
        .ok()?;

    Some(VolumeUsage {
        size_bytes: local.image().metadata().ok()?.len(),
        used_bytes: found.used_bytes,
        free_bytes: found.free_bytes,
        used_inodes: found.used_inodes,
        free_inodes: found.free_inodes,
    })
}

/// Publishes whether the node is under disk pressure, and maintains the ballast file, which
/// reserves the disk space needed to migrate a task off a full disk. Runs until the agent exits.
pub(super) async fn watch_pressure(
    VolumeService { machine, node, disk_pressure, .. }: &VolumeService,
) {
    let is_source =
        |assigned: &Assignment| assigned.migrations.values().any(|m| m.side == Side::Source);
    let mut assignment = node.watch_assignment();
    loop {
        let seen = assignment.borrow_and_update().clone();
        let is_task_leaving = is_source(&seen);
        // This is `None` until the first measurement.
        let had_pressure = *disk_pressure.borrow();
        let check = move |machine: &Machine| {
            adjust_ballast_and_measure(machine, had_pressure == Some(true), is_task_leaving)
        };

        match machine.blocking(check).await {
            Ok(has_pressure) if had_pressure != Some(has_pressure) => {
                if has_pressure {
                    tracing::warn!("disk pressure: less than `limits.disk_reserve` is free");
                }
                disk_pressure.send_replace(Some(has_pressure));
            }
            Ok(_) => {}
            Err(error) => tracing::debug!("failed to measure the disk's free space: {error:#}"),
        }

        // Check again early if a migration from this node starts or ends. The source learns of a
        // migration before the target is prepared, so the ballast is freed before the source's
        // first write. Under pressure, any change of the assignment may have freed space.
        let has_pressure = *disk_pressure.borrow() == Some(true);
        let changed = assignment.wait_for(|now| {
            is_source(now) != is_task_leaving || (has_pressure && !Arc::ptr_eq(now, &seen))
        });
        if let Ok(Err(_closed)) = tokio::time::timeout(PRESSURE_CHECK_INTERVAL, changed).await {
            // The agent is exiting.
            return;
        }
    }
}

/// Resizes the ballast file if necessary. Returns whether the disk is under pressure.
fn adjust_ballast_and_measure(
    machine: &Machine,
    was_under_pressure: bool,
    is_task_leaving: bool,
) -> anyhow::Result<bool> {
    let reserve = &machine.limits.reserve;
    let free_bytes = reserve.free_bytes()?;
    if let Some(bytes) = ballast_bytes(is_task_leaving, free_bytes, reserve.bytes)
        && let Err(error) = resize_ballast(&machine.config.data_dir.join("ballast"), bytes)
    {
        tracing::debug!("failed to resize the ballast file: {error}");
    }
    Ok(is_under_pressure(was_under_pressure, free_bytes, reserve.bytes))
}

fn resize_ballast(path: &Path, bytes: u64) -> io::Result<()> {
    let present = path.metadata().map_or(0, |file| file.len());
    if present == bytes {
        return Ok(());
    }

    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    if bytes > 0 {
        fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
    }

    Ok(())
}

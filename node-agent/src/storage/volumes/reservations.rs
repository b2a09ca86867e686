//! Keeps the disk space that this node's volumes and replicas have reserved from all others
//! ([`dray_agent_core::disk`]).
//!
//! A volume normally gets its space when it is created, arrives or grows. This module covers the
//! rest: thin volumes, volumes of earlier releases, imports, changed reservations, and the holes
//! that fstrim(8) makes.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::{Result, anyhow};
use dray_agent_core::disk::{DiskLimits, ThinUsage};
use dray_model::VolumeDir;
use dray_model::assignment::Assignment;
use dray_volume::{self as volume, MountError};

use super::VolumeService;
use crate::instance::{InstanceContainer, LocalVolume, local_volume, thick_bytes, writable_layer};
use crate::machine::Machine;

/// Within one interval, each thin volume and writable layer may take all of the free space. A fast
/// disk fills by a gigabyte meanwhile, which `limits.disk_reserve` absorbs.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What one pass has found.
#[derive(Default)]
struct Findings {
    /// The volumes that have all of their space.
    thick: BTreeSet<VolumeDir>,
    /// The volumes that lack space, each with the reason.
    shortages: BTreeMap<VolumeDir, String>,
}

/// Runs until the agent exits.
pub(super) async fn run(VolumeService { machine, node, .. }: &VolumeService) {
    let mut assignment = node.watch_assignment();
    let mut before = Findings::default();
    loop {
        let assigned = assignment.borrow_and_update().clone();
        let seen = assigned.clone();
        let were_thick = before.thick.clone();
        match machine.blocking(move |machine| enforce(machine, &assigned, &were_thick)).await {
            Ok(found) => {
                for (dir, reason) in &found.shortages {
                    if !before.shortages.contains_key(dir) {
                        node.warn(None, "VolumeNotReserved", describe_shortage(dir, reason));
                    }
                }
                before = found;
            }
            Err(error) => tracing::debug!("failed to enforce volumes' reservations: {error:#}"),
        }

        let changed = assignment.wait_for(|now| now.reservations != seen.reservations);
        if let Ok(Err(_closed)) = tokio::time::timeout(CHECK_INTERVAL, changed).await {
            return;
        }
    }
}

fn describe_shortage(dir: &VolumeDir, reason: &str) -> String {
    format!(
        "volume {dir} doesn't have the space that it reserves, so a full disk can make it lose \
         writes; free some space, or move a volume to another node: {reason}"
    )
}

/// Allocates the thick volumes, and then divides the remaining space.
fn enforce(
    machine: &Machine,
    assignment: &Assignment,
    were_thick: &BTreeSet<VolumeDir>,
) -> Result<Findings> {
    let mut found = Findings::default();
    let mut thin = Vec::new();
    for (dir, &reserved_bytes) in &assignment.reservations {
        let local = local_volume(machine, dir);
        // Whatever creates an image also allocates it.
        let Ok(image) = local.image().metadata() else { continue };
        let usage = ThinUsage {
            reserved_bytes,
            allocated_bytes: image.blocks() * 512,
            used_bytes: local.used_bytes(),
        };

        if thick_bytes(machine, image.len(), reserved_bytes).is_none() {
            log_failure(volume::make_thin(&local.image(), &local.mount_point()));
            thin.push((local, usage));
            continue;
        }

        // A migration would take the allocation for another program's write.
        if assignment.migrates_into(dir) {
            continue;
        }
        if were_thick.contains(dir) {
            // The space of its holes was the volume's a moment ago, however little else is free.
            log_failure(volume::allocate(&local.image(), image.len(), 0).map_err(MountError::from));
        }
        if let Err(error) = local.allocate(machine, image.len(), reserved_bytes) {
            found.shortages.insert(dir.clone(), format!("{:#}", anyhow!(error)));
        }

        // A shortage may only concern a pending growth.
        if found.shortages.contains_key(dir) && usage.allocated_bytes < image.len() {
            // A promise of more than is free would stop every container's writes.
            thin.push((local, ThinUsage { reserved_bytes: 0, ..usage }));
        } else {
            found.thick.insert(dir.clone());
            log_failure(volume::keep_thick(&local.mount_point()));
            log_failure(volume::limit(&local.image(), &local.mount_point(), u64::MAX));
        }
    }

    divide_free_space(machine, assignment, &thin)?;
    Ok(found)
}

/// Sets aside what the `thin` volumes have reserved, and limits them and the writable layers to the
/// rest.
fn divide_free_space(
    machine: &Machine,
    assignment: &Assignment,
    thin: &[(LocalVolume, ThinUsage)],
) -> Result<()> {
    let reserve = &machine.limits.reserve;
    let had_promised = reserve.promised_bytes() > 0;
    reserve
        .promise(thin.iter().map(|(_, usage)| usage.promised_bytes()).fold(0, u64::saturating_add));

    let limits = DiskLimits { reserve_bytes: reserve.bytes };
    let free_bytes = reserve.free_bytes()?;
    for (local, usage) in thin {
        let limit_bytes = limits.volume_limit_bytes(*usage, free_bytes);
        log_failure(volume::limit(&local.image(), &local.mount_point(), limit_bytes));
    }

    if reserve.promised_bytes() > 0 {
        limit_layers(machine, assignment, |layer| limits.layer_limit_bytes(layer, free_bytes));
    } else if had_promised {
        limit_layers(machine, assignment, |_| u64::MAX);
    }
    Ok(())
}

fn limit_layers(machine: &Machine, assignment: &Assignment, limit: impl Fn(ThinUsage) -> u64) {
    for task in assignment.tasks.values() {
        for (member, _) in InstanceContainer::containers(&task.instance(), task) {
            let layer = writable_layer(machine, &member);
            // A container that is being created or removed has no layer.
            let Ok(found) = volume::usage(&layer.image(), &layer.files()) else { continue };

            let usage = ThinUsage {
                reserved_bytes: 0,
                allocated_bytes: found.disk_bytes,
                used_bytes: found.used_bytes,
            };
            log_failure(layer.limit(limit(usage).min(machine.limits.container_files_bytes)));
        }
    }
}

/// The next pass tries again. A volume that isn't mounted needs no settings.
fn log_failure(result: Result<(), MountError>) {
    match result {
        Ok(()) | Err(MountError::NotMounted { .. }) => {}
        Err(error) => tracing::trace!("failed to adjust a file system: {:#}", anyhow!(error)),
    }
}

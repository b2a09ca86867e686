//! Operator errors on the control plane. Once the cluster has converged, a simulated operator wipes
//! scheduler disks, restores stale backups and bootstraps again, in any order. No container may
//! stop, and no task may run twice. Finally the operator restores the newest data, as
//! `docs/recovery.md` describes, and the cluster must converge with the same containers.

use std::collections::BTreeMap;

use dray_model::InstanceId;
use dray_scheduler_core::state::ClusterIdentity;

use super::World;
use crate::kernel::ContainerState;
use crate::node::Node;
use crate::scheduler::{Disk, Scheduler};
use crate::violation::InvariantViolation;

/// State of the operator error phase: the available backups, and the containers that must survive.
#[derive(Debug, Default)]
pub struct OperatorErrors {
    /// Backups of all scheduler disks, taken at different times.
    backups: Vec<BTreeMap<u64, Disk>>,
    /// The newest disk contents that the operator could restore.
    newest: Disk,
    /// The log identity of `newest`, and the term and index of its last entry.
    newest_log: Option<(ClusterIdentity, (u64, u64))>,
    /// Node, instance and execution ID of every container at the start of the operator error phase.
    containers: Option<Vec<(u64, InstanceId, u64)>>,
    may_lose_writes: bool,
}

#[derive(Debug, Clone, Copy)]
enum OperatorError {
    Wipe,
    /// Restores the backup with this index.
    RestoreBackup(usize),
    /// Stops the scheduler long enough that it misses log entries.
    Stop,
}

impl OperatorErrors {
    /// Takes a backup of every scheduler.
    pub fn back_up_disks(&mut self, schedulers: &BTreeMap<u64, Scheduler>) {
        self.backups
            .push(schedulers.iter().map(|(id, scheduler)| (*id, scheduler.copy_disk())).collect());
    }

    /// Whether the operator error phase has started, that is, [`run`] has been called.
    pub fn has_started(&self) -> bool {
        self.containers.is_some()
    }

    /// Whether losing acknowledged writes is excused: only after a backup restore or a new
    /// bootstrap, never by wiped disks alone.
    pub fn may_lose_writes(&self) -> bool {
        self.may_lose_writes
    }

    /// Checks that every container that ran before the operator errors still runs, on any node.
    pub fn check(&self, nodes: &BTreeMap<u64, Node>) -> Result<(), InvariantViolation> {
        for (node, instance, life) in self.containers.iter().flatten() {
            // A scheduled checkpoint may freeze the container briefly, and the balancer may migrate
            // it.
            let is_alive = |state| {
                matches!(
                    state,
                    ContainerState::Running | ContainerState::Frozen | ContainerState::Held
                )
            };

            let mut containers = nodes.values().flat_map(|node| node.kernel.containers.values());
            if !containers
                .any(|container| container.execution_id == *life && is_alive(container.state))
            {
                return Err(InvariantViolation::StoppedByOperatorError {
                    instance: instance.clone(),
                    node: *node,
                });
            }
        }

        Ok(())
    }
}

/// Bootstraps a new cluster on some of the schedulers that have no data.
fn bootstrap(world: &mut World) -> Result<(), InvariantViolation> {
    for scheduler in
        world.schedulers.values_mut().filter(|scheduler| scheduler.empty_nonce().is_some())
    {
        if world.fabric.rng.chance(400) {
            world.operator_errors.may_lose_writes = true;
            scheduler.bootstrap(&mut world.fabric)?;
        }
    }
    Ok(())
}

/// Injects a few operator errors, then restores the newest data on all schedulers. Fails on the
/// first invariant violation.
pub fn run(world: &mut World) -> Result<(), InvariantViolation> {
    let containers = world.nodes.values().flat_map(|node| {
        node.kernel
            .containers
            .iter()
            .map(|(id, container)| (node.id, id.clone(), container.execution_id))
    });
    world.operator_errors.containers = Some(containers.collect());

    for scheduler in world.schedulers.values_mut() {
        scheduler.is_tampered_with = true;
    }

    for _ in 0..world.fabric.rng.range(1..5) {
        world.operator_errors.back_up_disks(&world.schedulers);
        keep_newest(world);
        inject_error(world);
        run_for(world, 4_000..8_000)?;
        bootstrap(world)?;
        run_for(world, 1..12_000)?;
    }

    keep_newest(world);
    world.fabric.note(|| "operator restores the newest data".into());
    for scheduler in world.schedulers.values_mut() {
        scheduler.replace_disk(world.operator_errors.newest.clone(), 1_000, &mut world.fabric);
    }

    Ok(())
}

fn run_for(world: &mut World, ms: std::ops::Range<u64>) -> Result<(), InvariantViolation> {
    let end_ms = world.fabric.now_ms + world.fabric.rng.range(ms);
    world.run_until(end_ms)
}

/// Saves the most advanced log that contains every position the nodes have seen: either a running
/// scheduler's, or the one saved earlier.
fn keep_newest(world: &mut World) {
    let World { nodes, schedulers, operator_errors, .. } = world;
    let is_complete = |identity: &ClusterIdentity| {
        let has_all =
            nodes.values().all(|node| identity.check_contains(node.seen().as_ref()).is_ok());
        has_all && identity.hold().is_none()
    };

    for scheduler in schedulers.values() {
        let Some(replica) = &scheduler.replica else { continue };
        let identity = replica.state().identity();
        let last = replica.last_entry();
        let kept =
            operator_errors.newest_log.as_ref().filter(|(identity, _)| is_complete(identity));
        if is_complete(identity) && kept.is_none_or(|(_, kept)| last >= *kept) {
            operator_errors.newest = scheduler.copy_disk();
            operator_errors.newest_log = Some((identity.clone(), last));
        }
    }
}

/// Applies one random kind of operator error to one, two or all three schedulers.
fn inject_error(world: &mut World) {
    let World { fabric, operator_errors, schedulers, .. } = world;
    let copy =
        usize::try_from(fabric.rng.range(0..operator_errors.backups.len() as u64)).unwrap_or(0);
    let kinds = [
        OperatorError::Wipe,
        OperatorError::RestoreBackup(copy),
        OperatorError::RestoreBackup(copy),
        OperatorError::Stop,
    ];
    let accident = fabric.rng.pick(&kinds).unwrap_or(OperatorError::Wipe);

    let affected = if fabric.rng.chance(300) { 0b111 } else { fabric.rng.range(1..8) };
    for scheduler in
        schedulers.values_mut().filter(|scheduler| affected >> (scheduler.id - 1) & 1 == 1)
    {
        fabric.note(|| format!("operator error on scheduler-{}: {accident:?}", scheduler.id));
        let away_ms = fabric.rng.range(100..3_500);
        match accident {
            OperatorError::Wipe => scheduler.replace_disk(Disk::default(), away_ms, fabric),
            OperatorError::RestoreBackup(copy) => {
                operator_errors.may_lose_writes = true;
                scheduler.replace_disk(
                    operator_errors.backups[copy][&scheduler.id].clone(),
                    away_ms,
                    fabric,
                );
            }
            OperatorError::Stop => scheduler.crash(Some(20_000), fabric),
        }
    }
}

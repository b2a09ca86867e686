//! The loss of two schedulers or of all, in the middle of the usual faults. A simulated operator
//! recovers the survivor or restores a backup of any age, and resumes the cluster as
//! `docs/recovery.md` describes.

use dray_model::Volume;
use dray_scheduler_core::{Op, RaftReplica};

use crate::names::number_of;
use crate::scheduler::Scheduler;
use crate::violation::InvariantViolation;
use crate::world::World;

/// How long the operator may need for each step, including the faults that delay it.
const STEP_TIMEOUT_MS: u64 = 200_000;
/// How long faults go on while the operator works.
const FAULTS_MS: u64 = 30_000;

/// Returns a backup from the scheduler with the newest state.
pub fn back_up(world: &World) -> Option<Vec<u8>> {
    let replicas = world.schedulers.values().filter_map(Scheduler::durable_replica);
    let newest = replicas.filter(|one| has_data(one)).max_by_key(|one| one.state().applied())?;
    Some(newest.draft().finish().ok()?.bytes.to_vec())
}

/// Runs one disaster on a cluster that has converged, until it has converged again.
pub fn run(world: &mut World, mut backups: Vec<Vec<u8>>) -> Result<(), InvariantViolation> {
    world.restart_faults();
    for _ in 0..2 {
        backups.extend(back_up(world));
        run_for(world, 1..12_000)?;
    }

    let machine = world.fabric.rng.range(1..4);
    let loses_quorum = |replica: &RaftReplica| replica.state().members().voters().count() == 3;
    let can_recover = world.schedulers[&machine].durable_replica().is_some_and(loses_quorum)
        && world.fabric.rng.chance(400);
    let backup = world.fabric.rng.pick(&backups);
    world.has_lost_log = true;
    world.check.lost_generation = Some(1);
    world.fabric.note(|| "schedulers are lost for good".into());

    for scheduler in world.schedulers.values_mut().filter(|one| one.id != machine || !can_recover) {
        scheduler.reinstall(&mut world.fabric);
    }

    repeat(world, "the cluster was not taken over", |world| {
        take_over(world, machine, backup.as_deref())
    })?;
    repeat(world, "the cluster was not resumed", |world| Ok(resume(world)))?;
    run_for(world, 1..15_000)?;
    world.stop_faults();
    repeat(world, "missing data was not deleted", |world| Ok(delete_missing_data(world)))?;

    world.converge()
}

fn has_data(replica: &RaftReplica) -> bool {
    replica.state().identity().cluster().is_some()
}

fn run_for(world: &mut World, ms: std::ops::Range<u64>) -> Result<(), InvariantViolation> {
    let end_ms = world.fabric.now_ms + world.fabric.rng.range(ms);
    world.run_until(end_ms)
}

/// Repeats one of the operator's steps until it returns true.
fn repeat(
    world: &mut World,
    failure: &str,
    step: impl Fn(&mut World) -> Result<bool, InvariantViolation>,
) -> Result<(), InvariantViolation> {
    let started_ms = world.fabric.now_ms;
    while !step(world)? {
        run_for(world, 100..3_000)?;
        match world.fabric.now_ms - started_ms {
            STEP_TIMEOUT_MS.. => {
                return Err(InvariantViolation::NotConverged { what: failure.into() });
            }
            FAULTS_MS.. if !world.user.quiet => world.stop_faults(),
            _ => {}
        }
    }

    Ok(())
}

fn take_over(
    world: &mut World,
    machine: u64,
    backup: Option<&[u8]>,
) -> Result<bool, InvariantViolation> {
    let mut replicas = world.schedulers.values().filter_map(Scheduler::durable_replica);
    if replicas.any(|one| one.state().identity().is_on_hold()) {
        return Ok(true);
    }

    let Some(scheduler) = world.schedulers.get_mut(&machine) else { return Ok(false) };
    if let Some(replica) = scheduler.durable_replica().filter(|replica| replica.leader().is_none())
    {
        let backup = backup.filter(|_| !has_data(replica));
        scheduler.take_over(backup, &mut world.fabric)?;
    }

    Ok(false)
}

/// Confirms the differences once all nodes have reported, except those that are off.
fn resume(world: &mut World) -> bool {
    let missing = world.latest().map(|state| state.missing_nodes()).unwrap_or_default();
    if missing.iter().all(|node| number_of(node).is_some_and(|id| world.nodes[&id].off)) {
        request(
            world,
            &Op::ResumeCluster { ignore_missing_nodes: !missing.is_empty(), etag: None },
        );
    }
    world.check.lost_generation.is_none()
}

/// Deletes the volumes and checkpoints that no node has. The simulation has no found volumes to
/// attach.
fn delete_missing_data(world: &mut World) -> bool {
    let Some(state) = world.latest() else { return false };
    let volumes = state
        .volumes()
        .records()
        .values()
        .filter(|one| world.check.missing_volumes.contains(&one.dir));

    let volumes = volumes.flat_map(|Volume { id, .. }| {
        [
            Op::DeleteWorkload { name: id.task.workload.clone(), volumes: true },
            Op::DeleteVolume { id: id.clone() },
        ]
    });

    let checkpoints = state
        .checkpoints()
        .values()
        .filter(|one| one.is_ready() && world.check.deleted_checkpoints.contains(&one.name));
    let ops: Vec<Op> = volumes
        .chain(checkpoints.map(|one| Op::DeleteCheckpoint { name: one.name.clone() }))
        .collect();
    for op in ops.iter() {
        request(world, op);
    }

    ops.is_empty()
}

/// Sends an operation to whichever scheduler leads.
pub(crate) fn request(world: &mut World, op: &Op) {
    for leader in world
        .schedulers
        .values_mut()
        .filter(|one| one.durable_replica().is_some_and(RaftReplica::is_active_leader))
    {
        leader.request(op.clone(), &mut world.fabric);
    }
}

//! Day-two operations: a user combines features at random while faults go on, and afterwards
//! nothing may be [stuck](crate::liveness).

mod manifests;

use std::time::Duration;

use dray_model::maintenance::{MaintenancePhase, MaintenanceSpec};
use dray_scheduler_core::command::{MaintenanceChange, Op};
use dray_scheduler_core::maintenance::{
    self, AgentAnswer, AgentQuestion, MaintenanceAction, Observation,
};

use crate::disaster::request;
use crate::events::{Fault, Host};
use crate::liveness;
use crate::names::{DAEMON, name, number_of, workload};
use crate::violation::InvariantViolation;
use crate::world::World;
use crate::world::faults::inject;

const STEP_MS: u64 = 500;
const OPERATIONS: u32 = 8;
/// How long the cluster may take to settle once the faults have stopped.
const SETTLE_TIMEOUT_MS: u64 = 600_000;
/// How long the cluster must stay settled.
const SETTLED_MS: u64 = 3_000;
const OUTAGE_MS: u64 = 50_000;

/// Runs the operations on a cluster that has converged.
pub fn run(world: &mut World) -> Result<(), InvariantViolation> {
    world.user.counter_only = true;
    // A request is lost if an election is under way.
    for _ in 0..SETTLE_TIMEOUT_MS / STEP_MS {
        if world.latest().is_some_and(|state| state.workload(&workload(DAEMON)).is_some()) {
            break;
        }
        for op in manifests::initial(&mut world.fabric.rng) {
            request(world, &op);
        }
        step(world)?;
    }
    settle(world)?;

    if world.fabric.rng.chance(500) {
        world.restart_faults();
    }
    for _ in 0..OPERATIONS {
        let op = random_op(world);
        request(world, &op);
        for _ in 0..world.fabric.rng.range(1..14) {
            step(world)?;
        }
    }
    world.stop_faults();
    settle(world)?;

    for id in 1..=world.nodes.len() as u64 {
        request(world, &Op::Uncordon { node: name(id) });
    }
    settle(world)?;

    if world.fabric.rng.chance(500) { upgrade(world) } else { lose_leader(world) }
}

fn random_op(world: &mut World) -> Op {
    let rng = &mut world.fabric.rng;
    let node = name(rng.range(1..world.nodes.len() as u64 + 1));
    match rng.range(0..10) {
        0 | 1 => Op::Drain { node },
        2 => Op::Uncordon { node },
        3 => start_maintenance(world),
        _ => manifests::random(rng),
    }
}

fn start_maintenance(world: &mut World) -> Op {
    let spec = MaintenanceSpec {
        command: None,
        reboot: true,
        step_timeout: Duration::from_secs(60),
        connections_timeout: Duration::from_secs(10),
        cut_connections: false,
        allow_outage: true,
        allow_stop: world.fabric.rng.chance(500),
    };

    let nodes =
        world.latest().map(|state| maintenance::order(state, state.nodes().values().take(4)));
    Op::Maintain(MaintenanceChange::Start { spec, nodes: nodes.unwrap_or_default() })
}

/// Rolls out an upgrade after which a machine can't start its daemon.
fn upgrade(world: &mut World) -> Result<(), InvariantViolation> {
    world.has_bad_upgrade = true;
    let start = start_maintenance(world);
    request(world, &Op::Maintain(MaintenanceChange::Cancel));
    request(world, &start);
    settle(world)?;

    match world.nodes.values().filter(|node| node.is_broken).count() {
        0 | 1 => Ok(()),
        broken => Err(InvariantViolation::NotConverged {
            what: format!("a maintenance broke {broken} machines"),
        }),
    }
}

/// Restarts an agent or cuts its link while all schedulers are down.
fn lose_leader(world: &mut World) -> Result<(), InvariantViolation> {
    // A node that lost the leader well before the others can't rule out that it was declared lost.
    if !world.nodes.values().all(|node| node.is_in_contact(world.fabric.now_ms)) {
        return Ok(());
    }

    let start_ms = world.fabric.now_ms;
    for scheduler in world.schedulers.values_mut() {
        scheduler.crash(Some(OUTAGE_MS), &mut world.fabric);
    }
    world.run_until(start_ms + 12_000)?;

    let node = world.fabric.rng.range(1..world.nodes.len() as u64 + 1);
    let fault = if world.fabric.rng.chance(500) {
        Fault::KillAgent(node)
    } else {
        Fault::Isolate(Host::Node(node))
    };
    inject(world, fault);
    world.run_until(start_ms + 18_000)?;
    inject(world, Fault::Heal);
    world.run_until(start_ms + OUTAGE_MS - 1_000)?;

    match liveness::frozen(world) {
        Some(what) => {
            Err(InvariantViolation::NotConverged { what: format!("without a leader, {what}") })
        }
        None => Ok(()),
    }
}

fn settle(world: &mut World) -> Result<(), InvariantViolation> {
    let start_ms = world.fabric.now_ms;
    let mut stuck_ms = start_ms;
    while world.fabric.now_ms < stuck_ms + SETTLED_MS {
        step(world)?;
        if let Some(what) = liveness::stuck(world) {
            stuck_ms = world.fabric.now_ms;
            if stuck_ms > start_ms + SETTLE_TIMEOUT_MS {
                return Err(InvariantViolation::NotConverged { what });
            }
        }
    }

    Ok(())
}

fn step(world: &mut World) -> Result<(), InvariantViolation> {
    if let Some(MaintenanceAction::Propose(change)) = drive_maintenance(world) {
        request(world, &Op::Maintain(change));
    }
    world.run_until(world.fabric.now_ms + STEP_MS)
}

/// Stands in for the leader's maintenance controller and for the agent that it calls.
fn drive_maintenance(world: &mut World) -> Option<MaintenanceAction> {
    let state = world.latest()?.clone();
    let running = state.maintenance().filter(|open| open.phase == MaintenancePhase::Running)?;
    let node = world.nodes.get_mut(&number_of(running.current()?)?)?;

    let mut seen =
        Observation { healthy: state.members().voters().collect(), ..Observation::default() };
    let question = if node.up { maintenance::question(&state, running, &seen) } else { None };
    match question {
        Some(AgentQuestion::Connections) => seen.answer = Some(AgentAnswer::Done),
        Some(AgentQuestion::Run(_)) if node.about().boot_id == running.boot_id => {
            node.is_broken = world.has_bad_upgrade;
            node.reboot(&mut world.fabric);
        }
        Some(AgentQuestion::Run(_)) | None => {}
    }

    maintenance::decide(&state, running, &seen, state.clock_ms())
}

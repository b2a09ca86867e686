//! A simulated operator who makes each of the three scheduler machines a member, and replaces the
//! members that are to retire. Several may retire at once, so the cluster has from one to three
//! voters.

use dray_scheduler_core::membership::MembershipChange;
use dray_scheduler_core::{RaftReplica, State};

use super::World;
use crate::events::Host;
use crate::scheduler::{Scheduler, machine_of};
use crate::violation::InvariantViolation;

/// Takes the next step for each machine. Every step may be lost or refused, and is then repeated.
pub(super) fn step(world: &mut World) -> Result<(), InvariantViolation> {
    (1..=3).try_for_each(|machine| step_machine(world, machine))
}

fn step_machine(world: &mut World, machine: u64) -> Result<(), InvariantViolation> {
    let own = &world.schedulers[&machine];
    let id = own.member_id;
    let others = world.schedulers.values().filter(|other| other.id != machine);
    let is_removed =
        others.filter_map(durable_state).any(|state| state.members().removed().contains(&id));

    if is_removed {
        // The removed scheduler runs on for a while.
        if world.fabric.rng.chance(100) {
            world.fabric.replaced_schedulers += 1;
            world.schedulers.entry(machine).and_modify(|own| own.reinstall(&mut world.fabric));
        }
        return Ok(());
    }

    let leads = |one: &&Scheduler| one.durable_replica().is_some_and(RaftReplica::is_active_leader);
    let Some(leader) = world
        .schedulers
        .values()
        .filter(leads)
        .max_by_key(|one| one.durable_replica().map(RaftReplica::term))
    else {
        return Ok(());
    };

    let member = durable_state(leader).and_then(|state| state.members().current().get(&id));
    let voters = durable_state(leader).map_or(0, |state| state.members().voters().count());
    let change = match (member, own.empty_nonce()) {
        (None, Some(nonce)) => MembershipChange::Add { id, address: own.address(), nonce },
        (Some(member), Some(nonce)) if member.nonce == nonce => {
            let draft = leader.durable_replica().map(RaftReplica::draft);
            let own = world.schedulers.get_mut(&machine).zip(draft);
            return own.map_or(Ok(()), |(own, draft)| own.initialize(draft, &mut world.fabric));
        }
        // A refused change would keep the others waiting.
        (Some(member), _) if member.is_voter && voters == 1 => return Ok(()),
        (Some(_), nonce) if own.is_retiring || nonce.is_some() => {
            let members = durable_state(leader)
                .into_iter()
                .flat_map(|state| state.members().current().keys());
            let unavailable =
                members.copied().filter(|id| !is_available(world, leader.id, *id)).collect();
            MembershipChange::Remove { id, unavailable }
        }
        (Some(_) | None, _) => return Ok(()),
    };

    let leader = leader.id;
    world
        .schedulers
        .entry(leader)
        .and_modify(|leader| leader.change_membership(change, &mut world.fabric));

    Ok(())
}

fn durable_state(scheduler: &Scheduler) -> Option<&State> {
    scheduler.durable_replica().map(RaftReplica::state)
}

/// Whether member `id` would answer a status request from the machine `asker`.
fn is_available(world: &World, asker: u64, id: u64) -> bool {
    let scheduler = &world.schedulers[&machine_of(id)];
    let from = Host::Scheduler(asker);
    let to = Host::Scheduler(scheduler.id);
    let has_data = scheduler.state().is_some_and(|state| state.identity().cluster().is_some());
    has_data && world.fabric.reaches(from, to) && world.fabric.reaches(to, from)
}

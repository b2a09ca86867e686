//! Accidents of the control plane: a cluster is at rest, and its operator wipes disks, puts old copies back, edits `[peers]`
//! and bootstraps again, in any order. No container may stop, and no task may run twice. In the end the operator puts the
//! newest data back, as `docs/recovery.md` says, and the cluster must come to rest with the same containers.

use crate::check::Broken;
use crate::kernel::State as Run;
use crate::node::Node;
use crate::scheduler::{Disk, Scheduler};
use crate::world::World;
use dray_model::InstanceId;
use scheduler_core::replica::Founding;
use scheduler_core::state::Identity;
use std::collections::BTreeMap;

/// What the operator has, and what must survive.
#[derive(Debug, Default)]
pub struct Accidents {
    /// Copies of all disks, from several moments.
    copies: Vec<BTreeMap<u64, Disk>>,
    /// The newest data that the operator could put back.
    newest: Disk,
    /// The identity of that data, and the term and index of its last entry.
    newest_log: Option<(Identity, (u64, u64))>,
    /// The node, instance and run of every container when the accidents began.
    containers: Option<Vec<(u64, InstanceId, u64)>>,
    may_lose_writes: bool,
}

/// How often each defence was needed.
#[derive(Debug, Clone, Copy, Default)]
pub struct AccidentCounts {
    /// Nodes that have put a cluster on hold.
    pub holds: u64,
    /// Schedulers that have found their data, or the leader's, to be an old copy.
    pub quarantines: u64,
    /// Calls of agents that the leader of another cluster has refused.
    pub foreign_calls: u64,
}

impl AccidentCounts {
    /// Both together.
    #[must_use]
    pub fn plus(self, other: AccidentCounts) -> AccidentCounts {
        AccidentCounts {
            holds: self.holds + other.holds,
            quarantines: self.quarantines + other.quarantines,
            foreign_calls: self.foreign_calls + other.foreign_calls,
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Accident {
    Wipe,
    /// The copy with this number is put back.
    PutBack(usize),
    /// `[peers]` names only the scheduler itself.
    EditPeers,
    /// The process is away for long, and misses entries.
    Stop,
}

impl Accidents {
    /// Takes a backup of every scheduler.
    pub fn copy_disks(&mut self, schedulers: &BTreeMap<u64, Scheduler>) {
        self.copies.push(schedulers.iter().map(|(id, scheduler)| (*id, scheduler.copy_disk())).collect());
    }

    /// Whether [`run`] has been called.
    pub fn has_begun(&self) -> bool {
        self.containers.is_some()
    }

    /// Whether acknowledged writes may be gone. Wiped disks and edited configurations alone never excuse that.
    pub fn may_lose_writes(&self) -> bool {
        self.may_lose_writes
    }

    /// Checks that every container still runs, on whichever node.
    ///
    /// # Errors
    /// One was stopped or replaced.
    pub fn check(&self, nodes: &BTreeMap<u64, Node>) -> Result<(), Broken> {
        for (node, instance, life) in self.containers.iter().flatten() {
            // A scheduled checkpoint may freeze it for a moment, and the balancer may migrate it.
            let is_alive = |state| matches!(state, Run::Running | Run::Frozen | Run::Held);
            let mut containers = nodes.values().flat_map(|node| node.kernel.containers.values());
            if !containers.any(|container| container.life == *life && is_alive(container.state)) {
                return Err(Broken::StoppedByAccident { instance: instance.clone(), node: *node });
            }
        }
        Ok(())
    }
}

/// Founds a cluster of these schedulers, if all of them run, are empty, and name each other.
///
/// # Errors
/// One of them refuses all the same.
pub fn bootstrap(world: &mut World, ids: &[u64]) -> Result<(), Broken> {
    let nonce = |id: &u64| {
        let scheduler = world.schedulers.get(id).filter(|scheduler| scheduler.peers == ids)?;
        Some((*id, scheduler.bootstrap_nonce()?))
    };
    let Some(nonces) = ids.iter().map(nonce).collect() else { return Ok(()) };
    world.fabric.note(|| format!("the operator bootstraps {ids:?}"));
    world.accidents.may_lose_writes |= world.accidents.has_begun();
    let founding = Founding(nonces);
    let mut members = world.schedulers.values_mut().filter(|scheduler| ids.contains(&scheduler.id));
    members.try_for_each(|scheduler| scheduler.found(&founding, &mut world.fabric))
}

/// Lets a few accidents happen, and then repairs the schedulers.
///
/// # Errors
/// A promise was broken.
pub fn run(world: &mut World) -> Result<(), Broken> {
    let containers = world.nodes.values().flat_map(|node| {
        node.kernel.containers.iter().map(|(id, container)| (node.id, id.clone(), container.life))
    });
    world.accidents.containers = Some(containers.collect());
    world.schedulers.values_mut().for_each(|scheduler| scheduler.is_tampered_with = true);
    for _ in 0..world.fabric.dice.range(1..5) {
        world.accidents.copy_disks(&world.schedulers);
        keep_newest(world);
        befall(world);
        pass(world, 4_000..8_000)?;
        for ids in [&[1, 2, 3][..], &[1], &[2], &[3]] {
            bootstrap(world, ids)?;
        }
        pass(world, 1..12_000)?;
    }
    keep_newest(world);
    world.fabric.note(|| "the operator puts the newest data back".into());
    for scheduler in world.schedulers.values_mut() {
        scheduler.peers = vec![1, 2, 3];
        scheduler.replace_disk(world.accidents.newest.clone(), 1_000, &mut world.fabric);
    }
    Ok(())
}

fn pass(world: &mut World, ms: std::ops::Range<u64>) -> Result<(), Broken> {
    let end_ms = world.fabric.now_ms + world.fabric.dice.range(ms);
    world.run_until(end_ms)
}

/// Keeps the most advanced log that has everything that the nodes have seen: that of a running scheduler, or the copy from before.
fn keep_newest(world: &mut World) {
    let World { nodes, schedulers, accidents, .. } = world;
    let is_complete = |identity: &Identity| {
        let has_all = nodes.values().all(|node| identity.check_contains(node.seen().as_ref()).is_ok());
        has_all && identity.hold().is_none()
    };
    for scheduler in schedulers.values() {
        let Some(replica) = &scheduler.replica else { continue };
        let (identity, last) = (replica.state().identity(), replica.last_entry());
        let kept = accidents.newest_log.as_ref().filter(|(identity, _)| is_complete(identity));
        if is_complete(identity) && kept.is_none_or(|(_, kept)| last >= *kept) {
            (accidents.newest, accidents.newest_log) =
                (scheduler.copy_disk(), Some((identity.clone(), last)));
        }
    }
}

/// One kind of accident happens to one, two or all schedulers.
fn befall(world: &mut World) {
    let World { fabric, accidents, schedulers, .. } = world;
    let copy = usize::try_from(fabric.dice.range(0..accidents.copies.len() as u64)).unwrap_or(0);
    let kinds = [
        Accident::Wipe,
        Accident::PutBack(copy),
        Accident::PutBack(copy),
        Accident::EditPeers,
        Accident::Stop,
    ];
    let accident = fabric.dice.pick(&kinds).unwrap_or(Accident::Wipe);
    let victims = if fabric.dice.chance(300) { 0b111 } else { fabric.dice.range(1..8) };
    for scheduler in schedulers.values_mut().filter(|scheduler| victims >> (scheduler.id - 1) & 1 == 1) {
        fabric.note(|| format!("accident at scheduler-{}: {accident:?}", scheduler.id));
        let away_ms = fabric.dice.range(100..3_500);
        match accident {
            Accident::Wipe => scheduler.replace_disk(Disk::default(), away_ms, fabric),
            Accident::PutBack(copy) => {
                accidents.may_lose_writes = true;
                scheduler.replace_disk(accidents.copies[copy][&scheduler.id].clone(), away_ms, fabric);
            }
            Accident::EditPeers => {
                scheduler.peers = vec![scheduler.id];
                scheduler.crash(Some(away_ms), fabric);
            }
            Accident::Stop => scheduler.crash(Some(20_000), fabric),
        }
    }
}

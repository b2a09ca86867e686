//! The simulated cluster and its main event loop.

use crate::accidents::{self, AccidentCounts, Accidents};
use crate::check::{Broken, Checker, restless};
use crate::dice::Dice;
use crate::fabric::{Event, Fabric, Host, Packet, Weather};
use crate::faults::{Ambush, Climate, ambush, befall, plot, spring, strike};
use crate::node::{self, Clock, Node, name};
use crate::points::{Strikes, Trap};
use crate::scheduler::{self, Scheduler};
use crate::user::{JOB, User};
use dray_model::ids::InstanceId;
use scheduler_core::liveness::Timing;
use scheduler_core::plan::Config;
use scheduler_core::{Level, State};
use std::collections::BTreeMap;

/// Duration of the fault injection phase.
const STORM_MS: u64 = 60_000;
/// Time allowed for the cluster to converge after the faults stop.
const REST_MS: u64 = 150_000;

/// A simulated cluster with its network, user, faults and invariant checker.
pub struct World {
    seed: u64,
    /// Virtual time, the RNG and the network.
    pub fabric: Fabric,
    /// Schedulers by ID.
    pub schedulers: BTreeMap<u64, Scheduler>,
    /// Nodes by ID.
    pub nodes: BTreeMap<u64, Node>,
    pub user: User,
    pub climate: Climate,
    /// Faults that wait for a migration to enter a given phase.
    pub ambushes: Vec<Ambush>,
    /// Scheduler backups, and the containers that must survive operator errors.
    pub accidents: Accidents,
    check: Checker,
    events: u64,
}

/// Statistics of one simulation run, or the sum of several.
#[derive(Debug, Clone, Copy, Default)]
pub struct Figures {
    /// Number of events processed.
    pub events: u64,
    /// Virtual time elapsed, in milliseconds.
    pub ms: u64,
    /// Acknowledged increments of the user's counter.
    pub writes: u64,
    /// Number of committed migrations.
    pub committed: u64,
    /// Number of aborted migrations.
    pub aborted: u64,
    /// Committed migrations that the balancer started.
    pub balanced: u64,
    /// Committed migrations that were part of a migration group.
    pub grouped: u64,
    /// Committed migrations whose freeze was forced.
    pub forced: u64,
    /// Committed migrations that went through pre-copy.
    pub copied: u64,
    /// Post-copy page fetches by a task already running on its target node.
    pub fetched: u64,
    /// Number of restores from a checkpoint.
    pub restored: u64,
    /// Number of failovers to a volume replica.
    pub failovers: u64,
    /// Number of times idle volumes were migrated to another node.
    pub volume_moves: u64,
    /// Number of freezes that hit a transient blocker and had to be undone.
    pub refrozen: u64,
    /// How often operator errors triggered each safeguard.
    pub accidents: AccidentCounts,
    /// How often each fault action was injected at each migration failpoint.
    pub strikes: Strikes,
}

impl Figures {
    /// Adds the statistics of two runs.
    #[must_use]
    pub fn plus(self, other: Figures) -> Figures {
        Figures {
            events: self.events + other.events,
            ms: self.ms + other.ms,
            writes: self.writes + other.writes,
            committed: self.committed + other.committed,
            aborted: self.aborted + other.aborted,
            balanced: self.balanced + other.balanced,
            grouped: self.grouped + other.grouped,
            forced: self.forced + other.forced,
            copied: self.copied + other.copied,
            fetched: self.fetched + other.fetched,
            restored: self.restored + other.restored,
            failovers: self.failovers + other.failovers,
            volume_moves: self.volume_moves + other.volume_moves,
            refrozen: self.refrozen + other.refrozen,
            accidents: self.accidents.plus(other.accidents),
            strikes: self.strikes.plus(&other.strikes),
        }
    }
}

impl World {
    /// Generates a random cluster and fault schedule from `seed`.
    pub fn new(seed: u64, trace: bool) -> World {
        let mut fabric = Fabric::new(seed, trace);
        let traps = Trap::of(seed);
        let nodes = size(&mut fabric.dice);
        let climate = Climate::draw(&mut fabric.dice, !traps.is_empty());
        fabric.traps.arm(traps);
        let clock = |fabric: &mut Fabric| Clock {
            offset_ms: 1_000_000 + fabric.dice.range(0..100_000),
            rate: fabric.dice.range(960..1041),
        };
        let timing = timing(&mut fabric.dice);
        for (at_ms, fault) in plot(&mut fabric.dice, nodes, timing.loss_ms) {
            fabric.after(at_ms, Event::Fault(fault));
        }
        let moves_per_link = fabric.dice.chance(500).then_some(1);
        let planning = Config { moves_per_link, give_up_ms: 10_000, ..Config::default() };
        let scheduler = |id, fabric: &mut Fabric| {
            let clock = clock(fabric);
            let mut scheduler = Scheduler::new(id, clock, timing, planning.clone());
            // Some clusters start on the older version, and some with mixed versions.
            if fabric.dice.chance(500) {
                scheduler.knows = Level::FIRST;
            }
            (id, scheduler)
        };
        let schedulers = (1..=3).map(|id| scheduler(id, &mut fabric)).collect();
        let nodes: BTreeMap<u64, Node> =
            (1..=nodes).map(|id| (id, Node::new(id, clock(&mut fabric)))).collect();
        let user = User::new(nodes.len() as u64);
        let count = fabric.dice.range(0..7);
        let ambushes = (0..count).filter_map(|_| Ambush::draw(&mut fabric.dice)).collect();
        let check = Checker::new(planning);
        World {
            seed,
            fabric,
            schedulers,
            nodes,
            user,
            climate,
            ambushes,
            accidents: Accidents::default(),
            check,
            events: 0,
        }
    }

    /// Returns the run's statistics so far.
    pub fn figures(&self) -> Figures {
        Figures {
            events: self.events,
            ms: self.fabric.now_ms,
            writes: self.user.acknowledged,
            committed: self.check.committed,
            aborted: self.check.aborted,
            balanced: self.check.balanced,
            grouped: self.check.grouped,
            forced: self.check.forced,
            copied: self.check.copied,
            fetched: self.check.fetched,
            restored: self.check.restored,
            failovers: self.check.replicas.failovers,
            volume_moves: self.check.replicas.promotions,
            refrozen: self.fabric.refrozen,
            accidents: self.fabric.accidents,
            strikes: self.fabric.traps.struck,
        }
    }

    /// Runs the fault injection phase, then waits for convergence. Every third seed continues with operator
    /// errors on the control plane. Fails on the first invariant violation.
    pub fn run(&mut self) -> Result<(), Broken> {
        self.begin();
        self.run_until(2)?;
        accidents::bootstrap(self, &[1, 2, 3])?;
        for quarter in 1..=4 {
            self.run_until(STORM_MS * quarter / 4)?;
            self.accidents.copy_disks(&self.schedulers);
        }
        self.calm();
        self.come_to_rest()?;
        if self.seed.is_multiple_of(3) {
            // Let in-flight user requests finish first, because they could legitimately stop tasks.
            self.user.is_satisfied = true;
            self.run_until(self.fabric.now_ms + 1_000)?;
            self.come_to_rest()?;
            accidents::run(self)?;
            self.come_to_rest()?;
        }
        Ok(())
    }

    fn begin(&mut self) {
        for id in self.schedulers.keys() {
            self.fabric.after(1, Event::Scheduler(*id, 0, scheduler::Timer::Start));
        }
        for id in self.nodes.keys() {
            self.fabric.after(2_500, Event::Node(*id, 0, node::Timer::Start));
        }
        self.fabric.after(3_000, Event::User);
        self.fabric.after(8_000, Event::Storm);
        self.fabric.weather = self.climate.weather;
    }

    fn calm(&mut self) {
        self.fabric.note(|| "fault injection stops".into());
        self.fabric.weather = Weather::default();
        self.fabric.mend();
        self.fabric.traps.disarm();
        self.user.quiet = true;
        let older = self.schedulers.values_mut().filter(|scheduler| scheduler.knows < Level::TEST_NEXT);
        older.for_each(|scheduler| scheduler.upgrade(&mut self.fabric));
    }

    /// Processes events until virtual time reaches `end_ms`.
    pub(crate) fn run_until(&mut self, end_ms: u64) -> Result<(), Broken> {
        while self.fabric.now_ms < end_ms {
            self.step()?;
        }
        Ok(())
    }

    /// Runs until the cluster has reached its desired state and acknowledged one more write. Fails after
    /// `REST_MS`.
    fn come_to_rest(&mut self) -> Result<(), Broken> {
        let (end_ms, written) = (self.fabric.now_ms + REST_MS, self.user.acknowledged);
        loop {
            self.run_until(self.fabric.now_ms + 500)?;
            let what = restless(&self.schedulers, &self.nodes);
            match what {
                None if self.user.acknowledged > written => return Ok(()),
                Some(what) if self.fabric.now_ms > end_ms => return Err(Broken::Restless { what }),
                None if self.fabric.now_ms > end_ms => {
                    return Err(Broken::Restless { what: "no write was acknowledged".into() });
                }
                Some(_) | None => {}
            }
        }
    }

    /// Processes one event, then checks all invariants.
    fn step(&mut self) -> Result<(), Broken> {
        let from_ms = self.fabric.now_ms;
        let Some(event) = self.fabric.advance() else { return Ok(()) };
        self.events += 1;
        self.check.pass(&mut self.nodes, from_ms, self.fabric.now_ms)?;
        self.happen(event)?;
        for sprung in self.fabric.traps.take_sprung() {
            spring(self, sprung);
        }
        if self.accidents.has_begun() {
            // Skip the other checks: they trust the newest log, which operator errors may invalidate.
            return self.accidents.check(&self.nodes);
        }
        for start in self.fabric.take_starts() {
            self.check.started(&start, &self.schedulers)?;
        }
        self.check.decided(&self.schedulers, &self.nodes, self.fabric.now_ms)?;
        let entered = self.check.take_entered();
        if !entered.is_empty() {
            ambush(self, &entered);
        }
        Ok(())
    }

    fn happen(&mut self, event: Event) -> Result<(), Broken> {
        let fabric = &mut self.fabric;
        match event {
            Event::Arrives { from, to, packet } => return self.arrive(from, to, packet),
            Event::Scheduler(id, process, timer) => {
                if let Some(scheduler) = self.schedulers.get_mut(&id).filter(|s| s.process == process) {
                    return scheduler.on(timer, self.seed, fabric);
                }
            }
            Event::Node(id, process, timer) => {
                if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process == process) {
                    node.on(timer, fabric);
                }
            }
            Event::User => {
                self.user.step(fabric);
                self.finish_work();
                self.switch_on();
                self.raise_level();
            }
            Event::Storm | Event::Fault(_) if self.user.quiet => {}
            Event::Storm => strike(self),
            Event::Fault(fault) => befall(self, fault),
        }
        Ok(())
    }

    /// Occasionally makes a container of the job workload exit successfully.
    fn finish_work(&mut self) {
        for node in self.nodes.values_mut() {
            let works = |id: &&InstanceId| id.task.workload.as_str() == JOB;
            let Some(id) = node.kernel.containers.keys().find(works).cloned() else { continue };
            if self.fabric.dice.chance(100) {
                node.fall(&id, &mut self.fabric);
            }
        }
    }

    /// Returns the state of the running scheduler that has applied the most log entries.
    pub fn latest(&self) -> Option<&State> {
        self.schedulers.values().filter_map(Scheduler::state).max_by_key(|state| state.applied())
    }

    /// Powers deleted nodes back on, but only after their deletion has finished or been reverted.
    fn switch_on(&mut self) {
        let Some(state) = self.latest() else { return };
        let done = |id: u64| !state.node(&name(id)).is_some_and(|node| node.deleting);
        let back =
            self.nodes.values().filter(|node| node.off && self.user.has_deleted(node.id) && done(node.id));
        for id in back.map(|node| node.id).collect::<Vec<_>>() {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.switch_on(&mut self.fabric);
            }
        }
    }

    /// Has the leader raise the cluster version once all schedulers are running and support the next one.
    fn raise_level(&mut self) {
        let knows = |s: &Scheduler| s.state().is_some_and(|state| state.level() < s.knows);
        if self.schedulers.values().all(knows) {
            self.schedulers.values_mut().for_each(|scheduler| scheduler.raise_level(&mut self.fabric));
        }
    }

    fn arrive(&mut self, from: Host, to: Host, packet: Packet) -> Result<(), Broken> {
        let fabric = &mut self.fabric;
        if !fabric.arrives(from, to, &packet) {
            return Ok(());
        }
        match (to, packet) {
            (Host::Scheduler(id), packet) => {
                if let Some(scheduler) = self.schedulers.get_mut(&id) {
                    return scheduler.receive(from, packet, fabric);
                }
            }
            (Host::Node(id), packet) => {
                if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.up) {
                    node.take_in(from, packet, fabric);
                }
            }
            (Host::User, Packet::Answer(answer)) => {
                let heard = self.user.hear(answer, fabric);
                return if self.accidents.may_lose_writes() { Ok(()) } else { heard };
            }
            (Host::User, _) => {}
        }
        Ok(())
    }
}

/// Draws the number of nodes. Usually 2 to 4, so that faults hit the same few nodes; occasionally more than
/// the number of witnesses, or hundreds.
fn size(dice: &mut Dice) -> u64 {
    match dice.range(0..2_000) {
        0 => dice.range(100..301),
        1..=20 => dice.range(16..41),
        _ => dice.range(2..5),
    }
}

/// Draws the lease duration and node loss timeout. About half of the runs use the smallest allowed margin
/// between them.
fn timing(dice: &mut Dice) -> Timing {
    let lease_ms = dice.range(3_000..7_000);
    let loss_ms = lease_ms + lease_ms / 4 + 1 + dice.range(0..2) * dice.range(0..3_000);
    Timing { heartbeat_ms: 1_000, lease_ms, loss_ms }
}

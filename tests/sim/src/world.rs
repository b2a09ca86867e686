//! The simulated cluster and its main event loop.

pub mod faults;
mod membership;
pub mod operator_errors;

use std::collections::BTreeMap;

use dray_model::ids::InstanceId;
use dray_scheduler_core::liveness::HeartbeatTiming;
use dray_scheduler_core::plan::PlannerConfig;
use dray_scheduler_core::{ClusterVersion, State};
use faults::{
    FaultProfile, PhaseFault, apply_injection, inject, inject_random, scenario,
    trigger_phase_faults,
};
use operator_errors::OperatorErrors;

use crate::check::{InvariantChecker, unconverged};
use crate::events::{Host, NodeTimer, SchedulerTimer, SimEvent};
use crate::fabric::{Fabric, FaultRates, SafeguardCounts};
use crate::failpoints::{Injection, InjectionCounts};
use crate::messages::Packet;
use crate::names::{JOB, name};
use crate::node::{DriftingClock, Node};
use crate::rng::SimRng;
use crate::scheduler::Scheduler;
use crate::user::User;
use crate::violation::InvariantViolation;

/// Time allowed for the cluster to converge after the faults stop.
const CONVERGENCE_TIMEOUT_MS: u64 = 150_000;

/// A simulated cluster with its network, user, faults and invariant checker.
pub struct World {
    pub(crate) seed: u64,
    /// Virtual time, the RNG and the network.
    pub fabric: Fabric,
    /// Schedulers by ID.
    pub schedulers: BTreeMap<u64, Scheduler>,
    /// Nodes by ID.
    pub nodes: BTreeMap<u64, Node>,
    pub user: User,
    pub fault_profile: FaultProfile,
    /// Faults that wait for a migration to enter a given phase.
    pub phase_faults: Vec<PhaseFault>,
    /// Scheduler backups, and the containers that must survive operator errors.
    pub operator_errors: OperatorErrors,
    /// Whether a restore or a recovery has happened, or is about to.
    pub has_lost_log: bool,
    /// Whether a maintenance breaks the machines that it reboots.
    pub has_bad_upgrade: bool,
    pub(crate) check: InvariantChecker,
    events: u64,
}

/// Statistics of one simulation run, or the sum of several.
#[derive(Debug, Clone, Copy, Default)]
pub struct RunStats {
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
    pub volume_migrations: u64,
    /// Number of freezes that hit a transient blocker and had to be undone.
    pub refrozen: u64,
    /// Number of schedulers that were removed and reinstalled.
    pub replaced_schedulers: u64,
    /// Number of restores and recoveries after which the cluster adopted the nodes' reports.
    pub adoptions: u64,
    /// Number of volumes whose current copy an adoption couldn't tell.
    pub missing_volumes: u64,
    /// How often operator errors triggered each safeguard.
    pub safeguards: SafeguardCounts,
    /// How often each fault action was injected at each migration failpoint.
    pub injections: InjectionCounts,
}

impl RunStats {
    /// Adds the statistics of two runs.
    #[must_use]
    pub fn plus(self, other: RunStats) -> RunStats {
        RunStats {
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
            volume_migrations: self.volume_migrations + other.volume_migrations,
            refrozen: self.refrozen + other.refrozen,
            replaced_schedulers: self.replaced_schedulers + other.replaced_schedulers,
            adoptions: self.adoptions + other.adoptions,
            missing_volumes: self.missing_volumes + other.missing_volumes,
            safeguards: self.safeguards.plus(other.safeguards),
            injections: self.injections.plus(&other.injections),
        }
    }
}

impl World {
    /// Generates a random cluster and fault schedule from `seed`.
    pub fn new(seed: u64, trace: bool) -> World {
        let mut fabric = Fabric::new(seed, trace);
        let traps = Injection::for_seed(seed);
        let nodes = size(&mut fabric.rng);
        let fault_profile = FaultProfile::draw(&mut fabric.rng, !traps.is_empty());
        fabric.injector.arm(traps);

        let clock = |fabric: &mut Fabric| DriftingClock {
            offset_ms: 1_000_000 + fabric.rng.range(0..100_000),
            rate: fabric.rng.range(960..1041),
        };
        let timing = timing(&mut fabric.rng);
        for (at_ms, fault) in scenario(&mut fabric.rng, nodes, timing.loss_ms) {
            fabric.after(at_ms, SimEvent::Fault(fault));
        }

        let migrations_per_link = fabric.rng.chance(500).then_some(1);
        let planning = PlannerConfig {
            migrations_per_link,
            rebuild_delay_ms: 10_000,
            ..PlannerConfig::default()
        };

        let scheduler = |id, fabric: &mut Fabric| {
            let clock = clock(fabric);
            let mut scheduler = Scheduler::new(id, clock, timing, planning.clone());
            // Some clusters start on the older version, and some with mixed versions.
            if fabric.rng.chance(500) {
                scheduler.supported_version = ClusterVersion::LATEST;
            }
            (id, scheduler)
        };
        let schedulers = (1..=3).map(|id| scheduler(id, &mut fabric)).collect();

        let nodes: BTreeMap<u64, Node> =
            (1..=nodes).map(|id| (id, Node::new(id, clock(&mut fabric)))).collect();
        let user = User::new(nodes.len() as u64);
        let count = fabric.rng.range(0..7);
        let phase_faults = (0..count).filter_map(|_| PhaseFault::draw(&mut fabric.rng)).collect();
        let check = InvariantChecker::new(planning);

        World {
            seed,
            fabric,
            schedulers,
            nodes,
            user,
            fault_profile,
            phase_faults,
            operator_errors: OperatorErrors::default(),
            has_lost_log: false,
            has_bad_upgrade: false,
            check,
            events: 0,
        }
    }

    /// Returns the run's statistics so far.
    pub fn stats(&self) -> RunStats {
        RunStats {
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
            volume_migrations: self.check.replicas.promotions,
            refrozen: self.fabric.refrozen,
            replaced_schedulers: self.fabric.replaced_schedulers,
            adoptions: self.check.adoptions,
            missing_volumes: self.check.missing_volumes.len() as u64,
            safeguards: self.fabric.safeguards,
            injections: self.fabric.injector.counts,
        }
    }

    /// Schedules the start of all processes, of the user and of the faults.
    pub(crate) fn start(&mut self) {
        for id in self.schedulers.keys() {
            self.fabric.after(1, SimEvent::Scheduler(*id, 0, SchedulerTimer::Start));
        }

        for id in self.nodes.keys() {
            self.fabric.after(2_500, SimEvent::Node(*id, 0, NodeTimer::Start));
        }

        self.fabric.after(3_000, SimEvent::User);
        self.fabric.after(8_000, SimEvent::RandomFault);
        self.fabric.fault_rates = self.fault_profile.fault_rates;
    }

    /// Injects faults again, after [`World::stop_faults`].
    pub(crate) fn restart_faults(&mut self) {
        self.user.quiet = false;
        self.fabric.after(1, SimEvent::RandomFault);
        self.fabric.fault_rates = self.fault_profile.fault_rates;
    }

    pub(crate) fn stop_faults(&mut self) {
        self.fabric.note(|| "fault injection stops".into());
        self.fabric.fault_rates = FaultRates::default();
        self.fabric.heal();
        self.fabric.injector.disarm();
        self.user.quiet = true;

        let older = self
            .schedulers
            .values_mut()
            .filter(|scheduler| scheduler.supported_version < ClusterVersion::TEST_NEXT);
        for scheduler in older {
            scheduler.upgrade(&mut self.fabric);
        }
    }

    /// Processes events until virtual time reaches `end_ms`.
    pub(crate) fn run_until(&mut self, end_ms: u64) -> Result<(), InvariantViolation> {
        while self.fabric.now_ms < end_ms {
            self.step()?;
        }
        Ok(())
    }

    /// Runs until the cluster has reached its desired state and acknowledged one more write. Fails
    /// after `CONVERGENCE_TIMEOUT_MS`.
    pub(crate) fn converge(&mut self) -> Result<(), InvariantViolation> {
        let end_ms = self.fabric.now_ms + CONVERGENCE_TIMEOUT_MS;
        let written = self.user.acknowledged;
        loop {
            self.run_until(self.fabric.now_ms + 500)?;
            let what = unconverged(&self.schedulers, &self.nodes);
            match what {
                None if self.user.acknowledged > written => return Ok(()),
                Some(what) if self.fabric.now_ms > end_ms => {
                    return Err(InvariantViolation::NotConverged { what });
                }
                None if self.fabric.now_ms > end_ms => {
                    return Err(InvariantViolation::NotConverged {
                        what: "no write was acknowledged".into(),
                    });
                }
                Some(_) | None => {}
            }
        }
    }

    /// Processes one event, then checks all invariants.
    fn step(&mut self) -> Result<(), InvariantViolation> {
        let from_ms = self.fabric.now_ms;
        let Some(event) = self.fabric.advance() else { return Ok(()) };
        self.events += 1;
        self.check.advance(&mut self.nodes, from_ms, self.fabric.now_ms)?;
        self.handle_event(event)?;
        for fired in self.fabric.injector.take_fired() {
            apply_injection(self, fired);
        }

        if self.operator_errors.has_started() {
            // Skip the other checks: they trust the newest log, which operator errors may
            // invalidate.
            return self.operator_errors.check(&self.nodes);
        }

        let starts = self.fabric.take_starts();
        if !self.check.trusts_log(&self.schedulers, &self.nodes)? {
            return Ok(());
        }

        for start in starts {
            self.check.check_start(&start, &self.schedulers)?;
        }

        self.check.check_state(&self.schedulers, &self.nodes, self.fabric.now_ms)?;
        let entered = self.check.take_entered();
        if !entered.is_empty() {
            trigger_phase_faults(self, &entered);
        }

        Ok(())
    }

    fn handle_event(&mut self, event: SimEvent) -> Result<(), InvariantViolation> {
        let fabric = &mut self.fabric;
        match event {
            SimEvent::Arrives { from, to, packet } => return self.deliver(from, to, packet),
            SimEvent::Scheduler(id, process, timer) => {
                if let Some(scheduler) =
                    self.schedulers.get_mut(&id).filter(|s| s.process == process)
                {
                    return scheduler.on_timer(timer, self.seed, fabric);
                }
            }
            SimEvent::Node(id, process, timer) => {
                if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process == process) {
                    node.on_timer(timer, fabric);
                }
            }
            SimEvent::User => {
                self.user.step(fabric);
                self.finish_work();
                self.power_on_deleted_nodes();
                self.raise_cluster_version();
                if !self.operator_errors.has_started() {
                    return membership::step(self);
                }
            }
            SimEvent::RandomFault | SimEvent::Fault(_) if self.user.quiet => {}
            SimEvent::RandomFault => inject_random(self),
            SimEvent::Fault(fault) => inject(self, fault),
        }

        Ok(())
    }

    /// Occasionally makes a container of the job workload exit successfully.
    fn finish_work(&mut self) {
        for node in self.nodes.values_mut() {
            let works = |id: &&InstanceId| id.task.workload.as_str() == JOB;
            let Some(id) = node.kernel.containers.keys().find(works).cloned() else { continue };
            if self.fabric.rng.chance(100) {
                node.exit_container(&id, &mut self.fabric);
            }
        }
    }

    /// Returns the state of the running scheduler that has applied the most log entries.
    pub fn latest(&self) -> Option<&State> {
        self.schedulers.values().filter_map(Scheduler::state).max_by_key(|state| state.applied())
    }

    /// Powers deleted nodes back on, but only after their deletion has finished or been reverted.
    fn power_on_deleted_nodes(&mut self) {
        let Some(state) = self.latest() else { return };
        let done = |id: u64| !state.node(&name(id)).is_some_and(|node| node.deleting);
        let back = self
            .nodes
            .values()
            .filter(|node| node.off && self.user.has_deleted(node.id) && done(node.id));

        for id in back.map(|node| node.id).collect::<Vec<_>>() {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.power_on(&mut self.fabric);
            }
        }
    }

    /// Has the leader raise the cluster version once all schedulers are running and support the
    /// next one.
    fn raise_cluster_version(&mut self) {
        let knows = |s: &Scheduler| {
            s.state().is_some_and(|state| state.cluster_version() < s.supported_version)
        };
        if self.schedulers.values().all(knows) {
            for scheduler in self.schedulers.values_mut() {
                scheduler.raise_cluster_version(&mut self.fabric);
            }
        }
    }

    fn deliver(&mut self, from: Host, to: Host, packet: Packet) -> Result<(), InvariantViolation> {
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
                    node.on_packet(from, packet, fabric);
                }
            }
            (Host::User, Packet::Response(answer)) => {
                let heard = self.user.on_response(answer, fabric);
                return if self.operator_errors.may_lose_writes() || self.has_lost_log {
                    Ok(())
                } else {
                    heard
                };
            }
            (Host::User, _) => {}
        }

        Ok(())
    }
}

/// Draws the number of nodes. Usually 2 to 4, so that faults hit the same few nodes; occasionally
/// more than the number of witnesses, or hundreds.
fn size(rng: &mut SimRng) -> u64 {
    match rng.range(0..2_000) {
        0 => rng.range(100..301),
        1..=20 => rng.range(16..41),
        _ => rng.range(2..5),
    }
}

/// Draws the lease duration and node loss timeout. About half of the runs use the smallest allowed
/// margin between them.
fn timing(rng: &mut SimRng) -> HeartbeatTiming {
    let lease_ms = rng.range(3_000..7_000);
    let loss_ms = lease_ms + lease_ms / 4 + 1 + rng.range(0..2) * rng.range(0..3_000);
    HeartbeatTiming { heartbeat_ms: 1_000, lease_ms, loss_ms }
}

//! The simulated leader loop: declares silent nodes lost, plans, and proposes the resulting
//! commands.

use dray_model::usage::{NodeUsage, TaskUsage};
use dray_scheduler_core::assignment::CheckpointAssignments;
use dray_scheduler_core::balance::Balancer;
use dray_scheduler_core::liveness::LivenessTracker;
use dray_scheduler_core::load::Metrics;
use dray_scheduler_core::plan::PlannerConfig;
use dray_scheduler_core::{Command, Op, State, plan};

use super::{Proposer, Reader, Scheduler};
use crate::fabric::Fabric;

/// State that a scheduler keeps only while it is the leader.
#[derive(Debug)]
pub(super) struct LeaderState {
    pub(super) term: u64,
    /// The node liveness tracker; `None` until a quorum has confirmed the election.
    pub(super) tracker: Option<LivenessTracker>,
    /// Number of planner proposals that await their result.
    in_flight: usize,
    metrics: Metrics,
    balancer: Option<Balancer>,
    next_round_ms: u64,
}

impl LeaderState {
    /// Runs a balancing round every two seconds. Each task uses 1.8 of its node's 4 CPUs, so two
    /// tasks on one node count as contention.
    fn balance(&mut self, state: &State, planning: &mut PlannerConfig, now_ms: u64) -> Vec<Op> {
        if now_ms < self.next_round_ms {
            return Vec::new();
        }

        self.next_round_ms = now_ms + 2_000;
        let used =
            TaskUsage { cpu_millis: 1_800, unreclaimable_bytes: 100 << 20, ..TaskUsage::default() };
        for node in state.nodes().values() {
            let tasks = state.tasks_on(&node.name).map(|task| (task.id.clone(), used)).collect();
            self.metrics.record(
                state,
                node,
                (NodeUsage { tasks, ..NodeUsage::default() }, Default::default()),
                now_ms,
            );
        }

        self.metrics.prune(state);
        planning.loads = self.metrics.loads(state, now_ms).into();
        self.balancer.get_or_insert(Balancer::new(now_ms)).round(state, &planning.loads, now_ms)
    }
}

impl Scheduler {
    /// Whether this scheduler is the leader and a quorum has confirmed it. Only then does it accept
    /// agent sessions.
    pub(super) fn leads(&self) -> bool {
        let confirmed = self.leading.as_ref().filter(|leading| leading.tracker.is_some());
        let replica = self.replica.as_ref().filter(|replica| replica.is_active_leader());
        replica
            .is_some_and(|replica| confirmed.is_some_and(|leading| leading.term == replica.term()))
    }

    pub(super) fn observe_leader(&mut self, fabric: &Fabric) {
        if let Some(replica) = &self.replica {
            self.admission.observe(
                replica.state(),
                replica.leader().is_some(),
                self.clock.local(fabric.now_ms),
            );
        }
    }

    pub(super) fn run_leader_loop(&mut self, fabric: &mut Fabric) {
        self.observe_leader(fabric);
        let Some(replica) = &mut self.replica else { return };
        let term = replica.term();
        if !replica.is_active_leader() || !self.admission.is_open(replica.state(), term) {
            if self.leading.take().is_some() {
                self.close_all(fabric);
            }
            return;
        }

        if self.leading.as_ref().is_some_and(|leading| leading.term != term) {
            self.leading = None;
            self.close_all(fabric);
        }

        match &self.leading {
            None => self.confirm(term),
            Some(leading) if leading.tracker.is_some() && leading.in_flight == 0 => {
                self.propose_steps(fabric);
            }
            Some(_) => {}
        }
    }

    fn confirm(&mut self, term: u64) {
        if let Some(Ok(ticket)) = self.replica.as_mut().map(|replica| replica.read_index()) {
            self.leading = Some(LeaderState {
                term,
                tracker: None,
                in_flight: 0,
                metrics: Metrics::default(),
                balancer: None,
                next_round_ms: 0,
            });
            self.readers.insert(ticket, Reader::Term(term));
        }
    }

    /// Starts acting as the leader, once a quorum has confirmed the election.
    pub(super) fn lead(&mut self, term: u64, fabric: &mut Fabric) {
        let local_ms = self.clock.local(fabric.now_ms);
        if let Some(leading) = self.leading.as_mut().filter(|leading| leading.term == term) {
            fabric.note(|| format!("scheduler-{} leads in term {term}", self.id));
            leading.tracker = Some(LivenessTracker::new(self.timing, local_ms));

            // Mirrors `SessionRegistry::begin_term`: a restarted scheduler has no cached checkpoint
            // assignments.
            self.assignments = self
                .replica
                .as_ref()
                .map(|replica| CheckpointAssignments::of(replica.state()))
                .unwrap_or_default();
        }
    }

    fn propose_steps(&mut self, fabric: &mut Fabric) {
        let local_ms = self.clock.local(fabric.now_ms);
        let now_ms = self.now_ms(fabric);
        let (Some(replica), Some(leading)) = (&mut self.replica, &mut self.leading) else { return };

        fabric.wall_ahead_ms = now_ms.saturating_sub(fabric.now_ms);
        let state = replica.state();
        let verdicts = leading.tracker.as_mut().map(|tracker| {
            [tracker.verdicts(state, local_ms), tracker.silence_changes(state, local_ms)].concat()
        });
        let mut steps = plan(state, now_ms, &self.planning).steps;
        steps.extend(plan::admissions_after(&steps, state, &self.planning));

        let steps = steps.into_iter().map(|step| step.op);
        let ops: Vec<Op> = verdicts
            .unwrap_or_default()
            .into_iter()
            .chain(steps)
            .chain(leading.balance(state, &mut self.planning, now_ms))
            .collect();

        if !ops.is_empty() {
            let op = Op::Batch { steps: ops };
            fabric.note(|| format!("scheduler-{} proposes {op:?}", self.id));
            if let Ok(ticket) = replica.propose(&Command::new(now_ms, op)) {
                leading.in_flight += 1;
                self.proposers.insert(ticket, Proposer::Planner);
            }
        }
    }

    pub(super) fn on_plan_result(&mut self) {
        if let Some(leading) = &mut self.leading {
            leading.in_flight = leading.in_flight.saturating_sub(1);
        }
    }
}

//! The reconciliation planner: computes the commands that bring the actual state closer to the
//! desired state.
//!
//! [`plan`] is pure. The leader proposes the steps to Raft in order and plans again once they are
//! applied, until the plan is empty. The state machine's `apply` rejects a step that has become
//! stale, which is harmless.

mod bases;
mod checkpoints;
mod deadlines;
mod drain;
mod evictions;
mod jobs;
mod placement;
mod queue;
mod replicas;
mod rollout;
mod volume_replication;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dray_model::ids::{MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::migration::{MigrationReason, TransferStatus};
pub(crate) use placement::{by_priority, tasks_to_place};
pub use queue::admissions_after;

use crate::command::{Op, Preemption};
use crate::disruption_budget::DisruptionBudgets;
use crate::load::ClusterLoad;
use crate::migration_group::LimitScope;
use crate::place::ClusterSnapshot;
use crate::place::room::Room;
use crate::state::State;

/// Settings of the reconciliation planner: limits, and inputs that only the Raft leader has, such
/// as measured load.
#[derive(Debug, Clone, PartialEq)]
pub struct PlannerConfig {
    /// Maximum number of commands that one reconciliation pass may produce.
    pub steps_max: usize,
    /// Maximum number of concurrent migrations across all drains.
    pub drain_migrations_max: usize,
    /// Maximum number of concurrent migrations per node, as source or target. Further migrations
    /// are queued.
    pub migrations_per_node: u32,
    /// Per-node overrides of `migrations_per_node`.
    pub node_migration_limits: BTreeMap<NodeName, u32>,
    /// Maximum number of concurrent migrations between the same two nodes, in either direction. If
    /// `None`, only the per-node limits apply.
    pub migrations_per_link: Option<u32>,
    /// How long a drain waits before retrying a task whose migration failed.
    pub retry_ms: u64,
    /// Nodes whose heartbeats the leader is currently missing. A new task waits if its best node is
    /// one of them.
    pub silent: BTreeSet<NodeName>,
    /// Measured node and task load, as of the load balancer's last run.
    pub loads: Arc<ClusterLoad>,
    /// The last reported progress of each running migration.
    pub transfers: BTreeMap<MigrationId, TransferStatus>,
    /// How long a node may be lost before the volume replicas that it holds are recreated
    /// elsewhere.
    pub rebuild_delay_ms: u64,
}

impl Default for PlannerConfig {
    fn default() -> PlannerConfig {
        PlannerConfig {
            steps_max: 1000,
            drain_migrations_max: 16,
            migrations_per_node: 2,
            node_migration_limits: BTreeMap::new(),
            migrations_per_link: None,
            retry_ms: 10_000,
            silent: BTreeSet::new(),
            loads: Arc::default(),
            transfers: BTreeMap::new(),
            rebuild_delay_ms: 300_000,
        }
    }
}

impl PlannerConfig {
    /// Returns the limit on concurrent migrations for a node or a pair of nodes.
    fn limit(&self, state: &State, scope: LimitScope<'_>) -> u32 {
        match scope {
            LimitScope::Node(node) => {
                let deadline = state.node(node).and_then(|node| node.drain_deadline);
                let default = self
                    .migrations_per_node
                    .max(deadline.map_or(0, |_| drain::DEADLINE_MIGRATIONS.into()));
                self.node_migration_limits.get(node).copied().unwrap_or(default)
            }
            LimitScope::Link(..) => self.migrations_per_link.unwrap_or(u32::MAX),
        }
    }
}

/// The result of a reconciliation pass: an ordered list of commands to propose to Raft, each with
/// its reason.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The planned commands, in the order in which they must be proposed to Raft.
    pub steps: Vec<PlanStep>,
    /// Tasks for which this reconciliation pass has already planned a command.
    handled_tasks: BTreeSet<TaskId>,
    /// Workloads whose rolling update this plan marks as failed. Their tasks get no further steps
    /// in this plan, because a rollback changes the template that those steps would be based on.
    failed_updates: BTreeSet<WorkloadName>,
    steps_max: usize,
}

/// A command that the reconciliation planner wants to propose to Raft, and its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlanStep {
    pub op: Op,
    /// Human-readable reason for the command, used in logs.
    pub reason: String,
}

impl Plan {
    /// Whether the reconciliation plan has no steps.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Whether the plan has reached its step limit, which bounds planning time. Remaining work goes
    /// into the next plan.
    fn is_full(&self) -> bool {
        self.steps.len() >= self.steps_max
    }

    fn push(&mut self, op: Op, reason: impl Into<String>) {
        if !self.is_full() {
            self.steps.push(PlanStep { op, reason: reason.into() });
        }
    }

    fn push_migration(&mut self, task: &TaskId, target: NodeName, reason: MigrationReason) {
        let text = reason.to_string();
        let op = Op::CreateMigration {
            tasks: BTreeSet::from([task.clone()]),
            target: Some(target),
            overrides: Box::default(),
            reason,
            chosen: None,
        };
        self.push_for(task, op, text);
    }

    /// Adds the steps that make room for a task.
    fn push_room(&mut self, task: &TaskId, Room { node, migrations, victims }: Room) {
        let reason = MigrationReason::Capacity { waiting: task.clone(), node: node.clone() };
        for (other, target) in migrations {
            self.push_migration(&other, target, reason.clone());
        }

        if !victims.is_empty() {
            self.handled_tasks.extend(victims.iter().cloned());
            let preemption = Preemption { pending: task.clone(), node, victims };
            self.push(Op::Preempt(preemption), reason.to_string());
        }
    }

    /// Adds a step for a task, unless the plan already has one for it: the first planning stage to
    /// decide about a task wins.
    fn push_for(&mut self, task: &TaskId, op: Op, reason: impl Into<String>) {
        if !self.failed_updates.contains(&task.workload) && self.handled_tasks.insert(task.clone())
        {
            self.push(op, reason);
        }
    }
}

/// Plans the next reconciliation steps. A plan has at most one step per task, so that its steps
/// don't conflict.
/// The first stage to decide about a task wins, so the order of the stages matters.
pub fn plan(state: &State, now_ms: u64, config: &PlannerConfig) -> Plan {
    let mut plan = Plan { steps_max: config.steps_max, ..Plan::default() };
    deadlines::plan_timeouts(state, now_ms, config, &mut plan);
    checkpoints::plan_timeouts(state, now_ms, &mut plan);

    // Runs before workloads are removed, because removal drops some checkpoint records.
    checkpoints::plan_pruning(state, &mut plan);
    checkpoints::plan_releases(state, &mut plan);
    drain::plan_removals(state, &mut plan);
    bases::plan_discards(state, now_ms, &mut plan);
    queue::plan_admissions(state, now_ms, config, &mut plan);

    // Runs before placement, because a task is placed where its volumes are.
    volume_replication::plan_failovers(state, &mut plan);
    jobs::plan_runs(state, now_ms, &mut plan);
    replicas::plan_slots(state, &mut plan);

    let mut budgets = DisruptionBudgets::new(state);
    let mut snapshot =
        ClusterSnapshot::with_loads(state, &config.loads).with_silent(&config.silent).at(now_ms);
    // Updates get a copy of the snapshot, so the later stages don't count on the capacity of tasks
    // that have yet to stop.
    rollout::plan_updates(snapshot.clone(), &mut budgets, &mut plan);

    // Pending tasks normally get free capacity before drains do. But a task that a drain has
    // preempted is pending too, and must not take its capacity back.
    if drain::has_preempted(state) {
        drain::plan_drains(&mut snapshot, &mut budgets, now_ms, config, &mut plan);
        placement::plan_placements(&mut snapshot, &mut plan);
    } else {
        placement::plan_placements(&mut snapshot, &mut plan);
        drain::plan_drains(&mut snapshot, &mut budgets, now_ms, config, &mut plan);
    }

    evictions::plan_evictions(&mut snapshot, &mut budgets, &mut plan);
    // Runs after placement and drains, so that tasks get disk space before volume replicas.
    volume_replication::plan_replication(&mut snapshot, now_ms, config, &mut plan);

    // Runs after drains, so that checkpoints and migrations don't starve each other.
    checkpoints::plan_due(state, now_ms, &mut plan);
    plan
}

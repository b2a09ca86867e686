//! State shared by all passes of the load balancer: which tasks may migrate, to which nodes, at
//! what estimated cost (the *price*), and how many nodes each pass may examine (the *search
//! budget*).

use std::collections::{BTreeMap, BTreeSet};

use dray_model::balancer::BalancerSettings;
use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::migration::DirtyTracking;
use dray_model::spec::MigrationMode;
use dray_model::{Migration, MigrationPhase, MigrationReason, Node, Task};

use super::{BalancePlan, MIGRATIONS_MAX, RebalanceTrigger};
use crate::command::PlannedMigration;
use crate::disruption_budget::DisruptionBudgets;
use crate::load::ClusterLoad;
use crate::outcome::BlockedTask;
use crate::place::{
    ClusterSnapshot, Constraints, Horizon, LinkRates, MigrationRequest, Ranking, best_tracking,
    check_affinity, check_preflight, check_selector, check_taints, migration_constraints,
    transfer_time,
};
use crate::state::State;

/// Maximum number of planned or in-progress migrations per node. The balancer waits to see their
/// effect before it plans more. A judgment: more would relieve a node sooner, but on older
/// measurements.
const MIGRATIONS_PER_NODE_MAX: u32 = 4;
/// Number of nodes that one pass of the balancer may examine. Bounds the duration of a balancing
/// round in a large cluster. A judgment: a pass that runs out goes on elsewhere in the next round.
pub(super) const SEARCH_BUDGET: usize = 15_000;
/// Maximum number of tasks reported to the user as worth migrating but unable to migrate. More
/// would bury the plan itself.
const BLOCKED_MAX: usize = 10;

/// Payback period: the CPU contention that a migration saves must outweigh the migration's own cost
/// within this many seconds. A longer period migrates more often, for smaller gains.
const PAYBACK_S: f32 = 600.0;
/// Base cost that the balancer assumes for any migration, in core-seconds. More is added per second
/// of freeze time and per GiB of memory. These prices are no measurements. Like the rest of the
/// cost model, they were tuned with `make replay` on the traces in docs/internals/balancer.md.
const FIXED_PRICE: f32 = 34.0;
/// The price of a second of freeze time. Tuned like [`FIXED_PRICE`].
const PRICE_PER_FROZEN_S: f32 = 10.0;
/// The price of a GiB of memory. Tuned like [`FIXED_PRICE`].
const PRICE_PER_GIB: f32 = 5.0;
/// Sending and storing a volume keeps about one core busy.
const PRICE_PER_COPYING_S: f32 = 1.0;
/// Core count below which a migration's assumed cost scales down with node size. Otherwise
/// contention on a small node could never outweigh that cost. A higher count makes small nodes
/// migrate for smaller gains.
const FULL_PRICE_CORES: f32 = 4.0;
/// Freeze time assumed for a task that has never migrated. Near a small task's freeze with CRIU
/// (docs/measured.md).
const DEFAULT_FREEZE_MS: u64 = 100;
/// Number of recent migrations at which the balancer stops migrating a task for any reason. Bounds
/// the churn from flapping labels or a malicious node. With less, a task that has just migrated a
/// few times couldn't leave a contended node.
const RECENT_MIGRATIONS_MAX: f32 = 6.0;

/// Estimates a task's freeze time from its last migration.
pub fn expected_freeze_ms(task: &Task) -> u64 {
    Some(task.migration_history.freeze_ms).filter(|ms| *ms > 0).unwrap_or(DEFAULT_FREEZE_MS)
}

/// Builder for a [`BalancePlan`], passed through all balancer passes.
#[derive(Clone)]
pub(super) struct Planner<'a> {
    pub(super) state: &'a State,
    pub(super) snapshot: ClusterSnapshot<'a>,
    pub(super) budgets: DisruptionBudgets<'a>,
    pub(super) now_ms: u64,
    /// Whether the balancer's quiet hours, in which it doesn't migrate tasks for CPU contention or
    /// spread, are in effect.
    pub(super) in_quiet_hours: bool,
    /// Whether this balancing plan's migrations are the last alternative to preempting tasks. If
    /// so, conditions that merely defer a migration are ignored.
    pub(super) is_last_resort: bool,
    /// Number of nodes that the current balancing pass may still examine.
    pub(super) search_budget: usize,
    pub(super) plan: BalancePlan,
    /// Tasks that the balancing plan already migrates or preempts.
    pub(super) displaced: BTreeSet<&'a TaskId>,
    rates: LinkRates<'a>,
    trigger: RebalanceTrigger,
    migrations_left: u32,
    migrations_by_node: BTreeMap<&'a NodeName, u32>,
    /// Nodes to avoid as migration targets because they recently failed to prepare migrations; see
    /// [`failing_targets`].
    failing_targets: BTreeSet<&'a NodeName>,
}

impl<'a> Planner<'a> {
    /// Starts an empty plan. Migrations in progress count against the limits of an automatic plan.
    pub(super) fn new(
        state: &'a State,
        loads: &'a ClusterLoad,
        now_ms: u64,
        trigger: RebalanceTrigger,
    ) -> Planner<'a> {
        let mut migrations_by_node = BTreeMap::new();
        let mut in_progress = 0;
        for migration in state.migrations().values().filter(|m| is_active(state, m)) {
            in_progress += 1;
            for node in [&migration.source, &migration.target] {
                *migrations_by_node.entry(node).or_default() += 1;
            }
        }

        Planner {
            state,
            snapshot: ClusterSnapshot::with_loads(state, loads),
            budgets: DisruptionBudgets::new(state),
            now_ms,
            in_quiet_hours: trigger == RebalanceTrigger::Automatic
                && is_quiet_period(state, now_ms),
            is_last_resort: false,
            search_budget: SEARCH_BUDGET,
            plan: BalancePlan::default(),
            displaced: BTreeSet::new(),
            rates: LinkRates::of(state),
            trigger,
            migrations_left: match trigger {
                RebalanceTrigger::Automatic => MIGRATIONS_MAX.saturating_sub(in_progress),
                RebalanceTrigger::User(max_migrations) => max_migrations.min(MIGRATIONS_MAX),
            },
            migrations_by_node,
            failing_targets: failing_targets(state, now_ms),
        }
    }

    /// Runs one balancing pass, after resetting the number of nodes that it may examine.
    pub(super) fn run(&mut self, pass: fn(&mut Planner<'a>)) {
        self.search_budget = SEARCH_BUDGET;
        pass(self);
    }

    /// Runs `action` on a clone of the planner, and keeps its changes only if it succeeds. The
    /// nodes that it examined count against the pass's search budget either way.
    pub(super) fn attempt(&mut self, action: impl FnOnce(&mut Planner<'a>) -> bool) -> bool {
        let mut trial = self.clone();
        let succeeded = action(&mut trial);
        self.search_budget = trial.search_budget;
        if succeeded {
            *self = trial;
        }
        succeeded
    }

    pub(super) fn finish(mut self) -> BalancePlan {
        self.plan.blocked.retain(|blocked| !self.displaced.contains(&blocked.task));
        BalancePlan { loads: self.snapshot.into_changed_loads(), ..self.plan }
    }

    /// Whether the balancing plan's migrations are only suggestions and won't be started.
    pub(super) fn only_suggests(&self) -> bool {
        self.trigger == RebalanceTrigger::Automatic && !self.state.balancer().mode.migrates()
    }

    /// Whether the current balancing pass must stop, because it may examine no more nodes or plan
    /// no more migrations.
    pub(super) fn is_out_of_budget(&self) -> bool {
        self.search_budget == 0 || self.migrations_left == 0
    }

    pub(super) fn spend_search_budget(&mut self, effort: usize) {
        self.search_budget = self.search_budget.saturating_sub(effort);
    }

    /// Rotates a list longer than `short` by a different offset in each balancing round. A pass may
    /// stop before the end of the list, so a fixed order would starve the later items.
    pub(super) fn rotated_if_longer_than<T>(&self, mut items: Vec<T>, short: usize) -> Vec<T> {
        if items.len() > short {
            let start =
                (self.now_ms.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) % items.len() as u64;
            items.rotate_left(usize::try_from(start).unwrap_or(0));
        }
        items
    }

    /// Whether a node is below the balancer's limit of planned and in-progress migrations per node.
    /// User-triggered plans have no per-node limit; their migrations are queued instead.
    pub(super) fn is_below_migration_limit(&self, node: &NodeName) -> bool {
        self.trigger != RebalanceTrigger::Automatic
            || self
                .migrations_by_node
                .get(node)
                .is_none_or(|turns| *turns < MIGRATIONS_PER_NODE_MAX)
    }

    /// Whether enough is known about a node's load to migrate tasks to or from it. Only automatic
    /// plans require recent metrics.
    pub(super) fn has_required_metrics(&self, node: &NodeName) -> bool {
        self.trigger != RebalanceTrigger::Automatic || self.snapshot.load(node).is_some()
    }

    /// Checks that the balancer may migrate a task on its own, and returns the constraints on its
    /// target node.
    ///
    /// # Errors
    /// A user-facing reason why the balancer won't migrate the task.
    pub(super) fn check_migratable(&mut self, task: &'a Task) -> Result<Constraints, String> {
        self.check_migratable_in_group(task, &[])
    }

    /// Like [`Planner::check_migratable`], for a caller that migrates all tasks in `group` to the
    /// same node.
    pub(super) fn check_migratable_in_group(
        &mut self,
        task: &'a Task,
        group: &[&Task],
    ) -> Result<Constraints, String> {
        self.check_not_deferred(task)?;
        let request = MigrationRequest::new(&task.id);
        let (mut constraints, policy, source) =
            migration_constraints(&self.snapshot, request).map_err(|why| why.to_string())?;
        constraints.waive_partners(&task.id, group);
        check_preflight(task).map_err(|why| why.to_string())?;
        // Charge the search budget for `migration_constraints`. It visits every node if the task
        // has a topology spread, and otherwise takes a small, fixed effort.
        self.spend_search_budget(if constraints.has_topology_spread() {
            self.state.nodes().len()
        } else {
            10
        });

        if !policy.automatic {
            Err("its workload sets `migration: {automatic: false}`".into())
        } else if policy.mode == MigrationMode::StopCopy
            || source.info.capabilities.dirty_tracking.is_empty()
        {
            Err("it would be frozen for the whole transfer (no pre-copy); use `clusterctl \
                 migrate` to migrate it anyway"
                .into())
        } else if source.draining {
            Err(format!("the drain of {} is responsible for migrating it", source.name))
        } else if source.silent || !self.has_required_metrics(&source.name) {
            Err(format!("{} has reported no recent metrics", source.name))
        } else if let Some(follower) = self.follower_left_behind(task, &source.name, group) {
            Err(format!(
                "{follower} must run with it (`affinity.with`); migrate both with `clusterctl \
                 migrate --group`"
            ))
        } else if constraints.depends_on_planned_placement(&self.snapshot) {
            Err("its placement rules depend on a pending task, which must be placed first".into())
        } else if !self.budgets.allows(task) {
            Err("its workload's disruption budget (`disruptionBudget`) is used up".into())
        } else {
            Ok(constraints)
        }
    }

    /// Checks that nothing defers a task's migration: another step of this plan, a rolling update,
    /// or its recent migrations.
    ///
    /// If the task would otherwise be preempted (`is_last_resort`), a rolling update and recent
    /// migrations are ignored, unless too many attempts to migrate it have already failed.
    fn check_not_deferred(&self, task: &Task) -> Result<(), String> {
        let history = task.migration_history;
        let now_ms = self.now_ms;
        let backoff_minutes = history.backoff_ms(now_ms).div_ceil(60_000);
        let has_urgent_attempts_left = history.urgent_retry_ms().is_some();
        let is_up_to_date = self.state.workload(&task.id.workload).is_some_and(|workload| {
            workload.rollout.is_none() && workload.revision == task.revision
        });

        if self.displaced.contains(&task.id) {
            Err("this plan already migrates or preempts it".into())
        } else if self.is_last_resort && has_urgent_attempts_left {
            Ok(())
        } else if !is_up_to_date {
            Err("a rolling update of its workload is in progress".into())
        } else if backoff_minutes > 0 {
            Err(format!("its last migration was aborted; retrying in {backoff_minutes} min"))
        } else if history.recent(now_ms) >= RECENT_MIGRATIONS_MAX {
            Err("it has migrated too often recently".into())
        } else {
            Ok(())
        }
    }

    /// Returns a workload that must run on the same node as `task` (`affinity.with`), and whose
    /// rule would break if `task` left. `None` if the node violates the task's own placement rules,
    /// which take precedence. The workloads in `group` migrate too, so they don't count.
    fn follower_left_behind(
        &self,
        task: &Task,
        node: &NodeName,
        group: &[&Task],
    ) -> Option<&WorkloadName> {
        let name = &task.id.workload;
        let is_last = self.snapshot.count(node, name, Horizon::AfterDepartures) <= 1;
        if !is_last {
            return None;
        }

        let mut staying = self
            .snapshot
            .workloads_on(node)
            .filter(|other| group.iter().all(|member| member.id.workload != **other));
        let follower = staying.find(|other| {
            let other = self.state.workload(other);
            other.is_some_and(|other| other.spec.template.affinity.with.contains(name))
        })?;
        if violates_labels_or_taints(self.state, task) { None } else { Some(follower) }
    }

    /// Whether the balancer may use `target` for a task. The node must already have been ranked or
    /// have passed [`Constraints::check`].
    pub(super) fn is_eligible_target(&self, constraints: &Constraints, target: &Node) -> bool {
        let precopies =
            |source| best_tracking(source, &target.info.capabilities) != DirtyTracking::None;
        self.has_required_metrics(&target.name)
            && !self.failing_targets.contains(&target.name)
            && constraints.needs.restore.as_ref().is_some_and(|restore| precopies(&restore.source))
    }

    pub(super) fn rank(&mut self, constraints: Constraints) -> Ranking<'a> {
        self.spend_search_budget(self.state.nodes().len());
        Ranking::new(&self.snapshot, constraints)
    }

    /// Returns the estimated cost of migrating a task, in the same unit as a node's contention cost
    /// ([`NodeLoad::cost`](crate::load::NodeLoad::cost)).
    pub(super) fn price(&self, task: &Task, source_cores: f32) -> f32 {
        let demand = self.snapshot.demand(task);
        let frozen_s = expected_freeze_ms(task) as f32 / 1000.0;
        let effort = FIXED_PRICE
            + PRICE_PER_FROZEN_S * frozen_s
            + PRICE_PER_GIB * demand.memory_bytes / (1 << 30) as f32;
        let once =
            self.scaled(effort, source_cores) + frozen_s * demand.current_cores() / PAYBACK_S;
        once * task.migration_history.recent(self.now_ms).exp2()
    }

    /// Returns what copying a task's volumes to `target` adds to [`Self::price`].
    pub(super) fn volume_price(
        &self,
        constraints: &Constraints,
        target: &NodeName,
        source_cores: f32,
    ) -> f32 {
        let bytes = constraints.needs.volumes.bytes_to_send_to(target);
        if bytes == 0 {
            return 0.0;
        }

        let Some(source) = constraints.needs.source_node.as_ref() else { return 0.0 };
        let time = transfer_time(bytes, self.rates.between(source, target));
        self.scaled(PRICE_PER_COPYING_S * time.as_secs_f32(), source_cores)
    }

    /// Returns the estimated cost of the cheapest possible migration from a node with this many
    /// cores. A node whose contention cost is lower counts as uncontended.
    pub(super) fn min_price(&self, cores: f32) -> f32 {
        self.scaled(FIXED_PRICE, cores)
    }

    fn scaled(&self, core_seconds: f32, cores: f32) -> f32 {
        let eagerness =
            self.state.balancer().eagerness as f32 - BalancerSettings::DEFAULT_EAGERNESS as f32;
        core_seconds / PAYBACK_S * (cores / FULL_PRICE_CORES).min(1.0) / eagerness.exp2()
    }

    /// Adds a migration to the balancing plan. The task must have passed
    /// [`Planner::check_migratable`]. Returns `false` if the plan is full, or if the task's
    /// disruption budget is used up.
    pub(super) fn migrate(
        &mut self,
        task: &'a Task,
        target: &'a NodeName,
        reason: MigrationReason,
    ) -> bool {
        if self.migrations_left == 0 || !self.budgets.take(task) {
            return false;
        }

        self.migrations_left -= 1;
        for node in task.node.iter().chain([target]) {
            *self.migrations_by_node.entry(node).or_default() += 1;
        }

        self.displaced.insert(&task.id);
        self.snapshot.migrate(task, target);
        self.plan.migrations.push(PlannedMigration {
            task: task.id.clone(),
            target: target.clone(),
            reason,
        });

        true
    }

    /// Records, for the user, why a task that would benefit from a migration can't migrate.
    pub(super) fn record_blocked(&mut self, task: &Task, reason: impl FnOnce(&mut Self) -> String) {
        let blocked = &self.plan.blocked;
        let is_wanted = self.trigger != RebalanceTrigger::Automatic && blocked.len() < BLOCKED_MAX;
        if is_wanted
            && task.migration.is_none()
            && blocked.iter().all(|other| other.task != task.id)
        {
            let reason = reason(self);
            self.plan.blocked.push(BlockedTask { task: task.id.clone(), reason });
        }
    }
}

/// Whether a migration counts against the balancer's limits.
fn is_active(state: &State, migration: &Migration) -> bool {
    migration.is_undecided()
        || (!migration.phase.is_final()
            && state.is_ready(&migration.target)
            && state.is_ready(&migration.source))
}

fn is_quiet_period(state: &State, now_ms: u64) -> bool {
    let quiet_hours = state.balancer().quiet_hours.as_ref();
    quiet_hours.is_some_and(|hours| hours.contains(now_ms)) || state.open_maintenance().is_some()
}

/// Whether a task's node violates its node selector, required node affinity or tolerations.
pub(super) fn violates_labels_or_taints(state: &State, task: &Task) -> bool {
    state.node_of(task).zip(state.template_of(task)).is_some_and(|(node, template)| {
        check_selector(&template.node_selector, node).is_err()
            || check_affinity(&template.affinity, node).is_err()
            || check_taints(&template.tolerations, node).is_err()
    })
}

/// Returns the nodes that recently failed to prepare migrations for at least two tasks. Otherwise
/// an empty but broken node would remain the best target.
fn failing_targets(state: &State, now_ms: u64) -> BTreeSet<&NodeName> {
    /// Long enough to span several attempts, yet a repaired node is soon used again.
    const FAILURE_WINDOW_MS: u64 = 600_000;

    let mut failures = BTreeMap::<_, BTreeSet<_>>::new();
    for migration in state.migrations().values() {
        // One member's failure aborts its whole group, so only the first member counts.
        if migration.group.is_none_or(|group| group.0 == migration.id.0)
            && let [.., before, end] = migration.history.as_slice()
            && (before.phase, end.phase) == (MigrationPhase::Reserved, MigrationPhase::Aborted)
            && now_ms < end.at_ms.saturating_add(FAILURE_WINDOW_MS)
        {
            failures.entry(&migration.target).or_default().insert(&migration.task);
        }
    }

    failures.into_iter().filter(|(_, tasks)| tasks.len() > 1).map(|(node, _)| node).collect()
}

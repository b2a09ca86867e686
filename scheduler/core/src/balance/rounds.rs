//! The leader's periodic balancing rounds: turns each plan into commands, according to the balancer
//! mode.

use std::collections::BTreeMap;

use dray_model::TaskId;
use dray_model::balancer::BalancerMode;
use dray_model::usage::REPORT_INTERVAL_MS;

use super::autoscale::Autoscaler;
use super::{RebalanceTrigger, balance};
use crate::command::{Op, PlannedMigration};
use crate::load::ClusterLoad;
use crate::state::State;

/// How long a new leader waits before balancing, so that all nodes have reported metrics.
const ELECTION_PAUSE_MS: u64 = 2 * REPORT_INTERVAL_MS;
/// Minimum interval between migration suggestions for the same task. Each is an event, so a shorter
/// one would push out the task's other events.
const SUGGESTION_INTERVAL_MS: u64 = 600_000;

/// Balancer state that the leader keeps in memory between rounds.
#[derive(Debug, Clone)]
pub struct Balancer {
    elected_ms: u64,
    autoscaler: Autoscaler,
    /// When each task's migration was last suggested.
    suggested: BTreeMap<TaskId, u64>,
}

impl Balancer {
    /// Creates the balancer of a leader elected at `elected_ms`.
    pub fn new(elected_ms: u64) -> Balancer {
        Balancer { elected_ms, autoscaler: Autoscaler::default(), suggested: BTreeMap::new() }
    }

    /// Runs one balancing round and returns the commands to propose. Autoscaling and preemption run
    /// in every mode.
    pub fn round(&mut self, state: &State, loads: &ClusterLoad, now_ms: u64) -> Vec<Op> {
        if now_ms < self.elected_ms.saturating_add(ELECTION_PAUSE_MS) {
            return Vec::new();
        }

        let mode = state.balancer().mode;
        let mut ops = self.autoscaler.plan(state, loads, now_ms);
        // With the balancer off, a plan is needed only to preempt for pending tasks.
        if mode == BalancerMode::Off && state.waiting().next().is_none() {
            return ops;
        }

        let plan = balance(state, loads, now_ms, RebalanceTrigger::Automatic);
        ops.extend(plan.preemptions.into_iter().map(Op::Preempt));
        if mode == BalancerMode::Suggest {
            ops.extend(self.suggest(plan.migrations, now_ms));
        } else if mode.migrates() && !plan.migrations.is_empty() {
            ops.push(Op::Rebalance {
                trigger: RebalanceTrigger::Automatic,
                chosen: plan.migrations,
            });
        }

        ops
    }

    fn suggest(
        &mut self,
        mut migrations: Vec<PlannedMigration>,
        now_ms: u64,
    ) -> impl Iterator<Item = Op> {
        self.suggested.retain(|_, at_ms| now_ms < *at_ms + SUGGESTION_INTERVAL_MS);
        migrations.retain(|planned| !self.suggested.contains_key(&planned.task));
        self.suggested.extend(migrations.iter().map(|planned| (planned.task.clone(), now_ms)));
        migrations.into_iter().map(|PlannedMigration { task, target, reason }| Op::RecordEvent {
            object: format!("task/{task}"),
            reason: "MigrationSuggested".into(),
            message: format!("to {target}; {reason}"),
        })
    }
}

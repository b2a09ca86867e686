//! Scales services by their CPU usage, with the formula of Kubernetes' HorizontalPodAutoscaler:
//! `replicas = ceil(total usage / target)`, unless the mean usage is within 10% of the target.

use std::collections::BTreeMap;

use dray_model::placement::Autoscaling;
use dray_model::usage::millis;
use dray_model::{Task, Workload, WorkloadName};

use super::relief::cores;
use crate::command::Op;
use crate::load::ClusterLoad;
use crate::state::State;

/// How long a task must be ready before its CPU usage counts for autoscaling. Until then, the
/// 30-second usage window includes its startup.
const WARM_UP_MS: u64 = 60_000;
/// Time since its start after which a task's CPU usage counts for autoscaling, even if overload
/// makes its readiness flap. Kubernetes' CPU initialization period has the same default.
const STARTUP_MAX_MS: u64 = 300_000;
/// Cap on one task's CPU usage, as a multiple of the autoscaling target, so that one runaway task
/// or malicious node can't scale a service on its own.
const TASK_USAGE_FACTOR_MAX: u64 = 4;
/// How far the mean CPU usage may deviate from the autoscaling target without scaling, in percent.
/// Kubernetes' HorizontalPodAutoscaler has the same default.
const TOLERANCE_PERCENT: u64 = 10;

/// Autoscaler state: tracks each workload's scale-down delay. The delay restarts when the leader
/// changes.
#[derive(Debug, Clone, Default)]
pub(super) struct Autoscaler {
    scale_downs: BTreeMap<WorkloadName, DelayedScaleDown>,
}

/// A workload that waits to scale down.
#[derive(Debug, Clone, Copy)]
struct DelayedScaleDown {
    since_ms: u64,
    /// The highest replica count that was desired since. The workload scales down only that far.
    replicas: u32,
}

impl Autoscaler {
    /// Returns the commands that scale workloads now. Scaling up is immediate. Scaling down waits
    /// until the usage has stayed low for the policy's delay, unless the workload exceeds
    /// `maxReplicas`. A workload with zero replicas isn't autoscaled.
    pub(super) fn plan(&mut self, state: &State, loads: &ClusterLoad, now_ms: u64) -> Vec<Op> {
        // The loop puts back only the scale-downs that are still waiting. So a workload whose usage
        // has recovered loses its entry, and its delay starts over the next time.
        let earlier_scale_downs = std::mem::take(&mut self.scale_downs);
        let mut ops = Vec::new();
        for workload in state.workloads().values().filter(|w| w.spec.replicas > 0 && !w.deleting) {
            let Some(policy) = &workload.spec.autoscaling else { continue };
            let usage = warm_usage(state, loads, workload, now_ms);
            let current = workload.spec.replicas;
            let mut replicas = allowed_replicas(workload, policy, &usage);

            if replicas < current && current <= policy.max_replicas {
                let new = DelayedScaleDown { since_ms: now_ms, replicas };
                let mut delayed = earlier_scale_downs.get(&workload.name).copied().unwrap_or(new);
                // Scale down only to the highest count that was needed during the delay, so that a
                // brief dip in usage doesn't decide the result.
                delayed.replicas = delayed.replicas.max(replicas).min(current);

                let waited_ms = now_ms.saturating_sub(delayed.since_ms);
                if u128::from(waited_ms) < policy.scale_down_delay.as_millis() {
                    self.scale_downs.insert(workload.name.clone(), delayed);
                    continue;
                }
                replicas = delayed.replicas;
            }

            if replicas != current {
                let reason = describe_scaling(policy, current, replicas, &usage);
                let name = workload.name.clone();
                let etag = workload.etag.clone();
                ops.push(Op::Autoscale { name, etag, replicas, reason });
            }
        }

        ops
    }
}

/// Returns the replica count that a workload's usage calls for, as far as its policy's bounds and a
/// rolling update allow.
fn allowed_replicas(workload: &Workload, policy: &Autoscaling, usage: &[u64]) -> u32 {
    let current = workload.spec.replicas;
    // A workload that exceeds `maxReplicas` first goes down to that, whatever its usage.
    let exceeds_max = current > policy.max_replicas;
    let desired = if exceeds_max { current } else { desired_replicas(policy, current, usage) };
    let bounded = policy.clamp(desired);

    // Don't scale up during a rolling update, because starting tasks distort the usage. Scaling
    // down stays possible, because the update may be waiting for the capacity of surplus tasks.
    if workload.rollout.is_some() { bounded.min(current) } else { bounded }
}

fn describe_scaling(policy: &Autoscaling, from: u32, to: u32, usage: &[u64]) -> String {
    let bound = if to == policy.max_replicas {
        " (maxReplicas)"
    } else if to == policy.min_replicas {
        " (minReplicas)"
    } else {
        ""
    };

    let count = usage.len();
    let tasks = if count == 1 { "task uses" } else { "tasks use" };
    let total = cores(usage.iter().map(|millis| *millis as f32).sum::<f32>() / 1000.0);
    let target = policy.target_cpu;
    format!(
        "from {from} to {to} replicas{bound}: {count} {tasks} {total} (target: {target} per task)"
    )
}

/// Returns the CPU usage, in millicores, of each task that has been ready, and is measured and
/// warmed up.
fn warm_usage(state: &State, loads: &ClusterLoad, workload: &Workload, now_ms: u64) -> Vec<u64> {
    state
        .desired_tasks_of(workload)
        .filter(|task| is_warm(task, now_ms))
        .filter_map(|task| loads.task(&task.id))
        .filter(|load| load.span_ms >= WARM_UP_MS / 2)
        .map(|load| millis(load.demand.current_cores()))
        .collect()
}

fn is_warm(task: &Task, now_ms: u64) -> bool {
    let status = &task.observed;
    let started_ms = status.last_exit.map_or(0, |exit| exit.at_ms).max(status.since_ms);
    let is_warmed_up = now_ms >= status.last_transition_ms.saturating_add(WARM_UP_MS);
    let is_past_startup = now_ms >= started_ms.saturating_add(STARTUP_MAX_MS);

    status.has_been_ready() && !status.paused && (is_warmed_up || is_past_startup)
}

/// Computes the desired replica count. Tasks without metrics count as idle when scaling up, and as
/// at the target when scaling down. One step at most doubles the count or adds four replicas,
/// whichever is more.
fn desired_replicas(policy: &Autoscaling, replicas: u32, usage: &[u64]) -> u32 {
    let target = u128::from(policy.target_cpu.0.max(1));
    let cap = policy.target_cpu.0.saturating_mul(TASK_USAGE_FACTOR_MAX);
    let used: u128 = usage.iter().map(|millis| u128::from(cap.min(*millis))).sum();
    let assumed = used + target * u128::from(replicas).saturating_sub(usage.len() as u128);
    let bound = |percent: u64| target * u128::from(replicas) * u128::from(percent) / 100;
    let needed = |total: u128| u32::try_from(total.div_ceil(target)).unwrap_or(u32::MAX);

    if used > bound(100 + TOLERANCE_PERCENT) {
        needed(used).min(replicas.saturating_add(replicas.max(4)))
    } else if assumed < bound(100 - TOLERANCE_PERCENT) {
        needed(assumed)
    } else {
        replicas
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dray_model::CpuMillis;

    use super::*;

    #[test]
    fn replicas_follow_usage() {
        let policy = Autoscaling {
            min_replicas: 1,
            max_replicas: 99,
            target_cpu: CpuMillis(500),
            scale_down_delay: Duration::ZERO,
        };

        for (replicas, usage, expected) in [
            (2, &[540, 540][..], 2),
            (2, &[900, 900], 4),
            (2, &[9000, 9000], 6),
            (4, &[900, 900], 4),
            (4, &[u64::MAX, 0, 0, 0], 4),
            (4, &[100, 100, 100, 100], 1),
            (4, &[100, 100], 3),
            (4, &[], 4),
        ] {
            assert_eq!(
                desired_replicas(&policy, replicas, usage),
                expected,
                "{replicas} replicas use {usage:?}"
            );
        }
    }
}

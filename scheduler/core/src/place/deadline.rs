//! Plans a drain that has a deadline: the order of the tasks, and how each leaves.
//!
//! The highest priority goes first, and within a priority the smallest task, so that as many tasks
//! as possible leave in time. Each task may pre-copy for the time that those after it don't need,
//! and is then frozen or switched to post-copy. A [`TimeSlot`] holds the plan for one task.

use std::cmp::Reverse;
use std::time::Duration;

use dray_model::spec::{MigrationMode, MigrationOverrides, MigrationPolicy, OnTimeout};
use dray_model::{NodeName, Task};

use super::ClusterSnapshot;
use super::transfer::{
    LinkRates, TransferEstimate, successful_migrations_newest_first, transfer_time,
};
use crate::state::State;

/// What a migration takes of the drain's time besides its transfer, with several at once. An
/// estimate: too low a value misses the deadline, and too high a one declares tasks late that would
/// have fit.
const OVERHEAD: Duration = Duration::from_millis(500);
/// A task that takes longer to transfer gets the network for itself, or none of the large ones
/// might finish.
const SHARED_TRANSFER_MAX: Duration = Duration::from_secs(2);
/// The longest valid `timeout`.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// The shortest `timeout` that a drain sets. An agent gives up a second early
/// (`MIN_DEADLINE_MARGIN`), so less would leave hardly any time to pre-copy.
const TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// One task's place in a drain.
#[derive(Debug, Clone)]
pub(crate) struct TimeSlot<'a> {
    pub(crate) task: &'a Task,
    /// How long it takes to send the task once.
    pub(crate) transfer: Duration,
    pub(crate) overrides: MigrationOverrides,
    /// Whether a migration would miss the deadline.
    pub(crate) is_late: bool,
    /// Whether a blocker that the periodic preflight check has found rules out a migration.
    pub(crate) heeds_preflight_blocker: bool,
}

impl TimeSlot<'_> {
    pub(crate) fn is_large(&self) -> bool {
        self.transfer > SHARED_TRANSFER_MAX
    }
}

/// Returns a slot for each task, with its estimated transfer time and no time limit. That is the
/// whole plan of a drain without a deadline, and the starting point of [`schedule`].
pub(super) fn slots_without_time_limit<'a>(
    snapshot: &ClusterSnapshot<'a>,
    tasks: Vec<&'a Task>,
) -> Vec<TimeSlot<'a>> {
    let state = snapshot.state();
    let rates = LinkRates::of(state);

    let mut slots = Vec::with_capacity(tasks.len());
    for task in tasks {
        let migration = task.migration.and_then(|id| state.migration(id));
        let target = migration.map(|migration| &migration.target);
        slots.push(TimeSlot {
            task,
            transfer: estimate(snapshot, &rates, task, target).duration,
            overrides: MigrationOverrides::default(),
            is_late: false,
            heeds_preflight_blocker: true,
        });
    }
    slots
}

fn policy(state: &State, task: &Task) -> MigrationPolicy {
    state
        .workload(&task.id.workload)
        .map(|workload| workload.spec.migration.clone())
        .unwrap_or_default()
}

/// Fits tasks into the time that is left. Those that don't fit come last.
pub(super) fn schedule<'a>(
    snapshot: &ClusterSnapshot<'a>,
    tasks: Vec<&'a Task>,
    time_left: Duration,
    now_ms: u64,
) -> Vec<TimeSlot<'a>> {
    let state = snapshot.state();
    let mut slots = slots_without_time_limit(snapshot, tasks);
    // Migrations that have started come first, then the highest priority, then the smallest task.
    slots.sort_by_key(|slot| {
        (slot.task.migration.is_none(), Reverse(state.priority_of(slot.task)), slot.transfer)
    });

    // A tenth is kept for the last task's freeze and for errors of the estimates.
    let usable_time = time_left - time_left / 10;
    let spare_time = allot_time(state, &mut slots, usable_time, now_ms);
    set_timeouts(state, &mut slots, spare_time);

    slots.sort_by_key(|slot| slot.is_late);
    slots
}

/// Gives each task in turn the time for pre-copy or, failing that, for post-copy, and marks the
/// others as late. Returns the time that remains.
fn allot_time(
    state: &State,
    slots: &mut [TimeSlot<'_>],
    usable_time: Duration,
    now_ms: u64,
) -> Duration {
    let mut remaining = usable_time;
    for slot in slots {
        // Pre-copy may send everything twice, and post-copy little more than once.
        let spent = migrating_for(state, slot.task, now_ms);
        let precopy_time = (2 * slot.transfer + OVERHEAD).saturating_sub(spent);
        let postcopy_time = (slot.transfer + OVERHEAD).saturating_sub(spent);

        if precopy_time <= remaining {
            remaining -= precopy_time;
        } else if postcopy_time <= remaining && allows_postcopy(&policy(state, slot.task)) {
            remaining -= postcopy_time;
            slot.overrides.mode = Some(MigrationMode::PostCopy);
        } else {
            slot.is_late = true;
        }
    }
    remaining
}

/// Lets each task's pre-copy run for the time of its transfer plus an equal share of `spare_time`.
/// A late task gets the shortest timeout.
fn set_timeouts(state: &State, slots: &mut [TimeSlot<'_>], spare_time: Duration) {
    let slot_count = u32::try_from(slots.len()).unwrap_or(u32::MAX);
    for slot in slots {
        let timeout = if slot.is_late {
            TIMEOUT_MIN
        } else {
            slot.transfer + OVERHEAD + spare_time / slot_count
        };
        let limits = timeout_overrides(&policy(state, slot.task), timeout);
        slot.overrides = MigrationOverrides { mode: slot.overrides.mode, ..limits };

        // A blocker from the preflight check may be just a long freeze, which these overrides
        // allow. So a task that has the time tries to migrate anyway.
        slot.heeds_preflight_blocker = slot.is_late;
    }
}

/// Returns the age of a task's migration, or zero if it has none.
fn migrating_for(state: &State, task: &Task, now_ms: u64) -> Duration {
    match task.migration.and_then(|id| state.migration(id)?.history.first()) {
        Some(started) => Duration::from_millis(now_ms.saturating_sub(started.at_ms)),
        None => Duration::ZERO,
    }
}

/// Returns the overrides with which pre-copy ends after `timeout`. A long freeze is better than the
/// machine's end.
fn timeout_overrides(policy: &MigrationPolicy, timeout: Duration) -> MigrationOverrides {
    let timeout = Duration::from_secs(timeout.max(TIMEOUT_MIN).as_secs())
        .min(policy.timeout.unwrap_or(TIMEOUT_MAX));
    MigrationOverrides {
        timeout: Some(timeout),
        downtime_budget: Some(policy.downtime_budget.min(timeout / 2)),
        on_timeout: Some(if allows_postcopy(policy) {
            OnTimeout::PostCopy
        } else {
            OnTimeout::Force
        }),
        ..Default::default()
    }
}

fn allows_postcopy(policy: &MigrationPolicy) -> bool {
    policy.mode == MigrationMode::PostCopy || policy.on_timeout == OnTimeout::PostCopy
}

/// Estimates how many bytes a task's migration sends, and how long one pass over them takes.
/// Without a `target`, assumes a typical link, and the node that already has the most of the task's
/// volume data.
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
pub(super) fn estimate(
    snapshot: &ClusterSnapshot<'_>,
    rates: &LinkRates<'_>,
    task: &Task,
    target: Option<&NodeName>,
) -> TransferEstimate {
    let state = snapshot.state();
    let volumes = snapshot.volumes(task);
    let (volume_bytes, rate) = match task.node.as_ref().zip(target) {
        Some((source, target)) => (volumes.bytes_to_send_to(target), rates.between(source, target)),
        None => (volumes.least_bytes_to_send(state), rates.typical()),
    };
    let rate = policy(state, task).bandwidth.map_or(rate, |limit| limit.0.min(rate));

    // The last migration's files include the logs, and are known before the task's first metrics.
    let last_migration =
        successful_migrations_newest_first(state).find(|migration| migration.task == task.id);
    let file_bytes = last_migration
        .map_or(0, |last| last.stats.bytes.files.saturating_sub(last.stats.volume_bytes))
        .max(snapshot.layer_bytes(task));
    let bytes = (snapshot.demand(task).memory_bytes as u64)
        .saturating_add(volume_bytes)
        .saturating_add(file_bytes);

    TransferEstimate { bytes, duration: transfer_time(bytes, rate) }
}

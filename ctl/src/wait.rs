//! Waits until all tasks of a workload are ready at the template revision that a `clusterctl` command
//! created.

mod min_ready;

use crate::client::Client;
use crate::object::{Object, ObjectKind, is_job, is_ready, status_message, task_status};
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::output::text::rfc3339;
use crate::watch::{Watch, WatchEvent};
use anyhow::Context;
use dray_linux::clock::unix_ms;
use dray_model::update::UpdatePolicy;
use dray_proto::v1::{JobRun, Revision, RevisionOrigin, Task, TaskPhase, Workload, WorkloadKind};
use min_ready::MinReadyTracker;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The flags of every command that waits for its result.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct WaitFlags {
    /// Return as soon as the cluster has accepted the request, instead of waiting for the result
    #[arg(long)]
    no_wait: bool,
    /// Wait for the result. This is the default
    #[arg(short, long, hide = true, conflicts_with = "no_wait")]
    wait: bool,
}

impl WaitFlags {
    pub(crate) const NO_WAIT: WaitFlags = WaitFlags { no_wait: true, wait: false };

    pub(crate) fn is_enabled(self) -> bool {
        !self.no_wait
    }
}

/// Number of restarts after which a new task counts as crash-looping. Some are tolerated, because the task
/// may depend on another one that is still starting.
const CRASH_LOOP_RESTARTS: u32 = 4;
/// How long a task of a new workload may keep failing to start. The cause may be transient.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time between checks of a wait's deadlines when no watch event arrives.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time for which watch events are batched before they are evaluated.
const BATCH_MIN: Duration = Duration::from_millis(10);
const BATCH_PER_TASK: Duration = Duration::from_micros(50);

/// The state that a workload must reach before `clusterctl` stops waiting for it.
#[derive(Debug, Clone)]
pub(crate) struct WaitGoal {
    workload: String,
    /// The workload revision to wait for, or zero for any revision.
    revision: u64,
    replicas: u32,
    /// Whether the tasks must also stay ready for a short period.
    must_stay_ready: bool,
}

/// The observed state of the watched workloads and their tasks.
#[derive(Debug, Default)]
struct ObservedState {
    tasks: BTreeMap<String, Task>,
    workloads: BTreeMap<String, Workload>,
    /// Whether the task watch and the workload watch have each delivered their initial state.
    synced: (bool, bool),
    /// Tasks that failed to start and haven't run since, with the time the failure was first seen.
    failing: BTreeMap<String, Instant>,
}

impl ObservedState {
    /// Waits up to [`POLL_INTERVAL`] for a watch event, and applies it together with those that closely
    /// follow. Checking readiness after a batch costs more with more tasks, so the batching window grows with
    /// the task count.
    async fn receive_batch(
        &mut self,
        tasks: &mut Watch<'_>,
        workloads: &mut Watch<'_>,
    ) -> anyhow::Result<()> {
        let count = u32::try_from(self.tasks.len()).unwrap_or(u32::MAX);
        let batch = (BATCH_MIN + BATCH_PER_TASK * count).min(POLL_INTERVAL);
        let mut end = Instant::now() + POLL_INTERVAL;
        while Instant::now() < end {
            tokio::select! {
                // Cancel-safe: each watch keeps what it has already received.
                change = tasks.next() => self.apply_task_change(change?),
                change = workloads.next() => self.apply_workload_change(change?),
                () = tokio::time::sleep_until(end.into()) => {}
            }
            end = end.min(Instant::now() + batch);
        }
        // While events are buffered, the loop above never yields, so the `--timeout` timer wouldn't be
        // polled.
        tokio::task::yield_now().await;
        Ok(())
    }

    fn apply_task_change(&mut self, change: WatchEvent) {
        match change {
            WatchEvent::Updated(Object::Task(task)) => {
                let is_same_attempt = self.tasks.get(&task.id).is_some_and(|old| old.epoch == task.epoch);
                if !is_same_attempt || !matches!(task.phase(), TaskPhase::Failed | TaskPhase::Preparing) {
                    self.failing.remove(&task.id);
                }
                if task.phase() == TaskPhase::Failed {
                    self.failing.entry(task.id.clone()).or_insert_with(Instant::now);
                }
                self.tasks.insert(task.id.clone(), task);
            }
            WatchEvent::Removed(object) => drop(self.tasks.remove(&object.name())),
            WatchEvent::Synced => self.synced.0 = true,
            WatchEvent::Restarted => (self.tasks, self.synced.0) = (BTreeMap::new(), false),
            WatchEvent::Updated(_) => {}
        }
    }

    fn apply_workload_change(&mut self, change: WatchEvent) {
        match change {
            WatchEvent::Updated(Object::Workload(workload)) => {
                drop(self.workloads.insert(workload.name.clone(), workload));
            }
            WatchEvent::Synced => self.synced.1 = true,
            WatchEvent::Restarted => (self.workloads, self.synced.1) = (BTreeMap::new(), false),
            // Keep a removed workload: its last observed state shows that it is being deleted.
            WatchEvent::Updated(_) | WatchEvent::Removed(_) => {}
        }
    }
}

impl WaitGoal {
    /// Waits for all replicas at the workload's latest revision to become ready and briefly stay ready.
    pub(crate) fn for_workload(workload: &Workload) -> WaitGoal {
        WaitGoal {
            workload: workload.name.clone(),
            revision: workload.revision,
            replicas: workload.spec.as_ref().map_or(0, |spec| spec.replicas),
            must_stay_ready: true,
        }
    }

    /// Like [`WaitGoal::for_workload`], but ignores the runs of a cron workload, which `apply` hasn't started.
    pub(crate) fn after_apply(workload: &Workload) -> WaitGoal {
        let is_cron = workload.spec.as_ref().is_some_and(|spec| spec.kind() == WorkloadKind::Cron);
        WaitGoal { revision: if is_cron { 0 } else { workload.revision }, ..WaitGoal::for_workload(workload) }
    }

    /// Waits for all replicas at the latest revision to become ready, without requiring them to stay ready.
    pub(crate) fn ready_once(workload: &Workload) -> WaitGoal {
        WaitGoal { must_stay_ready: false, ..WaitGoal::for_workload(workload) }
    }

    /// Waits for the desired number of ready replicas at any revision.
    pub(crate) fn replica_count(workload: &Workload) -> WaitGoal {
        WaitGoal { revision: 0, ..WaitGoal::ready_once(workload) }
    }

    /// Like [`WaitGoal::for_workload`], but for the latest revision that isn't an automatic rollback, so that a failed
    /// rollout is reported.
    pub(crate) fn last_applied(workload: &Workload) -> WaitGoal {
        let asked = workload.revisions.iter().rev().find(|known| known.origin() != RevisionOrigin::Rollback);
        let revision = asked.map_or(workload.revision, |known| known.number);
        WaitGoal { revision, ..WaitGoal::for_workload(workload) }
    }

    fn is_met(&self, seen: &ObservedState) -> bool {
        if let Some(workload) = seen.workloads.get(&self.workload).filter(|workload| is_job(workload)) {
            // A scheduled job with no run for this revision has nothing to wait for.
            return self.run(workload).is_none_or(|run| run.ended_ms > 0);
        }
        let tasks = seen.tasks.values().filter(|task| task.workload == self.workload).count();
        let wanted = self.desired_tasks(seen) as usize;
        let complete = self.ready(&seen.tasks) == wanted && tasks == wanted;
        complete && !self.is_rolling_out(seen)
    }

    fn has_started(&self, seen: &ObservedState) -> bool {
        let started = self.updated_tasks(&seen.tasks).filter(|task| {
            matches!(task.phase(), TaskPhase::Running | TaskPhase::Backoff | TaskPhase::Exited)
        });
        started.count() >= self.desired_tasks(seen) as usize
    }

    /// Returns the job run for the awaited workload revision, if any. A cron job starts its runs on its own
    /// schedule, so there may be none.
    fn run<'a>(&self, workload: &'a Workload) -> Option<&'a JobRun> {
        workload.runs.iter().find(|run| run.number == self.revision)
    }

    /// Returns the desired number of tasks. For a daemon workload, the scheduler determines the number.
    fn desired_tasks(&self, seen: &ObservedState) -> u32 {
        let workload = seen.workloads.get(&self.workload);
        let daemon =
            workload.filter(|found| found.spec.as_ref().is_some_and(|s| s.kind() == WorkloadKind::Daemon));
        daemon.map_or(self.replicas, |found| found.wanted)
    }

    /// Whether the rollout of the awaited workload revision is in progress, or the responding scheduler
    /// hasn't seen that revision yet.
    fn is_rolling_out(&self, seen: &ObservedState) -> bool {
        let workload = seen.workloads.get(&self.workload).filter(|_| self.revision > 0);
        workload.is_some_and(|workload| workload.rollout.is_some() || workload.revision < self.revision)
    }

    fn ready(&self, tasks: &BTreeMap<String, Task>) -> usize {
        self.updated_tasks(tasks).filter(|task| is_ready(task)).count()
    }

    /// Returns the workload's tasks at the awaited revision or later. Those of earlier revisions will be replaced.
    fn updated_tasks<'a>(&self, tasks: &'a BTreeMap<String, Task>) -> impl Iterator<Item = &'a Task> {
        tasks.values().filter(|task| task.workload == self.workload && task.revision >= self.revision)
    }

    /// Returns the reason if the workload can no longer reach the awaited state, such as a failed job run or
    /// rollout.
    fn unreachable_reason(&self, seen: &ObservedState) -> Option<String> {
        let workload = seen.workloads.get(&self.workload);
        if let Some(job) = workload.filter(|workload| is_job(workload) && !workload.deleting) {
            let failed = self.run(job).filter(|run| !run.failure.is_empty())?;
            let JobRun { number, failed_task, failure, last_logs, .. } = failed;
            let why = format!("task/{failed_task}: {failure}{}", quote_log_lines(last_logs));
            return Some(format!("workload/{}: run {number} failed\n{why}", self.workload));
        }
        workload
            .and_then(|workload| self.rollout_failure(workload))
            .or_else(|| self.stopped_task_reason(&seen.tasks))
    }

    /// Returns the reason if the workload will never update all its tasks to the awaited revision.
    fn rollout_failure(&self, workload: &Workload) -> Option<String> {
        let (name, revision) = (&self.workload, self.revision);
        if workload.deleting {
            return Some(format!("workload/{name} is being deleted"));
        }
        if revision == 0 {
            return None;
        }
        let known = workload.revisions.iter().find(|known| known.number == revision);
        if let Some(failed) = known.filter(|known| !known.failed_task.is_empty()) {
            let next = match workload.revision > revision {
                true => format!("replaced by revision {}", workload.revision),
                false => format!(
                    "the rollout is halted. Run `clusterctl rollout undo {name}` to roll back, or `clusterctl rollout \
                     resume {name}` to continue"
                ),
            };
            return Some(format!(
                "workload/{name}: revision {revision} failed; {next}\n{}",
                format_failure(failed)
            ));
        }
        if workload.revision == revision && is_paused(workload) {
            return Some(format!(
                "workload/{name}: the rollout is paused; run `clusterctl rollout resume {name}` to continue"
            ));
        }
        (workload.revision > revision).then(|| {
            let newer = workload.revision;
            format!(
                "workload/{name}: revision {revision} was superseded by revision {newer} during its rollout"
            )
        })
    }

    /// Returns the reason if a task has stopped and won't be restarted automatically.
    fn stopped_task_reason(&self, tasks: &BTreeMap<String, Task>) -> Option<String> {
        let mine = |task: &&Task| task.workload == self.workload && task.slot < self.replicas;
        tasks.values().filter(mine).find_map(|task| {
            let id = &task.id;
            if !task.suspended.is_empty() {
                let checkpoint = &task.suspended;
                return Some(format!(
                    "task/{id} was stopped by checkpoint/{checkpoint}; to resume it, run `clusterctl checkpoint restore {checkpoint}`"
                ));
            }
            // A task of an earlier revision will be replaced.
            let ended = task.phase() == TaskPhase::Exited && task.revision >= self.revision;
            let code = task.last_exit.as_ref().map_or(0, |exit| exit.code);
            ended.then(|| format!("task/{id} exited with code {code} and will not be restarted"))
        })
    }

    /// Returns the reason if a new workload is crash-looping, can't start, or has missed its progress
    /// deadline. The scheduler judges rolling updates instead, unless they are paused.
    fn startup_failure(&self, seen: &ObservedState, waited: Duration) -> Option<String> {
        let workload = seen.workloads.get(&self.workload)?;
        if is_job(workload) || (workload.rollout.is_some() && !is_paused(workload)) || self.is_met(seen) {
            return None;
        }
        let is_crash_looping = |task: &&Task| {
            (task.phase() == TaskPhase::Backoff || has_crashed_sidecar(task))
                && task.restarts >= CRASH_LOOP_RESTARTS
        };
        if let Some(Task { id, message, .. }) = self.updated_tasks(&seen.tasks).find(is_crash_looping) {
            return Some(format!(
                "task/{id} keeps exiting after it starts: {message}; see `clusterctl logs {id}`"
            ));
        }
        let cannot_start = |task: &&Task| {
            task.phase() == TaskPhase::Failed
                && seen.failing.get(&task.id).is_some_and(|since| since.elapsed() >= START_TIMEOUT)
        };
        if let Some(Task { id, message, .. }) = self.updated_tasks(&seen.tasks).find(cannot_start) {
            return Some(format!("task/{id} failed to start: {message}"));
        }
        let policy = workload.spec.as_ref().and_then(|spec| spec.update).unwrap_or_default();
        let deadline = match policy.progress_deadline_ms {
            0 => UpdatePolicy::default().progress_deadline,
            deadline_ms => Duration::from_millis(deadline_ms),
        };
        (waited >= deadline).then(|| {
            let within = humantime::format_duration(deadline);
            format!("{}; not ready within {within} (`update.progressDeadline`)", self.progress(seen))
        })
    }

    /// Formats a progress message: how many tasks are ready, and why one of the others isn't.
    fn progress(&self, seen: &ObservedState) -> String {
        // Don't report a job's succeeded task as the one being waited for.
        let is_done = |task: &Task| {
            task.phase() == TaskPhase::Exited && task.last_exit.as_ref().is_some_and(|exit| exit.code == 0)
        };
        let waiting = seen.tasks.values().find(|task| {
            task.workload == self.workload && !is_ready(task) && !task.message.is_empty() && !is_done(task)
        });
        let why = waiting.map(|task| format!("; {} is {}: {}", task.id, task_status(task), task.message));
        let (name, ready, wanted) = (&self.workload, self.ready(&seen.tasks), self.desired_tasks(seen));
        if let Some(job) = seen.workloads.get(name).filter(|workload| is_job(workload)) {
            let why = why.unwrap_or_default();
            return match self.run(job) {
                Some(_) => format!("workload/{name}: {} of {wanted} succeeded{why}", job.succeeded),
                None if job.next_run_ms == 0 => format!("workload/{name}: no run is due"),
                None => format!("workload/{name}: next run starts at {}", rfc3339(job.next_run_ms)),
            };
        }
        let has_rollout = seen.workloads.get(name).is_some_and(|workload| workload.rollout.is_some());
        let is_settling = self.revision > 0 && has_rollout && ready == wanted as usize;
        let update =
            if is_settling { "; waiting for the last task to stay ready for `minReady`" } else { "" };
        // During a rollout, tasks of the previous revision may be ready too, so count "updated" tasks.
        let ready_as = if self.is_rolling_out(seen) { "updated" } else { "ready" };
        format!("workload/{name}: {ready} of {wanted} {ready_as}{update}{}", why.unwrap_or_default())
    }
}

fn is_paused(workload: &Workload) -> bool {
    workload.rollout.is_some_and(|rollout| rollout.paused)
}

/// Formats why a workload revision failed to roll out: the failed task, the reason and the task's last log
/// lines.
pub(crate) fn format_failure(revision: &Revision) -> String {
    format!("task/{}: {}{}", revision.failed_task, revision.failure, quote_log_lines(&revision.last_logs))
}

/// Formats a task's last log lines for printing below its status.
fn quote_log_lines(log: &str) -> String {
    log.lines().map(|line| format!("\n  | {line}")).collect()
}

/// Waits until all tasks of the workloads are ready at the expected revision, limited by `--timeout`.
///
/// # Errors
/// Fails early if the goal can't be reached: a task has exited, or the revision has failed or been
/// superseded.
pub(crate) async fn wait_until_ready(
    client: &Client,
    wanted: Vec<WaitGoal>,
    out: &mut Printer,
) -> anyhow::Result<()> {
    with_timeout(client, "waiting for the tasks to become ready", out, async |out| {
        watch(client, wanted, |_, _| false, out).await
    })
    .await
}

/// Waits until all tasks of a workload have started, even if they aren't ready or have since exited.
pub(crate) async fn wait_until_started(
    client: &Client,
    wanted: WaitGoal,
    out: &mut Printer,
) -> anyhow::Result<()> {
    with_timeout(client, "waiting for the tasks to start", out, async |out| {
        watch(client, vec![wanted], WaitGoal::has_started, out).await
    })
    .await
}

/// Waits until the workloads are ready, or until `is_enough` holds for all of them.
async fn watch(
    client: &Client,
    wanted: Vec<WaitGoal>,
    is_enough: fn(&WaitGoal, &ObservedState) -> bool,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let names: Vec<String> = wanted.iter().map(|wanted| wanted.workload.clone()).collect();
    let mut tasks = Watch::of_workloads(client, ObjectKind::Task, names.clone()).await?;
    let mut workloads = Watch::of_workloads(client, ObjectKind::Workload, names).await?;
    let mut seen = ObservedState::default();
    let mut waiting = Spinner::new(out);
    let started = Instant::now();
    let mut steady: Vec<MinReadyTracker> = wanted.iter().map(|_| MinReadyTracker::default()).collect();
    loop {
        seen.receive_batch(&mut tasks, &mut workloads).await?;
        if seen.synced != (true, true) {
            continue;
        }
        if wanted.iter().all(|wanted| is_enough(wanted, &seen)) {
            return Ok(());
        }
        let waited = started.elapsed();
        let why = |wanted: &WaitGoal| {
            wanted.unreachable_reason(&seen).or_else(|| wanted.startup_failure(&seen, waited))
        };
        if let Some(why) = wanted.iter().find_map(why) {
            anyhow::bail!(why);
        }
        let mut open = None;
        for (wanted, steady) in wanted.iter().zip(&mut steady) {
            if !steady.observe(wanted, &seen, waited, unix_ms()) {
                open.get_or_insert(wanted);
            }
        }
        match open {
            None => break,
            Some(open) if open.is_met(&seen) => waiting.set_message(
                out,
                format!("workload/{}: started; checking that it stays ready", open.workload),
            ),
            Some(open) => waiting.set_message(out, open.progress(&seen)),
        }
    }
    drop(waiting);
    for wanted in &wanted {
        out.note(wanted.progress(&seen));
    }
    Ok(())
}

/// Waits until a task that is being restored from a checkpoint is running.
pub(crate) async fn wait_until_restored(client: &Client, id: &str, out: &mut Printer) -> anyhow::Result<()> {
    let mut watch = Watch::open(client, ObjectKind::Task, "").await?;
    let mut waiting = Spinner::new(out);
    let (mut seen, gone) = (false, || anyhow::anyhow!("task/{id} was deleted"));
    let (started, mut latest, mut first_failure) = (Instant::now(), Task::default(), None::<Instant>);
    let node = loop {
        let failing = first_failure.map(|since| since.elapsed()).unwrap_or_default();
        if let Some(why) = restore_failure(&latest, started.elapsed(), failing) {
            anyhow::bail!(why);
        }
        // Cancel-safe: the watch keeps what it has already received.
        let Ok(event) = tokio::time::timeout(POLL_INTERVAL, watch.next()).await else { continue };
        match event? {
            WatchEvent::Updated(Object::Task(task)) if task.id == id => {
                seen = true;
                match restore_progress(&task) {
                    Some(text) => waiting.set_message(out, text),
                    None => break task.node,
                }
                if task.phase() == TaskPhase::Failed {
                    first_failure.get_or_insert_with(Instant::now);
                }
                latest = task;
            }
            WatchEvent::Removed(object) if object.name() == id => return Err(gone()),
            WatchEvent::Synced if !seen => return Err(gone()),
            WatchEvent::Restarted => seen = false,
            WatchEvent::Updated(_) | WatchEvent::Removed(_) | WatchEvent::Synced => {}
        }
    };
    drop(waiting);
    out.note(format_args!("task/{id} is running on {node}"));
    Ok(())
}

/// Returns the reason to stop waiting for a restore. `failing` is the time since the first failed attempt.
fn restore_failure(task: &Task, waited: Duration, failing: Duration) -> Option<String> {
    let is_stuck = match task.phase() {
        TaskPhase::Exited => task.restore.is_empty(),
        TaskPhase::Failed => failing >= START_TIMEOUT,
        TaskPhase::Pending => waited >= UpdatePolicy::default().progress_deadline,
        _ => false,
    };
    restore_progress(task).filter(|_| is_stuck)
}

/// Returns a progress message for a task that is being restored, or `None` once it is running.
fn restore_progress(task: &Task) -> Option<String> {
    // The `restore` field holds the checkpoint name until the restored task has run.
    (task.phase() != TaskPhase::Running || !task.restore.is_empty()).then(|| status_message(task))
}

/// Whether a task is running but unready because one of its containers is waiting to restart.
fn has_crashed_sidecar(task: &Task) -> bool {
    let is_down = task.containers.iter().any(|one| !one.init && !one.running && one.last_exit.is_some());
    task.phase() == TaskPhase::Running && task.unready && is_down
}

/// Runs `wait`, limited by `--timeout`. The timeout error includes `what` (such as "waiting for the tasks")
/// and the last progress message.
pub(crate) async fn with_timeout<T>(
    client: &Client,
    what: &str,
    out: &mut Printer,
    wait: impl AsyncFnOnce(&mut Printer) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let Some(limit) = client.wait_limit() else { return wait(out).await };
    if let Ok(ended) = tokio::time::timeout(limit, wait(out)).await {
        return ended;
    }
    let limit = humantime::format_duration(limit);
    match out.awaited() {
        "" => anyhow::bail!("timed out after {limit} {what}"),
        missing => anyhow::bail!("timed out after {limit} {what}: {missing}"),
    }
}

/// Waits for an operation that continues even if `clusterctl` exits. Returns `None` on Ctrl-C.
pub(crate) async fn unless_interrupted<T>(
    wait: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<Option<T>> {
    tokio::select! {
        ended = wait => ended.map(Some),
        // Cancel-safe: the operation continues after `wait` is dropped.
        interrupted = tokio::signal::ctrl_c() => interrupted.map(|()| None).context("failed to listen for Ctrl-C"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_proto::v1::Exit;

    fn task(id: &str, revision: u64, phase: TaskPhase) -> (String, Task) {
        let message = if phase == TaskPhase::Running { "" } else { "insufficient capacity" };
        let task = Task {
            id: id.into(),
            workload: "redis".into(),
            revision,
            phase: phase.into(),
            message: message.into(),
            ..Default::default()
        };
        (id.into(), task)
    }

    #[test]
    fn goal_requires_exactly_the_new_tasks() {
        let wanted = WaitGoal { workload: "redis".into(), revision: 2, replicas: 2, must_stay_ready: true };
        let old = || task("redis-0", 1, TaskPhase::Running);
        let new = |id| task(id, 2, TaskPhase::Running);
        for (tasks, met) in [
            (vec![], false),
            (vec![new("redis-0")], false),
            (vec![old(), new("redis-1")], false),
            (vec![new("redis-0"), task("redis-1", 2, TaskPhase::Pending)], false),
            (vec![new("redis-0"), new("redis-1"), task("redis-2", 1, TaskPhase::Stopping)], false),
            (vec![new("redis-0"), new("redis-1")], true),
        ] {
            let seen = ObservedState { tasks: tasks.into_iter().collect(), ..ObservedState::default() };
            assert_eq!(wanted.is_met(&seen), met, "{}", wanted.progress(&seen));
        }
    }

    /// Builds a workload whose revision 2 has failed, unless `failure` is empty.
    fn workload(revision: u64, failure: &str) -> Workload {
        let failed = Revision {
            number: 2,
            failed_task: if failure.is_empty() { String::new() } else { "redis-1".into() },
            failure: failure.into(),
            last_logs: if failure.is_empty() { String::new() } else { "no config\nbye".into() },
            ..Default::default()
        };
        Workload { name: "redis".into(), revision, revisions: vec![failed], ..Default::default() }
    }

    #[test]
    fn fails_on_failed_or_superseded_revision() {
        let wanted = WaitGoal { workload: "redis".into(), revision: 2, replicas: 2, must_stay_ready: true };
        for (workload, why) in [
            (workload(2, ""), None),
            (
                workload(3, ""),
                Some("workload/redis: revision 2 was superseded by revision 3 during its rollout"),
            ),
            (
                workload(3, "exited with code 1"),
                Some(
                    "workload/redis: revision 2 failed; replaced by revision 3\ntask/redis-1: exited with code 1\n  \
                     | no config\n  | bye",
                ),
            ),
        ] {
            let seen = ObservedState {
                workloads: BTreeMap::from([("redis".into(), workload)]),
                ..ObservedState::default()
            };
            assert_eq!(wanted.unreachable_reason(&seen).as_deref(), why);
        }
    }

    #[test]
    fn waits_for_scheduler_to_finish_rollout() {
        let wanted = WaitGoal { workload: "redis".into(), revision: 2, replicas: 1, must_stay_ready: true };
        let rollout = Some(dray_proto::v1::Rollout::default());
        let updating = Workload { rollout, ..workload(2, "") };
        let mut seen = ObservedState {
            tasks: BTreeMap::from([task("redis-0", 2, TaskPhase::Running)]),
            workloads: BTreeMap::from([("redis".into(), updating)]),
            ..ObservedState::default()
        };
        assert!(!wanted.is_met(&seen));
        seen.workloads = BTreeMap::from([("redis".into(), workload(2, ""))]);
        assert!(wanted.is_met(&seen));
    }

    #[test]
    fn fails_on_exited_or_suspended_task() {
        let wanted = WaitGoal { workload: "redis".into(), revision: 2, replicas: 1, must_stay_ready: true };
        let ended = |slot: u32, revision| Task {
            slot,
            last_exit: Some(Exit { code: 3, ..Default::default() }),
            ..task("redis-0", revision, TaskPhase::Exited).1
        };
        let suspended = Task { suspended: "before".into(), ..task("redis-0", 1, TaskPhase::Stopped).1 };
        for (task, why) in [
            (ended(0, 2), Some("task/redis-0 exited with code 3 and will not be restarted")),
            (ended(0, 1), None),
            (ended(1, 2), None),
            (task("redis-0", 2, TaskPhase::Backoff).1, None),
            (
                suspended,
                Some(
                    "task/redis-0 was stopped by checkpoint/before; to resume it, run `clusterctl checkpoint restore before`",
                ),
            ),
        ] {
            let seen = ObservedState {
                tasks: BTreeMap::from([(task.id.clone(), task)]),
                ..ObservedState::default()
            };
            assert_eq!(wanted.unreachable_reason(&seen).as_deref(), why, "{seen:?}");
        }
    }

    #[test]
    fn fails_on_crash_loop_or_progress_deadline() {
        let wanted = WaitGoal { workload: "redis".into(), revision: 1, replicas: 1, must_stay_ready: true };
        let seen = |phase, restarts| {
            let task = Task { restarts, ..task("redis-0", 1, phase).1 };
            ObservedState {
                tasks: BTreeMap::from([("redis-0".into(), task)]),
                workloads: BTreeMap::from([("redis".into(), workload(1, ""))]),
                ..ObservedState::default()
            }
        };
        let why = |seen: &ObservedState, seconds| wanted.startup_failure(seen, Duration::from_secs(seconds));
        assert_eq!(why(&seen(TaskPhase::Backoff, 1), 30), None);
        assert!(why(&seen(TaskPhase::Backoff, 4), 30).unwrap().contains("keeps exiting after it starts"));
        assert!(why(&seen(TaskPhase::Pending, 0), 600).unwrap().contains("within 10m"));
        assert_eq!(why(&seen(TaskPhase::Running, 0), 600), None);
        let fixed = WaitGoal { revision: 2, ..wanted.clone() };
        assert_eq!(fixed.startup_failure(&seen(TaskPhase::Backoff, 4), Duration::ZERO), None);
    }

    #[test]
    fn fails_on_repeated_start_failures() {
        let wanted = WaitGoal { workload: "redis".into(), revision: 1, replicas: 1, must_stay_ready: true };
        let mut seen = ObservedState {
            workloads: [("redis".into(), workload(1, ""))].into(),
            ..ObservedState::default()
        };
        let after = |seen: &mut ObservedState, phases: &[TaskPhase]| {
            for phase in phases {
                seen.apply_task_change(WatchEvent::Updated(Object::Task(task("redis-0", 1, *phase).1)));
            }
            wanted.startup_failure(seen, Duration::ZERO)
        };
        assert_eq!(after(&mut seen, &[TaskPhase::Failed]), None);
        seen.failing.values_mut().for_each(|since| *since -= START_TIMEOUT);
        let why = after(&mut seen, &[TaskPhase::Preparing, TaskPhase::Failed]).unwrap();
        assert!(why.starts_with("task/redis-0 failed to start: "), "{why}");
        assert_eq!(after(&mut seen, &[TaskPhase::Running, TaskPhase::Failed]), None);
    }

    #[test]
    fn restore_completes_when_restored_task_runs() {
        let task = |phase: TaskPhase, restore: &str| {
            restore_progress(&Task { restore: restore.into(), ..task("redis-0", 1, phase).1 })
        };
        assert_eq!(task(TaskPhase::Running, ""), None);
        assert!(
            task(TaskPhase::Running, "before").is_some(),
            "the running instance has not been replaced yet"
        );
        let expected = "task/redis-0 is Pending,restoring(before): insufficient capacity";
        assert_eq!(task(TaskPhase::Pending, "before").as_deref(), Some(expected));
    }

    #[test]
    fn progress_includes_pending_reason() {
        let wanted = WaitGoal { workload: "redis".into(), revision: 1, replicas: 2, must_stay_ready: true };
        let tasks =
            BTreeMap::from([task("redis-0", 1, TaskPhase::Running), task("redis-1", 1, TaskPhase::Pending)]);
        let expected = "workload/redis: 1 of 2 ready; redis-1 is Pending: insufficient capacity";
        assert_eq!(wanted.progress(&ObservedState { tasks, ..ObservedState::default() }), expected);
    }

    #[test]
    fn paused_rollout_ends_the_wait() {
        let rollout = Some(dray_proto::v1::Rollout { paused: true, ..Default::default() });
        let paused = Workload { rollout, ..workload(2, "") };
        assert!(WaitGoal::after_apply(&paused).rollout_failure(&paused).unwrap().contains("rollout resume"));
        assert_eq!(WaitGoal::replica_count(&paused).rollout_failure(&paused), None);
    }

    #[test]
    fn apply_ignores_the_runs_of_a_cron_workload() {
        let spec =
            Some(dray_proto::v1::WorkloadSpec { kind: WorkloadKind::Cron.into(), ..Default::default() });
        let cron =
            Workload { spec, runs: vec![JobRun { number: 2, ..Default::default() }], ..workload(2, "") };
        assert!(WaitGoal::after_apply(&cron).run(&cron).is_none());
        assert!(WaitGoal::for_workload(&cron).run(&cron).is_some());
    }

    #[test]
    fn restore_that_keeps_failing_ends_the_wait() {
        let restoring = |phase| Task { restore: "before".into(), ..task("redis-0", 1, phase).1 };
        let (short, long) = (Duration::ZERO, Duration::from_secs(3600));
        for (task, time, ends) in [
            (restoring(TaskPhase::Failed), short, false),
            (restoring(TaskPhase::Failed), long, true),
            (restoring(TaskPhase::Pending), long, true),
            (restoring(TaskPhase::Preparing), long, false),
            (restoring(TaskPhase::Exited), long, false),
            (task("redis-0", 1, TaskPhase::Exited).1, short, true),
        ] {
            assert_eq!(restore_failure(&task, time, time).is_some(), ends, "{task:?}");
        }
    }
}

//! Waits until all tasks of a workload are ready at the revision that a command created.

mod steady;

use crate::client::Client;
use crate::object::{Kind, Object, is_job, is_ready, task_status};
use crate::output::Out;
use crate::output::progress::Waiting;
use crate::output::text::rfc3339;
use crate::watch::{Change, Watch};
use anyhow::Context;
use dray_linux::clock::unix_ms;
use dray_model::update::UpdatePolicy;
use dray_proto::v1::{Revision, RevisionOrigin, Run, Task, TaskPhase, Workload, WorkloadKind};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use steady::Steady;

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
const RESTARTS_MAX: u32 = 4;
/// How long a task of a new workload may keep failing to start. The cause may be transient.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time between checks of the time-based conditions.
const LOOK_PAUSE: Duration = Duration::from_secs(1);
/// Minimum time for which watch events are batched before they are evaluated.
const BATCH_MIN: Duration = Duration::from_millis(10);
const BATCH_PER_TASK: Duration = Duration::from_micros(50);

/// The state that a workload must reach for the wait to finish.
#[derive(Debug, Clone)]
pub(crate) struct Wanted {
    workload: String,
    /// The revision to wait for, or zero for any revision.
    revision: u64,
    replicas: u32,
    /// Whether the tasks must also stay ready for a short period.
    stays: bool,
}

/// The observed state of the watched workloads and their tasks.
#[derive(Debug, Default)]
struct Seen {
    tasks: BTreeMap<String, Task>,
    workloads: BTreeMap<String, Workload>,
    /// Whether the task watch and the workload watch have each delivered their initial state.
    synced: (bool, bool),
    /// Tasks that failed to start and haven't run since, with the time the failure was first seen.
    failing: BTreeMap<String, Instant>,
}

impl Seen {
    /// Waits up to [`LOOK_PAUSE`] for a watch event, and applies it together with those that closely follow.
    /// Evaluation cost grows with the number of tasks, so the batch window does too.
    async fn take_in_batch(
        &mut self,
        tasks: &mut Watch<'_>,
        workloads: &mut Watch<'_>,
    ) -> anyhow::Result<()> {
        let count = u32::try_from(self.tasks.len()).unwrap_or(u32::MAX);
        let batch = (BATCH_MIN + BATCH_PER_TASK * count).min(LOOK_PAUSE);
        let mut end = Instant::now() + LOOK_PAUSE;
        while Instant::now() < end {
            tokio::select! {
                // Cancel-safe: each watch keeps what it has already received.
                change = tasks.next() => self.take_in_task(change?),
                change = workloads.next() => self.take_in_workload(change?),
                () = tokio::time::sleep_until(end.into()) => {}
            }
            end = end.min(Instant::now() + batch);
        }
        // While events are buffered, the loop above never yields, so the `--timeout` timer wouldn't be
        // polled.
        tokio::task::yield_now().await;
        Ok(())
    }

    fn take_in_task(&mut self, change: Change) {
        match change {
            Change::Now(Object::Task(task)) => {
                let is_same_attempt = self.tasks.get(&task.id).is_some_and(|old| old.epoch == task.epoch);
                if !is_same_attempt || !matches!(task.phase(), TaskPhase::Failed | TaskPhase::Preparing) {
                    self.failing.remove(&task.id);
                }
                if task.phase() == TaskPhase::Failed {
                    self.failing.entry(task.id.clone()).or_insert_with(Instant::now);
                }
                self.tasks.insert(task.id.clone(), task);
            }
            Change::Removed(object) => drop(self.tasks.remove(&object.name())),
            Change::Synced => self.synced.0 = true,
            Change::Restarted => (self.tasks, self.synced.0) = (BTreeMap::new(), false),
            Change::Now(_) => {}
        }
    }

    fn take_in_workload(&mut self, change: Change) {
        match change {
            Change::Now(Object::Workload(workload)) => {
                drop(self.workloads.insert(workload.name.clone(), workload));
            }
            Change::Synced => self.synced.1 = true,
            Change::Restarted => (self.workloads, self.synced.1) = (BTreeMap::new(), false),
            // Keep a removed workload: its last observed state shows that it is being deleted.
            Change::Now(_) | Change::Removed(_) => {}
        }
    }
}

impl Wanted {
    /// Waits for all replicas at the workload's latest revision to become ready and briefly stay ready.
    pub(crate) fn of(workload: &Workload) -> Wanted {
        Wanted {
            workload: workload.name.clone(),
            revision: workload.revision,
            replicas: workload.spec.as_ref().map_or(0, |spec| spec.replicas),
            stays: true,
        }
    }

    /// Waits for all replicas at the latest revision to become ready, without requiring them to stay ready.
    pub(crate) fn just_ready(workload: &Workload) -> Wanted {
        Wanted { stays: false, ..Wanted::of(workload) }
    }

    /// Waits for the desired number of ready replicas at any revision.
    pub(crate) fn number_of(workload: &Workload) -> Wanted {
        Wanted { revision: 0, ..Wanted::just_ready(workload) }
    }

    /// Like [`Wanted::of`], but for the latest revision that isn't an automatic rollback, so that a failed
    /// rollout is reported.
    pub(crate) fn last_asked_for(workload: &Workload) -> Wanted {
        let asked = workload.revisions.iter().rev().find(|known| known.origin() != RevisionOrigin::Rollback);
        let revision = asked.map_or(workload.revision, |known| known.number);
        Wanted { revision, ..Wanted::of(workload) }
    }

    fn is_met(&self, seen: &Seen) -> bool {
        if let Some(workload) = seen.workloads.get(&self.workload).filter(|workload| is_job(workload)) {
            // A scheduled job with no run for this revision has nothing to wait for.
            return self.run(workload).is_none_or(|run| run.ended_ms > 0);
        }
        let tasks = seen.tasks.values().filter(|task| task.workload == self.workload).count();
        let wanted = self.wanted(seen) as usize;
        let complete = self.ready(&seen.tasks) == wanted && tasks == wanted;
        complete && !self.is_updated(seen)
    }

    fn has_started(&self, seen: &Seen) -> bool {
        let mine = seen
            .tasks
            .values()
            .filter(|task| task.workload == self.workload && task.revision >= self.revision);
        let started = mine.filter(|task| {
            matches!(task.phase(), TaskPhase::Running | TaskPhase::Backoff | TaskPhase::Exited)
        });
        started.count() >= self.wanted(seen) as usize
    }

    /// Returns the job run for this revision, if any. A scheduled job starts its runs on its own, so there
    /// may be none.
    fn run<'a>(&self, workload: &'a Workload) -> Option<&'a Run> {
        workload.runs.iter().find(|run| run.number == self.revision)
    }

    /// Returns the desired number of tasks. For a daemon workload, the scheduler determines the number.
    fn wanted(&self, seen: &Seen) -> u32 {
        let workload = seen.workloads.get(&self.workload);
        let daemon =
            workload.filter(|found| found.spec.as_ref().is_some_and(|s| s.kind() == WorkloadKind::Daemon));
        daemon.map_or(self.replicas, |found| found.wanted)
    }

    /// Whether the rollout of this revision is in progress, or the responding scheduler hasn't seen the
    /// revision yet.
    fn is_updated(&self, seen: &Seen) -> bool {
        let workload = seen.workloads.get(&self.workload).filter(|_| self.revision > 0);
        workload.is_some_and(|workload| workload.rollout.is_some() || workload.revision < self.revision)
    }

    fn ready(&self, tasks: &BTreeMap<String, Task>) -> usize {
        let mine = tasks.values().filter(|task| task.workload == self.workload);
        mine.filter(|task| task.revision >= self.revision && is_ready(task)).count()
    }

    /// Returns the reason if the goal can no longer be reached.
    fn is_lost(&self, seen: &Seen) -> Option<String> {
        let workload = seen.workloads.get(&self.workload);
        if let Some(job) = workload.filter(|workload| is_job(workload) && !workload.deleting) {
            let failed = self.run(job).filter(|run| !run.failure.is_empty())?;
            let Run { number, failed_task, failure, last_words, .. } = failed;
            let why = format!("task/{failed_task}: {failure}{}", quoted(last_words));
            return Some(format!("workload/{}: run {number} failed\n{why}", self.workload));
        }
        workload.and_then(|workload| self.is_given_up(workload)).or_else(|| self.has_ended(&seen.tasks))
    }

    /// Returns the reason if the workload will never roll all its tasks to this revision.
    fn is_given_up(&self, workload: &Workload) -> Option<String> {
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
                why_failed(failed)
            ));
        }
        (workload.revision > revision).then(|| {
            let newer = workload.revision;
            format!("workload/{name}: revision {revision} was superseded by revision {newer} during its rollout")
        })
    }

    /// Returns the reason if a task has stopped and won't be restarted automatically.
    fn has_ended(&self, tasks: &BTreeMap<String, Task>) -> Option<String> {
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
    /// deadline. Rolling updates are judged by the scheduler instead.
    fn is_broken(&self, seen: &Seen, waited: Duration) -> Option<String> {
        let workload = seen.workloads.get(&self.workload)?;
        if is_job(workload) || workload.rollout.is_some() || self.is_met(seen) {
            return None;
        }
        let ends = |task: &&Task| {
            task.workload == self.workload
                // A task of an earlier revision will be replaced.
                && task.revision >= self.revision
                && (task.phase() == TaskPhase::Backoff || has_crashed_sidecar(task))
                && task.restarts >= RESTARTS_MAX
        };
        if let Some(Task { id, message, .. }) = seen.tasks.values().find(ends) {
            return Some(format!(
                "task/{id} keeps exiting after it starts: {message}; see `clusterctl logs {id}`"
            ));
        }
        let cannot_start = |task: &&Task| {
            task.workload == self.workload
                && task.revision >= self.revision
                && task.phase() == TaskPhase::Failed
                && seen.failing.get(&task.id).is_some_and(|since| since.elapsed() >= START_TIMEOUT)
        };
        if let Some(Task { id, message, .. }) = seen.tasks.values().find(cannot_start) {
            return Some(format!("task/{id} failed to start: {message}"));
        }
        let policy = workload.spec.as_ref().and_then(|spec| spec.update).unwrap_or_default();
        let deadline = match policy.progress_deadline_ms {
            0 => UpdatePolicy::default().progress_deadline,
            deadline_ms => Duration::from_millis(deadline_ms),
        };
        (waited >= deadline).then(|| {
            let within = humantime::format_duration(deadline);
            format!(
                "{}; not ready within {within} (`update.progressDeadline`)",
                self.progress(seen)
            )
        })
    }

    /// Formats a progress message: how many tasks are ready, and why one of the others isn't.
    fn progress(&self, seen: &Seen) -> String {
        // Don't report a job's succeeded task as the one being waited for.
        let is_done = |task: &Task| {
            task.phase() == TaskPhase::Exited && task.last_exit.as_ref().is_some_and(|exit| exit.code == 0)
        };
        let waiting = seen.tasks.values().find(|task| {
            task.workload == self.workload && !is_ready(task) && !task.message.is_empty() && !is_done(task)
        });
        let why = waiting.map(|task| format!("; {} is {}: {}", task.id, task_status(task), task.message));
        let (name, ready, wanted) = (&self.workload, self.ready(&seen.tasks), self.wanted(seen));
        if let Some(job) = seen.workloads.get(name).filter(|workload| is_job(workload)) {
            let why = why.unwrap_or_default();
            return match self.run(job) {
                Some(_) => format!("workload/{name}: {} of {wanted} succeeded{why}", job.succeeded),
                None if job.next_run_ms == 0 => format!("workload/{name}: no run is due"),
                None => format!("workload/{name}: next run starts at {}", rfc3339(job.next_run_ms)),
            };
        }
        let update = match seen.workloads.get(name).and_then(|workload| workload.rollout) {
            _ if self.revision == 0 => "",
            Some(rollout) if rollout.paused => "; the rollout is paused",
            Some(_) if ready == wanted as usize => "; waiting for the last task to stay ready for `minReady`",
            Some(_) | None => "",
        };
        // During a rollout, tasks of the previous revision may be ready too, so count "updated" tasks.
        let ready_as = if self.is_updated(seen) { "updated" } else { "ready" };
        format!("workload/{name}: {ready} of {wanted} {ready_as}{update}{}", why.unwrap_or_default())
    }
}

/// Formats a revision's failed task, the failure reason and the task's last log lines.
pub(crate) fn why_failed(revision: &Revision) -> String {
    format!("task/{}: {}{}", revision.failed_task, revision.failure, quoted(&revision.last_words))
}

/// Formats a task's last log lines for printing below its status.
fn quoted(said: &str) -> String {
    said.lines().map(|line| format!("\n  | {line}")).collect()
}

/// Waits until all tasks of the workloads are ready at the expected revision, limited by `--timeout`.
///
/// # Errors
/// Fails early if the goal can't be reached: a task has exited, or the revision has failed or been
/// superseded.
pub(crate) async fn until_ready(client: &Client, wanted: Vec<Wanted>, out: &mut Out) -> anyhow::Result<()> {
    within(client, "waiting for the tasks to become ready", out, async |out| watch(client, wanted, |_, _| false, out).await)
        .await
}

/// Waits until all tasks of a workload have started, even if they aren't ready or have since exited.
pub(crate) async fn until_started(client: &Client, wanted: Wanted, out: &mut Out) -> anyhow::Result<()> {
    within(client, "waiting for the tasks to start", out, async |out| {
        watch(client, vec![wanted], Wanted::has_started, out).await
    })
    .await
}

/// Waits until the workloads are ready, or until `is_enough` holds for all of them.
async fn watch(
    client: &Client,
    wanted: Vec<Wanted>,
    is_enough: fn(&Wanted, &Seen) -> bool,
    out: &mut Out,
) -> anyhow::Result<()> {
    let names: Vec<String> = wanted.iter().map(|wanted| wanted.workload.clone()).collect();
    let mut tasks = Watch::of_workloads(client, Kind::Task, names.clone()).await?;
    let mut workloads = Watch::of_workloads(client, Kind::Workload, names).await?;
    let mut seen = Seen::default();
    let mut waiting = Waiting::new(out);
    let began = Instant::now();
    let mut steady: Vec<Steady> = wanted.iter().map(|_| Steady::default()).collect();
    loop {
        seen.take_in_batch(&mut tasks, &mut workloads).await?;
        if seen.synced != (true, true) {
            continue;
        }
        if wanted.iter().all(|wanted| is_enough(wanted, &seen)) {
            return Ok(());
        }
        let waited = began.elapsed();
        let why = |wanted: &Wanted| wanted.is_lost(&seen).or_else(|| wanted.is_broken(&seen, waited));
        if let Some(why) = wanted.iter().find_map(why) {
            anyhow::bail!(why);
        }
        let mut open = None;
        for (wanted, steady) in wanted.iter().zip(&mut steady) {
            if !steady.look(wanted, &seen, waited, unix_ms()) {
                open.get_or_insert(wanted);
            }
        }
        match open {
            None => break,
            Some(open) if open.is_met(&seen) => waiting
                .say(out, format!("workload/{}: started; checking that it stays ready", open.workload)),
            Some(open) => waiting.say(out, open.progress(&seen)),
        }
    }
    drop(waiting);
    for wanted in &wanted {
        out.note(wanted.progress(&seen));
    }
    Ok(())
}

/// Waits until a task that is being restored from a checkpoint is running.
pub(crate) async fn until_restored(client: &Client, id: &str, out: &mut Out) -> anyhow::Result<()> {
    let mut watch = Watch::open(client, Kind::Task, "").await?;
    let mut waiting = Waiting::new(out);
    let (mut seen, gone) = (false, || anyhow::anyhow!("task/{id} was deleted"));
    let node = loop {
        match watch.next().await? {
            Change::Now(Object::Task(task)) if task.id == id => {
                seen = true;
                match restoring(&task) {
                    Some(text) => waiting.say(out, text),
                    None => break task.node,
                }
            }
            Change::Removed(object) if object.name() == id => return Err(gone()),
            Change::Synced if !seen => return Err(gone()),
            Change::Restarted => seen = false,
            Change::Now(_) | Change::Removed(_) | Change::Synced => {}
        }
    };
    drop(waiting);
    out.note(format_args!("task/{id} is running on {node}"));
    Ok(())
}

/// Returns a progress message for a task that is being restored, or `None` once it is running.
fn restoring(task: &Task) -> Option<String> {
    // The `restore` field holds the checkpoint name until the restored task has run.
    if task.phase() == TaskPhase::Running && task.restore.is_empty() {
        return None;
    }
    let why = if task.message.is_empty() { String::new() } else { format!(": {}", task.message) };
    Some(format!("task/{} is {}{why}", task.id, task_status(task)))
}

/// Whether a task is running but unready because one of its containers is waiting to restart.
fn has_crashed_sidecar(task: &Task) -> bool {
    let is_down = task.containers.iter().any(|one| !one.init && !one.running && one.last_exit.is_some());
    task.phase() == TaskPhase::Running && task.unready && is_down
}

/// Runs `wait`, limited by `--timeout`. The timeout error includes `what` (such as "waiting for the tasks")
/// and the last progress message.
pub(crate) async fn within<T>(
    client: &Client,
    what: &str,
    out: &mut Out,
    wait: impl AsyncFnOnce(&mut Out) -> anyhow::Result<T>,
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
    fn all_tasks_of_the_revision_must_run_and_no_others_be_left() {
        let wanted = Wanted { workload: "redis".into(), revision: 2, replicas: 2, stays: true };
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
            let seen = Seen { tasks: tasks.into_iter().collect(), ..Seen::default() };
            assert_eq!(wanted.is_met(&seen), met, "{}", wanted.progress(&seen));
        }
    }

    /// Builds a workload whose revision 2 has failed, unless `failure` is empty.
    fn workload(revision: u64, failure: &str) -> Workload {
        let failed = Revision {
            number: 2,
            failed_task: if failure.is_empty() { String::new() } else { "redis-1".into() },
            failure: failure.into(),
            last_words: if failure.is_empty() { String::new() } else { "no config\nbye".into() },
            ..Default::default()
        };
        Workload { name: "redis".into(), revision, revisions: vec![failed], ..Default::default() }
    }

    #[test]
    fn a_revision_that_has_failed_or_was_replaced_is_not_waited_for() {
        let wanted = Wanted { workload: "redis".into(), revision: 2, replicas: 2, stays: true };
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
            let seen = Seen { workloads: BTreeMap::from([("redis".into(), workload)]), ..Seen::default() };
            assert_eq!(wanted.is_lost(&seen).as_deref(), why);
        }
    }

    #[test]
    fn an_update_is_through_when_the_scheduler_says_so() {
        let wanted = Wanted { workload: "redis".into(), revision: 2, replicas: 1, stays: true };
        let rollout = Some(dray_proto::v1::Rollout::default());
        let updating = Workload { rollout, ..workload(2, "") };
        let mut seen = Seen {
            tasks: BTreeMap::from([task("redis-0", 2, TaskPhase::Running)]),
            workloads: BTreeMap::from([("redis".into(), updating)]),
            ..Seen::default()
        };
        assert!(!wanted.is_met(&seen));
        seen.workloads = BTreeMap::from([("redis".into(), workload(2, ""))]);
        assert!(wanted.is_met(&seen));
    }

    #[test]
    fn what_will_never_run_is_not_waited_for() {
        let wanted = Wanted { workload: "redis".into(), revision: 2, replicas: 1, stays: true };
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
            let seen = Seen { tasks: BTreeMap::from([(task.id.clone(), task)]), ..Seen::default() };
            assert_eq!(wanted.is_lost(&seen).as_deref(), why, "{seen:?}");
        }
    }

    #[test]
    fn a_new_workload_that_does_not_work_is_not_waited_for_in_vain() {
        let wanted = Wanted { workload: "redis".into(), revision: 1, replicas: 1, stays: true };
        let seen = |phase, restarts| {
            let task = Task { restarts, ..task("redis-0", 1, phase).1 };
            Seen {
                tasks: BTreeMap::from([("redis-0".into(), task)]),
                workloads: BTreeMap::from([("redis".into(), workload(1, ""))]),
                ..Seen::default()
            }
        };
        let why = |seen: &Seen, seconds| wanted.is_broken(seen, Duration::from_secs(seconds));
        assert_eq!(why(&seen(TaskPhase::Backoff, 1), 30), None);
        assert!(why(&seen(TaskPhase::Backoff, 4), 30).unwrap().contains("keeps exiting after it starts"));
        assert!(why(&seen(TaskPhase::Pending, 0), 600).unwrap().contains("within 10m"));
        assert_eq!(why(&seen(TaskPhase::Running, 0), 600), None);
        let mended = Wanted { revision: 2, ..wanted.clone() };
        assert_eq!(mended.is_broken(&seen(TaskPhase::Backoff, 4), Duration::ZERO), None);
    }

    #[test]
    fn a_task_that_keeps_failing_to_start_ends_the_waiting() {
        let wanted = Wanted { workload: "redis".into(), revision: 1, replicas: 1, stays: true };
        let mut seen = Seen { workloads: [("redis".into(), workload(1, ""))].into(), ..Seen::default() };
        let after = |seen: &mut Seen, phases: &[TaskPhase]| {
            for phase in phases {
                seen.take_in_task(Change::Now(Object::Task(task("redis-0", 1, *phase).1)));
            }
            wanted.is_broken(seen, Duration::ZERO)
        };
        assert_eq!(after(&mut seen, &[TaskPhase::Failed]), None);
        seen.failing.values_mut().for_each(|since| *since -= START_TIMEOUT);
        let why = after(&mut seen, &[TaskPhase::Preparing, TaskPhase::Failed]).unwrap();
        assert!(why.starts_with("task/redis-0 failed to start: "), "{why}");
        assert_eq!(after(&mut seen, &[TaskPhase::Running, TaskPhase::Failed]), None);
    }

    #[test]
    fn a_task_is_restored_once_it_has_run_from_its_checkpoint() {
        let task = |phase: TaskPhase, restore: &str| {
            restoring(&Task { restore: restore.into(), ..task("redis-0", 1, phase).1 })
        };
        assert_eq!(task(TaskPhase::Running, ""), None);
        assert!(task(TaskPhase::Running, "before").is_some(), "the running instance has not been replaced yet");
        let expected = "task/redis-0 is Pending,restoring(before): insufficient capacity";
        assert_eq!(task(TaskPhase::Pending, "before").as_deref(), Some(expected));
    }

    #[test]
    fn progress_says_why() {
        let wanted = Wanted { workload: "redis".into(), revision: 1, replicas: 2, stays: true };
        let tasks =
            BTreeMap::from([task("redis-0", 1, TaskPhase::Running), task("redis-1", 1, TaskPhase::Pending)]);
        let expected = "workload/redis: 1 of 2 ready; redis-1 is Pending: insufficient capacity";
        assert_eq!(wanted.progress(&Seen { tasks, ..Seen::default() }), expected);
    }
}

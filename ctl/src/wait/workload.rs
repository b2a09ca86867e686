//! Waits for workloads. The schedulers' `Ready` condition says whether a workload is ready or has
//! failed.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use dray_api::Object;
use dray_api::wait::{READY, STABILIZING, Verdict, is_rolled_back, judge_revision, last_release};
use dray_client::{CallError, Client, Selection};
use dray_proto::status::Reason;
use dray_proto::time::WireTime;
use dray_proto::v1::{Workload, WorkloadStatus, WorkloadType};
use tokio::time::{Instant, timeout_at};

use super::{WatchCache, with_timeout};
use crate::object::is_job;
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::output::text::rfc3339;

/// The least time between two lines of progress. A person can't read them faster, and a large
/// rollout changes far more often.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The exit code of `wait` and `rollout status` if a release has failed, and the previous one
/// serves again.
const EXIT_ROLLED_BACK: u8 = 3;

/// The state that a workload must reach before `clusterctl` stops waiting for it.
#[derive(Debug, Clone)]
pub(crate) struct WaitGoal {
    workload: String,
    /// The revision to wait for, or zero for any revision.
    revision: u64,
    /// Whether the tasks must also stay ready for a short period.
    must_stay_ready: bool,
}

impl WaitGoal {
    /// Waits for all replicas at the workload's latest revision to become ready and briefly stay
    /// ready.
    pub(crate) fn for_workload(workload: &Workload) -> WaitGoal {
        let revision = workload.status.as_ref().map_or(0, |status| status.revision);
        WaitGoal { workload: workload.name().into(), revision, must_stay_ready: true }
    }

    /// Like [`WaitGoal::for_workload`], but ignores the runs of a cron workload, which `apply`
    /// hasn't started.
    pub(crate) fn after_apply(workload: &Workload) -> WaitGoal {
        if is_cron(workload) {
            WaitGoal::replica_count(workload)
        } else {
            WaitGoal::for_workload(workload)
        }
    }

    /// Waits for all replicas at the latest revision to become ready, without requiring them to
    /// stay ready.
    pub(crate) fn ready_once(workload: &Workload) -> WaitGoal {
        WaitGoal { must_stay_ready: false, ..WaitGoal::for_workload(workload) }
    }

    /// Waits for the desired number of ready replicas at any revision.
    pub(crate) fn replica_count(workload: &Workload) -> WaitGoal {
        WaitGoal { revision: 0, ..WaitGoal::ready_once(workload) }
    }

    /// Like [`WaitGoal::for_workload`], but for the latest revision that isn't an automatic
    /// rollback, so that a failed rollout is reported.
    pub(crate) fn last_applied(workload: &Workload) -> WaitGoal {
        WaitGoal { revision: last_release(workload), ..WaitGoal::for_workload(workload) }
    }

    /// Decides whether the goal is met. `workload` is `None` once it is deleted.
    fn judge(&self, workload: Option<&Workload>) -> Verdict {
        let Some(workload @ Workload { status: Some(status), .. }) = workload else {
            return Verdict::Failed("the workload was deleted".into());
        };
        let ready_count = format!("{} of {} ready", status.ready, status.wanted);

        let accepts_any_revision = self.revision == 0;
        if accepts_any_revision && !status.deleting {
            // A cron workload runs on its schedule, so there are no replicas to wait for.
            if is_cron(workload) {
                return Verdict::Met(next_run(status));
            }
            // Tasks of the old revision count too, so a rolling update needn't finish.
            if status.rollout.is_some() {
                return if status.ready >= status.wanted {
                    Verdict::Met(ready_count)
                } else {
                    Verdict::Pending(ready_count)
                };
            }
        }

        let revision = if accepts_any_revision { status.revision } else { self.revision };
        // All tasks are ready, but haven't been for long.
        let is_stabilizing =
            workload.condition(READY).is_some_and(|ready| ready.reason == STABILIZING);
        if is_stabilizing && !self.must_stay_ready && revision == status.revision {
            return Verdict::Met(ready_count);
        }

        judge_revision(workload, revision)
    }

    /// Whether an earlier verdict stands. A service that has been ready may go down again while
    /// others are awaited, unless a user has replaced or deleted it since.
    fn is_settled(&self, verdict: &Verdict, workload: Option<&Workload>) -> bool {
        match (verdict, workload) {
            (Verdict::Pending(_), _) => false,
            (Verdict::Failed(_), _) | (Verdict::Met(_), None) => true,
            (Verdict::Met(_), Some(workload)) => {
                is_job(workload) || last_release(workload) > self.revision
            }
        }
    }

    /// Puts the workload's name before a verdict's message.
    fn describe(&self, message: &str) -> String {
        format!("workload/{}: {message}", self.workload)
    }
}

/// Waits until all goals are met, limited by `--timeout`.
///
/// # Errors
/// Fails early if a goal can't be reached: a task has exited, or the revision has failed or been
/// superseded. Rollbacks that are under way are awaited first.
pub(crate) async fn wait_until_ready(
    client: &Client,
    goals: Vec<WaitGoal>,
    out: &mut Printer,
) -> anyhow::Result<()> {
    if goals.is_empty() {
        return Ok(());
    }

    let waiting = async |out: &mut Printer| watch_goals(client, &goals, out).await;
    let results =
        with_timeout(client, "waiting for the tasks to become ready", out, waiting).await?;
    for result in results.lines() {
        out.note(result);
    }

    Ok(())
}

/// Tells a rolled back workload that serves from any other failure of a wait for it. In the first
/// case, prints the error and returns its own exit code.
pub(crate) async fn exit_code_after_rollback(
    error: anyhow::Error,
    name: &str,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let call_error = error.downcast_ref::<CallError>();
    if call_error.is_none_or(|error| error.has_reason(Reason::ConditionFailed))
        && let Ok(workload) = client.get::<Workload>(name).await
        && is_rolled_back(&workload)
        && workload.condition(READY).is_some_and(|ready| ready.status)
    {
        let _general_code = out.failure(&error);
        return Ok(EXIT_ROLLED_BACK.into());
    }

    Err(error)
}

/// Judges all goals again, and sums them up. `verdicts` has each goal's previous verdict.
fn judge_all(
    goals: &[WaitGoal],
    verdicts: &mut [Verdict],
    workloads: &BTreeMap<String, Workload>,
) -> Verdict {
    let mut met = Vec::new();
    let mut failed = Vec::new();
    let mut pending = None;
    let mut rolling_back = None;
    for (goal, verdict) in goals.iter().zip(verdicts) {
        let workload = workloads.get(&goal.workload);
        if !goal.is_settled(verdict, workload) {
            *verdict = goal.judge(workload);
        }

        match verdict {
            Verdict::Met(message) => met.push(goal.describe(message)),
            Verdict::Failed(message) => failed.push(goal.describe(message)),
            Verdict::Pending(message) if workload.is_some_and(is_rolled_back) => {
                rolling_back.get_or_insert_with(|| goal.describe(message));
            }
            Verdict::Pending(message) => {
                pending.get_or_insert_with(|| goal.describe(message));
            }
        }
    }

    // A failure doesn't wait for the other goals, which may depend on the failed workload.
    match (rolling_back, pending) {
        (Some(message), _) => Verdict::Pending(message),
        (None, _) if !failed.is_empty() => Verdict::Failed(failed.join("\n")),
        (None, Some(message)) => Verdict::Pending(message),
        (None, None) => Verdict::Met(met.join("\n")),
    }
}

/// Returns the final messages of the goals, one per line, once all are met at the same time.
async fn watch_goals(
    client: &Client,
    goals: &[WaitGoal],
    out: &mut Printer,
) -> anyhow::Result<String> {
    let names = Selection::any_of("name", goals.iter().map(|goal| &goal.workload));
    let mut workloads = WatchCache::<Workload>::open(client, names).await?;
    let mut spinner = Spinner::new(out);
    let mut verdicts = vec![Verdict::Pending(String::new()); goals.len()];
    let mut next_progress_at = Instant::now();

    loop {
        let pending = match judge_all(goals, &mut verdicts, &workloads.objects) {
            Verdict::Met(results) => return Ok(results),
            Verdict::Failed(failures) => anyhow::bail!(failures),
            Verdict::Pending(message) => message,
        };

        // Rate-limit the progress messages. One that is held back is shown when its time comes,
        // even if nothing changes until then.
        if Instant::now() < next_progress_at {
            if let Ok(changed) = timeout_at(next_progress_at, workloads.changed()).await {
                changed?;
            }
        } else {
            spinner.set_message(out, pending);
            next_progress_at = Instant::now() + PROGRESS_INTERVAL;
            workloads.changed().await?;
        }
    }
}

fn is_cron(workload: &Workload) -> bool {
    workload.spec.as_ref().is_some_and(|spec| spec.r#type() == WorkloadType::Cron)
}

fn next_run(status: &WorkloadStatus) -> String {
    match status.next_run_at.ms() {
        0 => "no run is due".into(),
        next_ms => format!("next run starts at {}", rfc3339(next_ms)),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use dray_proto::v1::{Condition, Revision, RevisionOrigin, Rollout, TaskFailure, WorkloadSpec};

    use super::*;

    /// Builds a workload at revision 2 with one ready task, whose `Ready` condition is false.
    fn workload(reason: &str, failed: bool, rollout: Option<Rollout>) -> Workload {
        let ready = Condition {
            r#type: READY.into(),
            status: false,
            failed,
            reason: reason.into(),
            message: reason.into(),
        };

        let status = WorkloadStatus {
            revision: 2,
            wanted: 1,
            ready: 1,
            conditions: vec![ready],
            rollout,
            ..Default::default()
        };
        Workload { status: Some(status), ..Workload::named("redis") }
    }

    fn judge(goal: fn(&Workload) -> WaitGoal, workload: &Workload) -> Verdict {
        goal(workload).judge(Some(workload))
    }

    #[test]
    fn only_some_goals_wait_for_tasks_to_stay_ready() {
        let stabilizing = workload(STABILIZING, false, None);
        assert_eq!(
            judge(WaitGoal::for_workload, &stabilizing),
            Verdict::Pending(STABILIZING.into())
        );
        assert_eq!(judge(WaitGoal::ready_once, &stabilizing), Verdict::Met("1 of 1 ready".into()));
    }

    #[test]
    fn paused_rollout_ends_the_wait() {
        let paused =
            workload("RolloutPaused", true, Some(Rollout { paused: true, ..Default::default() }));
        assert_eq!(judge(WaitGoal::after_apply, &paused), Verdict::Failed("RolloutPaused".into()));
        assert_eq!(judge(WaitGoal::replica_count, &paused), Verdict::Met("1 of 1 ready".into()));
    }

    #[test]
    fn apply_ignores_the_runs_of_a_cron_workload() {
        let spec = Some(WorkloadSpec { r#type: WorkloadType::Cron.into(), ..Default::default() });
        let cron = Workload { spec, ..workload("RunFailed", true, None) };
        assert_eq!(judge(WaitGoal::after_apply, &cron), Verdict::Met("no run is due".into()));
        assert_eq!(judge(WaitGoal::for_workload, &cron), Verdict::Failed("RunFailed".into()));
    }

    /// Judges the goals of the workloads `a` and `b` at revision 2, after each of `steps`.
    fn judge_steps(steps: &[[&Workload; 2]]) -> Verdict {
        let goal =
            |name: &str| WaitGoal { workload: name.into(), revision: 2, must_stay_ready: true };
        let mut verdicts = vec![Verdict::Pending(String::new()); 2];
        let mut last = None;
        for [a, b] in steps {
            let workloads = [("a".into(), (*a).clone()), ("b".into(), (*b).clone())].into();
            last = Some(judge_all(&[goal("a"), goal("b")], &mut verdicts, &workloads));
        }
        last.unwrap()
    }

    fn ready() -> Workload {
        let mut workload = workload("AllReady", false, None);
        workload.status.as_mut().unwrap().conditions[0].status = true;
        workload
    }

    #[test]
    fn service_must_still_be_ready_when_the_last_one_is() {
        let starting = workload("TasksNotReady", false, None);
        let crashed = workload("CrashLoop", true, None);

        let verdict = judge_steps(&[[&ready(), &starting], [&ready(), &ready()]]);
        assert_matches!(verdict, Verdict::Met(_));
        let verdict = judge_steps(&[[&ready(), &starting], [&starting, &ready()]]);
        assert_eq!(verdict, Verdict::Pending("workload/a: TasksNotReady".into()));
        let verdict = judge_steps(&[[&ready(), &starting], [&crashed, &ready()]]);
        assert_eq!(verdict, Verdict::Failed("workload/a: CrashLoop".into()));
    }

    #[test]
    fn failure_waits_only_for_rollbacks() {
        let rolled_back = |mut workload: Workload| {
            let status = workload.status.as_mut().unwrap();
            status.revision = 3;
            status.revisions = vec![
                Revision { number: 2, failure: Some(TaskFailure::default()), ..Default::default() },
                Revision {
                    number: 3,
                    origin: RevisionOrigin::Rollback.into(),
                    ..Default::default()
                },
            ];
            workload
        };
        let starting = workload("TasksNotReady", false, None);
        let crashed = workload("CrashLoop", true, None);

        assert_matches!(judge_steps(&[[&crashed, &starting]]), Verdict::Failed(_));
        assert_matches!(judge_steps(&[[&crashed, &rolled_back(starting)]]), Verdict::Pending(_));
        assert_matches!(
            judge_steps(&[[&crashed, &rolled_back(ready())]]),
            Verdict::Failed(why) if why.contains("CrashLoop") && why.contains("is serving")
        );
    }

    #[test]
    fn fails_on_superseded_revision_or_deletion() {
        let newer = workload(STABILIZING, false, None);
        let goal = WaitGoal { revision: 1, ..WaitGoal::ready_once(&newer) };
        assert_matches!(
            goal.judge(Some(&newer)), Verdict::Failed(why) if why.contains("superseded")
        );
        assert_matches!(goal.judge(None), Verdict::Failed(_));
    }
}

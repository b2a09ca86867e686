//! Decides from an object whether to keep waiting. The schedulers' `Wait` calls and `clusterctl`
//! decide alike.

use dray_proto::v1 as wire;

use crate::Object;

/// The condition that a workload, task, node or checkpoint is usually awaited for.
pub const READY: &str = "Ready";

/// The condition of a backup schedule whose requested backups are stored.
pub const RUN_COMPLETED: &str = "RunCompleted";

/// The pseudo-condition of an object that doesn't exist.
pub const DELETED: &str = "Deleted";

/// The reason of a workload's `Ready` condition while all tasks are ready, but haven't been for
/// long.
pub const STABILIZING: &str = "Stabilizing";

/// Whether a wait is over. Each variant has a message for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Met(String),
    Pending(String),
    /// The condition won't become true unless somebody intervenes.
    Failed(String),
}

impl From<&wire::Condition> for Verdict {
    fn from(condition: &wire::Condition) -> Verdict {
        let message = condition.message.clone();
        match (condition.status, condition.failed) {
            (true, _) => Verdict::Met(message),
            (false, false) => Verdict::Pending(message),
            (false, true) => Verdict::Failed(message),
        }
    }
}

/// Returns the workload's latest revision that isn't an automatic rollback.
pub fn last_release(workload: &wire::Workload) -> u64 {
    let Some(status) = &workload.status else { return 0 };
    let applied =
        status.revisions.iter().rfind(|known| known.origin() != wire::RevisionOrigin::Rollback);
    applied.map_or(status.revision, |known| known.number)
}

/// Decides whether one revision of a workload is ready. Unlike the condition `Ready`, this fails
/// once another revision has replaced it. If that is a rollback, the failure waits for its outcome.
pub fn judge_revision(workload: &wire::Workload, revision: u64) -> Verdict {
    let (Some(status), Some(ready)) = (&workload.status, workload.condition(READY)) else {
        return Verdict::Pending("has no status yet".into());
    };

    let current = status.revision;
    if current == revision {
        return ready.into();
    }
    if current < revision {
        return Verdict::Pending(format!("waiting for revision {revision}"));
    }

    // A later revision has replaced this one. A job's run has its revision's number, and if it has
    // ended, its result counts.
    let run = status.runs.iter().find(|run| run.number == revision && run.ended_at.is_some());
    if let Some(run) = run {
        return match &run.failure {
            None => Verdict::Met(format!("run {revision} succeeded")),
            Some(failure) => {
                Verdict::Failed(format!("run {revision} failed\n{}", describe(failure)))
            }
        };
    }

    let replaced = status.revisions.iter().find(|known| known.number == revision);
    match replaced.and_then(|replaced| replaced.failure.as_ref()) {
        Some(failure) if current == revision + 1 && is_rolled_back(workload) => {
            judge_rollback(status, ready, failure)
        }
        Some(failure) => Verdict::Failed(format!(
            "revision {revision} failed; replaced by revision {current}\n{}",
            describe(failure)
        )),
        None => Verdict::Failed(format!(
            "revision {revision} was superseded by revision {current} during its rollout"
        )),
    }
}

/// Whether the workload's current revision is an automatic rollback, which may be under way.
pub fn is_rolled_back(workload: &wire::Workload) -> bool {
    let latest = workload.status.as_ref().and_then(|status| status.revisions.last());
    latest.is_some_and(|latest| latest.origin() == wire::RevisionOrigin::Rollback)
}

/// Decides about a revision that has failed, by the condition `Ready` of its rollback.
fn judge_rollback(
    status: &wire::WorkloadStatus,
    ready: &wire::Condition,
    failure: &wire::TaskFailure,
) -> Verdict {
    let failed = format!("revision {} failed", status.revision - 1);
    let replaced = format!("{failed}; replaced by revision {}", status.revision);
    let why = describe(failure);

    match Verdict::from(ready) {
        Verdict::Pending(progress) => Verdict::Pending(format!(
            "{failed} (task/{}: {}); rolling back: {progress}",
            failure.task, failure.reason
        )),
        Verdict::Met(count) => {
            Verdict::Failed(format!("{replaced}, a rollback, which is serving: {count}\n{why}"))
        }
        Verdict::Failed(problem) => {
            let outcome = if status.ready == 0 { "is down" } else { "has not become ready" };
            Verdict::Failed(format!("{replaced}, a rollback, which {outcome}\n{why}\n{problem}"))
        }
    }
}

/// Formats a task's failure, with its last log lines below.
pub fn describe(failure: &wire::TaskFailure) -> String {
    let lines: String = failure.last_logs.lines().map(|line| format!("\n  | {line}")).collect();
    format!("task/{}: {}{lines}", failure.task, failure.reason)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use wire::RevisionOrigin::{Apply, Rollback};

    use super::*;

    #[test]
    fn rolled_back_release_fails_once_the_rollback_has_ended() {
        let failure = wire::TaskFailure {
            task: "web-0".into(),
            reason: "exited".into(),
            last_logs: "oops".into(),
        };

        let revision = |number, origin: wire::RevisionOrigin, failure| wire::Revision {
            number,
            origin: origin.into(),
            failure,
            ..Default::default()
        };

        let status = wire::WorkloadStatus {
            revision: 3,
            revisions: vec![
                revision(1, Apply, None),
                revision(2, Apply, Some(failure)),
                revision(3, Rollback, None),
            ],
            conditions: vec![wire::Condition {
                r#type: READY.into(),
                status: true,
                message: "1 of 1 ready".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let mut workload = wire::Workload { status: Some(status), ..Default::default() };
        assert_eq!(last_release(&workload), 2);

        let failed = "revision 2 failed; replaced by revision 3, a rollback, which is serving: 1 \
                      of 1 ready\ntask/web-0: exited\n  | oops";
        assert_eq!(judge_revision(&workload, 2), Verdict::Failed(failed.into()));
        let verdict = judge_revision(&workload, 1);
        assert_matches!(verdict, Verdict::Failed(why) if why.contains("superseded"));
        assert_matches!(judge_revision(&workload, 3), Verdict::Met(_));

        assert_matches!(judge_revision(&workload, 4), Verdict::Pending(_));

        workload.status.as_mut().unwrap().conditions[0].status = false;
        let verdict = judge_revision(&workload, 2);
        assert_matches!(verdict, Verdict::Pending(why) if why.contains("exited); rolling back"));

        workload.status.as_mut().unwrap().conditions[0].failed = true;
        let verdict = judge_revision(&workload, 2);
        assert_matches!(verdict, Verdict::Failed(why) if why.contains("which is down"));
    }
}

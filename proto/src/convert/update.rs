//! Conversions for rolling updates and revisions.

use super::spec::{duration, millis};
use super::{ValidationError, enumerated, enumeration, if_set};
use crate::v1 as wire;
use dray_model::update::{
    OnFailure, Revision, RevisionOrigin, Rollout, TaskFailure, UpdateOrder, UpdatePolicy,
};
use std::time::Duration;

enumeration!(UpdateOrder, default, { StopFirst, StartFirst });
enumeration!(OnFailure, default, { Rollback, Pause });

impl From<UpdatePolicy> for wire::UpdatePolicy {
    fn from(policy: UpdatePolicy) -> Self {
        wire::UpdatePolicy {
            parallelism: policy.parallelism,
            min_ready_ms: Some(millis(policy.min_ready)),
            progress_deadline_ms: millis(policy.progress_deadline),
            on_failure: wire::OnFailure::from(policy.on_failure).into(),
            order: wire::UpdateOrder::from(policy.order).into(),
        }
    }
}

impl TryFrom<wire::UpdatePolicy> for UpdatePolicy {
    type Error = ValidationError;
    fn try_from(policy: wire::UpdatePolicy) -> Result<Self, ValidationError> {
        let default = UpdatePolicy::default();

        Ok(UpdatePolicy {
            parallelism: if_set(policy.parallelism).unwrap_or(default.parallelism),
            min_ready: policy.min_ready_ms.map_or(default.min_ready, Duration::from_millis),
            progress_deadline: duration(policy.progress_deadline_ms, default.progress_deadline),
            on_failure: enumerated::<wire::OnFailure, _>(policy.on_failure, "spec.update.onFailure")?,
            order: enumerated::<wire::UpdateOrder, _>(policy.order, "spec.update.order")?,
        })
    }
}

impl From<Rollout> for wire::Rollout {
    fn from(rollout: Rollout) -> Self {
        wire::Rollout { from: rollout.from.unwrap_or_default(), paused: rollout.paused }
    }
}

impl From<(u64, Revision)> for wire::Revision {
    fn from((number, revision): (u64, Revision)) -> Self {
        let (origin, copy_of) = match revision.origin {
            RevisionOrigin::Apply => (wire::RevisionOrigin::Apply, 0),
            RevisionOrigin::Restart => (wire::RevisionOrigin::Restart, 0),
            RevisionOrigin::Undo { to } => (wire::RevisionOrigin::Undo, to),
            RevisionOrigin::Rollback { to } => (wire::RevisionOrigin::Rollback, to),
        };
        let (failed_task, failure, last_logs) = failure_to_wire(revision.failure);
        wire::Revision {
            number,
            created_ms: revision.created_ms,
            origin: origin.into(),
            copy_of,
            image: revision.image,
            failed_task,
            failure,
            last_logs,
        }
    }
}

/// Returns the failed task, the reason and the last log lines, which are all empty if nothing failed.
pub(super) fn failure_to_wire(failure: Option<TaskFailure>) -> (String, String, String) {
    failure.map(|failure| (failure.task.into(), failure.reason, failure.last_logs)).unwrap_or_default()
}

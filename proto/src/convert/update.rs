//! Conversions for rolling updates and revisions.

use super::ValidationError;
use super::spec::{defaulting, duration, enumerated, millis};
use crate::v1 as wire;
use dray_model::update::{OnFailure, Revision, RevisionOrigin, Rollout, UpdateOrder, UpdatePolicy};
use std::time::Duration;

defaulting!(UpdateOrder, UpdateOrder, Ok(Self::default()), { StopFirst, StartFirst });

impl From<UpdatePolicy> for wire::UpdatePolicy {
    fn from(policy: UpdatePolicy) -> Self {
        let on_failure = match policy.on_failure {
            OnFailure::Rollback => wire::OnFailure::Rollback,
            OnFailure::Pause => wire::OnFailure::Pause,
        };
        wire::UpdatePolicy {
            parallelism: policy.parallelism,
            min_ready_ms: Some(millis(policy.min_ready)),
            progress_deadline_ms: millis(policy.progress_deadline),
            on_failure: on_failure.into(),
            order: wire::UpdateOrder::from(policy.order).into(),
        }
    }
}

impl TryFrom<wire::UpdatePolicy> for UpdatePolicy {
    type Error = ValidationError;
    fn try_from(policy: wire::UpdatePolicy) -> Result<Self, ValidationError> {
        let default = UpdatePolicy::default();
        let on_failure = match wire::OnFailure::try_from(policy.on_failure) {
            Ok(wire::OnFailure::Unspecified | wire::OnFailure::Rollback) => OnFailure::Rollback,
            Ok(wire::OnFailure::Pause) => OnFailure::Pause,
            Err(unknown) => {
                let problem = format!("unsupported value {}", unknown.0);
                return Err(ValidationError::field("spec.update.onFailure", problem));
            }
        };
        Ok(UpdatePolicy {
            parallelism: if policy.parallelism == 0 { default.parallelism } else { policy.parallelism },
            min_ready: policy.min_ready_ms.map_or(default.min_ready, Duration::from_millis),
            progress_deadline: duration(policy.progress_deadline_ms, default.progress_deadline),
            on_failure,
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
        let (failed_task, failure, last_logs) = revision
            .failure
            .map(|failure| (failure.task.into(), failure.reason, failure.last_logs))
            .unwrap_or_default();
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

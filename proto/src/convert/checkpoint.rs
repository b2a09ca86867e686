//! Protobuf conversions for checkpoints, the schedulers' checkpoint assignments to agents, and the agents'
//! reports.

use super::{ValidationError, enumeration, if_set, optional, parsed, required, same_fields};
use crate::v1 as wire;
use crate::v1::checkpoint_assignment::Action as WireAction;
use crate::v1::checkpoint_report::Event as WireEvent;
use dray_model::assignment::{CheckpointAction, CheckpointAssignment, CheckpointEvent, CheckpointReport};
use dray_model::checkpoint::{
    Checkpoint, CheckpointFile, CheckpointOrigin, CheckpointPhase, CheckpointStats, CheckpointSubject,
};
use dray_model::ids::Epoch;

enumeration!(CheckpointPhase, required "phase", { Taking, Ready, Failed });
enumeration!(CheckpointOrigin, required "reason", { User, Policy, Import });

impl From<CheckpointSubject> for wire::CheckpointSubject {
    fn from(s: CheckpointSubject) -> Self {
        wire::CheckpointSubject {
            task: s.task.into(),
            labels: s.labels,
            spec: Some(s.spec.into()),
            revision: s.revision,
            ip: s.ip.to_string(),
            image_digest: s.image_digest.unwrap_or_default(),
            base: s.base.map(String::from).unwrap_or_default(),
        }
    }
}

impl TryFrom<wire::CheckpointSubject> for CheckpointSubject {
    type Error = ValidationError;
    fn try_from(s: wire::CheckpointSubject) -> Result<Self, ValidationError> {
        Ok(CheckpointSubject {
            task: parsed(&s.task, "subject.task")?,
            labels: s.labels,
            spec: required(s.spec, "subject.spec")?.try_into()?,
            revision: s.revision,
            ip: parsed(&s.ip, "subject.ip")?,
            image_digest: if_set(s.image_digest),
            base: optional(&s.base, "subject.base")?,
        })
    }
}

same_fields!(CheckpointFile { digest, size_bytes, at_ms });

same_fields!(CheckpointStats { memory_bytes, content_bytes, freeze_us, took_us });

impl From<Checkpoint> for wire::Checkpoint {
    fn from(c: Checkpoint) -> Self {
        wire::Checkpoint {
            name: c.name.into(),
            subject: Some(c.subject.into()),
            phase: wire::CheckpointPhase::from(c.phase).into(),
            failure: c.failure.unwrap_or_default(),
            reason: wire::CheckpointOrigin::from(c.reason).into(),
            node: c.node.into(),
            epoch: c.epoch.0,
            leave_running: c.leave_running,
            created_ms: c.created_ms,
            file: c.file.map(Into::into),
            stats: Some(c.stats.into()),
            holders: c.holders.into_iter().map(String::from).collect(),
            deleted: c.deleted,
        }
    }
}

impl From<CheckpointAssignment> for wire::CheckpointAssignment {
    fn from(c: CheckpointAssignment) -> Self {
        let action = match c.action {
            CheckpointAction::Take { epoch, leave_running, params, deadline_ms } => {
                WireAction::Take(wire::TakeCheckpoint {
                    epoch: epoch.0,
                    leave_running,
                    params: Some(params.into()),
                    deadline_ms,
                })
            }
            CheckpointAction::Keep { file } => WireAction::Keep(file.into()),
        };
        wire::CheckpointAssignment {
            checkpoint: c.checkpoint.into(),
            subject: Some(c.subject.into()),
            action: Some(action),
            holders: c.holders.iter().map(ToString::to_string).collect(),
            readers: c.readers.into_iter().map(String::from).collect(),
        }
    }
}

impl TryFrom<wire::CheckpointAssignment> for CheckpointAssignment {
    type Error = ValidationError;
    fn try_from(c: wire::CheckpointAssignment) -> Result<Self, ValidationError> {
        let action = match required(c.action, "action")? {
            WireAction::Take(take) => CheckpointAction::Take {
                epoch: Epoch(take.epoch),
                leave_running: take.leave_running,
                params: required(take.params, "take.params")?.try_into()?,
                deadline_ms: take.deadline_ms,
            },
            WireAction::Keep(file) => CheckpointAction::Keep { file: file.into() },
        };
        Ok(CheckpointAssignment {
            checkpoint: parsed(&c.checkpoint, "checkpoint")?,
            subject: required(c.subject, "subject")?.try_into()?,
            action,
            holders: c.holders.iter().map(|holder| parsed(holder, "holders")).collect::<Result<_, _>>()?,
            readers: c.readers.iter().map(|reader| parsed(reader, "readers")).collect::<Result<_, _>>()?,
        })
    }
}

impl From<CheckpointReport> for wire::CheckpointReport {
    fn from(r: CheckpointReport) -> Self {
        let event = match r.event {
            CheckpointEvent::Taken { file, stats } => {
                WireEvent::Taken(wire::CheckpointTaken { file: Some(file.into()), stats: Some(stats.into()) })
            }
            CheckpointEvent::Failed { failure } => WireEvent::Failed(failure),
            CheckpointEvent::Held { digest } => WireEvent::Held(digest),
            CheckpointEvent::Dropped => WireEvent::Dropped(true),
        };
        wire::CheckpointReport { checkpoint: r.checkpoint.into(), event: Some(event) }
    }
}

impl TryFrom<wire::CheckpointReport> for CheckpointReport {
    type Error = ValidationError;
    fn try_from(r: wire::CheckpointReport) -> Result<Self, ValidationError> {
        let event = match required(r.event, "event")? {
            WireEvent::Taken(taken) => CheckpointEvent::Taken {
                file: required(taken.file, "taken.file")?.into(),
                stats: taken.stats.unwrap_or_default().into(),
            },
            WireEvent::Failed(failure) => CheckpointEvent::Failed { failure },
            WireEvent::Held(digest) => CheckpointEvent::Held { digest },
            WireEvent::Dropped(_) => CheckpointEvent::Dropped,
        };
        Ok(CheckpointReport { checkpoint: parsed(&r.checkpoint, "checkpoint")?, event })
    }
}

//! Protobuf conversions for checkpoints, the schedulers' checkpoint assignments to agents, and the
//! agents' reports.

use dray_model::assignment::{
    CheckpointAction, CheckpointAssignment, CheckpointEvent, CheckpointReport,
};
use dray_model::checkpoint::{CheckpointFile, CheckpointStats, CheckpointSubject};
use dray_model::ids::Epoch;

use super::{ValidationError, from_json, parsed, required, to_json};
use crate::internal::checkpoint_assignment::Action as WireAction;
use crate::internal::checkpoint_report::Event as WireEvent;
use crate::time::{WireTime, from_ms, from_us};
use crate::{internal, v1 as wire};

/// Decodes the description of a checkpoint's task, which may come from an imported file.
///
/// # Errors
/// Fails if the JSON is malformed, or the task has no container.
pub fn subject_from_json(json: &[u8]) -> Result<CheckpointSubject, ValidationError> {
    let subject: CheckpointSubject = from_json(json, "subject")?;
    if subject.spec.template.containers.is_empty() {
        Err(ValidationError::field("subject", "has no containers"))
    } else {
        Ok(subject)
    }
}

impl From<CheckpointFile> for wire::CheckpointFile {
    fn from(CheckpointFile { digest, size_bytes, at_ms }: CheckpointFile) -> Self {
        wire::CheckpointFile { digest, size_bytes, at: from_ms(at_ms) }
    }
}

impl From<wire::CheckpointFile> for CheckpointFile {
    fn from(wire::CheckpointFile { digest, size_bytes, at }: wire::CheckpointFile) -> Self {
        CheckpointFile { digest, size_bytes, at_ms: at.ms() }
    }
}

impl From<CheckpointStats> for wire::CheckpointStats {
    fn from(
        CheckpointStats {
            memory_bytes,
            content_bytes,
            freeze_us,
            took_us,
            had_locks,
        }: CheckpointStats,
    ) -> Self {
        wire::CheckpointStats {
            memory_bytes,
            content_bytes,
            freeze: from_us(freeze_us),
            duration: from_us(took_us),
            had_locks,
        }
    }
}

impl From<wire::CheckpointStats> for CheckpointStats {
    fn from(
        wire::CheckpointStats {
            memory_bytes,
            content_bytes,
            freeze,
            duration,
            had_locks,
        }: wire::CheckpointStats,
    ) -> Self {
        CheckpointStats {
            memory_bytes,
            content_bytes,
            freeze_us: freeze.us(),
            took_us: duration.us(),
            had_locks,
        }
    }
}

impl From<CheckpointAssignment> for internal::CheckpointAssignment {
    fn from(c: CheckpointAssignment) -> Self {
        let action = match c.action {
            CheckpointAction::Take { epoch, leave_running, params, deadline_ms } => {
                WireAction::Take(internal::TakeCheckpoint {
                    epoch: epoch.0,
                    leave_running,
                    params: Some(params.into()),
                    deadline_ms,
                })
            }
            CheckpointAction::Keep { file } => WireAction::Keep(file.into()),
        };

        internal::CheckpointAssignment {
            checkpoint: c.checkpoint.into(),
            subject: to_json(&c.subject),
            action: Some(action),
            holders: c.holders.iter().map(ToString::to_string).collect(),
            readers: c.readers.into_iter().map(String::from).collect(),
        }
    }
}

impl TryFrom<internal::CheckpointAssignment> for CheckpointAssignment {
    type Error = ValidationError;
    fn try_from(c: internal::CheckpointAssignment) -> Result<Self, ValidationError> {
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
            subject: subject_from_json(&c.subject)?,
            action,
            holders: c
                .holders
                .iter()
                .map(|holder| parsed(holder, "holders"))
                .collect::<Result<_, _>>()?,
            readers: c
                .readers
                .iter()
                .map(|reader| parsed(reader, "readers"))
                .collect::<Result<_, _>>()?,
        })
    }
}

impl From<CheckpointReport> for internal::CheckpointReport {
    fn from(r: CheckpointReport) -> Self {
        let event = match r.event {
            CheckpointEvent::Taken { file, stats } => WireEvent::Taken(internal::CheckpointTaken {
                file: Some(file.into()),
                stats: Some(stats.into()),
            }),
            CheckpointEvent::Failed { failure } => WireEvent::Failed(failure),
            CheckpointEvent::Held { digest } => WireEvent::Held(digest),
            CheckpointEvent::Dropped => WireEvent::Dropped(true),
        };
        internal::CheckpointReport { checkpoint: r.checkpoint.into(), event: Some(event) }
    }
}

impl TryFrom<internal::CheckpointReport> for CheckpointReport {
    type Error = ValidationError;
    fn try_from(r: internal::CheckpointReport) -> Result<Self, ValidationError> {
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

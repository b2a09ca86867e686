//! Conversions for checkpoints, and for their assignments and reports.

use super::{Invalid, enumeration, parsed, required};
use crate::v1 as wire;
use crate::v1::checkpoint_assignment::Duty as WireDuty;
use crate::v1::checkpoint_report::News as WireNews;
use dray_model::assignment::{CheckpointAssignment, CheckpointNews, CheckpointReport, Duty};
use dray_model::checkpoint::{
    Checkpoint, CheckpointFigures, CheckpointFile, CheckpointPhase, Origin, Subject,
};
use dray_model::ids::Epoch;

enumeration!(CheckpointPhase, CheckpointPhase, "phase", { Taking = Taking, Ready = Ready, Failed = Failed });
enumeration!(Origin, CheckpointOrigin, "reason", { User = User, Policy = Policy, Import = Import });

impl From<Subject> for wire::CheckpointSubject {
    fn from(s: Subject) -> Self {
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

impl TryFrom<wire::CheckpointSubject> for Subject {
    type Error = Invalid;
    fn try_from(s: wire::CheckpointSubject) -> Result<Self, Invalid> {
        Ok(Subject {
            task: parsed(&s.task, "subject.task")?,
            labels: s.labels,
            spec: required(s.spec, "subject.spec")?.try_into()?,
            revision: s.revision,
            ip: parsed(&s.ip, "subject.ip")?,
            image_digest: Some(s.image_digest).filter(|digest| !digest.is_empty()),
            base: optional(&s.base, "subject.base")?,
        })
    }
}

/// Parses an optional string field. An empty string becomes `None`.
pub(super) fn optional<T>(text: &str, field: &str) -> Result<Option<T>, Invalid>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    if text.is_empty() { Ok(None) } else { parsed(text, field).map(Some) }
}

impl From<CheckpointFile> for wire::CheckpointFile {
    fn from(f: CheckpointFile) -> Self {
        wire::CheckpointFile { digest: f.digest, size_bytes: f.size_bytes, at_ms: f.at_ms }
    }
}

impl From<wire::CheckpointFile> for CheckpointFile {
    fn from(f: wire::CheckpointFile) -> Self {
        CheckpointFile { digest: f.digest, size_bytes: f.size_bytes, at_ms: f.at_ms }
    }
}

impl From<CheckpointFigures> for wire::CheckpointFigures {
    fn from(f: CheckpointFigures) -> Self {
        wire::CheckpointFigures {
            memory_bytes: f.memory_bytes,
            content_bytes: f.content_bytes,
            freeze_us: f.freeze_us,
            took_us: f.took_us,
        }
    }
}

impl From<wire::CheckpointFigures> for CheckpointFigures {
    fn from(f: wire::CheckpointFigures) -> Self {
        CheckpointFigures {
            memory_bytes: f.memory_bytes,
            content_bytes: f.content_bytes,
            freeze_us: f.freeze_us,
            took_us: f.took_us,
        }
    }
}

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
            figures: Some(c.figures.into()),
            holders: c.holders.into_iter().map(String::from).collect(),
            deleted: c.deleted,
        }
    }
}

impl From<CheckpointAssignment> for wire::CheckpointAssignment {
    fn from(c: CheckpointAssignment) -> Self {
        let duty = match c.duty {
            Duty::Take { epoch, leave_running, terms, deadline_ms } => WireDuty::Take(wire::TakeCheckpoint {
                epoch: epoch.0,
                leave_running,
                terms: Some(terms.into()),
                deadline_ms,
            }),
            Duty::Keep { file } => WireDuty::Keep(file.into()),
        };
        wire::CheckpointAssignment {
            checkpoint: c.checkpoint.into(),
            subject: Some(c.subject.into()),
            duty: Some(duty),
            holders: c.holders.iter().map(ToString::to_string).collect(),
            readers: c.readers.into_iter().map(String::from).collect(),
        }
    }
}

impl TryFrom<wire::CheckpointAssignment> for CheckpointAssignment {
    type Error = Invalid;
    fn try_from(c: wire::CheckpointAssignment) -> Result<Self, Invalid> {
        let duty = match required(c.duty, "action")? {
            WireDuty::Take(take) => Duty::Take {
                epoch: Epoch(take.epoch),
                leave_running: take.leave_running,
                terms: required(take.terms, "take.params")?.try_into()?,
                deadline_ms: take.deadline_ms,
            },
            WireDuty::Keep(file) => Duty::Keep { file: file.into() },
        };
        Ok(CheckpointAssignment {
            checkpoint: parsed(&c.checkpoint, "checkpoint")?,
            subject: required(c.subject, "subject")?.try_into()?,
            duty,
            holders: c.holders.iter().map(|holder| parsed(holder, "holders")).collect::<Result<_, _>>()?,
            readers: c.readers.iter().map(|reader| parsed(reader, "readers")).collect::<Result<_, _>>()?,
        })
    }
}

impl From<CheckpointReport> for wire::CheckpointReport {
    fn from(r: CheckpointReport) -> Self {
        let news = match r.news {
            CheckpointNews::Taken { file, figures } => WireNews::Taken(wire::CheckpointTaken {
                file: Some(file.into()),
                figures: Some(figures.into()),
            }),
            CheckpointNews::Failed { failure } => WireNews::Failed(failure),
            CheckpointNews::Held { digest } => WireNews::Held(digest),
            CheckpointNews::Dropped => WireNews::Dropped(true),
        };
        wire::CheckpointReport { checkpoint: r.checkpoint.into(), news: Some(news) }
    }
}

impl TryFrom<wire::CheckpointReport> for CheckpointReport {
    type Error = Invalid;
    fn try_from(r: wire::CheckpointReport) -> Result<Self, Invalid> {
        let news = match required(r.news, "event")? {
            WireNews::Taken(taken) => CheckpointNews::Taken {
                file: required(taken.file, "taken.file")?.into(),
                figures: taken.figures.unwrap_or_default().into(),
            },
            WireNews::Failed(failure) => CheckpointNews::Failed { failure },
            WireNews::Held(digest) => CheckpointNews::Held { digest },
            WireNews::Dropped(_) => CheckpointNews::Dropped,
        };
        Ok(CheckpointReport { checkpoint: parsed(&r.checkpoint, "checkpoint")?, news })
    }
}

//! Maps errors to gRPC errors with their reasons.

use std::fmt::Display;
use std::str::FromStr;

use dray_model::validate::Violation;
use dray_proto::convert::ValidationError;
use dray_proto::status::{Reason, agent_error_message, not_leader, with_message};
use dray_scheduler_core::Refusal;
use dray_scheduler_core::membership::MembershipError;
use dray_scheduler_core::trust::TrustError;
use tonic::Status;

use crate::raft::error::{InitializeError, ProposeError, ReadError};

/// Converts a command's `Refusal` to a gRPC error.
pub fn refusal_status(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Invalid { violations } => ValidationError { violations }.into(),
        Refusal::PolicyDenied { violations } => {
            Reason::PolicyDenied.with_violations(&ValidationError { violations })
        }
        refusal => reason(&refusal).status(refusal.to_string()),
    }
}

fn trust_reason(error: &TrustError) -> Reason {
    match error {
        TrustError::NotApproved { .. } | TrustError::Revoked { .. } => Reason::NodeNotApproved,
        TrustError::ClaimsChanged { .. } => Reason::EtagMismatch,
        _ => Reason::JoinRefused,
    }
}

fn reason(refusal: &Refusal) -> Reason {
    use Refusal as R;

    match refusal {
        R::Invalid { .. } | R::InvalidAttachTarget { .. } => Reason::InvalidField,
        R::Transaction { refusals } => {
            refusals.first().map_or(Reason::Conflict, |(_, first)| reason(first))
        }
        R::RequestIdReused { .. } => Reason::RequestIdReused,
        R::UnknownWorkload { .. }
        | R::UnknownTask { .. }
        | R::UnknownNode { .. }
        | R::UnknownMigration { .. }
        | R::UnknownCheckpoint { .. }
        | R::UnknownSecret { .. }
        | R::UnknownVolume { .. }
        | R::UnknownObject { .. }
        | R::UnknownNamespace { .. }
        | R::Membership(MembershipError::Unknown { .. })
        | R::UnknownImage { .. } => Reason::NotFound,
        R::SecretExists { .. } | R::CheckpointExists { .. } | R::WorkloadExists { .. } => {
            Reason::AlreadyExists
        }
        R::EtagMismatch { .. } | R::ReportsChanged => Reason::EtagMismatch,
        R::Stale { .. } | R::SessionExpired { .. } => Reason::Conflict,
        R::SecretInUse { .. }
        | R::ImageInUse { .. }
        | R::CheckpointInUse { .. }
        | R::VolumeInUse { .. }
        | R::NamespaceHasData { .. }
        | R::NamespaceNotEmpty { .. }
        | R::NodeReady { .. }
        | R::NodeHasTasks { .. }
        | R::OffNodeHasTasks { .. }
        | R::NodeHasVolumes { .. } => Reason::InUse,
        R::BeingDeleted { .. } | R::NamespaceBeingDeleted { .. } => Reason::BeingDeleted,
        R::LastAdmin { .. } => Reason::LastAdmin,
        R::QuotaExceeded { .. } => Reason::QuotaExceeded,
        R::PolicyDenied { .. } => Reason::PolicyDenied,
        R::ClusterFull | R::CommandTooLarge => Reason::LimitExceeded,
        R::TooLarge { .. } => Reason::TooLarge,
        R::NothingToUndo { .. } | R::AlreadyRolledBack { .. } | R::NoSuchRevision { .. } => {
            Reason::NoSuchRevision
        }
        R::NoUpdate { .. } => Reason::NoRollout,
        R::NotPlaced { .. }
        | R::NotRunning { .. }
        | R::NothingToPause { .. }
        | R::NothingToCheckpoint { .. }
        | R::Stopping { .. } => Reason::TaskNotRunning,
        R::CannotRestart { .. } => Reason::NotRestartable,
        R::Paused { .. } => Reason::TaskPaused,
        R::AlreadyMigrating { .. } | R::BeingCheckpointed { .. } => Reason::TaskBusy,
        R::NotMigratable { .. }
        | R::Blocked { .. }
        | R::SourceUnfit { .. }
        | R::CannotCheckpoint { .. }
        | R::DrainRetriesExhausted { .. }
        | R::DisruptionBudgetExceeded { .. } => Reason::NotMigratable,
        R::AlreadyOnNode { .. } => Reason::AlreadyOnNode,
        R::TargetUnfit { .. } | R::NoTarget { .. } => Reason::NoTarget,
        R::MigrationDecided { .. } => Reason::MigrationDecided,
        R::ForeignBase { .. }
        | R::ChainTooLong { .. }
        | R::CheckpointNotReady { .. }
        | R::CheckpointUnavailable { .. }
        | R::CannotRestoreInPlace { .. } => Reason::CheckpointUnusable,
        R::VolumeNodeLost { .. }
        | R::NoFailover { .. }
        | R::VolumeUnavailable { .. }
        | R::DrainedDuringImport { .. }
        | R::VolumesOnDifferentNodes { .. } => Reason::VolumeUnavailable,
        R::NoAddress { .. } => Reason::NoAddress,
        R::Trust(error) => trust_reason(error),
        R::Membership(_) => Reason::MembershipRefused,
        R::Maintenance { .. } => Reason::MaintenanceRefused,
        R::ClusterOnHold => Reason::ClusterOnHold,
        R::ClusterNotOnHold => Reason::ClusterNotOnHold,
        R::NodesMissing { .. } => Reason::NodesMissing,
    }
}

impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Status {
        let reason = match error {
            ProposeError::Refused(refusal) => return refusal_status(*refusal),
            ProposeError::NotLeader(leader) => return not_leader(leader.as_deref()),
            ProposeError::Uninitialized => return ReadError::Uninitialized.into(),
            ProposeError::NoLeader => Reason::NoLeader,
            ProposeError::Unknown => Reason::OutcomeUnknown,
            ProposeError::Overloaded => Reason::Overloaded,
            ProposeError::ClusterVersionTooOld { .. } => Reason::ClusterVersionTooOld,
            ProposeError::Malformed(_) => Reason::MalformedCommand,
        };

        reason.status(error.to_string())
    }
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Status {
        match error {
            ReadError::NotLeader(leader) => not_leader(leader.as_deref()),
            ReadError::Uninitialized => Reason::NotBootstrapped.status(error.to_string()),
            ReadError::NoLeader | ReadError::Removed => Reason::NoLeader.status(error.to_string()),
        }
    }
}

impl From<InitializeError> for Status {
    fn from(error: InitializeError) -> Status {
        Reason::MembershipRefused.status(format!("{:#}", anyhow::Error::from(error)))
    }
}

/// Parses a request field, such as an object name.
///
/// # Errors
/// Returns `InvalidArgument` naming the field.
pub fn parse_field<T: FromStr<Err: Display>>(text: &str, field: &str) -> Result<T, Status> {
    text.parse().map_err(|e: T::Err| invalid(field, e.to_string()))
}

/// Parses an optional request field. An empty string means `None`.
///
/// # Errors
/// `INVALID_ARGUMENT`, naming `field`, if the text doesn't parse.
pub fn parse_optional<T: FromStr<Err: Display>>(
    text: &str,
    field: &str,
) -> Result<Option<T>, Status> {
    if text.is_empty() { Ok(None) } else { parse_field(text, field).map(Some) }
}

/// Returns the error for one invalid request field.
pub fn invalid(field: &str, problem: impl Into<String>) -> Status {
    ValidationError::field(field, problem).into()
}

/// Rejects a request if validation found any invalid fields.
///
/// # Errors
/// `INVALID_ARGUMENT` with all the violations.
pub fn check_violations(violations: Vec<Violation>) -> Result<(), Status> {
    if violations.is_empty() { Ok(()) } else { Err(ValidationError { violations }.into()) }
}

/// Returns the error for a request that no node is ready to serve.
pub fn no_node(message: impl Into<String>) -> Status {
    Reason::NoReadyNode.status(message)
}

/// Unwraps a field that has no default.
///
/// # Errors
/// `INVALID_ARGUMENT`, naming `field`, if it is missing.
pub fn required<T>(value: Option<T>, field: &str) -> Result<T, Status> {
    value.ok_or_else(|| invalid(field, "is required"))
}

/// Returns the error for a request stream that doesn't start with `field`.
pub fn missing(field: &str) -> Status {
    invalid(field, "is required in the first message")
}

/// Copies a gRPC error from another process for forwarding to the client, prefixing its message
/// with `from`.
pub fn relayed(status: &Status, from: &str) -> Status {
    with_message(status, format!("{from}: {}", agent_error_message(status)))
}

#[cfg(test)]
mod tests {
    use dray_proto::status::violations;
    use tonic::Code;

    use super::*;

    #[test]
    fn refusal_status_keeps_reason_and_violations() {
        let unknown = refusal_status(Refusal::UnknownWorkload { name: "redis".parse().unwrap() });
        assert_eq!(
            (unknown.code(), Reason::of(&unknown)),
            (Code::NotFound, Some(Reason::NotFound))
        );

        let field = Violation { field: "spec.replicas".into(), problem: "is too large".into() };
        let invalid = refusal_status(Refusal::Invalid { violations: vec![field] });
        assert_eq!(invalid.code(), Code::InvalidArgument);

        assert_eq!(violations(&invalid)[0].field, "spec.replicas");
    }
}

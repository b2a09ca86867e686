//! Conversions between the model's enums and protobuf's.

use dray_model::{
    balancer, checkpoint, event, health, image, ingress, job, maintenance, migration, node, secret,
    spec, task, update,
};

use super::ValidationError;
use crate::v1;

/// Implements the conversions between a model enum and a protobuf enum, whose `UNSPECIFIED` is an
/// error. A variant whose protobuf name differs is written `Model = Wire`.
macro_rules! enums {
    ($($model:ty = $wire:ty { $($variant:ident $(= $renamed:ident)?),+ })+) => {$(
        impl From<$model> for $wire {
            fn from(value: $model) -> Self {
                match value { $(<$model>::$variant => enums!(@ $wire, $variant $($renamed)?)),+ }
            }
        }

        impl TryFrom<$wire> for $model {
            type Error = ValidationError;
            fn try_from(value: $wire) -> Result<Self, ValidationError> {
                match value {
                    <$wire>::Unspecified =>
                        Err(ValidationError::field(stringify!($wire), "is required")),
                    $(enums!(@ $wire, $variant $($renamed)?) => Ok(Self::$variant)),+
                }
            }
        }
    )+};
    (@ $wire:ty, $variant:ident) => { <$wire>::$variant };
    (@ $wire:ty, $variant:ident $renamed:ident) => { <$wire>::$renamed };
}

enums! {
    balancer::BalancerMode = v1::BalancerMode { Auto, Suggest, Off, Consolidate }
    checkpoint::CheckpointOrigin = v1::CheckpointOrigin { User, Policy, Import }
    checkpoint::CheckpointPhase = v1::CheckpointPhase { Taking, Ready, Failed }
    event::EventLevel = v1::EventLevel { Info, Warning }
    ingress::BackendProtocol = v1::BackendProtocol { Http, Grpc }
    ingress::TlsMode = v1::TlsMode { Auto, Internal, None }
    health::Scheme = v1::Scheme { Http, Https }
    image::PullPolicy = v1::PullPolicy { IfNotPresent, Always, Never }
    job::ConcurrencyPolicy = v1::ConcurrencyPolicy { Forbid, Replace }
    maintenance::MaintenancePhase = v1::MaintenancePhase {
        Running, Paused, Failed, Completed, Canceled
    }
    migration::MigrationPhase = v1::MigrationPhase {
        Requested, Reserved, Prepared, PreCopy, Converged, Frozen, Restored,
        Committed, Resumed, Filled, Cleaned, Aborted
    }
    migration::Side = v1::Side { Source, Target }
    migration::DirtyTracking = v1::DirtyTracking { None, SoftDirty, WriteProtect }
    node::Liveness = v1::Liveness { Ready, Lost }
    secret::OnChange = v1::OnChange { Restart, Update }
    secret::PutMode = v1::PutMode { Replace, Merge, Create }
    spec::Egress = v1::Egress { All, None }
    spec::MigrationFallback = v1::MigrationFallback { None, Restart }
    spec::MigrationMode = v1::MigrationMode {
        Auto, PreCopy = Precopy, StopCopy = Stopcopy, PostCopy = Postcopy, Never
    }
    spec::NodeLossPolicy = v1::NodeLossPolicy { Restart, Wait, Restore }
    spec::OnTimeout = v1::OnTimeout { Cancel, Force, PostCopy = Postcopy }
    spec::Protocol = v1::Protocol { Tcp, Udp }
    spec::RestartMode = v1::RestartMode { Always, OnFailure, Never }
    spec::SessionAffinity = v1::SessionAffinity { None, ClientIp }
    spec::MigrationEngine = v1::MigrationEngine { Auto, Criu, PreRestore = Prerestore }
    spec::Verification = v1::Verification { State, Contents }
    spec::WorkloadKind = v1::WorkloadType { Service, Daemon, Job, Cron }
    task::DesiredState = v1::DesiredState { Run, Stop }
    task::TaskPhase = v1::TaskPhase {
        Pending, Preparing, Running, BackOff, Stopping, Exited, Failed, Stopped, Unknown
    }
    update::UpdateOrder = v1::UpdateOrder { StopFirst, StartFirst }
}

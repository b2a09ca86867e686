//! Display names of the API's enum values: camelCase as in manifests, and capitalized in tables.

use dray_proto::v1 as wire;

/// Display name of an unrecognized enum value, which may come from a newer scheduler.
const UNKNOWN: &str = "unknown";

/// Display name of a task's desired state.
pub(crate) fn desired(desired: wire::DesiredState) -> &'static str {
    match desired {
        wire::DesiredState::Unspecified => UNKNOWN,
        wire::DesiredState::Run => "run",
        wire::DesiredState::Stop => "stop",
    }
}

pub(crate) fn task_phase(phase: wire::TaskPhase) -> &'static str {
    match phase {
        wire::TaskPhase::Unspecified | wire::TaskPhase::Unknown => UNKNOWN,
        wire::TaskPhase::Pending => "pending",
        wire::TaskPhase::Preparing => "preparing",
        wire::TaskPhase::Running => "running",
        wire::TaskPhase::Backoff => "backOff",
        wire::TaskPhase::Stopping => "stopping",
        wire::TaskPhase::Exited => "exited",
        wire::TaskPhase::Failed => "failed",
        wire::TaskPhase::Stopped => "stopped",
    }
}

pub(crate) fn liveness(liveness: wire::Liveness) -> &'static str {
    match liveness {
        wire::Liveness::Unspecified => UNKNOWN,
        wire::Liveness::Ready => "ready",
        wire::Liveness::Lost => "lost",
    }
}

pub(crate) fn migration_phase(phase: wire::MigrationPhase) -> &'static str {
    match phase {
        wire::MigrationPhase::Unspecified => UNKNOWN,
        wire::MigrationPhase::Requested => "requested",
        wire::MigrationPhase::Reserved => "reserved",
        wire::MigrationPhase::Prepared => "prepared",
        wire::MigrationPhase::PreCopy => "preCopy",
        wire::MigrationPhase::Converged => "converged",
        wire::MigrationPhase::Frozen => "frozen",
        wire::MigrationPhase::Restored => "restored",
        wire::MigrationPhase::Committed => "committed",
        wire::MigrationPhase::Resumed => "resumed",
        wire::MigrationPhase::Filled => "filled",
        wire::MigrationPhase::Cleaned => "cleaned",
        wire::MigrationPhase::Aborted => "aborted",
    }
}

pub(crate) fn checkpoint_phase(phase: wire::CheckpointPhase) -> &'static str {
    match phase {
        wire::CheckpointPhase::Unspecified => UNKNOWN,
        wire::CheckpointPhase::Taking => "taking",
        wire::CheckpointPhase::Ready => "ready",
        wire::CheckpointPhase::Failed => "failed",
    }
}

/// Display name of what created a checkpoint: a user, a workload's checkpoint policy or an import.
pub(crate) fn origin(origin: wire::CheckpointOrigin) -> &'static str {
    match origin {
        wire::CheckpointOrigin::Unspecified => UNKNOWN,
        wire::CheckpointOrigin::User => "user",
        wire::CheckpointOrigin::Policy => "policy",
        wire::CheckpointOrigin::Import => "import",
    }
}

pub(crate) fn migration_mode(mode: wire::MigrationMode) -> &'static str {
    match mode {
        wire::MigrationMode::Unspecified => UNKNOWN,
        wire::MigrationMode::Auto => "auto",
        wire::MigrationMode::PreCopy => "precopy",
        wire::MigrationMode::StopCopy => "stopcopy",
        wire::MigrationMode::PostCopy => "postcopy",
        wire::MigrationMode::Never => "never",
    }
}

/// Display name of a migration's dirty page tracking engine.
pub(crate) fn engine(engine: wire::TrackingEngine) -> &'static str {
    match engine {
        wire::TrackingEngine::Unspecified => UNKNOWN,
        wire::TrackingEngine::None => "none",
        wire::TrackingEngine::SoftDirty => "softDirty",
        wire::TrackingEngine::WriteProtect => "writeProtect",
    }
}

/// Display name of the action taken when a migration times out.
pub(crate) fn on_timeout(on_timeout: wire::OnTimeout) -> &'static str {
    match on_timeout {
        wire::OnTimeout::Unspecified => UNKNOWN,
        wire::OnTimeout::Cancel => "cancel",
        wire::OnTimeout::Force => "force",
        wire::OnTimeout::PostCopy => "postcopy",
    }
}

/// Display name of the severity of a migration preflight finding.
pub(crate) fn severity(severity: wire::preflight_finding::Severity) -> &'static str {
    match severity {
        wire::preflight_finding::Severity::Unspecified => UNKNOWN,
        wire::preflight_finding::Severity::Info => "info",
        wire::preflight_finding::Severity::Warning => "warning",
        wire::preflight_finding::Severity::Blocker => "blocker",
    }
}

/// Display name of a migration side: source or target.
pub(crate) fn side(side: wire::Side) -> &'static str {
    match side {
        wire::Side::Unspecified => UNKNOWN,
        wire::Side::Source => "source",
        wire::Side::Target => "target",
    }
}

/// Display name of an event's level.
pub(crate) fn level(level: wire::EventLevel) -> &'static str {
    match level {
        wire::EventLevel::Unspecified => UNKNOWN,
        wire::EventLevel::Info => "info",
        wire::EventLevel::Warning => "warning",
    }
}

/// Display name of a workload's `spec.type`.
pub(crate) fn workload_kind(kind: wire::WorkloadKind) -> &'static str {
    match kind {
        wire::WorkloadKind::Unspecified => UNKNOWN,
        wire::WorkloadKind::Service => "service",
        wire::WorkloadKind::Daemon => "daemon",
        wire::WorkloadKind::Job => "job",
        wire::WorkloadKind::Cron => "cron",
    }
}

/// Display name of the result of `apply` for a workload, using kubectl's terms.
pub(crate) fn change(change: wire::Change) -> &'static str {
    match change {
        wire::Change::Unspecified => UNKNOWN,
        wire::Change::Created => "created",
        wire::Change::Updated => "configured",
        wire::Change::Unchanged => "unchanged",
    }
}

/// Capitalizes the first letter: `backOff` becomes `BackOff`.
pub(crate) fn title(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

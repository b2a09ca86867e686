//! Batches a node agent's status reports into Raft commands.
//!
//! While one of a node's commands is in flight, further reports are batched, so a busy node costs
//! few log entries. Reports that a frozen task waits for are proposed immediately.

use dray_model::assignment::{
    CheckpointEvent, CheckpointReport, ImageReport, MigrationReport, ReplicaReport, TaskReport,
};
use dray_model::event::shorten;
use dray_model::migration::Milestone;
use dray_model::node_probe::ProbeFailures;
use dray_model::{NodeName, VolumeDir};
use dray_proto::convert::ValidationError;
use dray_proto::internal as wire;
use dray_scheduler_core::Op;
use dray_scheduler_core::command::{AgentWarning, NodeReport};
use prost::Message as _;

/// Maximum number of container images that a node may report in one Raft log entry. Far more than
/// any node has.
const IMAGES_MAX: usize = 10_000;
/// Maximum total size of one node's status reports that are waiting to be proposed to Raft. A node
/// that exceeds it loses its session.
const PENDING_BYTES_MAX: usize = 8 << 20;
/// Length to which status messages from a node are truncated.
const MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Length to which the failure reason of a migration or checkpoint is truncated. The reason
/// includes the tail of CRIU's log.
const FAILURE_BYTES_MAX: usize = 16 << 10;
const DIGEST_BYTES_MAX: usize = 256;
const REASON_BYTES_MAX: usize = 64;
/// Maximum number of a node's warnings waiting to be written to the Raft log. Further warnings
/// appear only in the agent's own log.
const WARNINGS_MAX: usize = 100;

/// One node's status reports that have not been proposed to Raft yet.
#[derive(Debug)]
pub(super) struct PendingReports {
    batch: NodeReport,
    urgent: bool,
    warnings: Vec<AgentWarning>,
    bytes: usize,
}

impl PendingReports {
    pub(super) fn new(node: NodeName, session: u64) -> PendingReports {
        PendingReports {
            batch: NodeReport::empty(node, session),
            urgent: false,
            warnings: Vec::new(),
            bytes: 0,
        }
    }
    /// Validates a node agent's status report and adds it to the batch for the next Raft proposal.
    ///
    /// # Errors
    /// Returns the invalid field. The batch is then unchanged.
    pub(super) fn add(&mut self, mut report: wire::Report) -> Result<(), ValidationError> {
        truncate_texts(&mut report);
        let bytes = self.bytes + report.encoded_len();
        if bytes > PENDING_BYTES_MAX {
            let problem = format!("pending reports exceed {PENDING_BYTES_MAX} bytes");
            return Err(ValidationError::field("report", problem));
        }

        let tasks: Vec<TaskReport> = convert_all(report.tasks)?;
        let mut migrations: Vec<MigrationReport> = convert_all(report.migrations)?;
        for report in migrations.iter_mut() {
            report.stats.bound();
        }

        let checkpoints: Vec<CheckpointReport> = convert_all(report.checkpoints)?;
        let images: Vec<ImageReport> = convert_all(report.images)?;
        if self.batch.images.len() + images.len() > IMAGES_MAX {
            let problem = format!("exceeds the limit of {IMAGES_MAX} images");
            return Err(ValidationError::field("images", problem));
        }

        let discarded = report.discarded_volumes.iter().map(|dir| dir.parse::<VolumeDir>());
        let discarded = discarded.collect::<Result<Vec<_>, _>>();
        let discarded = discarded
            .map_err(|error| ValidationError::field("discarded_volumes", error.to_string()))?;
        let replicas: Vec<ReplicaReport> = convert_all(report.replicas)?;
        self.urgent |= migrations.iter().any(|report| blocks_frozen_task(&report.milestone));
        self.urgent |= checkpoints.iter().any(|report| may_block_frozen_task(&report.event));
        self.bytes = bytes;

        self.warnings.extend(report.warnings.into_iter().map(
            |wire::NodeWarning { reason, message, task }| AgentWarning {
                reason,
                message,
                task: task.parse().ok(),
            },
        ));

        self.warnings.truncate(WARNINGS_MAX);
        self.batch.tasks.extend(tasks);
        self.batch.migrations.extend(migrations);
        self.batch.images.extend(images);
        self.batch.checkpoints.extend(checkpoints);
        self.batch.all_checkpoints |= report.all_checkpoints;
        self.batch.discarded_volumes.extend(discarded);
        self.batch.replicas.extend(replicas);

        if let Some(failures) = report.failures {
            self.batch.failures = Some(parse_failures(failures));
        }

        self.batch.disk_pressure = report.disk_pressure.or(self.batch.disk_pressure);
        Ok(())
    }

    /// Takes a node's batched status reports as one Raft command. Returns `None` if there are none,
    /// or if a proposal is in flight and no report is urgent.
    pub(super) fn take(&mut self, in_flight: bool) -> Option<Op> {
        if in_flight && !self.urgent {
            return None;
        }

        // Warnings use a separate command and go last, because a frozen task may be waiting for the
        // other reports.
        let warnings = std::mem::take(&mut self.warnings);
        let node = self.batch.node.clone();
        let session = self.batch.session;
        let empty = PendingReports::new(node.clone(), session);
        if self.batch == empty.batch {
            self.bytes = 0;
            return (!warnings.is_empty()).then_some(Op::RecordWarnings {
                node,
                session,
                warnings,
            });
        }

        Some(Op::Report(std::mem::replace(self, PendingReports { warnings, ..empty }).batch))
    }
}

/// Skips probes that this scheduler doesn't know, and bounds what a node can put into the state.
fn parse_failures(failures: wire::ProbeFailures) -> ProbeFailures {
    let mut parsed = ProbeFailures::new();
    for (mut probe, mut message) in failures.messages.into_iter().take(WARNINGS_MAX) {
        shorten(&mut probe, MESSAGE_BYTES_MAX);
        shorten(&mut message, MESSAGE_BYTES_MAX);
        if let Ok(probe) = probe.try_into() {
            parsed.insert(probe, message);
        }
    }
    parsed
}

fn convert_all<W: TryInto<T>, T>(messages: Vec<W>) -> Result<Vec<T>, W::Error> {
    messages.into_iter().map(W::try_into).collect()
}

/// Truncates all free-form text in a node's status report that would be stored in the replicated
/// cluster state.
fn truncate_texts(report: &mut wire::Report) {
    use wire::checkpoint_report::Event;

    for task in report.tasks.iter_mut() {
        shorten(&mut task.message, MESSAGE_BYTES_MAX);
    }

    for migration in report.migrations.iter_mut() {
        shorten(&mut migration.failure, FAILURE_BYTES_MAX);
    }

    for warning in &mut report.warnings {
        shorten(&mut warning.reason, REASON_BYTES_MAX);
        shorten(&mut warning.message, MESSAGE_BYTES_MAX);
    }

    for copy in &mut report.replicas {
        if let Some(wire::replica_report::Outcome::Failure(reason)) = &mut copy.outcome {
            shorten(reason, MESSAGE_BYTES_MAX);
        }
    }

    for update in report.checkpoints.iter_mut().filter_map(|checkpoint| checkpoint.event.as_mut()) {
        match update {
            Event::Failed(failure) => shorten(failure, FAILURE_BYTES_MAX),
            Event::Held(digest) => shorten(digest, DIGEST_BYTES_MAX),
            Event::Taken(taken) => {
                taken.file.iter_mut().for_each(|file| shorten(&mut file.digest, DIGEST_BYTES_MAX))
            }
            Event::Dropped(_) => {}
        }
    }
}

/// Returns whether a migrating task stays frozen until this migration milestone is committed to the
/// Raft log.
fn blocks_frozen_task(milestone: &Milestone) -> bool {
    match milestone {
        Milestone::Restored | Milestone::Failed { .. } => true,
        Milestone::Prepared
        | Milestone::PreCopy
        | Milestone::Converged
        | Milestone::Frozen
        | Milestone::Resumed
        | Milestone::Filled
        | Milestone::Cleaned => false,
    }
}

/// Returns whether a task may stay frozen until this checkpoint event is committed to the Raft log.
fn may_block_frozen_task(event: &CheckpointEvent) -> bool {
    match event {
        CheckpointEvent::Taken { .. } => true,
        CheckpointEvent::Failed { .. }
        | CheckpointEvent::Held { .. }
        | CheckpointEvent::Dropped => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending() -> PendingReports {
        PendingReports::new("node-1".parse().unwrap(), 7)
    }

    fn milestone(milestone: wire::Milestone) -> wire::Report {
        let report = wire::MigrationReport {
            migration: "m-1".into(),
            side: dray_proto::v1::Side::Target.into(),
            milestone: milestone.into(),
            ..Default::default()
        };
        wire::Report { migrations: vec![report], ..Default::default() }
    }

    #[test]
    fn reports_are_batched_unless_task_is_frozen() {
        let mut waiting = pending();
        assert_eq!(waiting.take(false), None);
        waiting.add(milestone(wire::Milestone::Prepared)).unwrap();
        assert_eq!(waiting.take(true), None);
        waiting.add(milestone(wire::Milestone::Restored)).unwrap();

        let Some(Op::Report(NodeReport { migrations, .. })) = waiting.take(true) else {
            panic!("expected a report")
        };
        assert_eq!(migrations.len(), 2);

        assert_eq!(waiting.take(false), None);
    }

    #[test]
    fn taken_checkpoint_is_urgent() {
        let taken = wire::CheckpointTaken {
            file: Some(dray_proto::v1::CheckpointFile::default()),
            stats: None,
        };

        let report = |update| wire::Report {
            checkpoints: vec![wire::CheckpointReport {
                checkpoint: "a".into(),
                event: Some(update),
            }],
            ..Default::default()
        };

        let mut waiting = pending();
        waiting.add(report(wire::checkpoint_report::Event::Held("sha256:a".into()))).unwrap();
        assert_eq!(waiting.take(true), None);
        waiting.add(report(wire::checkpoint_report::Event::Taken(taken))).unwrap();

        let Some(Op::Report(NodeReport { checkpoints, .. })) = waiting.take(true) else {
            panic!("expected a report")
        };
        assert_eq!(checkpoints.len(), 2);
    }

    #[test]
    fn empty_checkpoint_list_is_reported_once() {
        let mut waiting = pending();
        waiting.add(wire::Report { all_checkpoints: true, ..Default::default() }).unwrap();
        let op = waiting.take(false);
        assert!(matches!(op, Some(Op::Report(NodeReport { all_checkpoints: true, .. }))), "{op:?}");
        assert_eq!(waiting.take(false), None);
    }

    #[test]
    fn long_failure_is_kept_and_flood_is_rejected() {
        let failed = |failure: &str| {
            let mut report = milestone(wire::Milestone::Failed);
            report.migrations[0].failure = failure.into();
            report
        };

        let mut waiting = pending();
        let failure = "ü".repeat(4000);
        waiting.add(failed(&failure)).unwrap();
        assert!((0..2000).any(|_| waiting.add(failed(&failure)).is_err()));

        assert_eq!(waiting.batch.migrations[0].milestone, Milestone::Failed { failure });
    }

    #[test]
    fn warnings_go_last_and_are_bounded() {
        let mut waiting = pending();
        let warnings = vec![
            wire::NodeWarning {
                reason: "Gap".into(),
                message: "found".into(),
                task: String::new()
            };
            1000
        ];
        waiting.add(wire::Report { warnings, ..milestone(wire::Milestone::Restored) }).unwrap();
        assert!(matches!(waiting.take(true), Some(Op::Report { .. })));
        assert_eq!(waiting.take(true), None);

        let Some(Op::RecordWarnings { warnings, .. }) = waiting.take(false) else {
            panic!("expected warnings")
        };
        assert_eq!(warnings.len(), WARNINGS_MAX);

        assert_eq!(waiting.take(false), None);
    }

    #[test]
    fn invalid_report_adds_nothing() {
        let mut waiting = pending();
        assert!(waiting.add(milestone(wire::Milestone::Unspecified)).is_err());
        assert_eq!(waiting.take(false), None);
    }
}

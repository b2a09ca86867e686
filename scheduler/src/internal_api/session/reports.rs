//! Batches a node agent's status reports into Raft commands.
//!
//! While one of a node's commands is in flight, further reports are batched, so a busy node costs
//! few log entries. Reports that a frozen task waits for are proposed immediately.

use std::collections::BTreeMap;

use dray_model::NodeName;
use dray_model::assignment::CheckpointEvent;
use dray_model::event::AgentWarning;
use dray_model::limits::stored_bytes;
use dray_model::migration::Milestone;
use dray_model::node_probe::ProbeFailures;
use dray_proto::convert::ValidationError;
use dray_proto::messages::Report;
use dray_scheduler_core::Op;
use dray_scheduler_core::command::NodeReport;

/// Maximum number of container images that a node may report in one Raft log entry. Far more than
/// any node has.
const IMAGES_MAX: usize = 10_000;
/// Maximum total size of one node's status reports that are waiting to be proposed to Raft. A node
/// that exceeds it loses its session. As much as its largest message (`SESSION_MESSAGE_BYTES_MAX`).
const PENDING_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of a node's warnings waiting to be written to the Raft log. Further warnings
/// appear only in the agent's own log. The same as the agent's own queue.
const WARNINGS_MAX: usize = 100;

/// One node's status reports that have not been proposed to Raft yet.
#[derive(Debug)]
pub(super) struct PendingReports {
    batch: NodeReport,
    urgent: bool,
    warnings: Vec<AgentWarning>,
    bytes: u64,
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

    /// Adds a node agent's status report to the batch for the next Raft proposal.
    ///
    /// # Errors
    /// Fails if the batch would become too large. It is then unchanged.
    pub(super) fn add(&mut self, report: Report) -> Result<(), ValidationError> {
        let bytes = self.bytes + stored_bytes(&report);
        if bytes > PENDING_BYTES_MAX {
            let problem = format!("pending reports exceed {PENDING_BYTES_MAX} bytes");
            return Err(ValidationError::field("report", problem));
        }

        if self.batch.images.len() + report.images.len() > IMAGES_MAX {
            let problem = format!("exceeds the limit of {IMAGES_MAX} images");
            return Err(ValidationError::field("images", problem));
        }

        self.urgent |= report.migrations.iter().any(|report| blocks_frozen_task(&report.milestone));
        self.urgent |= report.checkpoints.iter().any(|report| may_block_frozen_task(&report.event));
        self.bytes = bytes;

        self.warnings.extend(report.warnings);
        self.warnings.truncate(WARNINGS_MAX);
        self.batch.tasks.extend(report.tasks);
        self.batch.migrations.extend(report.migrations);
        self.batch.images.extend(report.images);
        self.batch.checkpoints.extend(report.checkpoints);
        self.batch.all_checkpoints |= report.all_checkpoints;
        self.batch.discarded_volumes.extend(report.discarded_volumes);
        self.batch.replicas.extend(report.replicas);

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

        let session = self.batch.session;
        let empty = NodeReport::empty(self.batch.node.clone(), session);
        self.bytes = 0;
        if self.batch != empty {
            self.urgent = false;
            return Some(Op::Report(std::mem::replace(&mut self.batch, empty)));
        }

        // Warnings use a separate command and go last, because a frozen task may be waiting for the
        // other reports.
        if self.warnings.is_empty() {
            return None;
        }
        let warnings = std::mem::take(&mut self.warnings);
        Some(Op::RecordWarnings { node: self.batch.node.clone(), session, warnings })
    }
}

/// Skips probes that this scheduler doesn't know.
fn parse_failures(failures: BTreeMap<String, String>) -> ProbeFailures {
    let known = |(probe, message): (String, String)| Some((probe.try_into().ok()?, message));
    failures.into_iter().filter_map(known).collect()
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
    use std::assert_matches;

    use dray_model::MigrationId;
    use dray_model::assignment::{CheckpointReport, ImageReport, MigrationReport};
    use dray_model::checkpoint::CheckpointFile;
    use dray_model::migration::Side;

    use super::*;

    fn pending() -> PendingReports {
        PendingReports::new("node-1".parse().unwrap(), 7)
    }

    fn milestone(milestone: Milestone) -> Report {
        let report = MigrationReport {
            migration: MigrationId(1),
            side: Side::Target,
            milestone,
            stats: Default::default(),
        };
        Report { migrations: vec![report], ..Default::default() }
    }

    #[test]
    fn reports_are_batched_unless_task_is_frozen() {
        let mut waiting = pending();
        assert_eq!(waiting.take(false), None);
        waiting.add(milestone(Milestone::Prepared)).unwrap();
        assert_eq!(waiting.take(true), None);
        waiting.add(milestone(Milestone::Restored)).unwrap();

        let Some(Op::Report(NodeReport { migrations, .. })) = waiting.take(true) else {
            panic!("expected a report")
        };
        assert_eq!(migrations.len(), 2);

        assert_eq!(waiting.take(false), None);
    }

    #[test]
    fn taken_checkpoint_is_urgent() {
        let file = CheckpointFile { digest: "sha256:a".into(), size_bytes: 1, at_ms: 1 };
        let taken = CheckpointEvent::Taken { file, stats: Default::default() };
        let report = |event| Report {
            checkpoints: vec![CheckpointReport { checkpoint: "a".parse().unwrap(), event }],
            ..Default::default()
        };

        let mut waiting = pending();
        waiting.add(report(CheckpointEvent::Held { digest: "sha256:a".into() })).unwrap();
        assert_eq!(waiting.take(true), None);
        waiting.add(report(taken)).unwrap();

        let Some(Op::Report(NodeReport { checkpoints, .. })) = waiting.take(true) else {
            panic!("expected a report")
        };
        assert_eq!(checkpoints.len(), 2);
    }

    #[test]
    fn empty_checkpoint_list_is_reported_once() {
        let mut waiting = pending();
        waiting.add(Report { all_checkpoints: true, ..Default::default() }).unwrap();
        let op = waiting.take(false);
        assert_matches!(op, Some(Op::Report(NodeReport { all_checkpoints: true, .. })));
        assert_eq!(waiting.take(false), None);
    }

    #[test]
    fn long_failure_is_kept_and_flood_is_rejected() {
        let failed = |failure: &str| milestone(Milestone::Failed { failure: failure.into() });

        let mut waiting = pending();
        let failure = "ü".repeat(4000);
        waiting.add(failed(&failure)).unwrap();
        assert!((0..2000).any(|_| waiting.add(failed(&failure)).is_err()));

        assert_eq!(waiting.batch.migrations[0].milestone, Milestone::Failed { failure });
    }

    #[test]
    fn warnings_go_last_and_are_bounded() {
        let mut waiting = pending();
        let warning = AgentWarning { reason: "Gap".into(), message: "found".into(), task: None };
        let warnings = vec![warning; 1000];
        waiting.add(Report { warnings, ..milestone(Milestone::Restored) }).unwrap();
        assert_matches!(waiting.take(true), Some(Op::Report { .. }));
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
        let image = ImageReport {
            reference: "redis:7".into(),
            digest: "sha256:a".into(),
            size_bytes: 1,
            removed: false,
            volumes: Vec::new(),
        };
        let images = vec![image; IMAGES_MAX + 1];

        assert!(waiting.add(Report { images, ..milestone(Milestone::Restored) }).is_err());
        assert_eq!(waiting.take(false), None);
    }
}

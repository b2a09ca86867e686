//! The status reports that a hollow (simulated) node sends for the work assigned to it.

use std::collections::{BTreeMap, BTreeSet};

use dray_host::clock::unix_ms;
use dray_model::DesiredState;
use dray_model::assignment::{
    Assignment, ImageReport, MigrationAssignment, MigrationReport, TaskReport,
};
use dray_model::ids::{Epoch, MigrationId, TaskId};
use dray_model::migration::{MigrationStats, Milestone};
use dray_model::task::TaskPhase;
use dray_proto::messages::Report;

/// The tasks, container images and migrations already reported in the current session with the
/// scheduler.
#[derive(Debug, Default)]
pub(crate) struct Reported {
    tasks: BTreeMap<TaskId, (Epoch, DesiredState)>,
    images: BTreeSet<String>,
    migrations: BTreeSet<MigrationId>,
}

impl Reported {
    /// Returns a simulated status report of what changed in `assignment`, if anything. Tasks start
    /// and stop instantly, container images are present immediately, and every migration fails.
    pub(crate) fn report_changes(&mut self, assignment: &Assignment) -> Option<Report> {
        let report = Report {
            tasks: self.tasks(assignment),
            images: self.images(assignment),
            migrations: self.migrations(assignment),
            ..Report::default()
        };
        let has_changes =
            !(report.tasks.is_empty() && report.images.is_empty() && report.migrations.is_empty());
        has_changes.then_some(report)
    }

    fn tasks(&mut self, assignment: &Assignment) -> Vec<TaskReport> {
        self.tasks.retain(|task, _| assignment.tasks.contains_key(task));
        let mut reports = Vec::new();
        for task in assignment.tasks.values() {
            let now = (task.epoch, task.desired);
            if self.tasks.insert(task.task.clone(), now) != Some(now) {
                let phase = if task.desired == DesiredState::Run {
                    TaskPhase::Running
                } else {
                    TaskPhase::Stopped
                };
                let report = TaskReport::new(task.task.clone(), task.epoch, phase, unix_ms());
                reports.push(TaskReport { restarts: task.restarts, ..report });
            }
        }

        reports
    }

    fn images(&mut self, assignment: &Assignment) -> Vec<ImageReport> {
        let changed = assignment.images.values().filter(|image| {
            if image.unused {
                self.images.remove(&image.reference)
            } else {
                self.images.insert(image.reference.clone())
            }
        });

        let report = |image: &dray_model::assignment::ImageAssignment| ImageReport {
            reference: image.reference.clone(),
            digest: image.digest.clone(),
            size_bytes: 1,
            removed: image.unused,
            volumes: Vec::new(),
        };
        changed.map(report).collect()
    }

    fn migrations(&mut self, assignment: &Assignment) -> Vec<MigrationReport> {
        let new = assignment
            .migrations
            .values()
            .filter(|migration| self.migrations.insert(migration.migration));
        new.map(refuse).collect()
    }
}

fn refuse(migration: &MigrationAssignment) -> MigrationReport {
    MigrationReport {
        migration: migration.migration,
        side: migration.side,
        milestone: Milestone::Failed { failure: "hollow nodes do not support migration".into() },
        stats: MigrationStats::default(),
    }
}

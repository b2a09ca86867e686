//! Determines which earlier revisions of a workload are still needed.

use std::sync::Arc;

use dray_model::Workload;
use dray_model::ids::WorkloadName;
use dray_model::spec::Template;

use super::State;

impl State {
    /// Returns the revision that a rollback restores: the latest earlier revision that has a
    /// different template and hasn't failed.
    pub(crate) fn rollback_revision(&self, workload: &Workload) -> Option<u64> {
        let template = |revision| self.template(&workload.name, revision);
        let present = template(workload.revision);
        let earlier = workload.revisions.range(..workload.revision).rev();
        let mut worked =
            earlier.filter(|(_, known)| known.failure.is_none()).map(|(revision, _)| *revision);
        worked.find(|revision| template(*revision).is_some_and(|other| Some(other) != present))
    }

    /// Whether a revision is the workload's current one or is still used by a task.
    pub(super) fn is_revision_in_use(&self, name: &WorkloadName, revision: u64) -> bool {
        let is_present = self.workload(name).is_some_and(|workload| workload.revision == revision);
        is_present || self.progress.has_revision(name, revision)
    }

    /// Returns the task templates whose container images must be kept: those in use and those that
    /// a rollback may restore.
    pub(super) fn needed_templates(&self) -> Vec<&Template> {
        let mut needed = Vec::new();
        for (name, revisions) in &self.tables.templates {
            let workload = self.workload(name);
            let back = workload.and_then(|workload| self.rollback_revision(workload));
            let from = workload.and_then(|workload| workload.rollout?.from);
            let is_needed =
                |of: u64| [back, from].contains(&Some(of)) || self.is_revision_in_use(name, of);
            let kept = revisions.iter().filter(|(revision, _)| is_needed(**revision));
            needed.extend(kept.map(|(_, template)| Arc::as_ref(template)));
        }
        needed
    }
}

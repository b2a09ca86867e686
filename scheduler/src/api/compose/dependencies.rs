//! Waits for the conditions of `depends_on`.

use dray_api::Object as _;
use dray_api::wait::{READY, STABILIZING, Verdict, judge_revision};
use dray_compose::DependencyCondition;
use dray_model::{TaskPhase, namespace};
use dray_proto::status::{Reason, with_message};
use dray_proto::time::duration;
use dray_proto::v1 as wire;
use dray_scheduler_core::State;
use parking_lot::Mutex;
use tonic::Status;
use wire::apply_response::Message;

use super::Deployment;

impl Deployment {
    /// Waits until the dependencies of the workload at `position` among the project's items meet
    /// their conditions. `applied` has the workloads that this deployment has applied so far. A
    /// dependency that isn't among them isn't waited for.
    pub(super) async fn wait_for_dependencies(
        &self,
        position: usize,
        applied: &[wire::Workload],
    ) -> Result<(), Status> {
        // Only a workload that comes from a Compose service has `depends_on`.
        let Some(service) = self.project.service(position) else { return Ok(()) };
        let project = &self.project.converted.name;
        let name = namespace::qualify(service.manifest.name(), project);

        for need in &service.depends_on {
            let awaited = namespace::qualify(&need.workload, project);
            let Some(dependency) = applied.iter().find(|workload| workload.name() == awaited)
            else {
                continue;
            };

            if let Err(status) = self.wait_for(dependency, need.condition).await {
                let why = status.message();
                // An optional dependency may fail. Any other error, such as a lost leader, ends the
                // deployment even so.
                if need.required || !is_dependency_at_fault(&status) {
                    let message = format!(
                        "workload/{name} and the remaining workloads were not applied: failed \
                         waiting for dependency {awaited}: {why}"
                    );
                    return Err(with_message(&status, message));
                }

                let warning = format!(
                    "starting workload/{name} although an optional dependency failed: {why}"
                );
                self.out.report(Message::Warning(warning)).await?;
            }
        }

        Ok(())
    }

    /// Waits until the revision of a workload that was just applied meets `condition`. `Healthy`
    /// and `Completed` both wait for the workload's `Ready` condition, which for a job means that
    /// its run has succeeded.
    async fn wait_for(
        &self,
        applied: &wire::Workload,
        condition: DependencyCondition,
    ) -> Result<(), Status> {
        let name = applied.name();
        let revision = applied.status.as_ref().map_or(0, |status| status.revision);
        let last_reported = Mutex::new(String::new());

        let judge = |workload: &wire::Workload, ready: &wire::Condition| {
            let verdict = self.judge_dependency(workload, ready, revision, condition);
            if let Verdict::Pending(why) = &verdict {
                self.report_if_changed(name, why, &mut last_reported.lock());
            }
            verdict
        };

        self.api.wait::<wire::Workload>(name, READY, duration(self.timeout), judge).await?;
        Ok(())
    }

    /// Decides whether `revision` of a workload, whose `Ready` condition is `ready`, meets
    /// `condition`.
    fn judge_dependency(
        &self,
        workload: &wire::Workload,
        ready: &wire::Condition,
        revision: u64,
        condition: DependencyCondition,
    ) -> Verdict {
        // The tasks of a stabilizing revision are ready, and only have to stay so for a while.
        // A dependent needn't wait for that.
        let is_current = workload.status.as_ref().is_some_and(|status| status.revision == revision);
        if is_current && ready.reason == STABILIZING {
            return Verdict::Met(String::new());
        }

        // For `Started`, the tasks needn't be ready at all.
        if condition == DependencyCondition::Started
            && has_started(&self.api.stale_snapshot(), workload, revision)
        {
            return Verdict::Met(String::new());
        }

        // Otherwise, wait as for any rollout of this revision.
        judge_revision(workload, revision)
    }

    /// Tells the client why a workload is being waited for, unless it has just been told the same.
    fn report_if_changed(&self, name: &str, why: &str, last_reported: &mut String) {
        if last_reported.as_str() != why {
            *last_reported = why.to_owned();
            let message = Some(Message::Waiting(format!("workload/{name}: {why}")));
            self.out.send_unless_full(wire::ApplyResponse { message });
        }
    }
}

/// Whether a wait has failed because of the awaited workload.
fn is_dependency_at_fault(status: &Status) -> bool {
    matches!(
        Reason::of(status),
        Some(Reason::ConditionFailed | Reason::WaitTimeout | Reason::NotFound)
    )
}

/// Whether as many tasks as the workload wants have started at `revision`, even if they aren't
/// ready or have exited since.
fn has_started(state: &State, workload: &wire::Workload, revision: u64) -> bool {
    let (Ok(name), Some(status)) = (workload.name().parse(), &workload.status) else {
        return false;
    };

    let started = state.tasks_of(&name).filter(|task| {
        task.revision >= revision
            && matches!(
                task.observed.phase,
                TaskPhase::Running | TaskPhase::BackOff | TaskPhase::Exited
            )
    });
    started.count() >= status.wanted as usize
}

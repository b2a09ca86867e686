//! Finds a container that is down for good, although the phase of its task doesn't show it.

use dray_model::spec::Container;
use dray_model::volume::PROJECT_LABEL;
use dray_model::{Task, TaskPhase, Workload};

use crate::state::State;

/// Says which sidecar of a task should run and never will again, and why.
///
/// A manifest's sidecar only assists the main container, unless its restart policy is `always`. In
/// a Compose project, each container is a service of its own.
pub(crate) fn down_sidecar(state: &State, workload: &Workload, task: &Task) -> Option<String> {
    let template = state.template_of(task)?;
    let is_service = workload.labels.contains_key(PROJECT_LABEL);
    let main = &template.container().name;

    for Container { name, restart_policy, .. } in
        template.secondary_containers().filter(|container| !container.is_init)
    {
        let mode = restart_policy.unwrap_or(template.restart.mode);
        let status = task.observed.containers.iter().find(|status| status.name == *name);
        let exit = status.filter(|status| !status.running).and_then(|status| status.last_exit);

        if task.observed.phase == TaskPhase::Exited {
            let ended_ms = task.observed.last_exit.map_or(u64::MAX, |exit| exit.at_ms);
            let was_stopped = exit.is_some_and(|exit| exit.at_ms >= ended_ms);
            if mode.restarts(false) || (is_service && was_stopped) {
                return Some(format!(
                    "container {name} was stopped when the main container, {main}, exited, and \
                     will not be restarted"
                ));
            }
        }

        if let Some(exit) = exit.filter(|exit| !exit.success())
            && is_service
            && !mode.restarts(true)
            && matches!(task.observed.phase, TaskPhase::Running | TaskPhase::Exited)
        {
            return Some(format!(
                "container {name} exited with code {} and will not be restarted",
                exit.code
            ));
        }
    }

    None
}

//! What follows for a task from the ends and the health of its several containers.

use crate::backoff::is_restarted;
use crate::health::Standing;
use crate::observed::{Instance, describe};
use dray_model::several::ContainerStatus;
use dray_model::spec::RestartPolicy;
use dray_model::task::Exit;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The end of a companion that has ended its task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// The companion's name.
    pub container: String,
    /// How the companion ended. It is the task's exit, too.
    pub exit: Exit,
    /// Why, if that can't be seen from the exit.
    pub reason: Option<String>,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "container {}: {}",
            self.container,
            self.reason.clone().unwrap_or_else(|| describe(&self.exit))
        )
    }
}

/// Whether the end of a companion ends its task. The task runs on only if the companion has done its work, and isn't to run again.
pub fn ends_task(policy: &RestartPolicy, exit: &Exit) -> bool {
    !exit.success() || is_restarted(policy, exit, false)
}

/// The standing of a task is that of its worst container. The reason names the container.
pub fn worst(containers: impl IntoIterator<Item = (String, Standing)>) -> Standing {
    let named = |(name, standing)| match standing {
        Standing::Ready => None,
        Standing::Unready { why } => Some(Standing::Unready { why: format!("container {name}: {why}") }),
        Standing::Ill { why } => Some(Standing::Ill { why: format!("container {name}: {why}") }),
    };
    containers.into_iter().filter_map(named).min_by_key(|standing| !standing.is_ill()).unwrap_or_default()
}

impl Instance {
    /// Takes in the present state of the containers. A container keeps its last exit when it is started again.
    pub fn see_containers(&mut self, mut now: Vec<ContainerStatus>) {
        for (now, before) in now.iter_mut().zip(&self.containers) {
            now.last_exit = now.last_exit.or(before.last_exit);
        }
        self.containers = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::spec::RestartMode;

    #[test]
    fn only_a_companion_that_is_done_leaves_its_task_running() {
        let ends = |mode| {
            let policy = RestartPolicy { mode, ..RestartPolicy::default() };
            [0, 1].map(|code| ends_task(&policy, &Exit { code, signal: 0, oom_killed: false, at_ms: 0 }))
        };
        assert_eq!(ends(RestartMode::Always), [true, true]);
        assert_eq!(ends(RestartMode::OnFailure), [false, true]);
        assert_eq!(ends(RestartMode::Never), [false, true]);
    }

    #[test]
    fn the_worst_container_counts() {
        let of = |all: [Standing; 2]| worst(["a", "b"].map(String::from).into_iter().zip(all));
        let (unready, ill) = (
            |why: &str| Standing::Unready { why: why.into() },
            |why: &str| Standing::Ill { why: why.into() },
        );
        assert_eq!(of([Standing::Ready, Standing::Ready]), Standing::Ready);
        assert_eq!(of([Standing::Ready, unready("slow")]), unready("container b: slow"));
        assert_eq!(of([unready("slow"), ill("dead")]), ill("container b: dead"));
    }
}

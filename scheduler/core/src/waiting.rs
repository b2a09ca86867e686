//! Why a task waits. Computed from the state when somebody asks, and never written to the log: it changes with every node
//! that comes, goes or fills up.

use crate::plan::why_waits;
use crate::state::State;
use dray_model::Task;
use dray_model::ids::WorkloadName;
use std::collections::BTreeMap;

/// Answers for many tasks of one state. The tasks of a workload wait for the same reason most of the time, so that is looked
/// for once for each workload.
#[derive(Debug)]
pub struct Reasons<'a> {
    state: &'a State,
    common: BTreeMap<&'a WorkloadName, Option<String>>,
}

impl<'a> Reasons<'a> {
    /// Nobody has asked yet.
    pub fn new(state: &'a State) -> Reasons<'a> {
        Reasons { state, common: BTreeMap::new() }
    }

    /// Why a task isn't running: what its node says, or why it has none. Empty if there is nothing to say.
    pub fn of(&mut self, task: &'a Task) -> String {
        if !self.state.is_waiting(task) {
            return task.observed.message.clone();
        }
        let is_common = task.node.is_none() && task.restore.is_none() && task.suspended.is_none();
        let why = match is_common {
            true => {
                self.common.entry(&task.id.workload).or_insert_with(|| why_waits(self.state, task)).clone()
            }
            false => why_waits(self.state, task),
        };
        why.unwrap_or_else(|| task.observed.message.clone())
    }
}

/// Why one task isn't running.
pub fn reason(state: &State, task: &Task) -> String {
    Reasons::new(state).of(task)
}

//! How a migration is done: what the workload's policy and the request say,
//! and what both nodes can do.

use crate::spec::{MigrationMode, OnTimeout, Verification};
use serde::{Deserialize, Serialize};

/// How a migration is done. Fixed when it is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// What was asked for.
    pub mode: MigrationMode,
    /// How the source finds the pages that change while the task runs.
    pub engine: Engine,
    /// The source freezes the task once it expects it to be frozen for less.
    pub downtime_budget_ms: u64,
    /// How long it may take from its turn until the task is frozen.
    pub timeout_ms: u64,
    /// What happens when it takes longer. The leader sees to it: an agent
    /// only judges by it how hard to try.
    pub on_timeout: OnTimeout,
    /// Most bytes a second that the source sends while the task runs.
    pub bandwidth_bytes_per_s: Option<u64>,
    /// What both nodes compare before the commit.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub verify: Verification,
}

/// How long a task that has converged may be frozen before the migration is
/// called off.
const FROZEN_MS: u64 = 30_000;

impl Terms {
    /// Whether the task may run on the target before all of its memory has
    /// come. Memory that the checkpoint carries comes with it in any case.
    pub fn is_postcopy(&self) -> bool {
        let asked = self.mode == MigrationMode::PostCopy || self.on_timeout == OnTimeout::PostCopy;
        asked && self.engine != Engine::None
    }

    /// How long the task may be frozen before the migration is called off. If
    /// all of its memory may have to go or be read while it is frozen, that is as long as
    /// the whole transfer might have taken.
    pub fn frozen_ms(&self, forced: bool) -> u64 {
        let reads_everything = forced || self.engine == Engine::None || self.verify == Verification::Contents;
        if reads_everything { self.timeout_ms.max(FROZEN_MS) } else { FROZEN_MS }
    }
}

/// How changed pages are found, the best last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Engine {
    /// They aren't: everything goes while the task is frozen.
    #[default]
    None,
    /// By the soft-dirty bits of the page tables.
    SoftDirty,
    /// By asynchronous write protection through userfaultfd.
    WriteProtect,
}

/// When the source may freeze the task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freeze {
    /// As soon as it has converged.
    #[default]
    WhenReady,
    /// Not yet: it goes on with its rounds, says that it has converged, and
    /// waits for the others of its group.
    Wait,
    /// At once, whatever is left to send.
    Now,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_frozen_part_has_a_deadline_of_its_own() {
        let terms = Terms {
            mode: MigrationMode::Auto,
            engine: Engine::WriteProtect,
            downtime_budget_ms: 100,
            timeout_ms: 600_000,
            on_timeout: OnTimeout::Cancel,
            bandwidth_bytes_per_s: None,
            verify: Verification::State,
        };
        assert_eq!(terms.frozen_ms(false), 30_000);
        assert_eq!(terms.frozen_ms(true), 600_000);
        assert_eq!(Terms { verify: Verification::Contents, ..terms }.frozen_ms(false), 600_000);
        assert_eq!(Terms { engine: Engine::None, timeout_ms: 1000, ..terms }.frozen_ms(false), 30_000);
    }
}

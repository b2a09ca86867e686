//! Converts resource usage for the public API.

use dray_model::NodeName;
use dray_model::usage::TaskUsage;

use crate::v1 as wire;

/// Converts what `node` has measured at a time in Unix milliseconds. Zero omits the time.
pub fn usage_sample(at_ms: u64, node: &NodeName, usage: TaskUsage) -> wire::UsageSample {
    let TaskUsage { cpu_millis, working_set_bytes, .. } = usage;
    wire::UsageSample {
        at: crate::time::from_ms(at_ms),
        node: node.to_string(),
        cpu_millis,
        working_set_bytes,
    }
}

impl From<TaskUsage> for wire::TaskUsage {
    fn from(usage: TaskUsage) -> Self {
        wire::TaskUsage {
            cpu_millis: usage.cpu_millis,
            cpu_pressure_permille: usage.cpu_pressure_permille,
            memory_pressure_permille: usage.memory_pressure_permille,
            at_limit: usage.is_at_limit,
            working_set_bytes: usage.working_set_bytes,
            unreclaimable_bytes: usage.unreclaimable_bytes,
            volume_bytes: usage.volume_bytes,
        }
    }
}

//! Volumes become larger while their tasks run.

use super::copies::drop_copy;
use crate::refusal::Refusal;
use crate::state::State;
use dray_model::ids::NodeName;
use dray_model::resources::MemoryBytes;
use dray_model::spec::Template;
use dray_model::validate::Violation;
use dray_model::{Migration, Volume, Workload};
use std::collections::{BTreeMap, BTreeSet};

/// A volume that is to be larger than it is.
struct Growth {
    volume: Volume,
    size_bytes: u64,
    /// Where the manifest asks for the volume.
    field: String,
}

/// What a template makes larger of the volumes that a workload's tasks have. Tasks of earlier revisions get theirs when they are replaced.
fn growths(state: &State, workload: &Workload, template: &Template) -> Vec<Growth> {
    let tasks = state.tasks_of(&workload.name);
    let present = tasks.filter(|task| task.revision == workload.revision && task.node.is_some());
    let volumes: Vec<&Volume> = present.flat_map(|task| state.volumes().of_slot(&task.id)).collect();
    let mut growths = Vec::new();
    let mut seen = BTreeSet::new();
    for (field, wanted) in template.volume_fields().filter(|(_, wanted)| seen.insert(&wanted.name)) {
        let size_bytes = wanted.size.0;
        let smaller =
            volumes.iter().filter(|volume| volume.id.name == wanted.name && volume.size_bytes < size_bytes);
        growths.extend(smaller.map(|volume| Growth {
            volume: Volume::clone(volume),
            size_bytes,
            field: field.clone(),
        }));
    }
    growths
}

/// Refuses a template whose volumes can't grow where they are.
pub(super) fn check(state: &State, workload: &Workload, template: &Template) -> Result<(), Refusal> {
    let mut promised: BTreeMap<NodeName, u64> = BTreeMap::new();
    let mut violations = Vec::new();
    for Growth { volume, size_bytes, field } in growths(state, workload, template) {
        let more = size_bytes - volume.size_bytes;
        let on_node = promised.entry(volume.node.clone()).or_default();
        *on_node = on_node.saturating_add(more);
        let free = state.node(&volume.node).map_or(u64::MAX, |node| state.free(node).disk_bytes);
        let moves = |m: &&Migration| m.task == volume.id.task && m.is_undecided();
        let problem = if let Some(migration) = state.migrations().values().find(moves) {
            format!(
                "volume {} can't grow while {} moves it; apply this again afterwards",
                volume.id, migration.id
            )
        } else if *on_node > free {
            // In whole MiB, for people.
            let (more, free) = (MemoryBytes(more), MemoryBytes(free >> 20 << 20));
            let (id, node, task) = (&volume.id, &volume.node, &volume.id.task);
            format!(
                "volume {id} needs {more} more, and {node} has {free} left; `clusterctl migrate {task}` may find it more room"
            )
        } else {
            continue;
        };
        violations.push(Violation { field: format!("{field}.size"), problem });
    }
    if violations.is_empty() { Ok(()) } else { Err(Refusal::Invalid { violations }) }
}

/// Makes the volumes of a workload's tasks as large as its template says.
pub(super) fn grow_all(state: &mut State, workload: &Workload, template: &Template) {
    for Growth { volume, size_bytes, .. } in growths(state, workload, template) {
        grow(state, volume, size_bytes);
    }
}

/// Makes a volume larger, if it is smaller than that.
pub(super) fn grow(state: &mut State, volume: Volume, size_bytes: u64) {
    let more = size_bytes.saturating_sub(volume.size_bytes);
    if more > 0 {
        // A second copy that has no room to grow is made anew elsewhere.
        let copy = volume.copy.as_ref().and_then(|copy| state.node(&copy.node));
        let is_full = copy.is_some_and(|node| state.free(node).disk_bytes < more);
        let volume = if is_full { drop_copy(state, volume) } else { volume };
        state.put_volume(Volume { size_bytes, ..volume });
    }
}

//! Online expansion of volumes while their tasks run.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::NodeName;
use dray_model::resources::MemoryBytes;
use dray_model::spec::{Template, VolumeMount};
use dray_model::validate::Violation;
use dray_model::{Migration, Volume, Workload};

use crate::refusal::Refusal;
use crate::state::State;

/// A pending increase of a volume's size, or change of the disk capacity that it reserves.
struct Expansion {
    volume: Volume,
    wanted: VolumeMount,
    /// Path of the volume in the manifest.
    field: String,
}

/// The volume expansions that a template requires for a workload's placed tasks. Tasks of older
/// revisions are expanded when they are replaced.
fn expansions(state: &State, workload: &Workload, template: &Template) -> Vec<Expansion> {
    let volumes: Vec<&Volume> = state
        .tasks_of(&workload.name)
        .filter(|task| task.revision == workload.revision && task.node.is_some())
        .flat_map(|task| state.volumes().of_slot(&task.id))
        .collect();

    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    for (field, wanted) in template.volume_fields() {
        // Several containers may mount the same volume.
        if !seen.insert(&wanted.name) {
            continue;
        }

        for &volume in volumes.iter().filter(|volume| volume.id.name == wanted.name) {
            let grows = volume.size_bytes < wanted.size.0;
            let reservation_changes = volume.reserved_bytes != wanted.reserved_bytes();
            if grows || reservation_changes {
                found.push(Expansion {
                    volume: volume.clone(),
                    wanted: wanted.clone(),
                    field: field.clone(),
                });
            }
        }
    }

    found
}

/// Refuses a template whose volumes can't be expanded on their current nodes.
pub(super) fn check_expandable(
    state: &State,
    workload: &Workload,
    template: &Template,
) -> Result<(), Refusal> {
    // The volumes on one node compete for its free space, so their growth is added up.
    let mut growth_by_node: BTreeMap<NodeName, u64> = BTreeMap::new();
    let mut violations = Vec::new();
    for Expansion { volume, wanted, field } in expansions(state, workload, template) {
        let growth = wanted.reserved_bytes().saturating_sub(volume.reserved_bytes);
        let node_growth = growth_by_node.entry(volume.node.clone()).or_default();
        *node_growth = node_growth.saturating_add(growth);

        // If the volume's node has been deleted, there is no free space to check against.
        let free = state.node(&volume.node).map_or(u64::MAX, |node| state.free(node).disk_bytes);
        let is_migrating = |m: &&Migration| m.task == volume.id.task && m.is_undecided();
        let field = format!("{field}.size");
        if let Some(migration) = state.migrations().values().find(is_migrating) {
            let problem = format!(
                "volume {} can't be expanded during migration {}; apply again when the migration \
                 has finished",
                volume.id, migration.id
            );
            violations.push(Violation { field, problem });
        } else if *node_growth > free {
            let problem = describe_shortage(&volume, growth, *node_growth, free);
            violations.push(Violation { field, problem });
        }
    }

    Refusal::check_violations(violations)
}

/// Tells the user that a volume's node lacks the disk space to expand it, and what to do.
/// `node_growth_bytes` is `growth_bytes` plus the growth of earlier volumes on the same node.
fn describe_shortage(
    volume: &Volume,
    growth_bytes: u64,
    node_growth_bytes: u64,
    free_bytes: u64,
) -> String {
    let Volume { id, node, .. } = volume;
    let task = &id.task;
    let growth = MemoryBytes(growth_bytes);
    let with_others = if node_growth_bytes > growth_bytes {
        format!(" ({} with the workload's other volumes)", MemoryBytes(node_growth_bytes))
    } else {
        String::new()
    };
    // Round down to whole MiB for readability.
    let free = MemoryBytes(free_bytes >> 20 << 20);

    format!(
        "volume {id} needs {growth} more{with_others}, but {node} has only {free} free; try \
         `clusterctl migrate {task:#}` to move it to a node with more space"
    )
}

/// Expands the volumes of a workload's tasks to the sizes in the template.
pub(super) fn expand_all(state: &mut State, workload: &Workload, template: &Template) {
    for Expansion { volume, wanted, .. } in expansions(state, workload, template) {
        state.put_volume(expanded_for_mount(volume, &wanted));
    }
}

/// Returns the volume with at least the requested size and with the requested disk reservation. If
/// its replica then no longer fits on the replica's node, the planner replaces it.
pub(super) fn expanded_for_mount(volume: Volume, wanted: &VolumeMount) -> Volume {
    let size_bytes = volume.size_bytes.max(wanted.size.0);
    Volume {
        size_bytes,
        reserved_bytes: wanted.reserve.map_or(size_bytes, |reserve| reserve.0),
        ..volume
    }
}

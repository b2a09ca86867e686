//! Summarizes why nodes were filtered out, for example
//! `0/3 nodes: 1 cordoned, 2 insufficient memory (needs 64Mi, 32Mi free) at best, on node-2`.

use crate::refusal::PlacementBlocker;
use dray_model::ids::NodeName;
use std::collections::BTreeMap;
use std::fmt;

/// The reasons why nodes can't take a task, counted by kind. For an insufficient resource, keeps the figures
/// of the node that has the most of it free.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilterSummary {
    nodes: usize,
    fits: usize,
    kinds: BTreeMap<(u8, String), (usize, PlacementBlocker, NodeName)>,
}

impl FilterSummary {
    /// Counts a feasible node.
    pub fn count_fit(&mut self) {
        self.nodes += 1;
        self.fits += 1;
    }

    /// Returns the number of feasible nodes.
    pub fn fits(&self) -> usize {
        self.fits
    }

    /// Counts a node that was filtered out.
    pub fn count(&mut self, node: &NodeName, blocker: PlacementBlocker) {
        self.nodes += 1;
        let entry =
            self.kinds.entry(group_key(&blocker)).or_insert_with(|| (0, blocker.clone(), node.clone()));
        entry.0 += 1;
        if blocker.free() > entry.1.free() {
            (entry.1, entry.2) = (blocker, node.clone());
        }
    }
}

fn is_amount(blocker: &PlacementBlocker) -> bool {
    matches!(
        blocker,
        PlacementBlocker::Cpu { .. }
            | PlacementBlocker::Memory { .. }
            | PlacementBlocker::Pids { .. }
            | PlacementBlocker::Disk { .. }
            | PlacementBlocker::Counted { .. }
            | PlacementBlocker::MemoryInUse { .. }
    )
}

/// Returns the key by which reasons for filtering out a node are grouped: the display order, and the detail
/// that distinguishes reasons of the same kind.
fn group_key(blocker: &PlacementBlocker) -> (u8, String) {
    match blocker {
        PlacementBlocker::Lost => (0, String::new()),
        PlacementBlocker::Cordoned => (1, String::new()),
        PlacementBlocker::Draining => (2, String::new()),
        PlacementBlocker::Label { label } => (3, label.clone()),
        PlacementBlocker::NoCriu => (4, String::new()),
        PlacementBlocker::OlderCriu { .. } => (5, String::new()),
        PlacementBlocker::CpuFeatures { lacks } => (6, lacks.clone()),
        PlacementBlocker::NoDirtyTracking => (7, String::new()),
        PlacementBlocker::Leftover { .. } => (8, String::new()),
        PlacementBlocker::VolumeLost { volume, .. } => (0, volume.to_string()),
        PlacementBlocker::VolumeOnOtherNode { volume, .. } => (12, volume.to_string()),
        PlacementBlocker::HostPath { path } => (3, path.clone()),
        PlacementBlocker::DiskPressure => (15, String::new()),
        PlacementBlocker::NoFirewall => (14, String::new()),
        PlacementBlocker::NotShared { path } => (8, path.clone()),
        PlacementBlocker::BoundToOtherNode { node } => (12, node.to_string()),
        PlacementBlocker::Cpu { .. } => (9, String::new()),
        PlacementBlocker::Memory { .. } => (10, String::new()),
        PlacementBlocker::Pids { .. } => (11, String::new()),
        PlacementBlocker::Disk { .. } => (13, String::new()),
        PlacementBlocker::Silent => (16, String::new()),
        PlacementBlocker::Selector { selector } => (17, selector.clone()),
        PlacementBlocker::Taint { taint } => (18, taint.clone()),
        PlacementBlocker::Affinity { workload } => (19, workload.to_string()),
        PlacementBlocker::AntiAffinity { workload } => (20, workload.to_string()),
        PlacementBlocker::Skew { key } => (21, key.clone()),
        PlacementBlocker::Counted { resource, .. } => (22, resource.clone()),
        PlacementBlocker::MemoryInUse { .. } => (23, String::new()),
    }
}

/// Formats the reason why a node was filtered out, as one item of a `0/3 nodes: ...` summary.
fn describe(blocker: &PlacementBlocker) -> String {
    match blocker {
        PlacementBlocker::Lost => "lost".into(),
        PlacementBlocker::Cordoned => "cordoned".into(),
        PlacementBlocker::Draining => "draining".into(),
        PlacementBlocker::DiskPressure => "under disk pressure".into(),
        PlacementBlocker::Label { label } => format!("without label {label}"),
        PlacementBlocker::NoCriu => "without CRIU".into(),
        PlacementBlocker::OlderCriu { .. } => "with an older CRIU".into(),
        PlacementBlocker::CpuFeatures { lacks } => format!("without CPU features {lacks}"),
        PlacementBlocker::NoDirtyTracking => {
            "without a dirty page tracking method in common with the source".into()
        }
        PlacementBlocker::Leftover { .. } => "still cleaning up an earlier migration".into(),
        PlacementBlocker::VolumeLost { volume, node } => format!("lost with volume {volume} ({node})"),
        PlacementBlocker::HostPath { path } => {
            format!("without host path {path} (see `host_paths` in the node agent's config)")
        }
        PlacementBlocker::NoFirewall => "without a firewall, which `allowFrom` and `egress` require".into(),
        PlacementBlocker::NotShared { path } => format!("not sharing host path {path} with the source"),
        PlacementBlocker::BoundToOtherNode { node } => format!("other than the daemon task's node ({node})"),
        PlacementBlocker::VolumeOnOtherNode { volume, node } => {
            format!("without volume {volume}, which is on {node}")
        }
        PlacementBlocker::Cpu { .. }
        | PlacementBlocker::Memory { .. }
        | PlacementBlocker::Pids { .. }
        | PlacementBlocker::Disk { .. }
        | PlacementBlocker::Counted { .. }
        | PlacementBlocker::MemoryInUse { .. } => blocker.to_string(),
        PlacementBlocker::Silent => "silent".into(),
        PlacementBlocker::Selector { selector } => format!("not matching `{selector}`"),
        PlacementBlocker::Taint { taint } => format!("with untolerated taint {taint}"),
        PlacementBlocker::Affinity { workload } => format!("without a task of {workload}"),
        PlacementBlocker::AntiAffinity { workload } => format!("with a task of {workload}"),
        PlacementBlocker::Skew { key } => format!("in a {key} that would violate topology spread"),
    }
}

impl fmt::Display for FilterSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.nodes {
            0 => write!(f, "no nodes available"),
            nodes => {
                let items =
                    self.kinds.values().map(|(count, blocker, node)| match (is_amount(blocker), count) {
                        (true, 1) => format!("1 {} on {node}", describe(blocker)),
                        (true, _) => format!("{count} {} at best, on {node}", describe(blocker)),
                        (false, _) => format!("{count} {}", describe(blocker)),
                    });
                let items: Vec<String> = items.collect();
                write!(f, "{}/{nodes} nodes: {}", self.fits, items.join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::resources::MemoryBytes;

    #[test]
    fn counts_blockers_and_shows_best_amount() {
        let memory = |free: u64| PlacementBlocker::Memory {
            needs: MemoryBytes(64 << 20),
            free: MemoryBytes(free << 20),
        };
        let mut tally = FilterSummary::default();
        assert_eq!(tally.to_string(), "no nodes available");
        for (node, blocker) in [("a", memory(16)), ("b", PlacementBlocker::Cordoned), ("c", memory(32))] {
            tally.count(&node.parse().unwrap(), blocker);
        }
        assert_eq!(
            tally.to_string(),
            "0/3 nodes: 1 cordoned, 2 insufficient memory (needs 64Mi, 32Mi free) at best, on c"
        );
    }
}
